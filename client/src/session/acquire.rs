//! Acquiring one or several locks.

use std::time::Duration;

use tokio::time::timeout;
use tracing::Instrument;

use super::guard::{LockGuard, MultiGuard};
use super::handle::Session;
use super::lease::Lease;
use super::state::{Shared, State};
use crate::calls::{Grant, to_json, valid};
use crate::countdown::{BootTime, countdown_end, millis, sleep_until};
use crate::error::Error;
use crate::wire::{
    Acquire, AcquireAll, Certainty, ErrorCode, Granted, GrantedAll, LeaseRow, LockName, Mode, Want,
    Wants, route,
};

/// The longest wait that the server accepts.
const WAIT_MAX: Duration = Duration::from_millis(lockring_core::limits::WAIT_MS_MAX);
/// When a wait has lasted this long, the client logs who holds the lock. This shows sessions that
/// wait for each other, and holders that have forgotten their lock.
const LONG_WAIT: Duration = Duration::from_secs(30);

impl Session {
    /// Prepares to acquire a lock in any mode and with other settings.
    pub fn lock(&self, name: impl Into<String>) -> LockRequest<'_> {
        LockRequest {
            session: self,
            lock: name.into(),
            mode: Mode::Exclusive,
            value: None,
            max_hold: None,
        }
    }

    /// Acquires a lock exclusively, and waits for it while the session exists.
    ///
    /// Dropping the future cancels the request. If the lock was granted at that moment, it is
    /// released in the background.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session ends first.
    pub async fn acquire(&self, lock: &str) -> Result<LockGuard, Error> {
        self.lock(lock).acquire().await
    }

    /// Acquires a lock exclusively, if it is free.
    ///
    /// # Errors
    /// `held` if another session holds it, see [`Error::is_held`]. Otherwise as
    /// [`LockRequest::try_acquire`].
    pub async fn try_acquire(&self, lock: &str) -> Result<LockGuard, Error> {
        self.lock(lock).try_acquire().await
    }

    /// Acquires a lock exclusively, and waits for up to `wait`.
    ///
    /// # Errors
    /// `wait_timeout` or `held` after that time, see [`Error::is_held`]. Otherwise as
    /// [`Self::acquire`].
    pub async fn acquire_for(&self, lock: &str, wait: Duration) -> Result<LockGuard, Error> {
        self.lock(lock).acquire_for(wait).await
    }

    /// Prepares to acquire several locks together, at most 128.
    pub fn locks<L: Into<String>>(
        &self,
        locks: impl IntoIterator<Item = (L, Mode)>,
    ) -> LocksRequest<'_> {
        let locks = locks.into_iter();
        LocksRequest {
            session: self,
            locks: locks.map(|(lock, mode)| (lock.into(), mode)).collect(),
            max_hold: None,
        }
    }

    /// Acquires several locks, or none, and waits for them while the session exists.
    ///
    /// If they are not all free, the session acquires them one by one, in the order of their names.
    /// So two sessions that acquire several locks in this way do not wait for each other.
    ///
    /// # Errors
    /// As [`Self::acquire`].
    pub async fn acquire_all<L: Into<String>>(
        &self,
        locks: impl IntoIterator<Item = (L, Mode)>,
    ) -> Result<MultiGuard, Error> {
        self.locks(locks).acquire().await
    }

    /// Acquires locks, and creates the guards. Logs who holds the first lock if that takes long.
    async fn request<G: Grant>(
        &self,
        locks: &[&str],
        path: &str,
        body: impl Fn(u64) -> Vec<u8>,
        wait: Duration,
    ) -> Result<Vec<LockGuard>, Error> {
        for lock in locks {
            valid(lock)?;
        }
        let log_holder = async {
            tokio::time::sleep(LONG_WAIT).await;
            self.log_holder(locks[0]).await;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            acquired = self.request_within::<G>(locks, path, body, wait) => acquired,
            never = log_holder => never,
        }
    }

    async fn log_holder(&self, lock: &str) {
        match self.client().get_lock(lock).await {
            Ok(seen) => {
                let holder = seen.holders.first();
                let owner = holder.map(|holder| holder.owner.as_str());
                let session = holder.map(|holder| &*holder.session);
                tracing::info!(lock, owner, session, "still waiting for this holder");
            }
            // The token may lack the permission `read`.
            Err(error) => tracing::info!(lock, %error, "still waiting for an unknown holder"),
        }
    }

    /// Acquires locks. A wait that is longer than the server accepts takes several calls.
    /// `body(wait_ms)` returns the body of a call that waits for `wait_ms`.
    async fn request_within<G: Grant>(
        &self,
        locks: &[&str],
        path: &str,
        body: impl Fn(u64) -> Vec<u8>,
        mut wait: Duration,
    ) -> Result<Vec<LockGuard>, Error> {
        let (first, session) = (locks.first().copied(), self.shared.digits());
        let span = tracing::debug_span!("acquire", lock = first, locks = locks.len(), session);
        loop {
            let end = BootTime::now().plus(wait);
            let acquire = self.request_once::<G>(locks, path, &body, end);
            let acquired = tokio::select! {
                biased;
                cause = self.lost() => Err(Error::Lost(cause)),
                acquired = acquire.instrument(span.clone()) => acquired,
                () = self.outlasted(locks, end), if !wait.is_zero() => {
                    wait = Duration::ZERO;
                    continue;
                }
            };
            let error = match acquired {
                Ok(guards) => return Ok(guards),
                Err(error) => error,
            };
            let is_uncertain = error.certainty() == Certainty::Unknown;
            wait = match error.code() {
                Some(ErrorCode::WaitTimeout) if wait > WAIT_MAX => wait - WAIT_MAX,
                // The cluster ended the wait early, for example because the connection broke. The
                // call is too old to be repeated. A new call is safe: if the session has been
                // granted the lock, it returns the same lease.
                Some(ErrorCode::StaleRequest) if is_uncertain => BootTime::now().until(end),
                // The response to the grant was lost, and meanwhile the lease has ended.
                Some(ErrorCode::LeaseEnded) => BootTime::now().until(end),
                _ => return Err(error),
            };
        }
    }

    /// Completes when `end` has passed and another call of the session waits for longer. The
    /// cluster responds to both calls only when the longer one ends, see [`super::leases`].
    async fn outlasted(&self, locks: &[&str], end: BootTime) {
        sleep_until(end).await;
        let mut leases = self.shared.leases.subscribe();
        let longer = leases.wait_for(|leases| leases.has_longer_call(locks, end));
        longer.await.expect("the sender is in shared");
    }

    async fn request_once<G: Grant>(
        &self,
        locks: &[&str],
        path: &str,
        body: &impl Fn(u64) -> Vec<u8>,
        end: BootTime,
    ) -> Result<Vec<LockGuard>, Error> {
        let mut call = CallInFlight::start(&self.shared, locks, end).await?;
        let wait_ms = millis(BootTime::now().until(end).min(WAIT_MAX));
        let (client, path) = (self.client(), path.to_owned());
        let acquired = client.acquire::<G>(path, body(wait_ms), Some(wait_ms));
        let (sent, grant) = match acquired.await {
            Ok(acquired) => acquired,
            Err(error) => {
                tracing::debug!(%error, "not acquired");
                if let Some(cause) = error.session_lost() {
                    self.shared.validity.set(State::Lost(cause));
                }
                call.uncertain = error.certainty() == Certainty::Unknown;
                return Err(error);
            }
        };
        let hold = grant.hold_ends_in_ms().map(Duration::from_millis);
        let hold_end = hold.map(|hold| countdown_end(sent, hold));
        let guard = |lease: LeaseRow| {
            let lock = lease.lock.as_str();
            tracing::debug!(lock, fence = lease.fence.number(), "acquired");
            let new = Lease::new(lease.fence, lease.mode, hold_end);
            call.locks.retain(|other| *other != lock);
            let granted = self.shared.update(|leases| leases.granted(lock, new));
            LockGuard::new(self.clone(), lock.to_owned(), granted)
        };
        Ok(grant.into_leases().into_iter().map(guard).collect())
    }
}

