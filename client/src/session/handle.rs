//! Opening and closing sessions.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

use lockring_core::{Owner, SessionId};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tracing::Instrument;

use super::keep_alive::{self, CloseRequest};
use super::leases::Leases;
use super::state::{Shared, State, Validity};
use crate::calls::{from_json, to_json};
use crate::client::Client;
use crate::connection::Method;
use crate::countdown::{BootTime, countdown_end, lifetime, millis};
use crate::error::{Error, LostCause};
use crate::life::Life;
use crate::wire::{Closed, OpenSession, Opened, route};

/// How many searches for leases without a guard can send requests at the same time. See `cleanup`.
const SEARCHES_MAX: usize = 32;

/// Settings of a session, see [`Client::session`].
///
/// ```no_run
/// use std::time::Duration;
///
/// # async fn example(client: lockring_client::Client) -> Result<(), lockring_client::Error> {
/// let session = client.session().ttl(Duration::from_secs(5)).owner("billing-7").open().await?;
/// let guard = session.acquire("invoices/2026-11").await?;
/// println!("writing with fence {}", guard.fence());
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "call `open` to open the session"]
pub struct SessionBuilder<'a> {
    client: &'a Client,
    owner: Option<String>,
    settings: OpenSession,
}

impl Client {
    /// Prepares a session that is renewed until it is dropped.
    pub fn session(&self) -> SessionBuilder<'_> {
        SessionBuilder {
            client: self,
            owner: None,
            settings: OpenSession::default(),
        }
    }
}

impl SessionBuilder<'_> {
    /// How long the session lives without renewal: 500 ms to 30 days, unless the cluster is
    /// configured with other limits. Default: 10 s.
    ///
    /// If a holder crashes, its locks are released when this time has passed.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.settings.ttl_ms = Some(millis(ttl));
        self
    }

    /// Owner name, shown to others. Default: the host name and the process id, as in `web-3/4711`.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.owner = Some(owner.into());
        self
    }

    /// How long a lock remains unavailable after this session has lost it without releasing it, for
    /// example because the session expired. Writes of the old holder can finish in this time. At
    /// most 1 min. Default: 0.
    pub fn lock_delay(mut self, delay: Duration) -> Self {
        self.settings.lock_delay_ms = Some(millis(delay));
        self
    }

    /// Opens the session, and starts a task on the current tokio runtime that renews it.
    ///
    /// # Errors
    /// [`Error`]: `invalid` if a setting is out of bounds.
    pub async fn open(self) -> Result<Session, Error> {
        let (client, mut settings) = (self.client.clone(), self.settings);
        if let Some(owner) = self.owner {
            let owner = Owner::parse(&owner).map_err(|error| Error::invalid("owner", error))?;
            settings.owner = Some(owner);
        }
        settings.owner = settings.owner.or_else(default_owner);
        let path = route::SESSIONS.to_owned();
        let mut request = client.request(Method::Post, path, to_json(&settings));
        let answer = client.call(&mut request, from_json::<Opened>).await?;
        let opened = answer.body;
        let end = countdown_end(answer.sent, lifetime(opened.expires_in_ms));
        let ttl = lifetime(opened.ttl_ms);
        let life = client.begin_life(opened.session, ttl).await;
        let client_closed = client.sessions.subscribe();
        let shared = Arc::new(Shared {
            client,
            id: opened.session,
            ttl,
            settings,
            validity: Arc::new(Validity::new(end, LostCause::Unreachable)),
            leases: watch::Sender::new(Leases::new(answer.revision)),
            searches: Semaphore::new(SEARCHES_MAX),
            lease_missing: Notify::new(),
            life,
        });
        let (close, close_requests) = mpsc::channel(1);
        let span = tracing::debug_span!("session", session = shared.digits());
        let task = keep_alive::run(shared.clone(), answer.sent, close_requests, client_closed);
        // The task ends with the session, and `Client::settled` waits for it.
        tokio::spawn(task.instrument(span));
        Ok(Session { shared, close })
    }
}

fn default_owner() -> Option<Owner> {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    Owner::parse(&format!("{host}/{}", std::process::id())).ok()
}

/// A session, which holds locks. It is renewed while a handle or a guard of it exists, and closed
/// when the last one is dropped.
///
/// The session is the holder, not a task: two tasks that share a session do not exclude each other.
/// To make them do so, open a session for each.
#[derive(Clone, Debug)]
pub struct Session {
    pub(super) shared: Arc<Shared>,
    close: mpsc::Sender<CloseRequest>,
}

impl Session {
    /// The id. Anyone who knows it can use the session.
    #[must_use]
    pub fn id(&self) -> SessionId {
        self.shared.id
    }

    /// How long the session lives without renewal.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.shared.ttl
    }

    /// A file that is locked for as long as this process and all others that inherit this
    /// descriptor are alive. `None` if that is not possible here.
    ///
    /// When they are dead, a [witness](Client::witness) frees the locks of the client. Pass the
    /// descriptor to child processes that use the locks. Otherwise, only this process counts.
    #[must_use]
    pub fn life_file(&self) -> Option<BorrowedFd<'_>> {
        self.shared.life.as_ref().map(Life::descriptor)
    }

    /// The current state.
    #[must_use]
    pub fn state(&self) -> State {
        self.shared.validity.get()
    }

    /// Follows the state.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<State> {
        self.shared.validity.state.subscribe()
    }

    /// How long the session is valid unless it is renewed, by the clock of this machine.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.shared.validity.remaining(BootTime::now())
    }

    /// Waits until the session is lost, and returns the cause.
    pub async fn lost(&self) -> LostCause {
        self.shared.validity.lost().await
    }

    /// Closes the session and releases its locks. Its clones and guards then report that they are
    /// lost.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session was lost or closed before. After another error, the session
    /// may still exist, but expires when its TTL has passed.
    pub async fn close(self) -> Result<Closed, Error> {
        let (reply, closed) = oneshot::channel();
        // If the task that renews the session has ended, there is no reply.
        if self.close.send(reply).await.is_ok()
            && let Ok(result) = closed.await
        {
            return result;
        }
        Err(Error::Lost(self.lost().await))
    }

    pub(crate) fn client(&self) -> &Client {
        &self.shared.client
    }

    /// Opens another session with the same settings.
    pub(crate) async fn reopen(&self) -> Result<Self, Error> {
        let (client, settings) = (self.client(), self.shared.settings.clone());
        // The settings already contain the owner.
        let owner = None;
        SessionBuilder {
            client,
            owner,
            settings,
        }
        .open()
        .await
    }
}
