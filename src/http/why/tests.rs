//! Tests the explanations with events from a real state machine.

use lockring_core::{
    Acquire, Acquirer, Close, CloseCause, Command, Entry, Machine, NewSession, Op, Renew, Revoke,
    SessionId, TokenId, Ttl,
};

use super::*;

/// A cluster whose wall clock begins at midnight. All sessions have a TTL of 10 s.
#[derive(Default)]
struct Log {
    machine: Machine,
    /// The mode of all leases.
    mode: Mode,
    term: u64,
    at_ms: u64,
    wall_ms: u64,
    events: Vec<Event>,
}

fn lock() -> LockName {
    LockName::parse("job").unwrap()
}

fn session(number: u128) -> SessionId {
    SessionId::from_bits(number << 96)
}

fn new_session(number: u128) -> NewSession {
    NewSession {
        session: session(number),
        ttl: Ttl::parse(10_000).unwrap(),
        owner: Owner::parse(&format!("worker-{number}")).unwrap(),
        token_id: TokenId::default(),
        lock_delay_ms: 0,
    }
}

impl Log {
    /// Session 1 holds the lock, and has renewed its session after 3 s.
    fn held(max_hold_ms: Option<u64>) -> Self {
        let mut log = Self::default();
        log.acquire(1, max_hold_ms).work(3).renew(1);
        log
    }

    fn apply(&mut self, op: Option<Op>) -> &mut Self {
        let entry = Entry {
            commands: op.into_iter().map(Command::from).collect(),
            ..Entry::tick(self.term, ClusterTime(self.at_ms), self.wall_ms)
        };
        self.events
            .extend(self.machine.apply(self.term, &entry).events);
        self
    }

    /// Simulates a leader that stalls for `seconds` and then writes one entry.
    fn pause(&mut self, seconds: u64) -> &mut Self {
        self.at_ms += seconds * 1000;
        self.wall_ms += seconds * 1000;
        self.apply(None)
    }

    fn work(&mut self, seconds: u64) -> &mut Self {
        (0..seconds).fold(self, |log, _| log.pause(1))
    }

    /// All nodes stop for this time, and start again from a snapshot.
    fn restart(&mut self, seconds: u64) -> &mut Self {
        let mut snapshot = Vec::new();
        self.machine
            .freeze()
            .encode(&mut |bytes| snapshot.extend_from_slice(bytes));
        self.machine = Machine::thaw(&snapshot).unwrap();
        self.term += 1;
        self.wall_ms += seconds * 1000;
        self.apply(None)
    }

    fn acquire(&mut self, number: u128, max_hold_ms: Option<u64>) -> &mut Self {
        self.acquire_by(Acquirer::OneLease(new_session(number)), max_hold_ms)
    }

    fn acquire_by(&mut self, by: Acquirer, max_hold_ms: Option<u64>) -> &mut Self {
        self.apply(Some(Op::Acquire(Acquire {
            by,
            lock: lock(),
            mode: self.mode,
            wait_ms: 600_000,
            max_hold_ms,
            value: String::new(),
            reclaim: false,
            arrived: None,
            any: None,
        })))
    }

    fn renew(&mut self, number: u128) -> &mut Self {
        let sessions = vec![session(number)];
        self.apply(Some(Op::Renew(Renew { sessions })))
    }

    fn close(&mut self, number: u128) -> &mut Self {
        self.apply(Some(Op::Close(Close::done(session(number)))))
    }

    fn report_death(&mut self) -> &mut Self {
        let session = session(1);
        let cause = CloseCause::Died;
        self.apply(Some(Op::Close(Close { session, cause })))
    }

    fn give_up(&mut self) -> &mut Self {
        let session = session(1);
        let cause = CloseCause::GaveUp;
        self.apply(Some(Op::Close(Close { session, cause })))
    }

    fn revoke(&mut self) -> &mut Self {
        let reason = Reason::parse("maintenance").unwrap();
        self.apply(Some(Op::Revoke(Revoke {
            lock: lock(),
            reason,
            deadline_ms: 0,
            fence: None,
        })))
    }

    /// The explanation at a node whose history has these gaps.
    fn explain(&self, query: &wire::WhyQuery, gaps: &[Gap]) -> String {
        let mut search = Search {
            gaps: gaps.to_vec(),
            ..Search::default()
        };
        for event in &self.events {
            if !gaps
                .iter()
                .any(|gap| (gap.after + 1..=gap.up_to).contains(&event.revision))
            {
                search.read(event, query);
            }
        }
        let now = self.machine.lock(&lock()).zip(Some(self.machine.clock()));
        let why = search.explain(query, now.as_ref());
        why.explanation.join("\n").replace("1970-01-01 ", "")
    }

    fn why(&self) -> String {
        self.explain(&wire::WhyQuery::default(), &[])
    }
}

#[test]
fn successor_in_a_pool_is_the_next_holder_of_the_same_index() {
    let mut log = Log {
        mode: Mode::Permits { permits: 1, of: 2 },
        ..Log::default()
    };
    log.acquire(2, None).acquire(1, None).close(2).give_up();
    log.acquire(3, None);
    let parts = ["held index 1 of the lock", "Index 1 was not acquired again"];
    assert_has(&log.why(), &parts);
    log.acquire(4, None);
    let why = log.why();
    assert_has(&why, &["Next, worker-4", "acquired index 1 of the lock"]);
}