/// Whether a lock was not free, so that a call that waits could succeed.
fn is_taken(error: &Error) -> bool {
    matches!(error.code(), Some(ErrorCode::Held | ErrorCode::Delayed))
}

/// The locks of an acquire call in progress. If the call ends without a response, the server may
/// still have granted them. So `cleanup` searches for their leases and releases them.
struct CallInFlight<'a> {
    shared: &'a Shared,
    /// Without those whose lease has arrived.
    locks: Vec<&'a str>,
    /// Whether the call may have had an effect. True until there is a response.
    uncertain: bool,
}

impl<'a> CallInFlight<'a> {
    /// Waits until the call may start, see [`super::leases`]. Gives up when the client's timeout
    /// has passed after `end`, and then returns the error of the release that is still failing.
    async fn start(shared: &'a Shared, locks: &[&'a str], end: BootTime) -> Result<Self, Error> {
        let mut changes = shared.leases.subscribe();
        let started = async {
            while !shared
                .leases
                .send_if_modified(|leases| leases.start_call(locks, end))
            {
                changes.changed().await.expect("the sender is in shared");
            }
        };
        let wait = BootTime::now().until(end);
        let within = wait.saturating_add(shared.client.timeout());
        if timeout(within, started).await.is_err() {
            let error = shared.leases.borrow().release_error(locks);
            let error = error.unwrap_or_else(|| Error::NoAnswer {
                within,
                last: "the lock is still being released".to_owned(),
                certainty: Certainty::NoEffect,
            });
            return Err(error.with_certainty(Certainty::NoEffect));
        }
        Ok(Self {
            shared,
            locks: locks.to_vec(),
            uncertain: true,
        })
    }
}

