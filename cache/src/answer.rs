//! Answers the requests of another node, see [`crate::peer`].

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::SinkExt;
use lockring_client::MembershipState;
use tokio::time::{Instant, timeout};

use crate::buffer;
use crate::node::{Node, Routed};
use crate::peer::{Answer, Call, REACH_WITHIN, Request, Response, encode, frames};
use crate::tls::Stream;

/// How long the other side can take to prove that it is a node.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);
/// While a long request arrives, this node sends an empty answer as a heartbeat at this interval.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(10);

/// Serves a connection that has begun with this nonce.
pub(crate) async fn serve(node: &Node, mut stream: Stream, nonce: &[u8]) -> io::Result<()> {
    let me = node.identity();
    let accepted = node.peers.accept(&mut stream, &me, nonce, node.clock());
    timeout(HANDSHAKE_WITHIN, accepted).await??;
    let (mut calls, mut out) = frames(stream);
    let mut answered = Instant::now();
    loop {
        calls.receive().await?;
        while let Some(Call { id, until, request }) = calls.take::<Call>()? {
            let response = respond(node, until, request).await;
            let answer = Answer {
                clock: node.clock(),
                response: Some((id, response)),
            };
            out.feed(encode(&answer)).await?;
            answered = Instant::now();
        }
        if answered.elapsed() >= HEARTBEAT_EVERY {
            let answer = Answer {
                clock: node.clock(),
                response: None,
            };
            out.feed(encode(&answer)).await?;
            answered = Instant::now();
        }
        // Answers to requests that have arrived together are sent together.
        SinkExt::<Bytes>::flush(&mut out).await?;
        buffer::shrink(out.write_buffer_mut());
    }
}

async fn respond(node: &Node, until: u64, request: Request) -> Response {
    match request {
        // Before this node has joined, the request is meant for a dead one with its name.
        Request::Run { .. } if matches!(node.state(), None | Some(MembershipState::Lost)) => {
            Response::Lost
        }
        Request::Run { epoch, parts } => {
            let routed = Routed {
                epoch,
                deadline_ms: Some(until),
            };
            Response::Ran(node.execute(routed, &parts))
        }
        Request::Keep(slots) => {
            node.store_moved(slots);
            Response::Kept
        }
        Request::Reach(peer) => {
            let connected = node.peers.connect(&peer, REACH_WITHIN).await;
            Response::Reached(connected.map(drop).map_err(|error| error.to_string()))
        }
    }
}
