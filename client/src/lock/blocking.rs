//! Locks without `await`. The thread of the client does the work, so these calls only wait. They
//! also work in async code, where they block the current thread.

use std::time::Duration;

use super::{LockGuard, LockRequest, MultiGuard};
use crate::client::Client;
use crate::error::{Error, LostCause};
use crate::session::thread::block_for;

fn block_on<F: Future>(future: F) -> F::Output {
    block_for(Duration::MAX, future).expect("this time never passes")
}

impl<G> LockRequest<G> {
    /// Acquires the lock, in place of `.await`.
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
    /// Blocks until the lease is lost. Returns `None` if it was not lost within `time`.
    #[must_use]
    pub fn blocking_lost(&self, time: Duration) -> Option<LostCause> {
        block_for(time, self.lost())
    }

    /// Releases the lock, and blocks until that is done.
    ///
    /// # Errors
    /// As [`Self::release`].
    pub fn blocking_release(self) -> Result<(), Error> {
        block_on(self.release())
    }

    /// Releases the lock after a periodic job, and blocks until that is done.
    ///
    /// # Errors
    /// As [`Self::complete`].
    pub fn blocking_complete(self, period: Duration) -> Result<(), Error> {
        block_on(self.complete(period))
    }
}

impl MultiGuard {
    /// Releases the locks, and blocks until that is done.
    ///
    /// # Errors
    /// As [`Self::release`].
    pub fn blocking_release(self) -> Result<(), Error> {
        block_on(self.release())
    }
}

impl Client {
    /// As [`Self::close`], but blocks. Ring members cannot leave while this blocks their runtime.
    ///
    /// # Errors
    /// As [`Self::close`].
    pub fn blocking_close(&self) -> Result<(), Error> {
        block_on(self.close())
    }
}
