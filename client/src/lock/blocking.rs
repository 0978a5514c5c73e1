//! The blocking lock API, for applications without an async runtime.
//!
//! The client's background thread does the work, so these methods only wait for the result. They
//! can also be called from async code, where they block the current thread.

use std::time::Duration;

use super::{LockGuard, LockRequest, MultiGuard};
use crate::client::Client;
use crate::error::{Error, LostCause};
use crate::session::thread::block_for;

fn block_on<F: Future>(future: F) -> F::Output {
    block_for(Duration::MAX, future).expect("this time never passes")
}

impl<G> LockRequest<G> {
    /// Acquires the lock, blocking the current thread. This is the blocking equivalent of `.await`.
    ///
    /// ```no_run
    /// let client = lockring_client::Client::from_env()?;
    /// let guard = client.lock("invoices/7").blocking_acquire()?;
    /// println!("writing with fence {}", guard.fence());
    /// guard.blocking_release()?;
    /// # Ok::<_, lockring_client::Error>(())
    /// ```
    ///
    /// # Errors
    /// See [`LockRequest`].
    pub fn blocking_acquire(self) -> Result<G, Error> {
        block_on(self.acquire())
    }
}

impl LockGuard {
    /// Blocks until the lease is lost, and returns the cause. Returns `None` if the lease is still
    /// valid after `time`.
    #[must_use]
    pub fn blocking_lost(&self, time: Duration) -> Option<LostCause> {
        block_for(time, self.lost())
    }

    /// Saves a checkpoint, blocking until the cluster responds.
    ///
    /// # Errors
    /// See [`Self::save`].
    pub fn blocking_save(&self, text: impl AsRef<str>) -> Result<(), Error> {
        block_on(self.save(text))
    }

    /// Releases the lock, blocking until the cluster responds.
    ///
    /// # Errors
    /// See [`Self::release`].
    pub fn blocking_release(self) -> Result<(), Error> {
        block_on(self.release())
    }

    /// Releases the lock after a periodic job has succeeded, blocking until the cluster responds.
    /// The lock cannot be acquired again until `period` has passed since the grant.
    ///
    /// # Errors
    /// See [`Self::complete`].
    pub fn blocking_complete(self, period: Duration) -> Result<(), Error> {
        block_on(self.complete(period))
    }
}

impl MultiGuard {
    /// Releases all the locks, blocking until the cluster responds.
    ///
    /// # Errors
    /// See [`Self::release`].
    pub fn blocking_release(self) -> Result<(), Error> {
        block_on(self.release())
    }
}

impl Client {
    /// Closes the client like [`Self::close`], but blocks the current thread. Ring members cannot
    /// leave their rings while this call is blocking their runtime.
    ///
    /// # Errors
    /// See [`Self::close`].
    pub fn blocking_close(&self) -> Result<(), Error> {
        block_on(self.close())
    }
}
