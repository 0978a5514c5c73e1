//! Logs the messages of other members that this node cannot decode.
//!
//! Such a message means that a newer version uses an addition below its
//! [feature level](lockring_core::level). The receiver treats the message as lost, so without a log
//! line, a member whose ping responses are affected would only appear to be down.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use lockring_core::NodeId;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::clock;
use crate::consensus::wire::{self, DecodeError};

/// The minimum time between two log lines about the same member.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// When each member was last mentioned in the log.
#[derive(Debug, Default)]
pub(crate) struct Undecodable(Mutex<BTreeMap<NodeId, Instant>>);

impl Undecodable {
    /// Decodes the reply of member `peer` to an RPC, and reports a failure.
    pub(crate) fn decode<'a, T: Deserialize<'a>>(
        &self,
        peer: NodeId,
        kind: u8,
        reply: &'a [u8],
    ) -> Result<T, DecodeError> {
        wire::decode(reply).inspect_err(|error| self.report(peer, kind, error))
    }

    /// Logs that a request or a reply from member `peer` could not be decoded.
    pub(crate) fn report(&self, peer: NodeId, kind: u8, error: &dyn Display) {
        if self.is_due(peer) {
            tracing::error!(peer, kind, %error, "cannot decode a message from a peer");
        }
    }

    fn is_due(&self, peer: NodeId) -> bool {
        let now = clock::instant();
        let mut logged = self.0.lock();
        logged.retain(|_, at| now.saturating_duration_since(*at) < LOG_INTERVAL);
        let is_due = !logged.contains_key(&peer);
        logged.entry(peer).or_insert(now);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::wire::Pong;

    #[tokio::test(start_paused = true)]
    async fn each_member_is_reported_once_per_minute() {
        let undecodable = Undecodable::default();
        let pong = wire::encode(&Pong::default());
        undecodable.decode::<Pong>(2, wire::PING, &pong).unwrap();
        assert!(undecodable.0.lock().is_empty());

        let longer = [&*pong, &[1]].concat();
        undecodable
            .decode::<Pong>(2, wire::PING, &longer)
            .unwrap_err();
        assert!(!undecodable.is_due(2));
        assert!(undecodable.is_due(3));
        tokio::time::advance(LOG_INTERVAL).await;
        assert!(undecodable.is_due(2));
    }
}
