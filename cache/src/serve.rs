//! Runs a cache node: opens the listeners and joins the ring. At shutdown, drains the node by
//! migrating its keys to other nodes.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockring_client::wire::ErrorCode;
use lockring_client::{LeftCause, Membership, MembershipState, RingView};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::config::Config;
use crate::listen::ConnectionLimits;
use crate::migration::{Migrator, ReachabilityError, check_reachability};
use crate::node::Node;
use crate::origin::OriginUrlError;
use crate::peer::ADDRESS_NAME;
use crate::tls::TlsConfigError;
use crate::{connection, listen, metrics};

/// Timeout for a drain that makes no progress. It must exceed 10 s, the time after which the ring
/// reassigns slots that a stalled member has failed to take over.
const DRAIN_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a drain that makes no progress while the lockring cluster is unreachable. It is long
/// enough for a Raft election.
const DRAIN_OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long shutdown waits for clients to receive their last replies.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long shutdown waits for the lockring cluster to close the session.
const SESSION_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long startup waits for this node to become reachable from other nodes.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay between retries at startup, and the interval between progress checks during a drain.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The listen backlog, which Linux caps at `net.core.somaxconn`.
///
/// With tokio's default of 128, a burst of connections would overflow the backlog, and some clients
/// would wait a second for TCP to retransmit.
const BACKLOG: i32 = i32::MAX;

/// The addresses at which a node listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenAddresses {
    /// The address for clients and other cache nodes.
    pub clients: SocketAddr,
    /// The address for metrics and health checks, if they are enabled.
    pub metrics: Option<SocketAddr>,
}

