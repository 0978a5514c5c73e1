//! The methods that start an acquisition, and the builder for its options.

use std::collections::HashSet;
use std::pin::Pin;
use std::time::Duration;

use tokio::sync::oneshot;

use super::acquire::{Acquisition, Options};
use super::guard::{LockGuard, MultiGuard};
use crate::client::Client;
use crate::countdown::Allowance;
use crate::durations;
use crate::error::Error;
use crate::wire::{AnyOf, LockName, Mode, Want, Wants};

impl Client {
    /// Returns a request that acquires a lock when awaited. By default, the lock is exclusive, and
    /// the request waits indefinitely, even while the cluster is unavailable.
    ///
    /// Each call is a separate acquisition with its own fencing token, so tasks that share a client
    /// exclude each other. Locks are not reentrant: a task that requests an exclusive lock that it
    /// already holds waits for itself.
    ///
    /// ```no_run
    /// # async fn example(client: lockring_client::Client) -> Result<(), lockring_client::Error> {
    /// use std::time::Duration;
    ///
    /// let writing = client.lock("invoices/7").await?;
    /// let reading = client.lock("catalogue").shared().await?;
    /// // Two of ten licences, if they are free within ten seconds.
    /// let licences = client.lock("licences").permits(2, 10).wait(Duration::from_secs(10)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, name: impl Into<String>) -> LockRequest {
        LockRequest {
            client: self.clone(),
            locks: vec![(name.into(), Mode::Exclusive)],
            is_any: false,
            options: Options::default(),
            guard: |guard| guard,
        }
    }

    /// Like [`Self::lock`], but fails instead of waiting if the lock is not free. Use
    /// [`Error::is_held`] to recognize this error.
    ///
    /// A held lock is reported as an error rather than as `None`, so that code using `?` cannot
    /// accidentally proceed without the lock.
    pub fn try_lock(&self, name: impl Into<String>) -> LockRequest {
        self.lock(name).wait(Duration::ZERO)
    }

    /// Returns a request that acquires exactly one of the given locks, up to 128: the first that is
    /// available. Use it for a pool of named resources. [`LockGuard::name`] tells which lock you
    /// hold.
    ///
    /// If no lock is available, the request waits in the queues of all of them. The lock is always
    /// exclusive. Duplicate names are ignored.
    ///
    /// ```no_run
    /// # async fn example(client: lockring_client::Client) -> Result<(), lockring_client::Error> {
    /// let account = client.lock_any(["accounts/a", "accounts/b"]).await?;
    /// println!("logging in with {}", account.name());
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock_any<L: Into<String>>(&self, names: impl IntoIterator<Item = L>) -> LockRequest {
        let mut seen = HashSet::new();
        let locks = names
            .into_iter()
            .map(|name| (name.into(), Mode::Exclusive))
            .filter(|(name, _)| seen.insert(name.clone()))
            .collect();
        LockRequest {
            client: self.clone(),
            locks,
            is_any: true,
            options: Options::default(),
            guard: |guard| guard,
        }
    }

    /// Returns a request that acquires either all of the given locks, up to 128, or none of them.
    ///
    /// If the locks are not all free, the client waits for them one at a time in name order, so two
    /// such calls cannot deadlock.
    ///
    /// Duplicate names are merged if all are exclusive or all are shared. Any other duplicate is an
    /// error. To acquire two permits of a semaphore, list it once with `permits: 2`.
    pub fn lock_all<L: Into<String>>(
        &self,
        locks: impl IntoIterator<Item = (L, Mode)>,
    ) -> LockRequest<MultiGuard> {
        let mut locks: Vec<(String, Mode)> = locks
            .into_iter()
            .map(|(lock, mode)| (lock.into(), mode))
            .collect();
        locks.sort_by(|(one, _), (other, _)| one.cmp(other));
        locks.dedup_by(|one, other| one == other && !matches!(one.1, Mode::Permits { .. }));
        LockRequest {
            client: self.clone(),
            locks,
            is_any: false,
            options: Options::default(),
            guard: MultiGuard,
        }
    }
}

/// A request to acquire a lock, returned by [`Client::lock`]. Set any options, then await the
/// request to obtain the guard.
///
/// Dropping the future cancels the acquisition, and leaves neither a lease nor a queued request
/// behind.
///
/// # Errors
/// - An error for which [`Error::is_held`] is `true`, if the lock did not become free within
///   [`Self::wait`]. If the cluster was unavailable when the wait timed out, the error of the last
///   attempt is returned instead.
/// - [`Error::NoAnswer`] if no node has ever responded to this client, even if there is no limit on
///   the wait.
/// - [`Error::Closed`] if the client is closed.
/// - Any other error that waiting would not resolve, such as `forbidden` or `invalid`.
#[derive(Debug)]
#[must_use = "await it to acquire the lock"]
pub struct LockRequest<G = LockGuard> {
    client: Client,
    locks: Vec<(String, Mode)>,
    /// Whether any one of the locks is enough.
    is_any: bool,
    options: Options,
    /// Converts the guard to the type that the caller receives, such as [`MultiGuard`].
    guard: fn(LockGuard) -> G,
}

