//! Scenarios in which the leader is killed or paused under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use jepsen_lite::{WaitProgress, wait_with_progress};
use serde_json::Value;
use tokio::task::JoinSet;

use super::calls::{Caller, Granted, LONG_MS};
use super::three_nodes_with_fast_elections;

/// The responses that a worker has received, in order.
#[derive(Default)]
struct Worked {
    granted: Vec<Granted>,
    /// Whether the release of the last grant was also acknowledged.
    released: bool,
    /// When each grant was acknowledged.
    at: Vec<Instant>,
}

/// Kills the leader under load, and checks that no grant and no waiter is lost. Returns the longest
/// time without a grant.
pub(crate) async fn kill_leader_under_load() -> Duration {
    let mut cluster = three_nodes_with_fast_elections().await;
    let leader = cluster.leader().await.unwrap();
    let all_nodes = Caller::of(&cluster);
    let survivors = Caller::of_nodes(&cluster, cluster.others(leader));

    let holder = all_nodes.open("holder").await;
    let held = all_nodes.acquire(&holder, "held", 0).await;
    let mut waiters = queue_up(&survivors, "held", 3).await;
    let stop = Arc::new(AtomicBool::new(false));
    let grants = Arc::new(AtomicU64::new(0));
    let mut workers = JoinSet::new();
    for nth in 0..8 {
        let lock = format!("work-{nth}");
        let stop = Arc::clone(&stop);
        let grants = Arc::clone(&grants);
        workers.spawn(work(all_nodes.clone(), lock, stop, grants));
    }
    wait_for_more(&grants, 100).await;
    let before = all_nodes.lock("held").await;
    let read_at = Instant::now();

    cluster.kill(leader).unwrap();
    let killed_at = Instant::now();
    let next = cluster.leader_among(&cluster.others(leader)).await.unwrap();
    wait_for_more(&grants, 100).await;
    stop.store(true, Ordering::Relaxed);
    let worked = workers.join_all().await;

    let gap = longest_gap(&worked, killed_at);
    println!("node {leader} was killed; node {next} led and granted again after {gap:?}");
    assert_grants_are_kept(&survivors, &worked).await;

    let seen = survivors.lock("held").await;
    assert_eq!(seen["holders"][0]["fence"].as_u64(), Some(held.fence));
    assert_unchanged(&before, &seen, read_at.elapsed());

    // The waiters are granted the lock in FIFO order, with increasing fencing tokens.
    let highest = worked
        .iter()
        .flat_map(|worked| &worked.granted)
        .map(|g| g.fence);
    let highest = highest.max().unwrap();
    survivors.release(&held).await;
    let mut fences = vec![highest];
    for nth in 0..3 {
        let (waiter, lease) = waiters.join_next().await.unwrap().unwrap();
        assert_eq!(waiter, nth);
        fences.push(lease.fence);
        survivors.release(&lease).await;
    }
    assert_rising(fences);
    gap
}

/// Acquires and releases a lock until `stop` is set, and counts the grants. Some workers do not
/// release their last lease.
async fn work(
    caller: Caller,
    lock: String,
    stop: Arc<AtomicBool>,
    grants: Arc<AtomicU64>,
) -> Worked {
    let session = caller.open("worker").await;
    let mut worked = Worked::default();
    while !stop.load(Ordering::Relaxed) {
        let lease = caller.acquire(&session, &lock, 0).await;
        worked.granted.push(lease.clone());
        worked.at.push(Instant::now());
        grants.fetch_add(1, Ordering::Relaxed);
        worked.released = false;
        if stop.load(Ordering::Relaxed) && lease.fence.is_multiple_of(2) {
            break;
        }
        caller.release(&lease).await;
        worked.released = true;
    }
    worked
}

fn assert_rising(fences: impl IntoIterator<Item = u64>) {
    let mut last = 0;
    for fence in fences {
        assert!(last < fence, "fence {fence} after {last}");
        last = fence;
    }
}

