//! Handles requests from other cache nodes. [`crate::peer`] describes the protocol.
//!
//! Peer connections need no memory permits and do not queue behind client connections, so nodes
//! that forward to each other cannot deadlock. Memory usage is still bounded, because each peer
//! connection handles one call at a time.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::SinkExt;
use lockring_client::MembershipState;
use tokio::time::{Instant, timeout};

use crate::node::Node;
use crate::peer::{PROBE_TIMEOUT, Request, RequestFrame, Response, ResponseFrame, encode, frames};
use crate::scheduler::Scheduler;
use crate::tls::Stream;
use crate::{buffer, execute, migration};

/// How long the caller has to prove that it is a cache node.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// While requests are arriving or running, the node sends a response or a heartbeat at about this
/// interval, so that the caller's idle timeout does not expire.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(10);

/// Completes the handshake. `nonce` is the nonce from the peer's `LOCKRING.PEER` command.
pub(crate) async fn accept(node: &Node, mut stream: Stream, nonce: &[u8]) -> io::Result<Stream> {
    let me = node.identity();
    let handshake = node.peers.accept(&mut stream, &me, nonce, node.uptime_ms());
    timeout(HANDSHAKE_TIMEOUT, handshake).await??;
    Ok(stream)
}

/// Serves a peer connection after the handshake.
pub(crate) async fn serve(node: &Node, stream: Stream) -> io::Result<()> {
    let (mut requests, mut out) = frames(stream);
    let scheduler = Scheduler::new();
    let frame = |response| {
        let clock = node.uptime_ms();
        encode(&ResponseFrame { clock, response })
    };

    let mut last_sent = Instant::now();
    loop {
        requests.receive().await?;
        while let Some(call) = requests.take::<RequestFrame>()? {
            let response = respond(node, call.deadline_ms, call.request).await;
            out.feed(frame(Some((call.id, response)))).await?;

            // Batch the responses while more requests are buffered, but flush once the heartbeat
            // interval has passed.
            if last_sent.elapsed() >= HEARTBEAT_INTERVAL || !requests.has_more() {
                SinkExt::<Bytes>::flush(&mut out).await?;
                last_sent = Instant::now();
            }
            scheduler.wait_for_turn().await;
        }

        if last_sent.elapsed() >= HEARTBEAT_INTERVAL {
            out.feed(frame(None)).await?;
            last_sent = Instant::now();
        }
        SinkExt::<Bytes>::flush(&mut out).await?;
        buffer::shrink(out.write_buffer_mut());
    }
}

async fn respond(node: &Node, deadline_ms: u64, request: Request) -> Response {
    match request {
        // If this node has not joined the ring yet, the request was meant for a dead node with the
        // same name.
        Request::Run(_) if matches!(node.state(), None | Some(MembershipState::Lost)) => {
            Response::Lost
        }
        Request::Run(batch) => Response::Ran(execute::run_batch(node, &batch, Some(deadline_ms))),
        Request::Import(slots) => {
            migration::receive(node, slots);
            Response::Imported
        }
        Request::Probe(peer) => {
            let connected = node.peers.connect(&peer, PROBE_TIMEOUT).await;
            Response::Probed(connected.map(drop).map_err(|error| error.to_string()))
        }
    }
}
