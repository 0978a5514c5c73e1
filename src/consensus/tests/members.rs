//! Nodes join and leave the cluster, lose their disks, and become the leader on request.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, poll};
use lockring_core::{Close, Op, SessionId, TokenId, level};
use openraft::{ChangeMembers, EntryPayload, RaftLogReader};

use super::cluster::{
    Cluster, TIMEOUT, certificate, eventually, granted, open_session, peer, request,
};
use crate::clock;
use crate::consensus::raft::{Addresses, Member};
use crate::consensus::{JoinStatus, MembershipError, ProposeError, RaftSettings, Replica};
use crate::invariant::VIOLATED;
use crate::network::{
    AcknowledgedPositions, CallError, Certificate, ConnectedPeer, Dialer, FrameStream, Hello,
    Identity, Listener, PeerHandler, PeerLimits, Purpose, Rejection, Target, Trust,
};

/// The members and whether they vote, according to the node `by`.
fn members(cluster: &Cluster, by: u64) -> Vec<(u64, bool)> {
    cluster.nodes[&by]
        .status()
        .members
        .into_iter()
        .map(|member| (member.id, member.is_voter))
        .collect()
}

/// Waits until a node reports that it is not a member, with a reason that contains `why`.
async fn wait_until_outside(cluster: &Cluster, id: u64, why: &str) {
    let join_status = cluster.nodes[&id].join_status();
    let is_outside = || match &*join_status.borrow() {
        JoinStatus::Outside(reason) => reason.contains(why).then_some(()),
        JoinStatus::Member => None,
    };
    eventually(why, is_outside).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_join_and_leave() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let session = open_session(&cluster.nodes[&1], 60_000).await;
    for id in [2, 3, 4] {
        cluster.start(id).await;
        wait_until_outside(&cluster, id, "has no data").await;
        cluster.join(1, id).await;
    }

    let all = [1, 2, 3, 4];
    let voters = |cluster: &Cluster, by| {
        members(cluster, by)
            .into_iter()
            .filter(|(_, is_voter)| *is_voter)
            .map(|(id, _)| id)
            .collect::<Vec<u64>>()
    };
    eventually("four voters everywhere", || {
        all.iter()
            .all(|by| voters(&cluster, *by) == all)
            .then_some(())
    })
    .await;

    let mut join_status = cluster.nodes[&4].join_status();
    let member = join_status.wait_for(|now| *now == JoinStatus::Member);
    tokio::time::timeout(TIMEOUT, member)
        .await
        .unwrap()
        .unwrap();
    granted(&cluster.nodes[&4], session, "by the newest").await;

    let leader = cluster.leader().await;
    let leaving = if leader == 4 { 3 } else { 4 };
    // Any node accepts the request, including the node that is being removed.
    cluster.nodes[&leaving].remove(leaving).await.unwrap();
    wait_until_outside(&cluster, leaving, "is not a cluster member").await;
    cluster.stop(leaving).await;
    cluster.start(leaving).await;
    wait_until_outside(&cluster, leaving, "is not a cluster member").await;
    cluster.stop(leaving).await;

    let remaining: Vec<u64> = all.into_iter().filter(|id| *id != leaving).collect();
    eventually("three voters everywhere", || {
        remaining
            .iter()
            .all(|by| voters(&cluster, *by) == remaining)
            .then_some(())
    })
    .await;

    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn cluster_accepts_at_most_32_nodes() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let leader = &cluster.nodes[&cluster.leader().await].inner;
    let current = leader.links.membership().unwrap();
    let template = leader.links.member(1).unwrap();
    let learners = (100..131).map(|id| (id, template.clone())).collect();
    let learners = ChangeMembers::AddNodes(learners);
    leader.change_members(&current, learners).await.unwrap();

    cluster.start(2).await;
    let address = peer(2);
    let joined = cluster.nodes[&1].join(2, format!("http://{address}"), address);
    let error = joined.await.unwrap_err().to_string();
    assert!(error.contains("at most 32 nodes"), "{error}");
    cluster.stop_all().await;
}