#[test]
fn successor_in_a_pool_can_be_a_holder_without_an_index() {
    let one_permit = Mode::Permits { permits: 1, of: 2 };
    let two_permits = Mode::Permits { permits: 2, of: 2 };
    for mode in [Mode::Exclusive, Mode::Shared, two_permits] {
        let mut log = Log {
            mode: one_permit,
            ..Log::default()
        };
        log.acquire(1, None).give_up();
        log.mode = mode;
        log.acquire(2, None).close(2);
        // A later holder of the same index does not replace the first successor.
        log.mode = one_permit;
        log.acquire(3, None);
        let successor = "Next, worker-2 (session 00000002) acquired the lock at";
        assert_has(&log.why(), &["held index 0 of the lock", successor]);
    }
}

#[test]
fn holder_of_some_permits_is_not_the_successor_of_an_index() {
    let one_permit = Mode::Permits { permits: 1, of: 4 };
    let mut log = Log {
        mode: one_permit,
        ..Log::default()
    };
    log.acquire(1, None).give_up();
    log.mode = Mode::Permits { permits: 2, of: 4 };
    log.acquire(2, None);
    log.mode = one_permit;
    log.acquire(3, None);
    assert_has(&log.why(), &["Next, worker-3", "acquired index 0"]);
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

/// Checks that the explanation names these causes, and no others.
#[track_caller]
fn assert_causes(log: &Log, expected: &[&str]) {
    let why = log.why();
    let causes = [
        "process had died",
        "stopped renewing",
        "revoked",
        "maximum hold",
        "outage",
        "slow disks",
    ];
    let mentioned: Vec<_> = causes
        .into_iter()
        .filter(|cause| why.contains(cause))
        .collect();
    assert_eq!(mentioned, expected, "{why}");
}

#[test]
fn expiry_is_explained_with_holder_renewal_leader_and_successor() {
    let why = Log::held(None).acquire(2, None).work(12).why();
    let expected = [
        "worker-1 (session 00000001) lost the lock: its session expired after the holder had \
         stopped renewing.",
        "The cluster cannot tell whether the holder was paused, partitioned from the cluster, dead \
         with no reaper to report it, rejected by a quota, or not trying to renew.",
        "The holder held the lock with fencing token 1 for 13s, from 00:00:00.000Z to \
         00:00:13.000Z.",
        "The session's TTL was 10s, and its last renewal arrived 10s before the lease ended, at \
         00:00:03.000Z.",
        "From then until the lease ended, the cluster had no leader change and never stalled for \
         more than 2s.",
        "Next, worker-2 (session 00000002) acquired the lock at 00:00:13.000Z, with fencing token \
         2.",
        "The lock is currently held by worker-2 (session 00000002).",
    ];
    assert_eq!(why, expected.join("\n"));
}

#[test]
fn renewal_that_arrived_while_the_request_was_queued_is_counted() {
    let mut log = Log::held(None);
    log.apply(Some(Op::Open(new_session(2))));
    log.acquire_by(Acquirer::Session(session(2)), None);
    log.work(1).renew(2).work(6).close(1).work(4);
    let renewal = "last renewed before the grant, and 10s before the lease ended, at 00:00:04.000Z";
    assert_has(&log.why(), &["with fencing token 2 for 4s", renewal]);
}

#[test]
fn first_sentence_names_the_root_cause() {
    let held = || Log::held(None);
    let first = |log: &Log| log.why().lines().next().unwrap().to_owned();
    assert_has(&first(held().pause(15)), &["after a cluster outage"]);
    assert_has(&first(held().revoke().close(1)), &["after a revocation"]);
    assert_has(&first(held().work(1).give_up()), &["renewals reached"]);
    // The holder may be dead, or a Redis client that extends its lock late.
    let revoked_late = first(held().work(6).revoke().work(4));
    assert_has(&revoked_late, &["after a gap in renewals and a revocation"]);
    let abandoned = first(held().work(6).revoke().give_up());
    assert_has(&abandoned, &["after a gap in renewals and a revocation"]);
    let released = first(held().work(8).revoke().close(1));
    assert_has(&released, &["after a revocation"]);
    assert_has(&first(Log::held(Some(3_100)).close(1)), &["maximum hold"]);
}

#[test]
fn causes_are_told_apart_also_if_the_holder_stops_by_itself() {
    let held = || Log::held(None);
    let died = "process had died";
    assert_causes(held().work(1).report_death(), &[died]);
    assert_causes(held().work(10), &["stopped renewing"]);
    assert_causes(held().work(8).report_death(), &[died, "stopped renewing"]);
    assert_causes(held().revoke().work(5).renew(1).work(5), &["revoked"]);
    assert_causes(held().revoke().close(1), &["revoked"]);
    assert_causes(held().revoke().report_death(), &[died, "revoked"]);
    assert_has(
        &held().revoke().report_death().why(),
        &["the revocation is the likely reason"],
    );
    assert_causes(Log::held(Some(5_000)).work(2), &["maximum hold"]);
    assert_causes(Log::held(Some(3_100)).close(1), &["maximum hold"]);
    assert_causes(Log::held(Some(5_000)).close(1), &[]);
    assert_causes(held().pause(15), &["outage"]);
    assert_causes(held().restart(15).work(10), &["outage"]);
    assert_causes(held().restart(15).work(1).renew(1).give_up(), &["outage"]);
    assert_causes(held().work(1).give_up(), &["slow disks"]);
    assert_causes(Log::default().acquire(1, None).work(1).give_up(), &[]);
    let mut opened = Log::default();
    opened.apply(Some(Op::Open(new_session(1)))).work(1);
    opened.acquire_by(Acquirer::Session(session(1)), None);
    assert_causes(opened.work(1).give_up(), &[]);
    assert_causes(held().work(8).give_up(), &["stopped renewing"]);
    assert_causes(held().revoke().give_up(), &["revoked"]);
    assert_causes(Log::held(Some(3_100)).give_up(), &["maximum hold"]);
    assert_causes(held().restart(15).report_death(), &[died, "outage"]);
}

#[test]
fn outages_survive_a_snapshot_and_are_added_up() {
    let why = Log::held(None).restart(60).work(2).restart(1).work(8).why();
    assert_has(
        &why,
        &[
            "for 1m14s, from 00:00:00.000Z to 00:01:14.000Z",
            "arrived 10s before the lease ended, plus the duration of any leader change",
            "Between 00:00:03.000Z and 00:01:06.000Z",
            "leader for up to 1m01s",
        ],
    );
}

#[test]
fn outage_is_not_pushed_out_by_many_changes_of_the_leader() {
    let mut log = Log::held(None);
    log.restart(60);
    for _ in 0..20 {
        log.restart(0);
    }
    assert_has(&log.work(10).why(), &["a cluster outage", "up to 1m"]);
}

#[test]
fn maximum_hold_time_that_ends_a_revoked_lease_is_named() {
    let why = Log::held(Some(5_000)).revoke().work(2).why();
    assert_has(&why, &["reached the maximum hold time", "had revoked"]);
}

#[test]
fn outage_that_is_short_or_long_ago_is_not_blamed() {
    let mut log = Log::held(None);
    assert_causes(log.restart(1).work(10), &["stopped renewing"]);
    assert_has(&log.why(), &["no working leader for up to 1s"]);
    let mut log = Log::held(None);
    assert_causes(
        log.restart(60).work(6).renew(1).work(10),
        &["stopped renewing"],
    );
    assert_has(&log.why(), &["had no leader change"]);
    // The holder has renewed its session after the outage.
    let mut log = Log::held(None);
    assert_causes(
        log.restart(60).work(1).renew(1).work(10),
        &["stopped renewing"],
    );
    // This lease begins at the same cluster time at which the outage ends.
    let mut log = Log::held(None);
    assert_causes(
        log.restart(60).close(1).acquire(2, None).work(10),
        &["stopped renewing"],
    );
}

#[test]
fn later_releases_do_not_hide_a_loss_and_can_be_selected() {
    let mut log = Log::held(None);
    log.work(10)
        .acquire(2, None)
        .close(2)
        .acquire(3, None)
        .close(3);
    assert_has(
        &log.why(),
        &["worker-1 (session 00000001) lost", "Next, worker-2"],
    );
    let mut query = wire::WhyQuery {
        fence: Some(Fence::claimed(2)),
        ..wire::WhyQuery::default()
    };
    assert_has(
        &log.explain(&query, &[]),
        &["00000002) released", "Next, worker-3"],
    );
    query.owner = Some("worker-3*".into());
    assert_has(
        &log.explain(&query, &[]),
        &["no matching lease that has ended"],
    );
    query.fence = None;
    let parts = [
        "no matching lease that was lost",
        "00000003) released",
        "not acquired again",
    ];
    assert_has(&log.explain(&query, &[]), &parts);
}

#[test]
fn gaps_are_admitted_and_nothing_in_them_is_guessed() {
    let mut log = Log::held(None);
    log.work(10).acquire(2, None).close(2).acquire(3, None);
    let with_gap = |after, up_to| log.explain(&wire::WhyQuery::default(), &[Gap { after, up_to }]);
    // The revisions are, in order: the grant, the renewal, the expiry, and the events of the next
    // holders.
    let no_grant = with_gap(0, 1);
    assert_has(
        &no_grant,
        &[
            "for at least 13s",
            "at 00:00:03.000Z",
            "Next, worker-2",
            "history is incomplete",
        ],
    );
    let no_successor = with_gap(3, 5);
    assert_has(
        &no_successor,
        &["its session expired", "history is incomplete"],
    );
    assert!(!no_successor.contains("acquired"), "{no_successor}");
    assert_has(
        &with_gap(0, 5),
        &[
            "no lease on this lock that has ended",
            "history is incomplete",
        ],
    );
    assert!(!log.why().contains("history is incomplete"));
}
