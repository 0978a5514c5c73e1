//! Nodes that stop, restart or lag behind.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockring_core::{
    AcquireAll, Close, ClusterTime, Command, Mode, Op, Outcome, SessionId, TokenId, Want, Wants,
};
use tokio::sync::watch;
use tokio::time::{advance, sleep};

use super::cluster::{Cluster, TIMEOUT, acquire, eventually, granted, lock, open_session, send};
use crate::clock;
use crate::consensus::ProposeError;
use crate::consensus::RaftSettings;
use crate::consensus::Replica;
use crate::consensus::maintenance::compaction;
use crate::consensus::net::links;
use crate::consensus::net::snapshot_stream::{self, InstallError};
use crate::consensus::raft::Vote;

#[tokio::test(start_paused = true)]
async fn another_node_takes_over_when_the_leader_stops() {
    let mut cluster = Cluster::three().await;
    let survivor = cluster.follower().await;
    let session = open_session(&cluster.nodes[&survivor], 60_000).await;
    let before = granted(&cluster.nodes[&survivor], session, "held").await;
    let leader = cluster.leader().await;
    let term = cluster.nodes[&survivor].role().borrow().term;
    cluster.stop(leader).await;
    let after = granted(&cluster.nodes[&survivor], session, "next").await;
    assert!(after.fence > before.fence);
    assert!(cluster.nodes[&survivor].role().borrow().term > term);
    let held = cluster.nodes[&survivor].view(|machine| machine.lock(&lock("held")));
    assert_eq!(held.unwrap().holders[0].fence, before.fence);
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn stopped_leader_is_replaced_before_the_election_timeout() {
    let raft_settings = RaftSettings {
        election_ms: 2_000,
        ..RaftSettings::default()
    };
    let mut cluster = Cluster::begin(&[1, 2, 3], raft_settings).await;
    cluster.agree().await;
    for round in 0..5 {
        let leader = cluster.leader().await;
        cluster.stop(leader).await;
        let stopped = clock::now();
        cluster.leader().await;
        let took = stopped.elapsed();
        assert!(took < Duration::from_secs(2), "round {round}: {took:?}");
        cluster.start(leader).await;
        cluster.agree().await;
    }
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn commands_take_effect_once_when_the_leader_stops() {
    let mut cluster = Cluster::three().await;
    let survivor = cluster.follower().await;
    let leader = cluster.leader().await;
    let replica = cluster.nodes[&survivor].clone();
    let session = open_session(&replica, 60_000).await;

    let working = tokio::spawn(async move {
        let mut fences = Vec::new();
        for number in 0..300 {
            fences.push(
                granted(&replica, session, &format!("lock-{number}"))
                    .await
                    .fence,
            );
        }
        fences
    });

    let watched = cluster.nodes[&survivor].clone();
    eventually("50 locks", || {
        (watched.view(|machine| machine.counts().leases) >= 50).then_some(())
    })
    .await;
    cluster.stop(leader).await;

    let fences = working.await.unwrap();
    assert!(fences.is_sorted_by(|before, after| before < after));
    let leases = cluster.nodes[&survivor].view(|machine| machine.counts().leases);
    assert_eq!(leases, 300);

    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn close_that_is_retried_after_a_failover_does_not_suggest_a_lost_lease() {
    let mut cluster = Cluster::three().await;
    for round in 0..8 {
        let survivor = cluster.follower().await;
        let leader = cluster.leader().await;
        let replica = cluster.nodes[&survivor].clone();
        let session = open_session(&replica, 600_000).await;
        granted(&replica, session, "a").await;

        let closing =
            tokio::spawn(async move { send(&replica, Op::Close(Close::done(session))).await });
        // Stop the leader at different points between its append and its reply.
        for _ in 0..4 * round {
            tokio::task::yield_now().await;
        }
        cluster.stop(leader).await;

        let reply = closing.await.unwrap();
        let is_exact = matches!(reply.outcome, Outcome::Closed { total: 1, .. });
        assert!(is_exact, "{reply:?}");
        cluster.start(leader).await;
        cluster.agree().await;
    }
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn no_session_expires_early_after_a_failover() {
    let mut cluster = Cluster::three().await;
    let survivor = cluster.follower().await;
    let ttl = Duration::from_millis(1_500);
    let opened = clock::now();
    let session = open_session(&cluster.nodes[&survivor], 1_500).await;
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let next = cluster.leader().await;
    let replica = &cluster.nodes[&next];
    let has_ended = || replica.view(|machine| machine.session(session).err());
    eventually("the expiry", has_ended).await;
    let ended_after = opened.elapsed();
    assert!(ended_after >= ttl, "{ended_after:?}");
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn cluster_time_stops_without_a_leader() {
    let mut cluster = Cluster::three().await;
    open_session(&cluster.nodes[&1], 60_000).await;
    let clock_of = |cluster: &Cluster, id: u64| -> ClusterTime {
        cluster.nodes[&id].view(lockring_core::Machine::clock)
    };
    cluster.agree().await;
    let before = clock_of(&cluster, 1);
    cluster.stop_all().await;
    sleep(Duration::from_secs(30)).await;
    let restarted = clock::now();
    for id in 1..=3 {
        cluster.start(id).await;
    }
    let leader = cluster.leader().await;
    open_session(&cluster.nodes[&leader], 60_000).await;
    let passed = clock_of(&cluster, leader).ms_since(before);
    assert!(
        u128::from(passed) <= restarted.elapsed().as_millis(),
        "{passed} ms"
    );
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn acknowledged_grants_survive_a_restart_of_all_nodes() {
    let mut cluster = Cluster::three().await;
    let session = open_session(&cluster.nodes[&2], 60_000).await;
    let grant = granted(&cluster.nodes[&2], session, "kept").await;
    cluster.stop_all().await;
    for id in 1..=3 {
        cluster.start(id).await;
    }
    let replica = &cluster.nodes[&3];
    replica.read_barrier(TIMEOUT).await.unwrap();
    let kept = replica.view(|machine| machine.lock(&lock("kept"))).unwrap();
    assert_eq!(kept.holders[0].fence, grant.fence);
    let other = open_session(replica, 60_000).await;
    assert!(matches!(
        acquire(replica, other, "kept").await,
        Outcome::Refused(_)
    ));
    let next = granted(replica, other, "other").await;
    assert!(next.fence > grant.fence);
    cluster.agree().await;
    cluster.stop_all().await;
}

/// The leader must back off when it reopens the log stream to a stopped node, instead of retrying
/// in a busy loop.
#[tokio::test(start_paused = true)]
async fn stopped_node_is_dialed_with_pauses() {
    let mut cluster = Cluster::three().await;
    let down = cluster.follower().await;
    let leader = cluster.leader().await;
    cluster.stop(down).await;
    let session = open_session(&cluster.nodes[&leader], 60_000).await;
    let before = cluster.network.refused();
    let write = async {
        for number in 0..u64::MAX {
            granted(&cluster.nodes[&leader], session, &format!("lock-{number}")).await;
        }
    };
    // Advance the clock explicitly, because a busy loop would keep it from advancing by itself.
    let one_second = async {
        for _ in 0..1_000 {
            advance(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = write => unreachable!("`write` never ends"),
        () = one_second => {}
    }
    let dialed = cluster.network.refused() - before;
    // With backoff, there are a few attempts per second. Without it, there would be hundreds.
    assert!(dialed < 60, "{dialed} attempts");
    cluster.start(down).await;
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn node_behind_the_purged_log_catches_up_by_snapshot() {
    let raft_settings = RaftSettings {
        snapshot_entries: 100,
        kept_entries: 10,
        ..RaftSettings::default()
    };
    let mut cluster = Cluster::begin(&[1, 2, 3], raft_settings).await;
    let laggard = cluster.follower().await;
    let leader = cluster.leader().await;

    cluster.stop(laggard).await;
    let session = open_session(&cluster.nodes[&leader], 60_000).await;
    let replica = &cluster.nodes[&leader];
    for number in 0..400 {
        granted(replica, session, &format!("lock-{number}")).await;
    }
    eventually("a purged log", || {
        (replica.metrics().purged_index? > 200).then_some(())
    })
    .await;

    cluster.start(laggard).await;
    cluster.agree().await;
    let caught_up = &cluster.nodes[&laggard];
    assert!(caught_up.metrics().snapshot_index.is_some());

    let term = cluster.nodes[&leader].role().borrow().term;
    send_again(&cluster.nodes[&leader], caught_up, term)
        .await
        .unwrap();
    let rejected = send_again(&cluster.nodes[&leader], caught_up, u64::MAX).await;
    let error = rejected.unwrap_err().to_string();
    assert!(error.contains("implausibly far ahead"), "{error}");

    // The snapshot is durable: the state is complete after a restart.
    granted(caught_up, session, "after").await;
    cluster.stop_all().await;
    for id in 1..=3 {
        cluster.start(id).await;
    }
    cluster.nodes[&laggard].read_barrier(TIMEOUT).await.unwrap();
    let leases = cluster.nodes[&laggard].view(|machine| machine.counts().leases);
    assert_eq!(leases, 401);

    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn old_entries_are_deleted_when_they_have_too_many_bytes() {
    let raft_settings = RaftSettings {
        snapshot_entries: 100,
        kept_entries: 10_000,
        kept_bytes: 2_000,
        ..RaftSettings::default()
    };
    let mut cluster = Cluster::begin(&[1], raft_settings).await;
    let replica = &cluster.nodes[&1];
    let session = open_session(replica, 60_000).await;
    for number in 0..300 {
        granted(replica, session, &format!("lock-{number}")).await;
    }
    eventually("a short log", || {
        (replica.metrics().purged_index? > 200).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn snapshots_are_requested_while_the_log_is_too_long() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let replica = &cluster.nodes[&1];
    let session = open_session(replica, 60_000).await;
    // The size of the log since the last snapshot, in bytes. In this test, it always exceeds the
    // limit.
    let uncovered = watch::Sender::new(u64::MAX);
    let raft = replica.inner.raft.clone();
    let requests = compaction::snapshot_when_needed(raft, uncovered.subscribe(), 1);
    tokio::spawn(requests);
    for number in 0..2 {
        let before = replica.metrics().snapshot_index;
        granted(replica, session, &format!("lock-{number}")).await;
        eventually("another snapshot", || {
            (replica.metrics().snapshot_index > before).then_some(())
        })
        .await;
    }
    cluster.stop_all().await;
}

/// Takes a snapshot that covers all applied entries, and returns the path of its file.
async fn take_snapshot(replica: &Replica) -> PathBuf {
    let applied = replica.inner.applied.progress.borrow().next_index - 1;
    replica.compact().await;
    eventually("a snapshot", || {
        (replica.metrics().snapshot_index? >= applied).then_some(())
    })
    .await;

    let (_, snapshot) = replica.inner.snapshots.current().unwrap();
    snapshot.files.read(&snapshot.name).unwrap().path
}

fn flip_a_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let in_last_chunk = bytes.len() - 20;
    bytes[in_last_chunk] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// The leader must replace a corrupt snapshot instead of resending the same file forever.
#[tokio::test(start_paused = true)]
async fn node_catches_up_although_the_snapshot_of_the_leader_is_damaged() {
    let raft_settings = RaftSettings {
        kept_entries: 0,
        ..RaftSettings::default()
    };
    let delete = |path: &Path| fs::remove_file(path).unwrap();
    for damage in [flip_a_bit, delete] {
        let mut cluster = Cluster::begin(&[1], raft_settings).await;
        let leader = &cluster.nodes[&1];
        // The log is purged in batches.
        for _ in 0..64 {
            open_session(leader, 60_000).await;
        }
        damage(&take_snapshot(leader).await);
        eventually("a purged log", || leader.metrics().purged_index).await;

        cluster.start(2).await;
        cluster.join(1, 2).await;
        cluster.agree().await;
        cluster.stop_all().await;
    }
}

/// Sends a node the snapshot that it already has. This happens if a node stops after it has
/// installed a snapshot, but before it has replied.
async fn send_again(leader: &Replica, receiver: &Replica, term: u64) -> Result<(), InstallError> {
    let (meta, snapshot) = receiver.inner.snapshots.current().unwrap();
    let member = leader.inner.links.member(receiver.id()).unwrap();
    let target = links::target(receiver.id(), &member);
    let vote = Vote::new_committed(term, leader.id());
    let reader = snapshot.files.read(&snapshot.name).unwrap();
    let dialer = leader.inner.links.dialer.clone();
    snapshot_stream::send(&dialer, &target, vote, meta, reader)
        .await
        .map(drop)
}

/// A command that acquires `locks` locks, numbered from `first`. Each name is longer than 500
/// bytes.
fn large_command(session: SessionId, first: u32, locks: u32) -> Command {
    let wants = (first..first + locks).map(|number| Want {
        lock: lock(&format!("{number}-{}", "x".repeat(500))),
        mode: Mode::Exclusive,
    });
    let op = Op::AcquireAll(AcquireAll {
        session,
        wants: Wants::parse(wants.collect()).unwrap(),
        max_hold_ms: None,
        open: None,
    });
    Command::from(op)
}

#[tokio::test(start_paused = true)]
async fn large_entries_are_distributed_over_several_messages() {
    // Together, the commands below exceed this message limit of 2.6 MB.
    let mut cluster = Cluster::three_with_message_limit(5 << 19).await;
    let away = cluster.follower().await;
    cluster.stop(away).await;
    let replica = &cluster.nodes[&cluster.leader().await];
    let session = open_session(replica, 60_000).await;
    let commands = (0..50).map(|nth| {
        let command = large_command(session, nth * 128, 128);
        replica.propose(TokenId::default(), command, TIMEOUT)
    });
    for reply in futures_util::future::join_all(commands).await {
        let outcome = reply.unwrap().outcome;
        assert!(matches!(outcome, Outcome::GrantedAll(_)));
    }
    cluster.start(away).await;
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_cannot_commit_gives_up_leadership() {
    let mut cluster = Cluster::three_with_message_limit(48 << 10).await;
    let leader = cluster.leader().await;
    let replica = &cluster.nodes[&leader];
    let session = open_session(replica, 60_000).await;
    // An entry of this size exceeds the message limit of the followers.
    let outcome = replica
        .propose(TokenId::default(), large_command(session, 0, 128), TIMEOUT)
        .await;
    assert_eq!(outcome, Err(ProposeError::Indeterminate));
    eventually("another leader", || {
        let now = cluster.nodes[&leader].role().borrow().leader;
        now.filter(|now| *now != leader)
    })
    .await;
    open_session(&cluster.nodes[&leader], 60_000).await;
    cluster.stop_all().await;
}
