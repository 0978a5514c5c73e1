//! The simulated cluster: lockring's state machine, with a leader that can fail.
//!
//! As in a real cluster, cluster time stands still while there is no leader. The next leader starts
//! a new term and resumes from the state machine's clock.

use lockring_core::{
    ApplyResult, ClusterTime, Command, Entry, EventData, Machine, Op, Reply, Request, RequestId,
    Stamp, limits,
};

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) machine: Machine,
    term: u64,
    /// Cluster time and simulated time when the leader started. `None` without a leader.
    anchor: Option<(ClusterTime, u64)>,
    /// The speed of the leader's clock, as a percentage of real time.
    clock_percent: u64,
}

impl Cluster {
    pub(super) fn new(clock_percent: u64) -> Self {
        Self {
            machine: Machine::new(),
            term: 0,
            anchor: None,
            clock_percent,
        }
    }

    pub(super) fn has_leader(&self) -> bool {
        self.anchor.is_some()
    }

    pub(super) fn stop_leader(&mut self) {
        self.anchor = None;
    }

    pub(super) fn start_leader(&mut self, now: u64) {
        self.term += 1;
        self.anchor = Some((self.machine.clock(), now));
    }

    fn stamp(&self, now: u64) -> Stamp {
        let (cluster_time, simulated_time) = self.anchor.expect("there is a leader");
        Stamp {
            term: self.term,
            at: cluster_time.plus_ms((now - simulated_time) * self.clock_percent / 100),
            wall_ms: 0,
        }
    }

    /// Ends the sessions and waits that have expired.
    pub(super) fn tick(&mut self, now: u64) -> Vec<EventData> {
        let stamp = self.stamp(now);
        let entry = Entry::tick(stamp.term, stamp.at, 0);
        happened(self.machine.apply(self.term, &entry))
    }

    pub(super) fn apply(
        &mut self,
        now: u64,
        request: Option<RequestId>,
        op: Op,
    ) -> (Reply, Vec<EventData>) {
        let request = request.map(|id| Request {
            id,
            seen: self.machine.revision(),
            // A stand-in for the random ID that a node generates for each call.
            call: self.machine.revision(),
        });
        let entry = Entry {
            stamp: self.stamp(now),
            level: lockring_core::level::CURRENT,
            idempotency_window: limits::IDEMPOTENCY_WINDOW_DEFAULT,
            stored_bytes_max: u64::MAX,
            majority_clock: None,
            commands: vec![Command {
                request,
                quotas: None,
                op,
            }],
        };
        let mut applied = self.machine.apply(self.term, &entry);
        let reply = applied.replies.pop().expect("a command has a reply");
        (reply, happened(applied))
    }
}

fn happened(applied: ApplyResult) -> Vec<EventData> {
    applied.events.into_iter().map(|event| event.data).collect()
}
