//! The failure detector: tracks which members are up, and their network and fsync latencies. `ping`
//! collects the samples.
//!
//! **Time is counted in ticks**, and this node pings each of the other members once per tick. A
//! paused process misses at most one tick, so it does not mistake its own pause for a failure of
//! its peers.
//!
//! **Timeouts adapt to the measured latencies.** A *step* is one round trip plus one fsync on a
//! majority. The timeout of an operation between nodes is a constant plus the
//! [`Health::timeout_margin`], which is [`MARGIN_STEPS`] steps, and only milliseconds on a fast
//! network. An operation that does not wait for a disk uses the smaller [`Health::link_margin`].
//! TTLs and lease deadlines never adapt.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lockring_core::NodeId;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::watch;

use super::majority_clock::WallClockSample;
use crate::clock;
use crate::consensus::raft::Membership;
use crate::consensus::wire::Pong;
use crate::latency::{Latencies, LatencySummary};
use crate::network::CallError;

/// A node that has not responded for this many ticks is considered failed.
pub(crate) const UNRESPONSIVE_TICKS: u64 = 6;

/// The number of steps in the timeout margin. A step is one round trip plus one fsync.
///
/// The margin is sized for the longest operation, a leader change, which takes two round trips and
/// three sequential fsyncs. Each fsync may first have to wait for an earlier one, so the total is
/// at most 2 + 3 × 2 = 8 steps.
const MARGIN_STEPS: u32 = 8;
/// The number of round trips in the link margin. A request may need four round trips to open a new
/// connection, and two more to be served by the leader.
const LINK_MARGIN_TRIPS: u32 = 6;
/// The upper limit of the timeout margin, so that a stalled disk cannot make callers wait
/// indefinitely.
const MARGIN_MAX: Duration = Duration::from_secs(16);

/// The state of another member, as this node sees it. A refused connection shows immediately that
/// the member's process has exited; missing ping responses show that it is paused or partitioned.
#[derive(Clone, Debug)]
pub(crate) enum PeerState {
    /// The member has sent this response within the last [`UNRESPONSIVE_TICKS`].
    Up(Pong),
    /// The member has not responded in that time, but its connection has not failed either.
    Unresponsive,
    /// There is no connection to the member.
    Down { why: CallError, since: Instant },
}

impl PeerState {
    pub(crate) const fn pong(&self) -> Option<Pong> {
        match self {
            Self::Up(pong) => Some(*pong),
            Self::Unresponsive | Self::Down { .. } => None,
        }
    }

    pub(crate) const fn is_down(&self) -> bool {
        matches!(self, Self::Down { .. })
    }

    /// Whether the member's host refuses connections, which shows that its process has exited.
    pub(crate) fn has_exited(&self) -> bool {
        matches!(self, Self::Down { why, .. } if *why == CallError::NotListening)
    }
}

/// The ping statistics of all members, and the timeout margins derived from them.
#[derive(Debug, Default)]
pub(crate) struct Health {
    state: Mutex<State>,
    /// The number of ticks so far.
    ticks: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    members: BTreeMap<NodeId, PingStats>,
    own_sync: LatencySummary,
    timeout_margin: Duration,
    link_margin: Duration,
    flight_time: Duration,
}

/// A member's recent ping responses.
#[derive(Debug, Default)]
struct PingStats {
    last_pong: Pong,
    /// The tick at which `last_pong` arrived.
    last_tick: u64,
    round_trips: Latencies,
    /// The time that `last_pong` reports.
    wall_clock: Option<WallClockSample>,
}

impl Health {
    /// The number of the current tick.
    pub(crate) fn tick(&self) -> u64 {
        *self.ticks.borrow()
    }

    pub(crate) fn ticks(&self) -> watch::Receiver<u64> {
        self.ticks.subscribe()
    }

