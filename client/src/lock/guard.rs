//! The guards through which an application uses and releases its locks.

use std::fmt;
use std::time::Duration;

use lockring_core::{Fence, SessionId};

use super::checkpoint::{check_mode, parse_text};
use super::keep::{HeldLeases, Lease};
use super::release::{ReleaseOptions, as_loss};
use super::validity::Revocation;
use crate::client::Client;
use crate::durations;
use crate::error::{Error, LostCause};
use crate::wire::{CheckpointText, Mode, SaveCheckpoint, SetValue};

/// A held lock. The client renews the lease until the guard is released or dropped.
///
/// Dropping the guard releases the lock in the background. To wait for the release, use
/// [`Self::release`].
///
/// Send the fencing token, [`Self::fence`], with each write to the protected resource. The resource
/// must reject a token that is lower than the highest it has seen. Without this check, the lock is
/// not safe: the process could be paused after checking the lease, and write after the lease has
/// expired.
///
/// ```no_run
/// # async fn example(client: lockring_client::Client) -> Result<(), lockring_client::Error> {
/// let guard = client.lock("reports/nightly").await?;
/// // The first `?` is for the loss of the lock, the second for the error of the work.
/// guard.run(write_report(guard.fence())).await??;
/// guard.release().await?;
/// # Ok(())
/// # }
/// # async fn write_report(_: lockring_client::Fence) -> Result<(), lockring_client::Error> {
/// #     Ok(())
/// # }
/// ```
///
/// # Work that cannot be cancelled
///
/// When a caller disconnects, a web server drops the handler's future, including the guard. A
/// thread or task that the handler has spawned keeps running, however, concurrently with the lock's
/// next holder. To prevent this, move the guard into the thread or task:
///
/// ```no_run
/// # async fn example(client: lockring_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let guard = client.lock("reports/nightly").await?;
/// tokio::task::spawn_blocking(move || {
///     write_report(guard.fence());
///     guard.blocking_release()
/// })
/// .await??;
/// # Ok(())
/// # }
/// # fn write_report(_: lockring_client::Fence) {}
/// ```
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    pub(super) held: HeldLeases,
    /// Must be dropped after `held`, because dropping the last clone closes the client.
    pub(super) client: Client,
}

/// Omits the session ID, which is a credential.
impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("leases", &self.held.leases)
            .field("remaining", &self.remaining())
            .finish_non_exhaustive()
    }
}

impl LockGuard {
    /// Returns the name of the lock.
    #[must_use]
    pub fn name(&self) -> &str {
        self.held.leases[0].lock.as_str()
    }

    /// Returns the fencing token, which is higher than that of every earlier grant in the cluster.
    ///
    /// The token never changes for this guard. To store it in an SQL column, convert it with
    /// `i64::from`.
    #[must_use]
    pub fn fence(&self) -> Fence {
        self.held.leases[0].fence
    }

