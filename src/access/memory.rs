//! Limits the bytes in flight: the memory for requests and for replies that are not sent yet.
//!
//! Nothing waits for memory, because then a client that reads no replies would block the renewals
//! of others with its token. Instead, the node closes the connection that has been idle for the
//! longest time, much as Redis does with `maxmemory-clients`. Each [`Phase`] has its own limit, so
//! that neither unread replies nor work displace a request that is just arriving.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio_util::sync::CancellationToken;

use super::TokenBudget;

/// What a connection can hold without being counted. The limit of connections bounds that.
pub(super) const SMALL_BYTES: usize = 16 << 10;
/// The most that the other connections of a token hold in each phase, and those of a node in all.
pub(super) const TOKEN_BYTES_MAX: [usize; 3] = [32 << 20, 64 << 20, 32 << 20];
const NODE_BYTES_MAX: usize = 256 << 20;

/// What a connection waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Receiving,
    Working,
    Sending,
}

/// A connection that holds more than [`SMALL_BYTES`].
#[derive(Debug)]
pub(super) struct Holding {
    pub(super) account: Arc<TokenBudget>,
    pub(super) phase: Phase,
    pub(super) bytes: usize,
    pub(super) closing: CancellationToken,
}

/// Orders the holdings by the address of their account, their phase, and their last activity.
pub(super) type HoldingId = (usize, Phase, u64);

/// The holdings of a node.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    rows: BTreeMap<HoldingId, Holding>,
    bytes: usize,
    newest: u64,
}

impl Holding {
    /// The bytes of all connections with its account and in its phase.
    fn total(&self) -> &AtomicUsize {
        &self.account.bytes[self.phase as usize]
    }
}

impl Holdings {
    /// Adds a holding, and closes connections if there is no room for it.
    pub(super) fn add(&mut self, holding: Holding) -> HoldingId {
        let mut total = holding.total().fetch_add(holding.bytes, Relaxed) + holding.bytes;
        self.bytes += holding.bytes;
        self.newest += 1;
        let id = (
            Arc::as_ptr(&holding.account).addr(),
            holding.phase,
            self.newest,
        );
        self.rows.insert(id, holding);
        while total > TOKEN_BYTES_MAX[id.1 as usize] {
            total -= self.close_oldest(id);
        }
        while self.bytes > NODE_BYTES_MAX {
            let largest = self
                .rows
                .iter()
                .max_by_key(|(_, it)| it.total().load(Relaxed));
            self.close_oldest(*largest.expect("a connection holds the bytes").0);
        }
        id
    }

    /// Removes a holding. `None` if its connection was closed to make room.
    pub(super) fn remove(&mut self, id: HoldingId) -> Option<Holding> {
        let holding = self.rows.remove(&id)?;
        holding.total().fetch_sub(holding.bytes, Relaxed);
        self.bytes -= holding.bytes;
        Some(holding)
    }

    /// Closes the longest idle connection with this account and phase. Returns what it has held.
    fn close_oldest(&mut self, (account, phase, _): HoldingId) -> usize {
        let oldest = self
            .rows
            .range((account, phase, 0)..)
            .next()
            .map(|(id, _)| *id);
        let oldest = oldest
            .and_then(|id| self.remove(id))
            .expect("a connection holds the bytes");
        oldest.closing.cancel();
        oldest.account.closed.fetch_add(1, Relaxed);
        oldest.bytes
    }
}
