//! Opens and closes a client's sessions. A session belongs to one acquisition or ring member.
//!
//! Dropping a [`Session`] closes it in the background, which releases its locks and cancels its
//! queued requests. Code that fails or is cancelled therefore needs no explicit cleanup.

#[cfg(unix)]
pub(crate) mod liveness;
#[cfg(unix)]
mod process;
pub(crate) mod renewals;
pub(crate) mod thread;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockring_core::{Fence, LockName, Owner, SessionId};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::countdown::{BootTime, countdown_end, lifetime, millis};
use crate::error::Error;
use crate::system::host_name;
#[cfg(windows)]
pub(crate) use crate::system::liveness;
use crate::transport::Transport;
use crate::transport::connection::Method;
use crate::transport::request::to_json;
use crate::transport::result::{from_json, no_answer};
use crate::transport::retry::{Backoff, new_session_id};
use crate::watch::wait_until;
use crate::wire::{Certainty, Closed, OpenSession, Opened, SessionTerm, route};
use liveness::{LivenessEntry, LivenessRegistry};
use renewals::RenewalGroup;
use thread::{BackgroundRuntime, block_for};

/// The delay before retrying after a failure to close a session.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The backoff between attempts to report a dead process.
const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The error and log message for a shutdown that did not complete.
const CLOSE_INCOMPLETE_MESSAGE: &str = "the client closed before all releases were acknowledged; \
    those locks may remain held until their TTL expires";

/// The settings of a session. A field that is `None` takes its default value.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    pub(crate) ttl: Option<Duration>,
    pub(crate) owner: Option<String>,
    pub(crate) lock_delay: Option<Duration>,
}

/// Opens and closes sessions on the client's background thread, and coordinates the client's
/// shutdown.
#[derive(Debug)]
pub(crate) struct Sessions {
    pub(crate) transport: Arc<Transport>,
    /// Renews the sessions of locks.
    pub(crate) renewals: Arc<RenewalGroup>,
    /// The locks whose guards were dropped and whose release is still in flight.
    pub(crate) dropped: watch::Sender<BTreeMap<Fence, LockName>>,
    default_owner: Option<Owner>,
    background: BackgroundRuntime,
    /// The ID of the process that started the background thread, used to detect a fork.
    process_id: u32,
    liveness_registry: LivenessRegistry,
    /// Whether the client has started to close. Each receiver is a [`WorkGuard`], so the channel
    /// closes when no work is left.
    is_closed: watch::Sender<bool>,
    /// Wakes the callers of [`Self::stopped`], which must not hold a receiver of `is_closed`.
    closing: Notify,
    /// The first failure to close a session or to save a checkpoint during shutdown.
    close_error: OnceLock<Error>,
    /// Whether the shutdown has left a session to a guard, whose release can add work later.
    has_left_session: AtomicBool,
}

/// Marks work that may still have to close a session. The guards form a wait group: closing the
/// client waits until all of them have been dropped.
#[derive(Debug)]
pub(crate) struct WorkGuard(watch::Receiver<bool>);

impl WorkGuard {
    /// Waits until the client starts to close.
    pub(crate) async fn stopped(&mut self) {
        wait_until(&mut self.0, |is_closed| *is_closed).await;
    }
}

impl Sessions {
    pub(crate) fn start(transport: Arc<Transport>) -> Result<Arc<Self>, Error> {
        let failed = |error| Error::invalid("client thread", format!("cannot start: {error}"));
        Ok(Arc::new(Self {
            renewals: RenewalGroup::new(&transport),
            dropped: watch::Sender::default(),
            default_owner: default_owner(),
            transport,
            background: BackgroundRuntime::start().map_err(failed)?,
            process_id: std::process::id(),
            liveness_registry: LivenessRegistry::default(),
            is_closed: watch::Sender::new(false),
            closing: Notify::new(),
            close_error: OnceLock::new(),
            has_left_session: AtomicBool::new(false),
        }))
    }

    /// Fails in a forked child process, which does not inherit the client's background thread.
    pub(crate) fn check_process(&self) -> Result<(), Error> {
        if self.process_id != std::process::id() {
            return Err(Error::invalid(
                "client",
                "was created before a fork; create a new client in the child process",
            ));
        }
        Ok(())
    }

    pub(crate) fn check_open(&self) -> Result<(), Error> {
        self.check_process()?;
        if *self.is_closed.borrow() {
            return Err(Error::Closed);
        }
        Ok(())
    }

    /// Makes the shutdown fail with `error`, if the client is closing.
    pub(crate) fn report_to_close(&self, error: &Error) {
        if *self.is_closed.borrow() {
            self.close_error.get_or_init(|| error.clone());
        }
    }

    pub(crate) fn start_work(&self) -> WorkGuard {
        WorkGuard(self.is_closed.subscribe())
    }

