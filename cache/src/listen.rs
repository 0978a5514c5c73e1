//! Accepts connections, and limits their number.
//!
//! Other cache nodes connect to the same port as clients, and must get through even if the node has
//! its maximum number of clients. Further connections are therefore accepted *provisionally*. At
//! the limit for those, a new connection evicts the oldest one, so that idle connections cannot
//! lock out a peer or a health check.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt;
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinSet, yield_now};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::limits::{CLIENTS_MAX, PROVISIONAL_MAX};

/// The delay after a failed `accept`, which usually means that the process has run out of file
/// descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time without data after which TCP keepalive checks whether the client still exists. There is no
/// idle timeout, because clients keep connections open without using them.
const KEEP_ALIVE: Duration = Duration::from_secs(60);

/// The place that a connection occupies. Dropping this value frees the place.
#[derive(Debug)]
pub(crate) enum Admission {
    Client(OwnedSemaphorePermit),
    Provisional(DropGuard),
}

impl Admission {
    /// Runs `future`, and then frees the place. Returns `None` if the connection is evicted first.
    pub(crate) async fn run<F: Future>(self, future: F) -> Option<F::Output> {
        match self {
            Self::Client(_permit) => Some(future.await),
            Self::Provisional(guard) => guard.token().run_until_cancelled(future).await,
        }
    }
}

/// The maximum numbers of connections to one listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionLimits {
    pub(crate) clients: usize,
    pub(crate) provisional: usize,
}

impl ConnectionLimits {
    /// Returns the usual limits, or lower ones if the process may not open that many files.
    ///
    /// Clients may use three quarters of the file descriptors. The two listeners share an eighth
    /// for provisional connections, and the rest is for other nodes, the cluster and the origin.
    pub(crate) fn of_process() -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let files = usize::try_from(files).unwrap_or(usize::MAX);
        let clients = CLIENTS_MAX.min(files / 4 * 3);
        if clients < CLIENTS_MAX {
            tracing::warn!(
                clients,
                files,
                "lowered the maximum number of clients because the open file limit is too low"
            );
        }
        let provisional = PROVISIONAL_MAX.min(files / 16);
        Self {
            clients,
            provisional,
        }
    }
}

/// Accepts connections until `stop` is cancelled, and serves each connection in its own task.
/// Returns when all these tasks have finished. Dropping the future closes all connections.
pub(crate) async fn serve<F>(
    listener: TcpListener,
    limits: ConnectionLimits,
    stop: CancellationToken,
    serve: impl Fn(TcpStream, Admission) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let clients = Arc::new(Semaphore::new(limits.clients));
    let mut provisional = VecDeque::new();
    let mut accepted_in_a_row = 0;
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            () = stop.cancelled() => break,
        };
        match accepted {
            // An error means that the client has already closed the connection.
            Ok((stream, _)) if keep_alive(&stream).is_err() => {}
            Ok((stream, _)) => {
                if let Ok(permit) = Arc::clone(&clients).try_acquire_owned() {
                    connections.spawn(serve(stream, Admission::Client(permit)));
                } else {
                    let admission = admit_provisionally(&mut provisional, limits.provisional);
                    connections.spawn(serve(stream, admission));
                    // Let the connections run, before a backlog of later ones evicts them. Yielding
                    // after each one would let the backlog grow on a busy node.
                    accepted_in_a_row += 1;
                    if accepted_in_a_row > limits.provisional / 8 {
                        accepted_in_a_row = 0;
                        yield_now().await;
                    }
                }
            }
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot accept connections, retrying");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }

    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Adds a connection to `provisional`, and evicts the oldest one if necessary. The token of a
/// connection is cancelled when it is evicted, or when it frees its place.
fn admit_provisionally(provisional: &mut VecDeque<CancellationToken>, max: usize) -> Admission {
    provisional.retain(|token| !token.is_cancelled());
    if provisional.len() >= max
        && let Some(oldest) = provisional.pop_front()
    {
        oldest.cancel();
    }
    let token = CancellationToken::new();
    provisional.push_back(token.clone());
    Admission::Provisional(token.drop_guard())
}

fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEP_ALIVE)?;
    Ok(())
}

/// Whether an accept failed because of the connection, not the listener.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionAborted
            | ErrorKind::ConnectionReset
            | ErrorKind::ConnectionRefused
            | ErrorKind::Interrupted
    )
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt;
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn provisional_connection_evicts_the_oldest_one_that_is_still_open() {
        let mut provisional = VecDeque::new();
        let mut admit = || admit_provisionally(&mut provisional, PROVISIONAL_MAX);
        let [oldest, second] = [admit(), admit()];
        for _ in 0..2 * PROVISIONAL_MAX {
            drop(admit());
        }
        let _others: Vec<_> = (1..PROVISIONAL_MAX).map(|_| admit()).collect();

        let is_evicted = |admission: Admission| {
            let result = admission.run(pending::<()>()).now_or_never();
            result == Some(None)
        };
        assert!(is_evicted(oldest));
        assert!(!is_evicted(second));
    }

    #[tokio::test]
    async fn keepalive_is_set_on_accepted_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, mut accepted) = mpsc::unbounded_channel();
        let limits = ConnectionLimits::of_process();
        let served = serve(listener, limits, CancellationToken::new(), |stream, _| {
            sender.send(stream).unwrap();
            ready(())
        });
        let connected = async {
            let _client = TcpStream::connect(address).await.unwrap();
            accepted.recv().await.unwrap()
        };
        let stream = tokio::select! {
            stream = connected => stream,
            () = served => unreachable!("the listener does not stop"),
        };
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        assert_eq!(sockopt::tcp_keepidle(&stream).unwrap(), KEEP_ALIVE);
    }
}