impl Drop for CallInFlight<'_> {
    fn drop(&mut self) {
        if !self.locks.is_empty() {
            self.shared.update(|leases| {
                for lock in &self.locks {
                    leases.call_failed(lock, self.uncertain);
                }
            });
        }
    }
}

/// A lock to acquire, see [`Session::lock`]. Default mode: exclusive.
///
/// If the session already holds the lock in this mode, the result is another guard of the same
/// lease, which keeps its value and its maximum duration.
///
/// ```no_run
/// use std::time::Duration;
///
/// # async fn example(session: lockring_client::Session) -> Result<(), lockring_client::Error> {
/// // Shared with other readers.
/// let reading = session.lock("catalogue").shared().acquire().await?;
/// // Two of ten licences, for at most five minutes.
/// let licences = session
///     .lock("licences")
///     .permits(2, 10)
///     .max_hold(Duration::from_secs(300))
///     .acquire_for(Duration::from_secs(10))
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "call `acquire`, `try_acquire` or `acquire_for`"]
pub struct LockRequest<'a> {
    session: &'a Session,
    lock: String,
    mode: Mode,
    value: Option<String>,
    max_hold: Option<Duration>,
}

impl LockRequest<'_> {
    /// Acquires the lock in shared mode: other sessions can hold it in shared mode at the same
    /// time.
    pub const fn shared(self) -> Self {
        self.mode(Mode::Shared)
    }

    /// Acquires this number of permits. `of` is the lock's total number of permits, which must be
    /// the same for all users of the lock.
    pub const fn permits(self, permits: u32, of: u32) -> Self {
        self.mode(Mode::Permits { permits, of })
    }

    /// Sets the mode.
    pub const fn mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Text shown with the lease, at most 1 KiB.
    pub fn value(mut self, value: impl Into<String>) -> Self {
        self.value = Some(value.into());
        self
    }

    /// Maximum duration of the lease. It ends then even if the session is renewed.
    pub const fn max_hold(mut self, max_hold: Duration) -> Self {
        self.max_hold = Some(max_hold);
        self
    }

    /// Acquires the lock, and waits for it while the session exists. Dropping the future cancels
    /// the request, as for [`Session::acquire`].
    ///
    /// # Errors
    /// - [`Error::Lost`] if the session ends first.
    /// - `limit_mismatch` if the lock is in use with another number of permits.
    /// - `mode_conflict` if this session holds the lock in another mode.
    pub async fn acquire(self) -> Result<LockGuard, Error> {
        self.request(Duration::MAX).await
    }

    /// Acquires the lock if it is available now.
    ///
    /// # Errors
    /// `held` if it is not, see [`Error::is_held`]. `delayed` if the lock is in a delay, such as
    /// after the loss of its holder, see [`ErrorCode::Delayed`]. Otherwise as [`Self::acquire`].
    pub async fn try_acquire(self) -> Result<LockGuard, Error> {
        self.request(Duration::ZERO).await
    }

    /// Acquires the lock, and waits for up to `wait`.
    ///
    /// # Errors
    /// `wait_timeout` or `held` after that time, see [`Error::is_held`]. Otherwise as
    /// [`Self::acquire`].
    pub async fn acquire_for(self, wait: Duration) -> Result<LockGuard, Error> {
        self.request(wait).await
    }

    async fn request(self, wait: Duration) -> Result<LockGuard, Error> {
        let body = |wait_ms| {
            to_json(&Acquire {
                session: Some(self.session.id()),
                mode: (self.mode != Mode::Exclusive).then_some(self.mode),
                wait_ms: Some(wait_ms),
                max_hold_ms: self.max_hold.map(millis),
                value: self.value.clone(),
                ..Acquire::default()
            })
        };
        let (locks, path) = ([&*self.lock], route::acquire(&self.lock));
        let guards = self.session.request::<Granted>(&locks, &path, body, wait);
        Ok(guards.await?.pop().expect("a `Granted` has one lease"))
    }
}