    /// Waits until the client starts to close. Unlike [`WorkGuard::stopped`], this method holds no
    /// guard, so it does not delay the shutdown.
    pub(crate) async fn stopped(&self) {
        let closing = self.closing.notified();
        if !*self.is_closed.borrow() {
            closing.await;
        }
    }

    /// Returns the runtime of the client's background thread.
    pub(crate) const fn runtime(&self) -> &Handle {
        &self.background.runtime
    }

    /// Spawns a task on the background thread. The task must keep `self` alive, because the thread
    /// exits when `self` is dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.background.runtime.spawn(task);
    }

    /// Starts the shutdown, and waits up to the call timeout for all sessions to be closed.
    pub(crate) async fn close(&self) -> Result<(), Error> {
        self.check_process()?;
        self.is_closed.send_replace(true);
        self.closing.notify_waiters();

        // Wait for all work guards to be dropped. The timeout is necessary because a ring member
        // cannot close its session while its runtime, or a request that it is serving, hangs.
        let work = self.is_closed.clone();
        let within = self.transport.timeouts.call;
        let ended = async move { timeout(within, work.closed()).await };
        // The timer runs on the background thread, because the caller may have no runtime. The
        // outer result is that of the task, and the inner result is that of the timeout.
        let Ok(Ok(())) = self.background.runtime.spawn(ended).await else {
            let server = self.transport.endpoints.pick();
            return Err(no_answer(
                &server,
                within,
                CLOSE_INCOMPLETE_MESSAGE,
                Certainty::Unknown,
            ));
        };

        match self.close_error.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Closes the client, blocking for at most `time`. After that, the shutdown continues in the
    /// background.
    pub(crate) fn close_within(&self, time: Duration) {
        #[cfg(test)]
        let time = crate::tests::simulated_nanos().map_or(time, |_| Duration::ZERO);
        let is_done = *self.is_closed.borrow() && !self.has_left_session.load(Ordering::Relaxed);
        if is_done || self.check_process().is_err() {
            return;
        }

        if !matches!(block_for(time, self.close()), Some(Ok(()))) {
            // Bypass the log queue, because the process may exit before the queue is drained.
            tracing::warn!("{CLOSE_INCOMPLETE_MESSAGE}");
        }
    }

    /// Converts settings to the format of a request.
    pub(crate) fn to_wire(&self, settings: &Settings) -> Result<OpenSession, Error> {
        let owner = settings.owner.as_deref().map(Owner::parse).transpose();
        let owner = owner.map_err(|error| Error::invalid("owner", error))?;
        Ok(OpenSession {
            ttl_ms: settings.ttl.map(millis),
            owner: owner.or_else(|| self.default_owner.clone()),
            lock_delay_ms: settings.lock_delay.map(millis),
            no_expiry: None,
        })
    }

    /// Returns a session with a new ID, for an acquire request to open.
    pub(crate) async fn choose(self: &Arc<Self>, settings: &Settings) -> Session {
        self.liveness_registry.scan_once(&self.transport).await;
        Session {
            sessions: self.clone(),
            id: new_session_id(),
            ttl: settings.ttl.unwrap_or(self.transport.timeouts.call),
            end: BootTime::now(),
            liveness: None,
            may_exist: Arc::default(),
            end_path: route::session,
            work: Some(self.start_work()),
        }
    }

    /// Opens a session without a lock.
    ///
    /// If the future is dropped, the attempt in flight continues, and any session that it opens is
    /// closed again. A failed attempt is then not retried: under a rate limit, retries for
    /// cancelled callers would use up the quota of the callers that are still waiting.
    pub(crate) async fn open(self: &Arc<Self>, settings: &Settings) -> Result<Session, Error> {
        let open = self.to_wire(settings)?;
        let settings = settings.clone();
        let sessions = self.clone();
        let work = self.start_work();
        self.check_open()?;
        let (mut caller, opened) = oneshot::channel();
        self.spawn(async move {
            let session = sessions.choose(&settings).await;
            let session = session.open(&open, caller.closed()).await;
            // If the caller is gone, the session is dropped, which closes it.
            let _ = caller.send(session);
            drop(work);
        });
        opened.await.unwrap_or(Err(Error::Closed))
    }

    /// Sends the request that ends a session. Once the session is known to have ended, removes it
    /// from the liveness file.
    async fn send_end(
        &self,
        path: String,
        liveness: Option<&LivenessEntry>,
    ) -> Result<Closed, Error> {
        let mut request = self.transport.request(Method::Delete, path, Vec::new());
        let ended = self.transport.call(&mut request, from_json).await;
        if has_ended(&ended)
            && let Some(liveness) = liveness
        {
            liveness.remove();
        }
        Ok(ended?.body)
    }
}

