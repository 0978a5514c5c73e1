//! Ends the requests of a slot that is lost, or whose grace period is over.
//!
//! A handler or a body ends when the layer drops it. But hyper gives an upgraded connection, such
//! as a WebSocket, to a task of the service, which the layer cannot reach. So the service gets one
//! end of a pipe instead, and a [`Relay`] copies between the other end and the connection.

use std::future::{pending, poll_fn};
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http::{Extensions, Request};
use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy, duplex, split};
use tokio::time::timeout;

use super::member::SlotGuard;

const PIPE_BYTES_MAX: usize = 16 << 10;

/// Waits until the slot is lost, or has been moving for `grace`.
pub(super) async fn cutoff(guard: Arc<SlotGuard>, grace: Duration) {
    // Each poll reads the clock, because notifications are late after a pause of the process.
    let lost = poll_fn(|_| {
        if guard.is_valid() {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    });
    let grace_over = async {
        guard.moving().await;
        timeout(grace, guard.lost()).await
    };
    run_until(lost, grace_over).await;
}

/// Runs `work`, but cancels it and returns `None` as soon as `end` is ready.
pub(super) async fn run_until<T>(
    end: impl Future<Output = ()>,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        () = end => None,
        result = work => Some(result),
    }
}

/// Links an upgraded connection to the pipe of the service. Dropping it closes both.
pub(super) struct Relay {
    client: OnUpgrade,
    service: DuplexStream,
}

impl Relay {
    /// Puts a pipe into the extensions of a request, if that asks for an upgrade.
    pub(super) async fn insert(extensions: &mut Extensions) -> Option<Self> {
        let client = extensions.remove::<OnUpgrade>()?;
        let (upgrade, service) = pipe().await.expect("a handshake in memory cannot fail");
        extensions.insert(upgrade);
        Some(Self { client, service })
    }

    /// Copies in both directions, until the service closes its end or the client has gone.
    pub(super) async fn run(self) {
        let Ok(client) = self.client.await else {
            return;
        };
        let (mut from_client, mut to_client) = split(TokioIo::new(client));
        let (mut from_service, mut to_service) = split(self.service);
        let inbound = async {
            let _ = copy(&mut from_client, &mut to_service).await;
            let _ = to_service.shutdown().await;
            // The service may still be working on what it has read.
            pending().await
        };
        tokio::select! {
            () = inbound => {}
            _ = copy(&mut from_service, &mut to_client) => {}
        }
        let _ = to_client.shutdown().await;
    }
}

/// The two ends of a pipe. hyper creates an [`OnUpgrade`] only in a handshake, so this function
/// simulates one.
async fn pipe() -> io::Result<(OnUpgrade, DuplexStream)> {
    let (near, mut far) = duplex(PIPE_BYTES_MAX);
    let request = async {
        let (mut sender, connection) = http1::handshake(TokioIo::new(near)).await?;
        let response = sender.send_request(Request::new(Empty::<Bytes>::new()));
        connection.with_upgrades().await?;
        response.await.map(hyper::upgrade::on)
    };
    let respond = async {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(far.read_u8().await?);
        }
        far.write_all(b"HTTP/1.1 101 \r\n\r\n").await
    };
    let (upgrade, responded) = tokio::join!(request, respond);
    responded?;
    Ok((upgrade.map_err(io::Error::other)?, far))
}
