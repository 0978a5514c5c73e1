//! What a cluster does for its callers: commands, reads, events and expiry.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use lockring_core::{
    AcquireAll, Close, Command, EventData, Mode, Op, Outcome, Refusal, Renew, TokenId, Want, Wants,
};

use super::cluster::{
    Cluster, TIMEOUT, acquire, eventually, granted, lock, open_session, request, send,
};
use crate::clock;
use crate::consensus::RaftSettings;

#[tokio::test(start_paused = true)]
async fn every_node_accepts_commands_and_all_agree() {
    let mut cluster = Cluster::three().await;
    let mut fences = Vec::new();
    for (id, replica) in &cluster.nodes {
        let session = open_session(replica, 60_000).await;
        let grant = granted(replica, session, &format!("lock-{id}")).await;
        fences.push(grant.fence);
    }
    assert!(
        fences.is_sorted_by(|before, after| before < after),
        "{fences:?}"
    );
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn only_one_of_many_clients_gets_the_lock() {
    let mut cluster = Cluster::three().await;
    let attempts = cluster.nodes.values().flat_map(|replica| {
        (0..20).map(move |_| async move {
            let session = open_session(replica, 60_000).await;
            acquire(replica, session, "one").await
        })
    });
    let outcomes = join_all(attempts).await;
    let won = |outcome: &&Outcome| matches!(outcome, Outcome::Granted(_));
    let lost = |outcome: &&Outcome| matches!(outcome, Outcome::Refused(Refusal::Held { .. }));
    assert_eq!(outcomes.iter().filter(won).count(), 1);
    assert_eq!(outcomes.iter().filter(lost).count(), outcomes.len() - 1);
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_commands_share_a_log_entry() {
    let mut cluster = Cluster::three().await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let before = leader.metrics().last_log_index.unwrap();
    join_all((0..32).map(|_| open_session(leader, 60_000))).await;
    assert_eq!(leader.metrics().last_log_index, Some(before + 1));
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn backlog_of_a_token_at_a_follower_delays_neither_its_renewals_nor_other_tokens() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let propose = async |node, token, op: Op| {
        let replica = &cluster.nodes[&node];
        replica
            .propose(TokenId::named(token), request(replica, op), 10 * TIMEOUT)
            .await
            .unwrap()
            .revision
    };

    let want = |nth| Want {
        lock: lock(&format!("lock-{nth}")),
        mode: Mode::Exclusive,
    };
    let session = open_session(&cluster.nodes[&follower], 600_000).await;
    // The flow-control window has room for 8 such commands.
    let large = Op::AcquireAll(AcquireAll {
        session,
        wants: Wants::parse((0..120).map(want).collect()).unwrap(),
        max_hold_ms: None,
        open: None,
    });

    let mut backlog = [(); 20].map(|()| Box::pin(propose(follower, "a", large.clone())));
    // Poll each call only once for now, so that the calls outside the window remain unsent. No
    // other task runs during this loop, so no reply can make room in the window.
    for call in &mut backlog {
        assert_eq!(call.now_or_never(), None);
    }

    let sessions = vec![session];
    propose(follower, "a", Op::Renew(Renew { sessions })).await;
    propose(follower, "b", large.clone()).await;
    // This command is queued behind all commands of token `a` that have reached the leader.
    let last = propose(leader, "a", large).await;

    let revisions = join_all(backlog).await;
    let held_back = revisions.iter().filter(|revision| **revision > last);
    assert_eq!(held_back.count(), 20 - 8, "{revisions:?}, {last}");

    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn follower_has_applied_a_command_before_it_replies() {
    let mut cluster = Cluster::three().await;
    let replica = &cluster.nodes[&cluster.follower().await];
    let session = open_session(replica, 60_000).await;
    for number in 0..50 {
        let name = format!("lock-{number}");
        granted(replica, session, &name).await;
        let held = replica.view(|machine| machine.lock(&lock(&name)));
        assert!(held.is_some(), "{name}");
    }
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn read_barrier_shows_grants_of_other_nodes() {
    let mut cluster = Cluster::three().await;
    let writer = &cluster.nodes[&cluster.leader().await];
    let session = open_session(writer, 60_000).await;
    for number in 0..50 {
        let name = format!("lock-{number}");
        granted(writer, session, &name).await;
        for (id, reader) in &cluster.nodes {
            let now = reader.read_barrier(TIMEOUT).await.unwrap();
            let held = reader.view(|machine| machine.lock(&lock(&name)));
            assert!(held.is_some(), "{name} on node {id}");
            assert!(now >= reader.view(lockring_core::Machine::clock));
        }
    }
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn all_nodes_publish_the_same_events_in_order() {
    let mut cluster = Cluster::three().await;
    let mut listeners: Vec<_> = cluster
        .nodes
        .values()
        .map(|node| node.subscribe())
        .collect();

    let replica = &cluster.nodes[&1];
    let session = open_session(replica, 60_000).await;
    for number in 0..20 {
        granted(replica, session, &format!("lock-{number}")).await;
    }
    send(replica, Op::Close(Close::done(session))).await;

    let mut all_events = Vec::new();
    for listener in &mut listeners {
        let mut events = Vec::new();
        let closed = |data: &EventData| matches!(data, EventData::SessionEnded { .. });
        while !events.iter().any(closed) {
            let applied = tokio::time::timeout(TIMEOUT, listener.recv())
                .await
                .unwrap()
                .unwrap();
            let revisions: Vec<u64> = applied.events.iter().map(|event| event.revision).collect();
            assert!(revisions.is_sorted(), "{revisions:?}");
            events.extend(applied.events.iter().map(|event| event.data.clone()));
        }
        all_events.push(events);
    }

    assert_eq!(all_events[0], all_events[1]);
    assert_eq!(all_events[1], all_events[2]);
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn session_expires_without_traffic_and_not_before_its_ttl() {
    let mut cluster = Cluster::three().await;
    let started = clock::now();
    let leader = &cluster.nodes[&cluster.leader().await];
    let session = open_session(leader, 500).await;
    let has_ended = || leader.view(|machine| machine.session(session).err());
    eventually("the expiry", has_ended).await;
    let ended_after_ms = started.elapsed().as_millis();
    assert!((500..600).contains(&ended_after_ms), "{ended_after_ms} ms");
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn commands_and_reads_fail_without_a_majority() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster
        .nodes
        .keys()
        .copied()
        .filter(|id| *id != leader)
        .collect();
    for id in others {
        cluster.stop(id).await;
    }
    let replica = &cluster.nodes[&leader];
    let within = Duration::from_millis(300);
    assert!(replica.read_barrier(within).await.is_err());
    eventually("the leader notices the loss of its majority", || {
        (!replica.metrics().leads_majority).then_some(())
    })
    .await;
    let close = Op::Close(Close::done(lockring_core::SessionId::from_bits(1)));
    let command = Command::from(close);
    assert!(
        replica
            .propose(TokenId::default(), command, within)
            .await
            .is_err()
    );
    cluster.stop_all().await;
}

/// Returns how many entries it takes to commit one command for each of `tokens`, if the commands
/// arrive one per turn of the runtime, after a first group of eight.
async fn entries_for_arrivals(tokens: Vec<TokenId>) -> u64 {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let replica = &cluster.nodes[&1];
    open_session(replica, 3_600_000).await;
    let before = replica.inner.wal.entries().end;

    let commands = tokens.into_iter().enumerate().map(async |(nth, token)| {
        for _ in 8..nth {
            tokio::task::yield_now().await;
        }
        let close = Op::Close(Close::done(lockring_core::SessionId::from_bits(1)));
        replica.propose(token, close.into(), TIMEOUT).await.unwrap();
    });
    futures_util::future::join_all(commands).await;
    let entries = replica.inner.wal.entries().end - before;
    cluster.stop_all().await;
    entries
}

#[tokio::test(start_paused = true)]
async fn commands_that_keep_arriving_share_an_entry_unless_a_quiet_token_is_waiting() {
    let mut tokens = vec![TokenId::named("busy"); 25];
    assert_eq!(entries_for_arrivals(tokens.clone()).await, 1);
    tokens[0] = TokenId::named("quiet");
    assert!(entries_for_arrivals(tokens).await > 1);
}
