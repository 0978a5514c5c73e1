//! A minimal lockring client for benchmarks. Each client has one session and one connection to a
//! single node, and does not retry or fail over.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lockring_client::wire::{self, route};
use lockring_client::{Call, Connection, Endpoint, Method, Response, SessionId};

use crate::Client;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const WAIT_MS: u64 = wire::POLL_WINDOW_MS;

/// A client with its own connection and session. It does not renew the session.
#[derive(Debug)]
pub struct DirectClient {
    connection: Connection,
    session: SessionId,
    /// The release path and the fencing token of the lock that the client currently holds.
    held: Option<(String, u64)>,
    /// The version of the checkpoint that the client saved last. Only one lock, which must have had
    /// no checkpoint, can be used for saving.
    version: u64,
}

/// Connects to the leader if it is listed in `nodes`, and otherwise to the first node that responds
/// successfully.
///
/// # Errors
/// Returns the last error if the attempt fails for every node.
pub async fn connect(nodes: &[Endpoint], token: Option<&str>) -> Result<Connection> {
    let mut last_error = anyhow::anyhow!("no endpoints were specified");
    for node in nodes {
        match connect_through(node, nodes, token).await {
            Ok(connection) => return Ok(connection),
            Err(error) => last_error = error.context(node.url().to_owned()),
        }
    }
    Err(last_error)
}

async fn connect_through(
    node: &Endpoint,
    nodes: &[Endpoint],
    token: Option<&str>,
) -> Result<Connection> {
    let mut connection = Connection::open(node, token, CONNECT_TIMEOUT).await?;
    let response = connection.call(Call::get(route::CLUSTER)).await?;
    check(&response)?;
    // Follow the leader's address only if it is in `nodes`, so that the access token is never sent
    // to an address that the caller did not specify.
    match nodes
        .iter()
        .filter(|other| other.url() != node.url())
        .find(|other| response.leader == Some(other.url()))
    {
        Some(leader) => Ok(Connection::open(leader, token, CONNECT_TIMEOUT).await?),
        None => Ok(connection),
    }
}

impl DirectClient {
    /// Opens a session with the given TTL on `connection`.
    ///
    /// # Errors
    /// Fails if the connection breaks or the node rejects the request.
    pub async fn open(mut connection: Connection, ttl: Duration) -> Result<Self> {
        let body = format!(r#"{{"ttl_ms":{},"owner":"bench"}}"#, ttl.as_millis());
        let response = connection
            .call(post(route::SESSIONS, body.as_bytes()))
            .await?;
        check(&response)?;
        let opened: wire::Opened = serde_json::from_slice(response.body)?;
        Ok(Self {
            connection,
            session: opened.session,
            held: None,
            version: 0,
        })
    }

    /// Returns the ID of the client's session.
    #[must_use]
    pub const fn session(&self) -> SessionId {
        self.session
    }

    async fn acquire_within(&mut self, lock: &str, wait_ms: u64) -> Result<()> {
        let path = route::acquire(lock);
        let body = format!(r#"{{"session":"{}","wait_ms":{wait_ms}}}"#, self.session);
        let response = self.connection.call(post(&path, body.as_bytes())).await?;
        check(&response)?;
        let fence = response.fence.context("the response lacks `fence`")?;
        self.held = Some((route::release(lock), fence));
        Ok(())
    }
}

impl Client for DirectClient {
    async fn acquire(&mut self, lock: &str) -> Result<()> {
        self.acquire_within(lock, 0).await
    }

    async fn wait(&mut self, lock: &str) -> Result<()> {
        self.acquire_within(lock, WAIT_MS).await
    }

    async fn release(&mut self) -> Result<()> {
        let (path, fence) = self.held.take().context("no lock is held")?;
        let body = format!(r#"{{"session":"{}","fence":{fence}}}"#, self.session);
        check(&self.connection.call(post(&path, body.as_bytes())).await?)
    }

    async fn read(&mut self, lock: &str) -> Result<()> {
        check(&self.connection.call(Call::get(&route::lock(lock))).await?)
    }

    async fn save(&mut self, lock: &str, text: &str) -> Result<()> {
        let (_, fence) = self.held.as_ref().context("no lock is held")?;
        let body = serde_json::to_vec(&wire::SaveCheckpoint {
            session: self.session,
            fence: wire::Fence::claimed(*fence),
            version: self.version,
            text: Some(wire::CheckpointText::parse(text)?),
            delete: None,
            tag: None,
        })?;
        let path = route::checkpoint(lock);
        let call = Call {
            method: Method::Put,
            ..post(&path, &body)
        };
        let response = self.connection.call(call).await?;
        check(&response)?;
        self.version = serde_json::from_slice::<wire::CheckpointSaved>(response.body)?.version;
        Ok(())
    }
}

fn post<'a>(path: &'a str, body: &'a [u8]) -> Call<'a> {
    Call {
        method: Method::Post,
        body,
        ..Call::get(path)
    }
}

fn check(response: &Response<'_>) -> Result<()> {
    ensure!(
        (200..300).contains(&response.status),
        "status {}: {}",
        response.status,
        String::from_utf8_lossy(response.body)
    );
    Ok(())
}
