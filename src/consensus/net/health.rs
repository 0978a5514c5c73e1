//! The failure detector: which members are up, and how slow their links and disks are. `ping`
//! collects the data.
//!
//! **Time is counted in ticks**, at each of which this node pings the others. A process that was
//! paused has missed no more than one tick, so it does not mistake its own pause for a failure of
//! the others.
//!
//! **Timeouts adapt.** A *step* is a round trip and a sync on a majority. Each timeout of an
//! operation between nodes is a constant plus the [`Health::timeout_margin`] of a few steps. On a
//! fast network, that adds some milliseconds. An operation that waits for no disk gets only the
//! [`Health::link_margin`]. TTLs and the deadlines of leases never adapt.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lockring_core::NodeId;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::watch;

use crate::clock;
use crate::consensus::raft::Membership;
use crate::consensus::wire::Pong;
use crate::latency::{Latencies, Spread};
use crate::network::CallError;

/// A node that was silent for this many ticks counts as failed.
pub(crate) const SILENT_TICKS: u64 = 6;

/// The longest operation is a change of the leader. It has two round trips and three syncs in a
/// row, and each sync may have to wait for another one.
const MARGIN_STEPS: u32 = 8;
/// A request may need a new connection, which takes four round trips, and two more at the leader.
const LINK_MARGIN_TRIPS: u32 = 6;
/// A disk that hangs must not make callers wait forever.
const MARGIN_MAX: Duration = Duration::from_secs(16);

/// The state of another member, from the view of this node. Its connection shows at once that its
/// process has ended, and the pings show that it is paused or cut off.
#[derive(Clone, Debug)]
pub(crate) enum PeerState {
    /// It has given this answer within the last [`SILENT_TICKS`].
    Up(Pong),
    /// It has not answered in that time, but its connection has not failed either.
    Silent,
    /// There is no connection to it.
    Down { why: CallError, since: Instant },
}

impl PeerState {
    pub(crate) const fn pong(&self) -> Option<Pong> {
        match self {
            Self::Up(pong) => Some(*pong),
            Self::Silent | Self::Down { .. } => None,
        }
    }

    pub(crate) const fn is_down(&self) -> bool {
        matches!(self, Self::Down { .. })
    }

    /// Whether its machine replies, but has no process at its address.
    pub(crate) fn has_exited(&self) -> bool {
        matches!(self, Self::Down { why, .. } if *why == CallError::NotListening)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Health {
    state: Mutex<State>,
    /// The number of ticks so far.
    ticks: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    members: BTreeMap<NodeId, PingStats>,
    own_sync: Spread,
    timeout_margin: Duration,
    link_margin: Duration,
    flight_time: Duration,
}

/// How a member has answered pings.
#[derive(Debug, Default)]
struct PingStats {
    last_pong: Pong,
    /// The tick at which `last_pong` arrived.
    last_tick: u64,
    round_trips: Latencies,
}

impl Health {
    pub(crate) fn tick(&self) -> u64 {
        *self.ticks.borrow()
    }

    pub(crate) fn ticks(&self) -> watch::Receiver<u64> {
        self.ticks.subscribe()
    }

    /// Begins the next tick, and updates the margins and the flight time.
    pub(crate) fn advance(&self, membership: &Membership, own_sync: Spread) {
        let tick = self.tick() + 1;
        let membership = membership.membership();
        let mut state = self.state.lock();
        let members = &mut state.members;
        members.retain(|id, _| membership.get_node(id).is_some());
        let others = membership.voter_ids().filter_map(|id| {
            let stats = members.get(&id).filter(|it| it.is_recent(tick))?;
            Some((stats.round_trips.spread()?, stats.last_pong.sync))
        });
        let voters: Vec<_> = others.chain([(Spread::default(), own_sync)]).collect();
        // The time that the fastest majority needs. If fewer voters are up, that of the slowest.
        let of_majority = |time: fn(&(Spread, Spread)) -> Duration| {
            let mut times: Vec<_> = voters.iter().map(time).collect();
            times.sort_unstable();
            times[(membership.voter_ids().count() / 2).min(times.len() - 1)]
        };
        // The leader may be the farthest node.
        let farthest = voters.iter().map(|(trip, _)| trip.median).max();
        let farthest = farthest.unwrap_or_default();
        state.link_margin = farthest * LINK_MARGIN_TRIPS;
        let step = farthest + of_majority(|(_, sync)| sync.max);
        state.timeout_margin = step.saturating_mul(MARGIN_STEPS).min(MARGIN_MAX);
        state.flight_time = of_majority(|(trip, sync)| trip.min + sync.min * 2);
        state.own_sync = own_sync;
        drop(state);
        self.ticks.send_replace(tick);
    }

    /// Records the response to a ping.
    pub(crate) fn record_pong(&self, id: NodeId, pong: Pong, sent: Instant) {
        let tick = self.tick();
        let mut state = self.state.lock();
        let stats = state.members.entry(id).or_default();
        stats.last_pong = pong;
        stats.last_tick = tick;
        stats.round_trips.add(sent, clock::instant());
    }

    /// The last answer of another member, if it is recent.
    pub(crate) fn recent_pong(&self, id: NodeId) -> Option<Pong> {
        let tick = self.tick();
        let state = self.state.lock();
        let stats = state.members.get(&id).filter(|it| it.is_recent(tick))?;
        Some(stats.last_pong)
    }

    /// The syncs of this node, as of the last tick.
    pub(crate) fn own_sync(&self) -> Spread {
        self.state.lock().own_sync
    }

    /// What slow links and disks add to each timeout.
    pub(crate) fn timeout_margin(&self) -> Duration {
        self.state.lock().timeout_margin
    }

    /// What slow links add to the timeouts of pings, reads, and other requests that wait for no
    /// disk.
    pub(crate) fn link_margin(&self) -> Duration {
        self.state.lock().link_margin
    }

    /// How long an entry of this node can be in flight apart from CPU time: a round trip, the sync
    /// that is in progress when it arrives, and its own sync.
    pub(crate) fn flight_time(&self) -> Duration {
        self.state.lock().flight_time
    }

    pub(crate) fn round_trip(&self, id: NodeId) -> Option<Spread> {
        self.state.lock().members.get(&id)?.round_trips.spread()
    }

    pub(crate) fn round_trip_histograms(&self) -> Vec<(NodeId, Histogram)> {
        let state = self.state.lock();
        let histogram = |(id, it): (&NodeId, &PingStats)| (*id, it.round_trips.histogram.clone());
        state.members.iter().map(histogram).collect()
    }
}

impl PingStats {
    const fn is_recent(&self, tick: u64) -> bool {
        tick < self.last_tick + SILENT_TICKS
    }
}