/// Locks to acquire together, see [`Session::locks`].
///
/// ```no_run
/// use std::time::Duration;
/// use lockring_client::Mode;
///
/// # async fn example(session: lockring_client::Session) -> Result<(), lockring_client::Error> {
/// let (own, shared) = (Mode::Exclusive, Mode::Shared);
/// let locks = [("account/1", own), ("account/2", own), ("rates", shared)];
/// let guards = session.locks(locks).acquire_for(Duration::from_secs(5)).await?;
/// for guard in guards.iter() {
///     println!("{} with fence {}", guard.lock(), guard.fence());
/// }
/// guards.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "call `acquire`, `try_acquire` or `acquire_for`"]
pub struct LocksRequest<'a> {
    session: &'a Session,
    locks: Vec<(String, Mode)>,
    max_hold: Option<Duration>,
}

impl LocksRequest<'_> {
    /// Maximum duration of the new leases. They end then even if the session is renewed.
    pub const fn max_hold(mut self, max_hold: Duration) -> Self {
        self.max_hold = Some(max_hold);
        self
    }

    /// Acquires the locks, and waits for them while the session exists.
    ///
    /// # Errors
    /// As [`LockRequest::acquire`].
    pub async fn acquire(self) -> Result<MultiGuard, Error> {
        self.request(Duration::MAX).await
    }

    /// Acquires the locks together if all of them are available now.
    ///
    /// # Errors
    /// As [`LockRequest::try_acquire`].
    pub async fn try_acquire(self) -> Result<MultiGuard, Error> {
        self.request(Duration::ZERO).await
    }

    /// Acquires the locks, and waits for up to `wait` in total. If that is too short, those that
    /// were acquired are released.
    ///
    /// # Errors
    /// As [`LockRequest::acquire_for`].
    pub async fn acquire_for(self, wait: Duration) -> Result<MultiGuard, Error> {
        self.request(wait).await
    }

    async fn request(self, wait: Duration) -> Result<MultiGuard, Error> {
        let end = BootTime::now().plus(wait);
        let want = |(lock, mode): &(String, Mode)| {
            let lock = LockName::parse(lock)?;
            Ok(Want { lock, mode: *mode })
        };
        let wants = self.locks.iter().map(want).collect::<Result<_, _>>();
        let wants = wants.and_then(Wants::parse);
        let wants = wants.map_err(|error| Error::invalid("locks", error))?;
        match self.request_together(&wants).await {
            Err(error) if is_taken(&error) && !wait.is_zero() => {}
            acquired => return acquired.map(MultiGuard::new),
        }
        let mut guards = Vec::with_capacity(wants.len());
        for want in wants.iter() {
            let request = LockRequest {
                session: self.session,
                lock: want.lock.to_string(),
                mode: want.mode,
                value: None,
                max_hold: self.max_hold,
            };
            // If this fails, the guards of the other locks are dropped, which releases them.
            guards.push(request.request(BootTime::now().until(end)).await?);
        }
        Ok(MultiGuard::new(guards))
    }

    async fn request_together(&self, wants: &Wants) -> Result<Vec<LockGuard>, Error> {
        let body = |_wait_ms| {
            to_json(&AcquireAll {
                session: self.session.id(),
                locks: wants.clone(),
                max_hold_ms: self.max_hold.map(millis),
            })
        };
        let locks: Vec<_> = wants.iter().map(|want| want.lock.as_str()).collect();
        let request =
            self.session
                .request::<GrantedAll>(&locks, route::ACQUIRE, body, Duration::ZERO);
        request.await
    }
}