/// The reason why a cache node failed to start or stopped unexpectedly. The message already
/// includes the source error's message.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("the password must not be empty")]
    EmptyPassword,
    #[error(
        "refusing to listen on {address} without a password, because anyone who can connect \
         could read and delete all values; set a password, or use --insecure"
    )]
    PasswordRequired { address: String },
    #[error("cannot listen on {address}: {source}")]
    Listen { address: String, source: io::Error },
    #[error(
        "other hosts cannot connect to the wildcard address {0}; set this node's host name \
         with --announce"
    )]
    WildcardAddress(SocketAddr),
    #[error(transparent)]
    Tls(#[from] TlsConfigError),
    #[error(transparent)]
    OriginUrl(#[from] OriginUrlError),
    #[error(transparent)]
    Unreachable(#[from] ReachabilityError),
    #[error("cannot watch the ring: {0}")]
    WatchRing(#[source] lockring_client::Error),
    #[error("cannot join the ring: {0}")]
    JoinRing(#[source] lockring_client::Error),
    #[error("this node left the ring: {0}")]
    LeftRing(#[source] LeftCause),
}

/// Runs a cache node until `stop` completes, then migrates the node's keys to other nodes and
/// returns.
///
/// `on_ready` is called once, when the node has joined the ring.
///
/// # Errors
/// Returns a [`ServeError`] if the configuration is invalid, the node cannot listen, other nodes
/// cannot reach it, it cannot watch or join the ring, or it leaves the ring unexpectedly.
pub async fn run(
    config: Config,
    stop: impl Future<Output = ()>,
    on_ready: impl FnOnce(&ListenAddresses),
) -> Result<(), ServeError> {
    check_exposure(&config)?;
    let (listener, local_address) = bind(&config.listen).await?;
    let metrics = match &config.metrics {
        Some(address) => Some(bind(address).await?),
        None => None,
    };
    let addresses = ListenAddresses {
        clients: local_address,
        metrics: metrics.as_ref().map(|(_, local_address)| *local_address),
    };
    let address = announced_address(&config, local_address)?;

    // Dropping `tasks` closes all connections.
    let mut tasks = JoinSet::new();
    if let Some(tls) = config.tls.clone() {
        tasks.spawn(tls.watch_files(address.clone())?);
    }

    let started = async {
        let ring = follow_ring(&config).await?;
        let node = Arc::new(Node::new(config, ring, address)?);
        let shared = node.clone();
        let serve = move |stream, admission| connection::serve(shared.clone(), stream, admission);
        let limits = ConnectionLimits::of_process();
        tasks.spawn(listen::serve(
            listener,
            limits,
            node.stopping.clone(),
            serve,
        ));
        if let Some((listener, _)) = metrics {
            let shared = node.clone();
            let serve = move |stream, admission| metrics::serve(shared.clone(), stream, admission);
            // All connections are provisional, so that a health check always gets through.
            let limits = ConnectionLimits {
                clients: 0,
                ..limits
            };
            tasks.spawn(listen::serve(
                listener,
                limits,
                node.stopping.clone(),
                serve,
            ));
        }
        let shared = node.clone();
        tasks.spawn(async move { shared.sweep().await });

        wait_until_reachable(&node).await?;
        let member = join(&node).await?;
        node.member.get_or_init(|| member);
        on_ready(&addresses);
        Ok::<_, ServeError>(node)
    };

    let mut stop = std::pin::pin!(stop);
    let node = tokio::select! {
        started = started => started?,
        () = &mut stop => return Ok(()),
    };

    let member = node.member.get().expect("the node has joined");
    let left = tokio::select! {
        () = stop => drain(&node, member).await,
        cause = member.left() => Some(cause),
    };

    node.stopping.cancel();
    node.clients.close();
    if timeout(SHUTDOWN_TIMEOUT, node.clients.wait())
        .await
        .is_err()
    {
        tracing::warn!(
            clients = node.clients.len(),
            "closing connections with unread replies"
        );
    }

    // Close the session, but do not let an unreachable cluster delay the exit for long.
    let _ = timeout(SESSION_CLOSE_TIMEOUT, node.config.client.close()).await;
    match left {
        Some(LeftCause::Drained) => tracing::info!("drain complete"),
        Some(LeftCause::Lost) | None => {
            tracing::warn!("cannot migrate the remaining slots, leaving the ring");
        }
        Some(cause) => return Err(ServeError::LeftRing(cause)),
    }
    Ok(())
}

/// Migrates this node's slots to other nodes. Returns `None` if the drain was abandoned because it
/// made no progress.
async fn drain(node: &Node, member: &Membership) -> Option<LeftCause> {
    let moved = &node.counters.moved;
    let progress = || (node.ring.snapshot().epoch(), moved.load(Ordering::Relaxed));
    let mut last_progress = progress();
    let mut last_progress_at = Instant::now();
    while timeout(RETRY_DELAY, member.drain()).await.is_err() {
        let stall_timeout = match member.state() {
            MembershipState::Lost => DRAIN_OUTAGE_TIMEOUT,
            _ => DRAIN_STALL_TIMEOUT,
        };
        if progress() != last_progress {
            last_progress = progress();
            last_progress_at = Instant::now();
        } else if last_progress_at.elapsed() > stall_timeout {
            return None;
        }
    }
    Some(member.left().await)
}

/// Starts watching the ring. Retries indefinitely, unless the cluster rejects the request as
/// invalid, unauthenticated or forbidden.
async fn follow_ring(config: &Config) -> Result<RingView, ServeError> {
    loop {
        let error = match config.client.follow_ring(config.ring.as_str()).await {
            Ok(ring) => return Ok(ring),
            Err(error) => error,
        };
        if let Some(ErrorCode::Invalid | ErrorCode::Unauthenticated | ErrorCode::Forbidden) =
            error.code()
        {
            return Err(ServeError::WatchRing(error));
        }
        tracing::warn!(%error, "cannot watch the ring, retrying");
        sleep(RETRY_DELAY).await;
    }
}

/// Joins the ring, and announces this node's address to the other members.
pub(crate) async fn join(node: &Arc<Node>) -> Result<Membership, ServeError> {
    let config = &node.config;
    node.ring
        .member(config.member.as_str())
        .ttl(config.ttl)
        .weight(config.weight.units().into())
        // Renew the session on the client's thread, so that the session does not expire while long
        // work, such as a large transaction, blocks the node's only thread.
        .renew_on_client_thread()
        .address(ADDRESS_NAME, &node.address)
        .join(Migrator::new(node))
        .await
        .map_err(ServeError::JoinRing)
}

/// Waits until this node is reachable from other nodes. If it joined the ring while unreachable, it
/// would own keys that the other nodes could not access.
async fn wait_until_reachable(node: &Node) -> Result<(), ReachabilityError> {
    let deadline = Instant::now() + REACHABILITY_TIMEOUT;
    while let Err(error) = check_reachability(node).await {
        if Instant::now() > deadline {
            return Err(error);
        }
        tracing::warn!(
            problem = error.to_string(),
            "waiting until all cache nodes can reach each other"
        );
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Rejects an empty password. If there is no password, also rejects a non-loopback listen address,
/// unless `insecure` is set.
fn check_exposure(config: &Config) -> Result<(), ServeError> {
    // An empty file or environment variable is usually a mistake.
    if config.password.as_deref() == Some("") {
        return Err(ServeError::EmptyPassword);
    }
    if config.password.is_some() || config.insecure {
        return Ok(());
    }

    let address = &config.listen;
    let is_loopback = match address.parse::<SocketAddr>() {
        Ok(local_address) => local_address.ip().is_loopback(),
        Err(_) => address.starts_with("localhost:"),
    };
    if !is_loopback {
        return Err(ServeError::PasswordRequired {
            address: address.clone(),
        });
    }
    Ok(())
}

/// Listens on `address`. Also returns the bound address, which contains the actual port if port 0
/// was requested.
async fn bind(address: &str) -> Result<(TcpListener, SocketAddr), ServeError> {
    let failed = |source: io::Error| ServeError::Listen {
        address: address.to_owned(),
        source,
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    rustix::net::listen(&listener, BACKLOG).map_err(|errno| failed(errno.into()))?;
    let local_address = listener.local_addr().map_err(failed)?;
    Ok((listener, local_address))
}

/// The address to announce on the ring, at which other nodes connect to this node.
fn announced_address(config: &Config, local_address: SocketAddr) -> Result<String, ServeError> {
    match &config.announce {
        // An IPv6 address without a port ends with `]`.
        Some(host) if host.ends_with(']') || !host.contains(':') => {
            Ok(format!("{host}:{}", local_address.port()))
        }
        Some(address) => Ok(address.clone()),
        None if local_address.ip().is_unspecified() => {
            Err(ServeError::WildcardAddress(local_address))
        }
        None => Ok(local_address.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn burst_of_clients_connects_before_any_is_accepted() {
        let system_max = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let system_max: usize = system_max.trim().parse().unwrap();
        let (_listener, address) = bind("127.0.0.1:0").await.unwrap();
        for nth in 0..system_max.min(500) {
            // A connection stays in the backlog after its client has closed it.
            let connected = timeout(Duration::from_secs(30), TcpStream::connect(address)).await;
            assert!(matches!(connected, Ok(Ok(_))), "{nth}: {connected:?}");
        }
    }
}