    /// Starts the next tick, and recomputes the timeout margin, the link margin and the flight
    /// time.
    pub(crate) fn advance(&self, membership: &Membership, own_sync: LatencySummary) {
        let tick = self.tick() + 1;
        let membership = membership.membership();
        let mut state = self.state.lock();
        let members = &mut state.members;
        members.retain(|id, _| membership.get_node(id).is_some());

        let others = membership.voter_ids().filter_map(|id| {
            let stats = members.get(&id).filter(|stats| stats.is_recent(tick))?;
            Some((stats.round_trips.summary()?, stats.last_pong.sync))
        });
        // The round-trip time and the fsync latency of each voter that is up. This node is
        // included, with a round-trip time of zero.
        let voters: Vec<_> = others
            .chain([(LatencySummary::default(), own_sync)])
            .collect();
        // Returns the latency of the fastest majority, which is that of its slowest voter. For
        // example, with five voters this is the third-lowest latency. If less than a majority is
        // up, this is the latency of the slowest voter that is up.
        let of_majority = |time: fn(&(LatencySummary, LatencySummary)) -> Duration| {
            let mut times: Vec<_> = voters.iter().map(time).collect();
            times.sort_unstable();
            times[(membership.voter_ids().count() / 2).min(times.len() - 1)]
        };

        // Use the highest round-trip time rather than that of a majority, because the farthest
        // voter may be the leader.
        let farthest = voters
            .iter()
            .map(|(trip, _)| trip.median)
            .max()
            .unwrap_or_default();
        state.link_margin = farthest * LINK_MARGIN_TRIPS;
        let step = farthest + of_majority(|(_, sync)| sync.max);
        state.timeout_margin = step.saturating_mul(MARGIN_STEPS).min(MARGIN_MAX);
        // One round trip and two fsyncs; see `Self::flight_time`.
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
        let received = clock::instant();
        stats.round_trips.add(sent, received);
        stats.wall_clock = pong.wall_ms.map(|wall_ms| WallClockSample {
            wall_ms,
            sent,
            received,
        });
    }

    /// The wall-clock time of another member, if it has responded recently.
    pub(crate) fn wall_clock(&self, id: NodeId) -> Option<WallClockSample> {
        let tick = self.tick();
        let state = self.state.lock();
        let stats = state.members.get(&id)?;
        stats.wall_clock.filter(|_| stats.is_recent(tick))
    }

    /// The last ping response of another member, if it is recent.
    pub(crate) fn recent_pong(&self, id: NodeId) -> Option<Pong> {
        let tick = self.tick();
        let state = self.state.lock();
        let stats = state
            .members
            .get(&id)
            .filter(|stats| stats.is_recent(tick))?;
        Some(stats.last_pong)
    }

    /// This node's fsync latency, as of the last tick.
    pub(crate) fn own_sync(&self) -> LatencySummary {
        self.state.lock().own_sync
    }

    /// The time to add to a timeout to allow for network and fsync latency.
    pub(crate) fn timeout_margin(&self) -> Duration {
        self.state.lock().timeout_margin
    }

    /// The time to add to a timeout to allow for network latency alone. It applies to pings, reads,
    /// and other requests that do not wait for a disk.
    pub(crate) fn link_margin(&self) -> Duration {
        self.state.lock().link_margin
    }

    /// The expected time for a majority to acknowledge an entry from this node, excluding CPU time.
    ///
    /// It consists of one round trip and two fsyncs: the fsync that is in progress when the entry
    /// arrives, and the fsync of the entry itself.
    pub(crate) fn flight_time(&self) -> Duration {
        self.state.lock().flight_time
    }

    pub(crate) fn round_trip(&self, id: NodeId) -> Option<LatencySummary> {
        self.state.lock().members.get(&id)?.round_trips.summary()
    }

    pub(crate) fn round_trip_histograms(&self) -> Vec<(NodeId, Histogram)> {
        let state = self.state.lock();
        let histogram =
            |(id, stats): (&NodeId, &PingStats)| (*id, stats.round_trips.histogram.clone());
        state.members.iter().map(histogram).collect()
    }
}

impl PingStats {
    const fn is_recent(&self, tick: u64) -> bool {
        tick < self.last_tick + UNRESPONSIVE_TICKS
    }
}