/// Proposes commands at `replica` until one of them fails. Returns the error and the duration of
/// the slowest attempt.
async fn propose_until_failure(replica: &Replica) -> (ProposeError, Duration) {
    let mut slowest = Duration::ZERO;
    loop {
        let started = clock::now();
        let command = request(replica, Op::Close(Close::done(SessionId::from_bits(1))));
        let result = replica.propose(TokenId::default(), command, TIMEOUT).await;
        slowest = slowest.max(started.elapsed());
        if let Err(error) = result {
            return (error, slowest);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn removed_node_completes_its_commands_and_rejects_new_ones_at_once() {
    for removed in [1, 2] {
        let mut cluster = Cluster::three().await;
        cluster.make_leader(1).await;
        let replica = &cluster.nodes[&removed];
        let (result, (error, slowest)) = tokio::join!(
            cluster.nodes[&3].remove(removed),
            propose_until_failure(replica)
        );
        result.unwrap();
        assert!(matches!(error, ProposeError::Unready { .. }), "{error}");
        assert!(slowest < Duration::from_millis(200), "{slowest:?}");

        // The node does not return to service, although the cluster is idle.
        let mut role = replica.role();
        assert!(!role.borrow().reaches_quorum);
        let returned = role.wait_for(|role| role.reaches_quorum);
        assert!(tokio::time::timeout(TIMEOUT, returned).await.is_err());
        cluster.stop_all().await;
    }
}

/// Waiting calls are cancelled, and Redis clients release their locks, once the node is leaving.
#[tokio::test(start_paused = true)]
async fn leaving_node_still_commits_commands() {
    let mut cluster = Cluster::three().await;
    cluster.make_leader(1).await;
    let leaving = &cluster.nodes[&2];
    let client = async {
        leaving.role().wait_for(|it| it.is_leaving).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        open_session(leaving, 60_000).await;
    };
    tokio::join!(cluster.nodes[&1].remove(2), client).0.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn removal_is_cancelled_if_another_node_fails_while_the_node_is_leaving() {
    for failing in [1, 3] {
        let mut cluster = Cluster::three().await;
        cluster.make_leader(1).await;
        let leader = cluster.nodes[&1].clone();
        let mut role = cluster.nodes[&2].role();
        let failure = async {
            role.wait_for(|it| it.is_leaving).await.unwrap();
            cluster.stop(failing).await;
        };
        tokio::join!(leader.remove(2), failure).0.unwrap_err();

        open_session(&cluster.nodes[&2], 60_000).await;
        assert_eq!(members(&cluster, 2).len(), 3);
        cluster.stop_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_serves_clients_again_if_its_removal_does_not_happen() {
    let mut cluster = Cluster::three().await;
    let follower = &cluster.nodes[&cluster.follower().await];
    follower.inner.leave().await;
    assert!(!follower.role().borrow().reaches_quorum);
    open_session(follower, 60_000).await;
    cluster.stop_all().await;
}

/// If the leader failed during joint consensus, nothing would complete the transition.
#[tokio::test(start_paused = true)]
async fn voters_change_without_joint_consensus() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    for id in 2..=5 {
        cluster.start(id).await;
        cluster.join(1, id).await;
    }
    for id in 2..=5 {
        cluster.nodes[&1].remove(id).await.unwrap();
    }
    let mut log_store = cluster.nodes[&1].inner.log_store.clone();
    let mut sizes = Vec::new();
    for entry in log_store.try_get_log_entries(..).await.unwrap() {
        if let EntryPayload::Membership(members) = entry.payload {
            assert_eq!(members.get_joint_config().len(), 1);
            sizes.push(members.voter_ids().count());
        }
    }
    sizes.dedup();
    assert_eq!(sizes, [1, 2, 3, 4, 5, 4, 3, 2, 1]);
    cluster.stop_all().await;
}

/// This rule fixes the bug in Raft's single-server membership changes that was found in 2015.
/// openraft enforces the rule, and lockring relies on that.
#[tokio::test(start_paused = true)]
async fn leader_changes_no_members_before_it_commits_in_its_own_term() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    open_session(&cluster.nodes[&1], 60_000).await;
    cluster.stop(1).await;
    cluster.start(1).await;
    cluster.log_writers.remove(&1);
    let inner = Arc::clone(&cluster.nodes[&1].inner);

    // Persist the vote, but not the first entry of the new term.
    let is_elected = || {
        let has_batch = inner.wal.start_batch();
        if inner.wal.entries().end > inner.wal.written_end() {
            return Some(());
        }
        if has_batch {
            inner.wal.write_batch();
        }
        None
    };
    eventually("an uncommitted entry of the new leader", is_elected).await;

    let current = inner.links.membership().unwrap();
    let learner = ChangeMembers::AddNodes([(2, Member::default())].into());
    let error = tokio::time::timeout(TIMEOUT, inner.change_members(&current, learner))
        .await
        .unwrap()
        .unwrap_err();
    assert!(matches!(error, MembershipError::Refused(_)), "{error}");
    assert!(error.to_string().contains("commit"), "{error}");
    inner.wal.write_batch();
    cluster.stop_all().await;
}

/// Figure 4.6 of Ongaro's dissertation: only the removed voter has the entry that removes it.
#[tokio::test(start_paused = true)]
async fn removed_voter_campaigns_until_its_removal_is_committed() {
    let mut cluster = Cluster::begin(&[1, 2], RaftSettings::default()).await;
    let removed = cluster.leader().await;
    let remaining = cluster.follower().await;
    cluster.stop(remaining).await;
    let inner = Arc::clone(&cluster.nodes[&removed].inner);
    let removal = ChangeMembers::RemoveVoters([removed].into());
    let proposed = inner.raft.change_membership(removal, false);
    let is_appended = || inner.links.member(removed).is_none().then_some(());
    tokio::select! {
        changed = proposed => panic!("a change completed without a majority: {changed:?}"),
        () = eventually("the uncommitted removal", is_appended) => {}
    }
    cluster.stop(removed).await;

    // The remaining node needs the removed node's vote, but has a shorter log than that node.
    cluster.start(removed).await;
    cluster.start(remaining).await;
    let is_alone = || (members(&cluster, remaining) == [(remaining, true)]).then_some(());
    eventually("the removed node replicates its removal", is_alone).await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn unsafe_or_outdated_membership_change_is_rejected() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let inner = Arc::clone(&cluster.nodes[&leader].inner);
    let current = inner.links.membership().unwrap();

    let mut replaced = inner.links.member(followers[0]).unwrap();
    replaced.incarnation ^= 1;
    for change in [
        ChangeMembers::RemoveVoters(followers.into()),
        ChangeMembers::SetNodes([(followers[0], replaced)].into()),
    ] {
        let error = inner.change_members(&current, change).await.unwrap_err();
        assert!(error.to_string().contains(VIOLATED), "{error}");
    }
    assert_eq!(inner.links.membership().unwrap(), current);

    // `SetNodes` with the nodes of `current` would add the removed node again.
    cluster.nodes[&leader].remove(followers[0]).await.unwrap();
    let nodes = current.nodes().map(|(id, member)| (*id, member.clone()));
    let outdated = ChangeMembers::SetNodes(nodes.collect());
    let rejected = inner.change_members(&current, outdated).await;
    assert_eq!(rejected, Err(MembershipError::Unready));
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn node_that_does_not_support_the_next_entry_cannot_join() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    cluster.start(2).await;
    // Simulate that all members support a feature level that node 2 does not support. The next log
    // entry enables that level.
    let replica = &cluster.nodes[&1];
    let applied = &replica.inner.applied;
    applied.level.store(level::latest() + 1, Ordering::Relaxed);
    let refused = replica
        .join(2, "http://node-2".into(), peer(2))
        .await
        .unwrap_err();
    assert!(matches!(refused, MembershipError::Refused(_)), "{refused}");
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_use_the_feature_level_of_an_earlier_term() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let next = cluster.follower().await;
    // Simulate that this node was the leader at a time when all members supported a feature level
    // that they no longer support.
    let applied = &cluster.nodes[&next].inner.applied;
    applied.level.store(level::latest() + 1, Ordering::Relaxed);
    cluster.nodes[&leader].transfer(Some(next)).await.unwrap();
    open_session(&cluster.nodes[&leader], 60_000).await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn removed_leader_transfers_leadership_first() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    cluster.nodes[&leader].remove(leader).await.unwrap();
    cluster.stop(leader).await;
    let next = cluster.leader().await;
    let replica = &cluster.nodes[&next];
    let session = open_session(replica, 60_000).await;
    granted(replica, session, "after").await;
    assert!(members(&cluster, next).iter().all(|(id, _)| *id != leader));
    cluster.stop_all().await;
}

/// A leader that changes its address must end up as a voter again. If it removed and re-added
/// itself, it would keep leading as a learner.
#[tokio::test(start_paused = true)]
async fn leader_that_gets_a_new_address_votes_again() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let replica = &cluster.nodes[&leader];
    let api = "http://renamed";

    replica
        .join(leader, api.into(), peer(leader))
        .await
        .unwrap();

    // The node has sent its clients away for the removal.
    let is_serving = || replica.role().borrow().reaches_quorum.then_some(());
    eventually("the node serves clients again", is_serving).await;
    replica.read_barrier(TIMEOUT).await.unwrap();
    assert_eq!(replica.api_of(leader).unwrap(), api);
    assert_eq!(replica.inner.links.voters().len(), 3);
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn last_voter_cannot_be_removed() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let refused = cluster.nodes[&1].remove(1).await.unwrap_err();
    assert!(matches!(refused, MembershipError::Refused(_)), "{refused}");
    let unknown = cluster.nodes[&1].remove(9).await.unwrap_err();
    assert_eq!(unknown, MembershipError::NotFound(9));
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn voter_cannot_be_removed_if_the_others_have_no_majority() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster
        .nodes
        .keys()
        .filter(|id| **id != leader)
        .copied()
        .collect();
    let needed = others[0];
    let down = others[1];
    cluster.stop(down).await;
    let replica = &cluster.nodes[&leader];
    eventually("the leader notices that the node is down", || {
        replica.inner.links.peer(down).is_down().then_some(())
    })
    .await;
    let refused = tokio::time::timeout(TIMEOUT, replica.remove(needed))
        .await
        .unwrap()
        .unwrap_err();
    assert!(matches!(refused, MembershipError::Refused(_)), "{refused}");
    // Once the node that is down has been removed, `needed` is no longer required for a majority.
    for id in [down, needed] {
        replica.remove(id).await.unwrap();
    }
    open_session(replica, 60_000).await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn change_without_a_majority_fails_at_once_and_has_no_effect() {
    let mut cluster = Cluster::begin(&[1, 2], RaftSettings::default()).await;
    let leader = cluster.leader().await;
    let down = cluster.follower().await;
    cluster.stop(down).await;
    let replica = &cluster.nodes[&leader];
    let members = replica.status().members.len();
    eventually("the leader notices that it has no majority", || {
        (!replica.metrics().leads_majority).then_some(())
    })
    .await;
    let started_at = clock::now();
    let removed = replica.remove(down).await.map(drop);
    let moved = replica.join(down, "http://moved".into(), "moved".into());
    let added = replica.join(3, "http://node-3".into(), peer(3));
    for changed in [removed, moved.await, added.await] {
        let error = changed.unwrap_err();
        assert!(matches!(error, MembershipError::Refused(_)), "{error}");
        assert!(error.to_string().contains("only 1 of 2 voters"), "{error}");
    }
    let took = started_at.elapsed();
    // Each of the three changes waits 2 s for a majority.
    assert!(took < Duration::from_secs(7), "{took:?}");
    cluster.start(down).await;
    let replica = &cluster.nodes[&cluster.leader().await];
    open_session(replica, 60_000).await;
    assert_eq!(replica.status().members.len(), members);
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn change_that_loses_its_majority_is_reported_as_unknown_until_it_takes_effect() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let down = leader % 3 + 1;
    let removed = down % 3 + 1;
    cluster.stop(down).await;
    cluster.stop(removed).await;
    let replica = &cluster.nodes[&leader];
    // Simulate that the nodes stopped just after the leader had checked for a majority.
    let removal = ChangeMembers::RemoveVoters([removed].into());
    let current = replica.inner.links.membership().unwrap();
    let first = replica
        .inner
        .change_members(&current, removal)
        .await
        .unwrap_err();
    // The caller retries its request.
    let second = replica.remove(removed).await.unwrap_err();
    for error in [first, second] {
        assert!(
            matches!(error, MembershipError::Indeterminate(_)),
            "{error}"
        );
    }
    cluster.start(down).await;
    eventually("the node is removed", || {
        (members(&cluster, down).len() == 2).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn leadership_is_transferred_to_the_requested_node() {
    let mut cluster = Cluster::three().await;
    for round in 0..3 {
        let leader = cluster.leader().await;
        let to = cluster.follower().await;
        // The third node forwards the request.
        let third = *cluster
            .nodes
            .keys()
            .find(|id| ![leader, to].contains(id))
            .unwrap();
        assert_eq!(cluster.nodes[&third].transfer(Some(to)).await, Ok(to));
        assert_eq!(cluster.leader().await, to);
        let session = open_session(&cluster.nodes[&third], 60_000).await;
        granted(&cluster.nodes[&leader], session, &format!("round-{round}")).await;
    }
    let leader = cluster.leader().await;
    let next = cluster.nodes[&leader].transfer(None).await.unwrap();
    assert_ne!(next, leader);
    cluster.agree().await;
    cluster.stop_all().await;
}

/// Regression test: a node that had been re-elected gave up leadership again for each transfer
/// request that was still queued.
#[tokio::test(start_paused = true)]
async fn queued_transfer_fails_if_the_term_has_ended() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let other = cluster.follower().await;
    let replica = cluster.nodes[&leader].clone();
    let permit = replica.inner.change_permit.acquire().await;
    let mut queued = pin!(replica.transfer(Some(other)));
    assert!(poll!(&mut queued).is_pending());

    // The inner method does not wait for the permit.
    for (from, to) in [(leader, other), (other, leader)] {
        assert_eq!(cluster.nodes[&from].inner.transfer(Some(to)).await, Ok(to));
        assert_eq!(cluster.leader().await, to);
    }

    drop(permit);
    assert_eq!(queued.await, Err(MembershipError::Unready));
    cluster.stop_all().await;
}

/// Regression test: a queue of failing transfers blocked membership changes for over a minute.
#[tokio::test(start_paused = true)]
async fn only_one_transfer_is_admitted_at_a_time() {
    let mut cluster = Cluster::begin(&[1], RaftSettings::default()).await;
    let replica = cluster.nodes[&cluster.leader().await].clone();
    let permit = replica.inner.change_permit.acquire().await;
    let mut first = pin!(replica.transfer(Some(1)));
    assert!(poll!(&mut first).is_pending());
    let second = replica.transfer(Some(1)).now_or_never();
    assert_eq!(second, Some(Err(MembershipError::Unready)));

    drop(permit);
    assert_eq!(first.await, Ok(1));
    assert_eq!(replica.transfer(Some(1)).await, Ok(1));
    cluster.stop_all().await;
}

/// Regression test: an isolated leader returned definite results, although the other nodes could
/// have elected a new leader.
#[tokio::test(start_paused = true)]
async fn isolated_leader_neither_confirms_nor_refuses_a_transfer() {
    let mut cluster = Cluster::begin(&[1, 2], RaftSettings::default()).await;
    let leader = cluster.leader().await;
    cluster.stop(cluster.follower().await).await;
    let replica = &cluster.nodes[&leader];
    let transferred = replica.transfer(Some(leader)).await;
    assert_eq!(transferred, Err(MembershipError::Unready));

    eventually("the leader notices that it has no quorum", || {
        (!replica.role().borrow().reaches_quorum).then_some(())
    })
    .await;
    assert_eq!(replica.transfer(None).await, Err(MembershipError::Unready));
    cluster.stop_all().await;
}

/// Regression test: the error claimed that the target was lagging, and clients did not retry.
#[tokio::test(start_paused = true)]
async fn transfer_fails_as_unready_if_the_leader_is_deposed_meanwhile() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let to = cluster.follower().await;
    let replica = &cluster.nodes[&leader];
    assert_eq!(replica.transfer(Some(to)).await, Ok(to));
    // The inner method is the part of a transfer that runs after the leadership checks have passed.
    let transferred = replica.inner.transfer(Some(to)).await;
    assert_eq!(transferred, Err(MembershipError::Unready));
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_transferred_to_a_node_that_is_down() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    // If both followers are up to date, a transfer prefers the follower with the higher ID, so stop
    // that follower.
    let down = *cluster.nodes.keys().rfind(|id| **id != leader).unwrap();
    cluster.stop(down).await;
    let replica = &cluster.nodes[&leader];
    eventually("the leader notices that the node is down", || {
        replica.inner.links.peer(down).is_down().then_some(())
    })
    .await;
    let refused = replica.transfer(Some(down)).await.unwrap_err();
    assert!(matches!(refused, MembershipError::Refused(_)), "{refused}");
    assert_ne!(replica.transfer(None).await.unwrap(), down);
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn transfer_ends_early_if_the_next_leader_stops() {
    let mut cluster = Cluster::begin(&[1, 2], RaftSettings::default()).await;
    let leader = cluster.leader().await;
    let next = cluster.follower().await;
    let replica = cluster.nodes[&leader].clone();
    // Without openraft, the node cannot take over, but still accepts connections.
    let raft = cluster.nodes[&next].inner.raft.clone();
    raft.shutdown().await.unwrap();
    let (transferred, ()) = tokio::join!(replica.transfer(Some(next)), cluster.stop(next));
    let error = transferred.unwrap_err().to_string();
    // The error is "has stopped" if the transfer had already started.
    let is_early = error.contains("has stopped") || error.contains("is unreachable");
    assert!(is_early, "{error}");
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn node_without_its_directory_is_rejected_until_it_is_replaced() {
    let mut cluster = Cluster::three().await;
    let lost = cluster.follower().await;
    let leader = cluster.leader().await;
    let session = open_session(&cluster.nodes[&leader], 60_000).await;
    granted(&cluster.nodes[&leader], session, "before").await;
    cluster.stop(lost).await;
    let old = cluster.directories.remove(&lost).unwrap();
    cluster.start(lost).await;
    wait_until_outside(&cluster, lost, "lockring cluster replace").await;
    granted(&cluster.nodes[&leader], session, "meanwhile").await;
    let metrics = cluster.nodes[&lost].metrics();
    assert_eq!(metrics.last_log_index, None, "it receives no log entries");

    let third = *cluster
        .nodes
        .keys()
        .find(|id| ![leader, lost].contains(id))
        .unwrap();
    cluster.join(third, lost).await;
    granted(&cluster.nodes[&lost], session, "after").await;
    cluster.agree().await;
    // The node is a voter again: after another node stops, the remaining two form a majority.
    cluster.stop(third).await;
    granted(&cluster.nodes[&lost], session, "and later").await;

    // The node restarts with its old data directory.
    cluster.stop(lost).await;
    cluster.directories.insert(lost, old);
    cluster.start(lost).await;
    wait_until_outside(&cluster, lost, "with this data directory").await;
    cluster.stop_all().await;
}

/// A leader can add an empty node as a learner, replicate its log to that node, and fail before the
/// membership entry is committed. The next leader then finds a rejoining node that is not empty.
#[tokio::test(start_paused = true)]
async fn rejoining_node_that_already_has_entries_is_added() {
    let raft_settings = RaftSettings {
        auto_replace: true,
        ..RaftSettings::default()
    };
    let mut cluster = Cluster::begin(&[1, 2, 3], raft_settings).await;
    let leader = cluster.leader().await;
    let id = cluster.follower().await;
    cluster.agree().await;
    let addresses = Addresses {
        api: format!("http://node-{id}"),
        peer: peer(id),
    };
    let inner = &cluster.nodes[&leader].inner;
    inner.drop_member(id, Some(addresses)).await.unwrap();

    let is_voter = || {
        members(&cluster, leader)
            .contains(&(id, true))
            .then_some(())
    };
    eventually("the node votes again", is_voter).await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn returned_node_follows_a_leader_that_has_moved() {
    let mut cluster = Cluster::begin(&[1, 2, 3, 4, 5], RaftSettings::default()).await;
    let leader = cluster.leader().await;
    let followers: Vec<u64> = cluster
        .nodes
        .keys()
        .filter(|id| **id != leader)
        .copied()
        .collect();
    let moved = followers[0];
    let down = followers[1];
    cluster.stop(down).await;
    cluster.stop(moved).await;
    // This node starts again at a new address.
    cluster.moved.insert(moved);
    cluster.start(moved).await;
    cluster.join(leader, moved).await;
    cluster.make_leader(moved).await;
    let session = open_session(&cluster.nodes[&moved], 60_000).await;

    cluster.start(down).await;
    granted(&cluster.nodes[&down], session, "after").await;
    cluster.agree().await;

    // Another service may now use the old address, and have a certificate for it. The nodes must
    // reject that certificate, just like a certificate for any unrelated address.
    let identity = Arc::new(Identity::new("test", moved, 0));
    let target = Target {
        id: down,
        address: peer(down),
        incarnation: None,
    };
    for address in [peer(moved), "billing.internal".to_owned()] {
        let network = cluster.network.with_certificate(certificate(&address));
        let dialer = Dialer::new(
            Arc::new(network),
            Arc::clone(&identity),
            PeerLimits::default(),
        );
        let refused = Err(CallError::Rejected(Rejection::WrongCertificate(moved)));
        assert_eq!(dialer.handshake(&target).await, refused, "{address}");
    }
    cluster.stop_all().await;
}

/// A node that accepts connections, but never replies to calls or acknowledges log entries.
struct SilentNode;

impl PeerHandler for SilentNode {
    async fn check_certificate(&self, _: &Hello, _: &Certificate) -> Result<Trust, Rejection> {
        Ok(Trust::Permanent)
    }

    fn acknowledged(&self) -> AcknowledgedPositions {
        AcknowledgedPositions::default()
    }

    fn admit(&self, _: &Hello, _: &AcknowledgedPositions) -> Result<(), Rejection> {
        Ok(())
    }

    async fn call(&self, _: ConnectedPeer, _: u8, _: Bytes) -> Result<Bytes, String> {
        std::future::pending().await
    }

    async fn stream(&self, _: ConnectedPeer, _: FrameStream) {
        std::future::pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn join_is_indeterminate_if_the_leader_changes_halfway() {
    let mut cluster = Cluster::three().await;
    let leader = cluster.leader().await;
    let next = cluster.follower().await;
    let replica = &cluster.nodes[&leader];
    let session = open_session(replica, 60_000).await;

    // The log is short, so the new node is only a few entries behind. However, the node never
    // acknowledges an entry, so it must not become a voter.
    let _listener = Listener::start(
        &cluster.network,
        &peer(4),
        Arc::new(Identity::new("test", 4, 0)),
        Arc::new(SilentNode),
        PeerLimits::default(),
    )
    .await
    .unwrap();

    let transfer = async {
        eventually("the new learner", || {
            let members = members(&cluster, leader);
            members.contains(&(4, false)).then_some(())
        })
        .await;
        // Once this entry is committed, so is the earlier one that adds the learner.
        granted(replica, session, "after").await;
        replica.transfer(Some(next)).await.unwrap();
    };

    let join = replica.join(4, "http://node-4".into(), peer(4));
    let both = async { tokio::join!(join, transfer) };
    let (joined, ()) = tokio::time::timeout(TIMEOUT, both).await.unwrap();
    let error = joined.unwrap_err();
    assert!(
        matches!(error, MembershipError::Indeterminate(_)),
        "{error}"
    );

    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn node_without_data_needs_a_secret_to_accept_members_that_have_moved() {
    let target = Target {
        id: 1,
        address: String::new(),
        incarnation: None,
    };
    let hello = Identity::new("test", 2, 7).hello(&target, Purpose::Stream(1));
    for (requires_secret, address, expected) in [
        (true, "moved".to_owned(), Ok(Trust::Permanent)),
        (false, peer(2), Ok(Trust::Permanent)),
        (
            false,
            "client".to_owned(),
            Err(Rejection::WrongCertificate(2)),
        ),
    ] {
        let mut cluster = Cluster::without_nodes();
        cluster.has_secret = requires_secret;
        cluster.start(1).await;
        let node = &cluster.nodes[&1];
        node.set_configured_members(&super::cluster::new_cluster(&[1, 2]).founders);
        let checked = node
            .inner
            .check_certificate(&hello, &certificate(&address))
            .await;
        assert_eq!(checked, expected, "{address}");
        cluster.stop_all().await;
    }
}
