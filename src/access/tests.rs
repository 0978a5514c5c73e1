//! Tests of budgets.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};

use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Duration, Instant, advance, timeout};

use super::Phase::{self, Receiving, Sending, Working};
use super::budget::{Charge, ConnectionBudget, Lane, NodeBudget, TokenBudget};
use crate::slice::Slices;
use crate::step::STEP;

fn connect(node: &Arc<NodeBudget>, token: &Arc<TokenBudget>) -> Arc<ConnectionBudget> {
    let budget = ConnectionBudget::new(node);
    budget.assign(token);
    budget
}

/// Counts the 1 ms steps that a tenant's 100 event streams run while another task runs five steps.
/// If `is_request` is `true`, that task is a connection of the same tenant.
async fn steps_meanwhile(
    node: &Arc<NodeBudget>,
    token: &Arc<TokenBudget>,
    is_request: bool,
) -> u64 {
    let steps = Arc::new(AtomicU64::new(0));
    let mut connections = JoinSet::new();
    for _ in 0..100 {
        let budget = connect(node, token);
        let steps = Arc::clone(&steps);
        budget.is_stream.store(true, Relaxed);
        let work = async move {
            for _ in 0..3 {
                // One poll advances the clock, so that the whole step is charged to this poll.
                let _ = advance(STEP).now_or_never();
                steps.fetch_add(1, Relaxed);
                yield_now().await;
            }
        };
        connections.spawn(async move { budget.run(pin!(work)).await });
    }

    let budget = connect(node, token);
    let counted = Arc::clone(&steps);
    let work = async move {
        for _ in 0..5 {
            yield_now().await;
        }
        counted.load(Relaxed)
    };
    let other = if is_request {
        tokio::spawn(async move { budget.run(pin!(work)).await })
    } else {
        tokio::spawn(work)
    };

    let steps_during_task = other.await.unwrap();
    connections.join_all().await;
    assert_eq!(steps.load(Relaxed), 300);
    steps_during_task
}

#[tokio::test(start_paused = true)]
async fn client_with_many_busy_connections_lets_other_tasks_run() {
    let node = Arc::default();
    let first = Arc::default();
    let second = Arc::default();
    let alone = steps_meanwhile(&node, &first, false).await;
    assert!(alone <= 70, "{alone}");
    let shared = steps_meanwhile(&node, &second, false).await;
    assert!(shared <= 20, "{shared}");
}

#[tokio::test(start_paused = true)]
async fn request_does_not_wait_for_all_streams_of_its_client() {
    let steps = steps_meanwhile(&Arc::default(), &Arc::default(), true).await;
    assert!(steps <= 140, "{steps}");
}

#[tokio::test(start_paused = true)]
async fn long_step_causes_no_pause_beside_another_token() {
    let slices = Slices::default();
    let started = Instant::now();
    advance(STEP).await;
    let queue = slices.charge_step(started, None);
    assert_eq!(slices.wait(true, queue).await, started + STEP);
}

struct Connection {
    budget: Arc<ConnectionBudget>,
    _charge: Charge,
}

/// A connection that holds this many KiB.
fn hold(node: &Arc<NodeBudget>, token: &Arc<TokenBudget>, phase: Phase, kib: usize) -> Connection {
    let budget = connect(node, token);
    *budget.phase.lock() = phase;
    let charge = budget.charge(kib << 10);
    budget.run(pin!(async {})).now_or_never().unwrap();
    Connection {
        budget,
        _charge: charge,
    }
}

#[tokio::test(start_paused = true)]
async fn full_token_loses_its_longest_idle_large_connection_in_the_same_phase() {
    let node = Arc::default();
    let own = Arc::default();
    let foreign = hold(&node, &Arc::default(), Sending, 15_000);
    let arriving = hold(&node, &own, Receiving, 15_000);
    let small = hold(&node, &own, Sending, 16);
    let busy = hold(&node, &own, Sending, 15_000);
    let idle = hold(&node, &own, Sending, 15_000);
    busy.budget.run(pin!(async {})).await;
    let new = hold(&node, &own, Sending, 15_000);
    let closed = [foreign, arriving, small, busy, idle, new]
        .map(|connection| connection.budget.closing.is_cancelled());
    assert_eq!(closed, [false, false, false, false, true, false]);
    assert!(own.bytes.iter().all(|bytes| bytes.load(Relaxed) == 0));
}

#[tokio::test(start_paused = true)]
async fn full_node_closes_connections_of_the_largest_token() {
    let node = Arc::default();
    let kib = [1_000, 60_000, 61_000, 60_000, 60_000, 60_000];
    let all = kib.map(|kib| hold(&node, &Arc::default(), Working, kib));
    let closed = all.map(|connection| connection.budget.closing.is_cancelled());
    assert_eq!(closed, [false, false, true, false, false, false]);
}

#[tokio::test(start_paused = true)]
async fn busy_token_can_begin_only_small_requests() {
    let node = Arc::default();
    let own = Arc::default();
    let _busy = hold(&node, &own, Working, 50_000);
    let small = hold(&node, &own, Working, 16);
    let large = hold(&node, &own, Working, 100);
    assert!(small.budget.has_room() && !large.budget.has_room());
}

#[tokio::test]
async fn computation_of_a_disconnected_client_delays_the_next_one() {
    let budget = ConnectionBudget::new(&Arc::default());
    let (started, has_started) = oneshot::channel();
    let (finish, may_finish) = mpsc::channel::<()>();
    let first = budget.compute(Lane::Reads, move || {
        started.send(()).unwrap();
        let _ = may_finish.recv();
    });
    tokio::select! {
        () = first => panic!("it must not end yet"),
        started = has_started => started.unwrap(),
    }
    // `first` was dropped, as if its client had disconnected, but its computation continues.
    let mut second = Box::pin(budget.compute(Lane::Reads, || ()));
    let early = timeout(Duration::from_millis(100), &mut second).await;
    assert!(early.is_err(), "two computations run at the same time");
    drop(finish);
    second.await;
}
