//! The floor of the fencing tokens and the downtime of periods, with correct and wrong clocks.

use std::time::Duration;

use lockring_core::limits::{NUMBERS_PER_SECOND, NUMBERS_SINCE_S};
use lockring_core::{Op, Outcome, Release};
use tokio::time::sleep;

use super::cluster::{Cluster, acquire, granted, lock, open_session, send};
use crate::clock;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: i64 = 86_400_000;

async fn next_fence(cluster: &Cluster, name: &str) -> u64 {
    let leader = &cluster.nodes[&cluster.leader().await];
    let session = open_session(leader, HOUR_MS).await;
    granted(leader, session, name).await.fence.number()
}

async fn start_period(cluster: &Cluster, once_per_ms: u64) {
    let leader = &cluster.nodes[&cluster.leader().await];
    let session = open_session(leader, HOUR_MS).await;
    let release = Release {
        session,
        lock: lock("job"),
        fence: granted(leader, session, "job").await.fence,
        once_per_ms,
        checkpoint: None,
    };
    send(leader, Op::Release(release)).await;
}

async fn is_job_due(cluster: &Cluster) -> bool {
    let leader = &cluster.nodes[&cluster.leader().await];
    let session = open_session(leader, HOUR_MS).await;
    matches!(acquire(leader, session, "job").await, Outcome::Granted(_))
}

async fn restart_after(cluster: &mut Cluster, downtime: Duration) {
    cluster.stop_all().await;
    sleep(downtime).await;
    for id in 1..=3 {
        cluster.start(id).await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_leader_skips_the_tokens_that_lost_entries_can_have_issued() {
    let mut cluster = Cluster::three().await;
    let first = next_fence(&cluster, "a").await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(next_fence(&cluster, "b").await, first + 1);

    cluster.stop(cluster.leader().await).await;
    let seconds = (next_fence(&cluster, "c").await - first) / NUMBERS_PER_SECOND;
    assert!((4..8).contains(&seconds), "{seconds} s");
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn periods_count_downtime_and_leases_do_not() {
    let mut cluster = Cluster::three().await;
    next_fence(&cluster, "held").await;
    start_period(&cluster, 20 * HOUR_MS).await;

    restart_after(&mut cluster, Duration::from_millis(20 * HOUR_MS - 30_000)).await;
    assert!(!is_job_due(&cluster).await);
    // Nobody sends a command, so the leader has to count this downtime on its own.
    restart_after(&mut cluster, Duration::from_secs(30)).await;
    let leader = &cluster.nodes[&cluster.leader().await];
    sleep(Duration::from_secs(1)).await;
    assert!(leader.view(|machine| machine.lock(&lock("job")).is_none()));
    assert!(leader.view(|machine| machine.lock(&lock("held")).is_some()));
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_wrong_clock_moves_neither_tokens_nor_periods() {
    let started = clock::now();
    let mut cluster = Cluster::three().await;
    let first = next_fence(&cluster, "first").await;
    start_period(&cluster, HOUR_MS).await;

    // The period would also end early if a reading were behind, and the next one correct.
    for (round, error_ms) in [DAY_MS, -DAY_MS, 0].into_iter().enumerate() {
        cluster.clock_errors_ms.insert(1, error_ms);
        restart_after(&mut cluster, Duration::from_secs(1)).await;
        sleep(Duration::from_secs(2)).await;
        let leader = cluster.leader().await;
        if leader != 1 {
            cluster.nodes[&leader].transfer(Some(1)).await.unwrap();
        }
        let fence = next_fence(&cluster, &format!("lock-{round}")).await;
        let seconds = (fence - first) / NUMBERS_PER_SECOND;
        assert!(seconds <= started.elapsed().as_secs(), "{seconds} s");
        assert!(!is_job_due(&cluster).await, "{error_ms} ms");
    }
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn founder_with_a_wrong_clock_moves_no_token_and_is_reported_by_every_node() {
    for (wrong, error_ms) in [(1, 30 * DAY_MS), (1, -3_650 * DAY_MS), (3, DAY_MS)] {
        let mut cluster = Cluster::without_nodes();
        cluster.clock_errors_ms.insert(wrong, error_ms);
        let started = (clock::now(), clock::wall_ms());
        let mut cluster = cluster.init(&[1, 2, 3]).await;

        let generation = cluster.nodes[&2].cluster_incarnation().unwrap().generation;
        let fence = next_fence(&cluster, "first").await;
        let fence_ms = (NUMBERS_SINCE_S + fence / NUMBERS_PER_SECOND) * 1_000;
        let tolerance_ms = clock::whole_ms(started.0.elapsed()) + 1_000;
        for ms in [generation, fence_ms] {
            assert!(ms.abs_diff(started.1) <= tolerance_ms, "{error_ms} ms");
        }

        sleep(Duration::from_secs(1)).await;
        for node in cluster.nodes.values() {
            for id in 1..=3 {
                let expected_ms = if id == wrong { error_ms } else { 0 };
                let offset_ms = node.clock_offset_ms(id).unwrap();
                assert!(
                    offset_ms.abs_diff(expected_ms) < 100,
                    "{id}: {offset_ms} ms"
                );
            }
        }
        cluster.stop_all().await;
    }
}