/// Ends the session of a dead process, so that its locks are freed immediately, or after their lock
/// delay.
///
/// This function retries temporary errors indefinitely, so callers should apply a timeout.
///
/// Report only a death that the kernel has confirmed, for example through `waitpid`. A process that
/// is merely unresponsive may resume and keep using its locks.
///
/// # Errors
/// Returns an [`Error`] with the code `forbidden` if the session belongs to a different access
/// token.
pub(crate) async fn report_death(
    transport: Arc<Transport>,
    session: SessionId,
) -> Result<(), Error> {
    let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
    loop {
        let path = route::report_death(session);
        let mut request = transport.request_without_key(Method::Delete, path);
        match transport.call(&mut request, from_json::<Closed>).await {
            Err(error) if error.session_lost().is_some() => return Ok(()),
            Err(error) if error.is_temporary() => sleep(backoff.next()).await,
            ended => return ended.map(drop),
        }
    }
}

fn has_ended<T>(close: &Result<T, Error>) -> bool {
    close
        .as_ref()
        .err()
        .is_none_or(|error| error.session_lost().is_some())
}

fn default_owner() -> Option<Owner> {
    let host = host_name();
    Owner::parse(&format!("{host}/{}", std::process::id())).ok()
}

/// A session. The code that owns this value is responsible for renewing the session.
#[derive(Debug)]
pub(crate) struct Session {
    sessions: Arc<Sessions>,
    pub(crate) id: SessionId,
    pub(crate) ttl: Duration,
    /// The session's local deadline.
    pub(crate) end: BootTime,
    pub(crate) liveness: Option<Arc<LivenessEntry>>,
    /// Whether the session must be closed. See [`crate::transport::request::Request::effect`].
    pub(crate) may_exist: Arc<AtomicBool>,
    /// Builds the path of the request that is sent when this value is dropped.
    end_path: fn(SessionId) -> String,
    /// Makes the client's shutdown wait for this session, which can outlive the task that opened
    /// it.
    work: Option<WorkGuard>,
}

impl Session {
    async fn open(
        mut self,
        open: &OpenSession,
        abandoned: impl Future<Output = ()>,
    ) -> Result<Self, Error> {
        let transport = &self.sessions.transport;
        let path = route::SESSIONS.to_owned();
        let mut request = transport.request(Method::Post, path, to_json(open));
        let response = transport
            .call_until(&mut request, from_json::<Opened>, abandoned)
            .await?;

        self.id = response.body.session;
        let term = SessionTerm {
            ttl_ms: response.body.ttl_ms,
            expires_in_ms: response.body.expires_in_ms,
        };
        self.start(response.sent, term);
        Ok(self)
    }

    /// Records that the request that was sent at `sent` has opened the session.
    pub(crate) fn start(&mut self, sent: BootTime, term: SessionTerm) {
        self.ttl = lifetime(term.ttl_ms);
        self.end = countdown_end(sent, lifetime(term.expires_in_ms));
        self.may_exist.store(true, Ordering::Relaxed);
        let registry = &self.sessions.liveness_registry;
        self.liveness = registry.register(&self.sessions, self.id).map(Arc::new);
    }

    /// Closes the session, which releases its locks. On error, the `Drop` implementation retries in
    /// the background.
    pub(crate) async fn close(self) -> Result<Closed, Error> {
        let path = route::session(self.id);
        let liveness = self.liveness.as_deref();
        let closed = self.sessions.send_end(path, liveness).await;
        self.may_exist.store(!has_ended(&closed), Ordering::Relaxed);
        closed
    }

    /// Lets the client's shutdown finish while this session stays in the cluster.
    pub(crate) fn outlive_shutdown(&mut self) {
        self.sessions
            .has_left_session
            .store(true, Ordering::Relaxed);
        self.work = None;
    }

    /// Abandons the session in the background. The cluster treats the session's locks as lost
    /// rather than released, so their lock delay applies.
    pub(crate) fn give_up(mut self) {
        self.end_path = route::give_up_session;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Pairs with the fence in the batcher.
        std::sync::atomic::fence(Ordering::SeqCst);
        if !self.may_exist.load(Ordering::Relaxed) {
            return;
        }

        let path = (self.end_path)(self.id);
        let sessions = self.sessions.clone();
        let liveness = self.liveness.take();
        let work = sessions.start_work();
        // Nothing renews the session any more, so there is no need to retry for longer than its
        // TTL.
        let expiry = BootTime::now().plus(self.ttl);
        self.sessions.spawn(async move {
            while let Err(error) = sessions.send_end(path.clone(), liveness.as_deref()).await
                && error.session_lost().is_none()
            {
                if !error.is_temporary() || BootTime::now() >= expiry {
                    sessions.report_to_close(&error);
                    break;
                }
                sleep(RETRY_DELAY).await;
            }
            drop(work);
        });
    }
}