/// Adds `waiters` sessions to a lock's queue, one at a time.
async fn queue_up(
    caller: &Caller,
    lock: &'static str,
    waiters: usize,
) -> JoinSet<(usize, Granted)> {
    let mut waiting = JoinSet::new();
    for nth in 0..waiters {
        let waiter = caller.clone();
        waiting.spawn(async move {
            let session = waiter.open(&format!("waiter {nth}")).await;
            (nth, waiter.acquire(&session, lock, LONG_MS).await)
        });
        caller.wait_queued(lock, nth + 1).await;
    }
    waiting
}

/// The longest time after `from` without a grant.
fn longest_gap(worked: &[Worked], from: Instant) -> Duration {
    let mut at: Vec<_> = worked.iter().flat_map(|worked| worked.at.clone()).collect();
    at.retain(|at| *at > from);
    at.push(from);
    at.sort();
    let gaps = at.windows(2).map(|pair| pair[1] - pair[0]);
    gaps.max().expect("there was a grant")
}

/// Checks that the lease's remaining time has decreased by no more than the elapsed time, and that
/// the queue is unchanged.
fn assert_unchanged(before: &Value, after: &Value, passed: Duration) {
    let remaining = |lock: &Value| lock["holders"][0]["expires_in_ms"].as_u64().unwrap();
    let was = remaining(before);
    let is = remaining(after);
    let kept = u128::from(is) + passed.as_millis() >= u128::from(was);
    assert!(kept, "{was} ms before, {is} ms after {passed:?}");
    let tickets = |lock: &Value| -> Vec<_> {
        let queue = lock["queue"].as_array().unwrap();
        queue
            .iter()
            .map(|waiter| waiter["ticket"].clone())
            .collect()
    };
    assert_eq!(tickets(before), tickets(after));
}

/// Waits until the workers have received this many more grants.
async fn wait_for_more(grants: &AtomicU64, more: u64) {
    let wanted = grants.load(Ordering::Relaxed) + more;
    let reached = async || match grants.load(Ordering::Relaxed) {
        now if now < wanted => Some(WaitProgress::At(now)),
        _ => Some(WaitProgress::Done(())),
    };
    let waited = wait_with_progress("more grants", Duration::from_secs(60), reached);
    waited.await.unwrap();
}

async fn assert_grants_are_kept(caller: &Caller, worked: &[Worked]) {
    let mut all: Vec<_> = Vec::new();
    for worked in worked {
        let fences = worked.granted.iter().map(|lease| lease.fence);
        all.extend(fences.clone());
        assert_rising(fences);
        let last = worked.granted.last().expect("every worker had a grant");
        let wanted = (!worked.released).then_some(last.fence);
        assert_eq!(caller.held_fence(&last.lock).await, wanted, "{}", last.lock);
    }
    all.sort_unstable();
    let count = all.len();
    all.dedup();
    assert_eq!(count, all.len(), "two grants have the same fence");
}

/// Pauses the leader, and waits until every writer on the other nodes has completed another write.
/// Returns the time from the pause to the first of these writes.
pub(crate) async fn pause_leader() -> Duration {
    let mut cluster = three_nodes_with_fast_elections().await;
    let leader = cluster.leader().await.unwrap();

    let mut writers = JoinSet::new();
    let paused_at = Instant::now() + Duration::from_secs(2);
    for id in cluster.others(leader) {
        for nth in 0..5 {
            let writer = Caller::of_nodes(&cluster, [id]);
            writers.spawn(async move {
                let session = writer.open("writer").await;
                let lock = format!("{id}-{nth}");
                loop {
                    let lease = writer.acquire(&session, &lock, 0).await;
                    writer.release(&lease).await;
                    // A write that completes sooner may have been committed before the pause.
                    if paused_at.elapsed() > Duration::from_millis(100) {
                        return paused_at.elapsed();
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            });
        }
    }

    tokio::time::sleep(paused_at - Instant::now()).await;
    cluster.pause(leader).unwrap();
    let first = writers.join_next().await.unwrap().unwrap();
    writers.join_all().await;
    println!("first write {first:?} after the leader was paused");
    first
}