impl LockRequest {
    /// Requests the lock in shared mode, which allows other shared holders but no exclusive holder.
    pub fn shared(self) -> Self {
        self.mode(Mode::Shared)
    }

    /// Requests `permits` permits from a semaphore whose total number of permits is `of`. If the
    /// holders specify different totals, the lowest total applies.
    pub fn permits(self, permits: u32, of: u32) -> Self {
        self.mode(Mode::Permits { permits, of })
    }

    /// Sets the lock mode. Default: exclusive.
    pub fn mode(mut self, mode: Mode) -> Self {
        for (_name, lock_mode) in &mut self.locks {
            *lock_mode = mode;
        }
        self
    }

    /// Sets the lease's value, a string of up to 1 KiB that other clients can read.
    pub fn value(mut self, value: impl Into<String>) -> Self {
        self.options.value = Some(value.into());
        self
    }

    pub(crate) const fn into_campaign(mut self) -> Self {
        self.options.is_campaign = true;
        self
    }
}

impl<G> LockRequest<G> {
    /// Sets how long to wait for the lock. Default: no limit.
    ///
    /// If the cluster does not respond, the call can take longer by up to the client's
    /// [timeout](crate::ClientBuilder::timeout).
    ///
    /// Prefer this option to cancelling the future, and set it below any outer deadline. The
    /// cluster grants a lock to the oldest waiter. Unless the cluster knows when each waiter times
    /// out, it often grants a contended lock to a caller that is about to cancel.
    pub const fn wait(mut self, wait: Duration) -> Self {
        self.options.wait = Some(wait);
        self
    }

    /// Sets the session's TTL, which determines how long other clients must wait for the lock if
    /// this process crashes or is partitioned from the cluster. The default is that of the
    /// cluster, normally 10 s.
    ///
    /// The TTL must be between 500 ms and 30 days, and the cluster can be configured with narrower
    /// limits.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.options.session.ttl = Some(ttl);
        self
    }

    /// Sets the maximum hold time, after which the lease ends regardless of renewals. By default
    /// there is no limit, so an application that hangs holds its lock indefinitely.
    pub const fn max_hold(mut self, max_hold: Duration) -> Self {
        self.options.max_hold = Some(max_hold);
        self
    }

    /// Sets the owner, a label that identifies the session to other clients. Default: the host name
    /// and process ID, as in `web-3/4711`.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.options.session.owner = Some(owner.into());
        self
    }

    /// Sets the lock delay: how long the lock remains unavailable after it is lost rather than
    /// released. Default: 0. Maximum: 1 minute.
    ///
    /// The delay gives the previous holder's in-flight writes time to finish.
    pub const fn lock_delay(mut self, delay: Duration) -> Self {
        self.options.session.lock_delay = Some(delay);
        self
    }

    /// Subscribes to the session's events, so that the guard learns immediately when an operator
    /// revokes or breaks the lock.
    ///
    /// Without this option, the guard finds out at the next renewal, within a third of the TTL. The
    /// subscription occupies a connection for as long as the lock is held.
    pub const fn follow_events(mut self) -> Self {
        self.options.follows_events = true;
        self
    }

    /// Allows only for the drift of the clock. This is for `lockring exec`, which has margins of
    /// its own, and runs only on Linux, where NTP does not slew the clock of this crate.
    #[doc(hidden)]
    pub const fn without_slew_allowance(mut self) -> Self {
        self.options.allowance = Allowance::Drift;
        self
    }

    pub(super) async fn acquire(self) -> Result<G, Error> {
        let Self {
            client,
            locks,
            is_any,
            options,
            guard,
        } = self;
        durations::TTL.check(options.session.ttl)?;
        durations::LOCK_DELAY.check(options.session.lock_delay)?;
        durations::MAX_HOLD.check(options.max_hold)?;

        let parse_want = |(lock, mode): (String, Mode)| match LockName::parse(&lock) {
            Ok(lock) => Ok(Want { lock, mode }),
            Err(error) => Err(Error::invalid("lock name", error)),
        };
        let wants: Vec<_> = locks
            .into_iter()
            .map(parse_want)
            .collect::<Result<_, _>>()?;
        let acquisition = Acquisition {
            sessions: client.sessions().clone(),
            any: is_any.then(|| any_of(&wants)).transpose()?,
            wants: Wants::parse(wants).map_err(|error| Error::invalid("locks", error))?,
            options,
        };

        let sessions = client.sessions();
        let (caller, held) = oneshot::channel();
        sessions.check_open()?;
        sessions.spawn(acquisition.run(caller, sessions.start_work()));
        let held = held.await.unwrap_or(Err(Error::Closed))?;
        held.validity.deliver()?;
        Ok(guard(LockGuard { held, client }))
    }
}

/// Validates the locks of [`Client::lock_any`].
fn any_of(wants: &[Want]) -> Result<AnyOf, Error> {
    if wants.iter().any(|want| want.mode != Mode::Exclusive) {
        return Err(Error::invalid("mode", "must be exclusive for `lock_any`"));
    }
    let locks = wants.iter().map(|want| want.lock.clone()).collect();
    AnyOf::parse(locks).map_err(|error| Error::invalid("locks", error))
}

impl<G: 'static> IntoFuture for LockRequest<G> {
    type Output = Result<G, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}