    /// Returns the mode in which the lock is held.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.held.leases[0].mode
    }

    /// Returns the permit index, if the lease is for exactly one permit of a semaphore.
    ///
    /// The index is less than the total number of permits in the request, and no other current
    /// holder of the lock has the same index. Use it to select a resource from a pool, and check
    /// fencing tokens separately for each resource.
    #[must_use]
    pub fn index(&self) -> Option<u32> {
        self.held.leases[0].index
    }

    /// Returns the ID of the session that holds the lock.
    #[doc(hidden)]
    #[must_use]
    pub const fn session(&self) -> SessionId {
        self.held.session
    }

    /// Returns the descriptor of the client's liveness file, or `None` if no liveness file could be
    /// created.
    ///
    /// The file remains locked while this process, or any process that inherits the descriptor, is
    /// alive. Once they have all exited, `lockring reaper` frees the client's locks. Pass the
    /// descriptor to any child process that relies on the locks. Otherwise, the locks can be freed
    /// as soon as this process dies, while the child is still running.
    #[cfg(unix)]
    #[must_use]
    pub fn liveness_file(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
        self.held
            .liveness
            .as_ref()
            .map(|liveness| liveness.descriptor())
    }

    /// Returns how long the lease remains valid without another renewal, or zero if it is lost.
    /// This method uses the local clock and sends no request.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.held.validity.remaining()
    }

    /// Returns the cause with which the lease will be lost if [`Self::remaining`] reaches zero.
    #[doc(hidden)]
    #[must_use]
    pub fn cause_of_end(&self) -> LostCause {
        self.held.validity.cause_of_end()
    }

    /// Returns `true` if the lease is still valid. A lost lease never becomes valid again. This
    /// method sends no request.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Runs `work` while the lock is held, and cancels it by dropping the future if the lock is
    /// lost.
    ///
    /// The lease is checked before each poll of `work`, and again after `work` completes. Tasks
    /// that `work` has spawned are not cancelled, so
    /// [move the guard into them](Self#work-that-cannot-be-cancelled).
    ///
    /// # Errors
    /// Returns [`Error::Lost`] if the lock was not held for the whole time.
    pub async fn run<W: Future>(&self, work: W) -> Result<W::Output, Error> {
        let output = tokio::select! {
            biased;
            cause = self.lost() => return Err(Error::Lost(cause)),
            output = work => output,
        };
        match self.held.validity.loss() {
            Some(cause) => Err(Error::Lost(cause)),
            None => Ok(output),
        }
    }

    /// Waits until the lease is lost, and returns the cause. To cancel work when the lease is lost,
    /// use [`Self::run`].
    ///
    /// The client uses the local clock to detect that the TTL, the maximum hold time or a
    /// revocation deadline has run out. In these cases, this method returns before the lock can be
    /// granted again, even if the cluster is unreachable.
    ///
    /// If an operator breaks the lock or terminates its session, this method returns after the next
    /// renewal, unless the request used `follow_events`. After the host resumes from suspend, it
    /// can return up to 5 s late.
    pub async fn lost(&self) -> LostCause {
        self.held.validity.lost().await
    }

    /// Waits until an operator revokes the lock, which asks its holders to release it. The lease
    /// ends at the deadline in the [`Revocation`], even if your work has not finished.
    pub async fn revoke_requested(&self) -> Revocation {
        self.held.validity.revoked().await
    }

    /// Sets the lease's value, a string of up to 1 KiB that other clients can read. This method
    /// requires a tokio runtime.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] if the lease has ended.
    pub async fn set_value(&self, value: impl Into<String>) -> Result<(), Error> {
        let body = SetValue {
            session: self.held.session,
            fence: self.fence(),
            value: value.into(),
        };
        let request = self.client.set_value(self.name(), &body);
        self.run(request).await?.map(drop).map_err(as_loss)
    }

    /// Returns the lock's checkpoint: the text that came with the grant, or the last text that this
    /// guard has saved successfully. Returns `None` if the lock has no checkpoint. This method
    /// sends no request.
    #[must_use]
    pub fn checkpoint(&self) -> Option<String> {
        self.held.checkpoints[0].text()
    }

    /// Saves a checkpoint for the lock's next holder: a text of up to 4 KiB, without NUL. When this
    /// method succeeds, the checkpoint is durable.
    ///
    /// A call that fails or is cancelled may still take effect, even if it reports that the lock is
    /// lost, but never after a later call has succeeded. Calls that overlap share writes: a newer
    /// text replaces one that has not been sent yet, and both calls complete with its write.
    ///
    /// ```no_run
    /// # async fn example(client: lockring_client::Client) -> Result<(), lockring_client::Error> {
    /// let shard = client.lock("shards/7").await?;
    /// while let Some(offset) = process_batch(shard.checkpoint()).await {
    ///     shard.save(offset).await?;
    /// }
    /// # Ok(())
    /// # }
    /// # async fn process_batch(_after: Option<String>) -> Option<String> { None }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Lost`] if the lease has ended, and [`Error::Invalid`] if the text is
    /// invalid or the lease is not exclusive.
    pub async fn save(&self, text: impl AsRef<str>) -> Result<(), Error> {
        let text = parse_text(text.as_ref())?;
        self.write_checkpoint(0, Some(text)).await
    }

    /// Deletes the lock's checkpoint.
    ///
    /// # Errors
    /// See [`Self::save`].
    pub async fn clear_checkpoint(&self) -> Result<(), Error> {
        self.write_checkpoint(0, None).await
    }

    /// Writes or deletes the checkpoint of the lease with this index.
    async fn write_checkpoint(&self, at: usize, text: Option<CheckpointText>) -> Result<(), Error> {
        let lease = &self.held.leases[at];
        check_mode(lease.mode)?;
        let body = SaveCheckpoint {
            session: self.held.session,
            fence: lease.fence,
            version: 0,
            delete: text.is_none().then_some(true),
            text,
            tag: None,
        };
        let save = self.held.checkpoints[at].save(self.client.sessions(), body);
        let saved = self.run_save(save).await;
        if let Err(Error::Lost(cause)) = &saved {
            self.held.validity.lose(cause.clone());
        }
        saved
    }

    /// Like [`Self::run`], but a save that the cluster has acknowledged succeeds even if the lease
    /// has ended since, for example because the client was closed.
    async fn run_save(&self, save: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        if let Some(cause) = self.held.validity.loss() {
            return Err(Error::Lost(cause));
        }
        tokio::select! {
            biased;
            saved = save => saved,
            cause = self.lost() => Err(Error::Lost(cause)),
        }
    }

    /// Saves a checkpoint and releases the lock, in a single write.
    ///
    /// # Errors
    /// See [`Self::save`] and [`Self::release`]. After an error, the checkpoint may not have been
    /// saved, and the lock is released as if the guard had been dropped.
    pub async fn save_and_release(self, text: impl AsRef<str>) -> Result<(), Error> {
        check_mode(self.mode())?;
        let write = self.held.checkpoints[0].last_write(parse_text(text.as_ref())?);
        let options = ReleaseOptions {
            once_per: None,
            checkpoint: Some(write),
        };
        self.send_release(options).await
    }

    /// Releases the lock and waits for the cluster's response. If the future is dropped, the
    /// release continues in the background.
    ///
    /// # Errors
    /// Returns [`Error::Lost`] if the lease was no longer valid, if an operator has ended it, or if
    /// the cluster no longer knows. Another client may then have held the lock in the meantime. A
    /// lease that runs out while the release is on its way is no loss.
    ///
    /// If the request fails for another reason, the client keeps trying to release the lock in the
    /// background, for up to the TTL.
    pub async fn release(self) -> Result<(), Error> {
        self.send_release(ReleaseOptions::default()).await
    }

    /// Releases the lock after a job that must run only once per `period`.
    ///
    /// The lock cannot be acquired again until `period` has passed since this lease was granted. If
    /// the job failed, call [`Self::release`] instead, so that the job can be retried immediately.
    ///
    /// Call this method only after the job has succeeded. Even if the returned future is dropped
    /// without being polled, the lock is released in the background and the period applies.
    ///
    /// # Errors
    /// See [`Self::release`]. Unless `period` is between 1 ms and 366 days, returns
    /// [`Error::Invalid`] and drops the guard. After an error, the period may not be in effect, so
    /// the job may run again. The cluster rejects a period on only some permits of a semaphore.
    pub fn complete(self, period: Duration) -> impl Future<Output = Result<(), Error>> + Send {
        let completion = Completion {
            guard: Some(self),
            period,
        };
        async move {
            completion
                .into_guard()
                .send_release(with_period(period))
                .await
        }
    }

    /// Asks the background task to release the lock, and waits for the result.
    async fn send_release(self, options: ReleaseOptions) -> Result<(), Error> {
        self.client.sessions().check_process()?;
        durations::PERIOD.check(options.once_per)?;
        let validity = self.held.validity.clone();
        if let Ok(released) = self.held.release(options).await {
            return released;
        }
        if self.client.sessions().check_open().is_err() {
            // The shutdown has not waited for this release, and the process may be about to exit.
            let _ = self.client.close().await;
        }
        Err(validity.loss().map_or(Error::Closed, Error::Lost))
    }
}

