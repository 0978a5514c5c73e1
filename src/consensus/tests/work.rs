//! What a cluster does for its callers: commands, reads, events and expiry.

use std::time::Duration;

use lockring_core::{
    Break, Close, Command, Op, Outcome, Reason, Refusal, Renew, Request, RequestId, TokenId, What,
};

use super::cluster::{Cluster, TIMEOUT, acquire, eventually, granted, lock, open_session, send};
use crate::consensus::RaftSettings;
use crate::random;

#[tokio::test]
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

#[tokio::test]
async fn only_one_of_many_clients_gets_the_lock() {
    let mut cluster = Cluster::three().await;
    let attempts = cluster.nodes.values().flat_map(|replica| {
        (0..20).map(move |_| async move {
            let session = open_session(replica, 60_000).await;
            acquire(replica, session, "one").await
        })
    });
    let outcomes = futures_util::future::join_all(attempts).await;
    let won = |outcome: &&Outcome| matches!(outcome, Outcome::Granted(_));
    let lost = |outcome: &&Outcome| matches!(outcome, Outcome::Refused(Refusal::Held { .. }));
    assert_eq!(outcomes.iter().filter(won).count(), 1);
    assert_eq!(outcomes.iter().filter(lost).count(), outcomes.len() - 1);
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test]
async fn backlog_of_a_token_at_a_follower_delays_neither_its_renewals_nor_other_tokens() {
    let mut cluster = Cluster::three().await;
    let replica = &cluster.nodes[&cluster.follower().await];
    let (lock, reason) = (lock("free"), Reason::parse("test").unwrap());
    let op = Op::Break(Break { lock, reason });
    let backlog = std::iter::repeat_n(("a", op.clone()), 6_000);
    let sessions = Vec::new();
    let later = [("a", Op::Renew(Renew { sessions })), ("b", op)];
    let calls = backlog.chain(later).map(async |(token, op)| {
        let command = Command {
            request: Some(Request {
                id: RequestId::from_bits(random::draw()),
                seen: u64::MAX,
                call: 0,
            }),
            ..op.into()
        };
        let reply = replica.propose(TokenId::named(token), command, 10 * TIMEOUT);
        reply.await.unwrap().revision
    });
    let revisions = futures_util::future::join_all(calls).await;
    let (backlog, later) = revisions.split_at(6_000);
    for later in later {
        let overtaken = backlog.iter().filter(|revision| *revision > later).count();
        assert!(overtaken > 3_000, "{overtaken}");
    }
    cluster.stop_all().await;
}

#[tokio::test]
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

#[tokio::test]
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

#[tokio::test]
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
        let closed = |what: &What| matches!(what, What::SessionEnded { .. });
        while !events.iter().any(closed) {
            let applied = tokio::time::timeout(TIMEOUT, listener.recv())
                .await
                .unwrap()
                .unwrap();
            let revisions: Vec<u64> = applied.events.iter().map(|event| event.revision).collect();
            assert!(revisions.is_sorted(), "{revisions:?}");
            events.extend(applied.events.iter().map(|event| event.what.clone()));
        }
        all_events.push(events);
    }
    assert_eq!(all_events[0], all_events[1]);
    assert_eq!(all_events[1], all_events[2]);
    cluster.stop_all().await;
}

#[tokio::test]
async fn session_expires_without_traffic_and_not_before_its_ttl() {
    let mut cluster = Cluster::three().await;
    let started = crate::clock::instant();
    let session = open_session(&cluster.nodes[&cluster.leader().await], 500).await;
    let ended_after = loop {
        // On a busy machine, there may be another leader by now.
        let leader = &cluster.nodes[&cluster.leader().await];
        if leader.view(|machine| machine.session(session).is_err()) {
            break started.elapsed();
        }
        assert!(started.elapsed() < TIMEOUT);
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    assert!(ended_after >= Duration::from_millis(500), "{ended_after:?}");
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test]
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
        (!replica.metrics().leads).then_some(())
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

#[tokio::test]
async fn unfinished_backup_is_not_reported_as_a_missing_leader() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let replica = &cluster.nodes[&1];
    open_session(replica, 60_000).await;
    assert!(replica.backup(Duration::ZERO).await.unwrap().is_none());
    assert!(replica.backup(TIMEOUT).await.unwrap().is_some());
    cluster.stop_all().await;
}
