//! What this node knows about the members: who is up, and how slow their links and disks are.
//! `ping` collects it.
//!
//! **Time is counted in ticks**, at each of which this node pings the others. A process that was
//! paused has missed no more than one tick, so it does not blame the others for its own pause.
//!
//! **Time limits adapt.** A *step* is a round trip and a sync on a majority. Each limit on an
//! operation between nodes is a constant plus the [`Health::timeout_margin`] of a few steps. On a fast
//! network, that adds some milliseconds. What waits for no disk gets only the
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

/// A node that was silent for so many ticks counts as failed.
pub(crate) const SILENT_TICKS: u64 = 6;

/// The longest operation is a change of the leader. It has two round trips and three syncs in a
/// row, and each sync may have to wait for another one.
const MARGIN_STEPS: u32 = 8;
/// A question may need a new connection, which takes four round trips, and two more at the leader.
const LINK_MARGIN_TRIPS: u32 = 6;
/// A disk that hangs must not make callers wait for ever.
const MARGIN_MAX: Duration = Duration::from_secs(16);

/// How another member is, from the view of this node. Its connection shows at once that its process
/// has ended, and the pings show that it is paused or cut off.
#[derive(Clone, Debug)]
pub(crate) enum PeerState {
    /// It has given this answer within the last [`SILENT_TICKS`].
    Up(Pong),
    /// It has not, but its connection has not failed either.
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
    pub(crate) fn has_ended(&self) -> bool {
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
    members: BTreeMap<NodeId, Answers>,
    own_sync: Spread,
    timeout_margin: Duration,
    link_margin: Duration,
    flight: Duration,
}

/// How a member has answered pings.
#[derive(Debug, Default)]
struct Answers {
    /// The last answer, and its tick.
    last: (Pong, u64),
    round_trips: Latencies,
}

impl Health {
    pub(crate) fn tick(&self) -> u64 {
        *self.ticks.borrow()
    }

    pub(crate) fn ticks(&self) -> watch::Receiver<u64> {
        self.ticks.subscribe()
    }

    /// Begins the next tick, and estimates the times again.
    pub(crate) fn advance(&self, membership: &Membership, own_sync: Spread) {
        let tick = self.tick() + 1;
        let membership = membership.membership();
        let mut state = self.state.lock();
        let members = &mut state.members;
        members.retain(|id, _| membership.get_node(id).is_some());
        let others = membership.voter_ids().filter_map(|id| {
            let answers = members.get(&id).filter(|it| it.is_recent(tick))?;
            Some((answers.round_trips.spread()?, answers.last.0.sync))
        });
        let voters: Vec<_> = others.chain([(Spread::default(), own_sync)]).collect();
        // The time after which a majority is done, or all that answer if they are fewer.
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
        state.flight = of_majority(|(trip, sync)| trip.min + sync.min * 2);
        state.own_sync = own_sync;
        drop(state);
        self.ticks.send_replace(tick);
    }

    /// Notes the answer to a ping.
    pub(crate) fn answered(&self, id: NodeId, answer: Pong, sent: Instant) {
        let (tick, mut state) = (self.tick(), self.state.lock());
        let answers = state.members.entry(id).or_default();
        answers.last = (answer, tick);
        answers.round_trips.add(sent, clock::instant());
    }

    /// The last answer of another member, if it is recent.
    pub(crate) fn answer(&self, id: NodeId) -> Option<Pong> {
        let (tick, state) = (self.tick(), self.state.lock());
        let answers = state.members.get(&id).filter(|it| it.is_recent(tick))?;
        Some(answers.last.0)
    }

    /// The syncs of this node, as of the last tick.
    pub(crate) fn own_sync(&self) -> Spread {
        self.state.lock().own_sync
    }

    /// What slow links and disks add to each time limit.
    pub(crate) fn timeout_margin(&self) -> Duration {
        self.state.lock().timeout_margin
    }

    /// What slow links add to the time limits of pings, questions and reads.
    pub(crate) fn link_margin(&self) -> Duration {
        self.state.lock().link_margin
    }

    /// How long an entry of this node can be in flight without any work of a processor: a round
    /// trip, the sync that is in progress when it arrives, and its own.
    pub(crate) fn flight(&self) -> Duration {
        self.state.lock().flight
    }

    pub(crate) fn round_trip(&self, id: NodeId) -> Option<Spread> {
        self.state.lock().members.get(&id)?.round_trips.spread()
    }

    pub(crate) fn round_trip_histograms(&self) -> Vec<(NodeId, Histogram)> {
        let state = self.state.lock();
        let histogram = |(id, it): (&NodeId, &Answers)| (*id, it.round_trips.histogram.clone());
        state.members.iter().map(histogram).collect()
    }
}

impl Answers {
    const fn is_recent(&self, tick: u64) -> bool {
        tick < self.last.1 + SILENT_TICKS
    }
}