const fn with_period(period: Duration) -> ReleaseOptions {
    ReleaseOptions {
        once_per: Some(period),
        checkpoint: None,
    }
}

/// Owns the guard until the future of [`LockGuard::complete`] is first polled.
///
/// If the future owned the guard directly, dropping the unpolled future would release the lock
/// without starting the once-per period.
struct Completion {
    guard: Option<LockGuard>,
    period: Duration,
}

impl Completion {
    fn into_guard(mut self) -> LockGuard {
        self.guard.take().expect("it is taken only once")
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        if let Some(guard) = self.guard.take() {
            drop(guard.held.release(with_period(self.period)));
        }
    }
}

/// A guard for multiple locks that were acquired together with [`Client::lock_all`].
///
/// If any of the leases is lost, all of them are treated as lost. In other respects, this type
/// behaves like a [`LockGuard`].
#[derive(Debug)]
#[must_use = "dropping the guard releases the locks"]
pub struct MultiGuard(pub(super) LockGuard);

impl MultiGuard {
    /// Returns the leases, ordered by lock name.
    #[must_use]
    pub fn leases(&self) -> &[Lease] {
        &self.0.held.leases
    }

    /// Returns the fencing token for `lock`, or `None` if that lock is not part of this guard.
    #[must_use]
    pub fn fence(&self, lock: &str) -> Option<Fence> {
        let lease = self
            .leases()
            .iter()
            .find(|lease| lease.lock.as_str() == lock)?;
        Some(lease.fence)
    }

    /// Returns the permit index for `lock`. See [`LockGuard::index`].
    #[must_use]
    pub fn index(&self, lock: &str) -> Option<u32> {
        let lease = self
            .leases()
            .iter()
            .find(|lease| lease.lock.as_str() == lock)?;
        lease.index
    }

    /// Returns the checkpoint of `lock`. See [`LockGuard::checkpoint`].
    #[must_use]
    pub fn checkpoint(&self, lock: &str) -> Option<String> {
        self.0.held.checkpoints[self.position(lock).ok()?].text()
    }

    /// Saves the checkpoint of `lock`.
    ///
    /// # Errors
    /// See [`LockGuard::save`]. Returns [`Error::Invalid`] if `lock` is not part of this guard.
    pub async fn save(&self, lock: &str, text: impl AsRef<str>) -> Result<(), Error> {
        let text = parse_text(text.as_ref())?;
        self.0
            .write_checkpoint(self.position(lock)?, Some(text))
            .await
    }

    /// Deletes the checkpoint of `lock`.
    ///
    /// # Errors
    /// See [`Self::save`].
    pub async fn clear_checkpoint(&self, lock: &str) -> Result<(), Error> {
        self.0.write_checkpoint(self.position(lock)?, None).await
    }

    fn position(&self, lock: &str) -> Result<usize, Error> {
        let at = self.leases().iter().position(|it| it.lock.as_str() == lock);
        at.ok_or_else(|| Error::invalid("lock", format!("{lock:?} is not part of this guard")))
    }

    /// Returns how long all the leases remain valid. See [`LockGuard::remaining`].
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// Returns `true` if all the leases are still valid. See [`LockGuard::is_valid`].
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.0.is_valid()
    }

    /// Runs `work` while all the locks are held, and cancels it if any of them is lost.
    ///
    /// # Errors
    /// See [`LockGuard::run`].
    pub async fn run<W: Future>(&self, work: W) -> Result<W::Output, Error> {
        self.0.run(work).await
    }

    /// Waits until any of the leases is lost, and returns the cause. See [`LockGuard::lost`].
    pub async fn lost(&self) -> LostCause {
        self.0.lost().await
    }

    /// Waits until an operator revokes any of the locks. See [`LockGuard::revoke_requested`].
    pub async fn revoke_requested(&self) -> Revocation {
        self.0.revoke_requested().await
    }

    /// Releases all the locks atomically.
    ///
    /// # Errors
    /// See [`LockGuard::release`].
    pub async fn release(self) -> Result<(), Error> {
        self.0.release().await
    }
}
