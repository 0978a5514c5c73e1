//! Ten thousand leases expire together, while other clients continue.

use std::process::Command;
use std::time::Duration;

use jepsen_lite::{Cluster, Progress, wait_with_progress};
use lockring_client::wire::{AcquireAll, LocksQuery, OpenSession, Want, Wants};
use lockring_client::{Client, LockName, Mode};
use serde_json::Value;

use crate::calls::Caller;
use crate::three_nodes;

const SESSIONS: usize = 100;
const LOCKS_PER_SESSION: usize = 100;
const TTL: Duration = Duration::from_secs(10);
/// The test fails if no lease has ended for this long.
const STALLED_MAX: Duration = Duration::from_secs(60);
/// How many times slower the requests of other clients may become, in a debug build.
const SLOWER: f64 = 20.0;
/// The additional delay that scheduling alone can cause.
const NOISE_MS: f64 = 1_000.0;

/// The 99th percentile of the latency of other clients, in milliseconds. No request may fail.
async fn latency(cluster: &Cluster, time: Duration) -> f64 {
    let (endpoints, seconds) = (cluster.endpoints().join(","), time.as_secs().to_string());
    let bench = tokio::task::spawn_blocking(move || {
        Command::new(env!("CARGO_BIN_EXE_lockring"))
            .args(["bench", "--json", "--workers", "8", "--seconds", &seconds])
            .args(["--endpoints", &endpoints])
            .output()
            .unwrap()
    });
    let output = bench.await.unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    report["p99_ms"].as_f64().unwrap()
}

/// Opens a session, and acquires locks that it will lose.
async fn hold(client: &Client, nth: usize) {
    let open = OpenSession {
        ttl_ms: Some(u64::try_from(TTL.as_millis()).unwrap()),
        ..OpenSession::default()
    };
    let session = client.open_session(&open).await.unwrap().session;
    let wants = (0..LOCKS_PER_SESSION).map(|lock| Want {
        lock: LockName::parse(&format!("storm/{nth}/{lock}")).unwrap(),
        mode: Mode::Exclusive,
    });
    let all = AcquireAll {
        session,
        locks: Wants::parse(wants.collect()).unwrap(),
        max_hold_ms: None,
    };
    client.acquire_locks(&all).await.unwrap();
}

async fn hold_all(client: &Client) {
    let holders = (0..SESSIONS).map(|nth| hold(client, nth));
    futures_util::future::join_all(holders).await;
}

#[tokio::test]
async fn ten_thousand_leases_expire_while_other_clients_continue() {
    let cluster = three_nodes().await;
    let (client, other) = (
        Client::new(cluster.endpoints()).unwrap(),
        Caller::of(&cluster),
    );
    let session = other.open("other").await;
    hold_all(&client).await;
    let gone = async || {
        other
            .release(&other.acquire(&session, "other", 0).await)
            .await;
        let locks = client.list_locks(&LocksQuery::default()).await.ok()?.locks;
        Some(match locks.into_iter().next() {
            None => Progress::Done(()),
            Some(first) => Progress::At(first.lock),
        })
    };
    let waited = wait_with_progress("the end of all leases", STALLED_MAX, gone);
    waited.await.unwrap();
}

#[tokio::test]
async fn latency_stays_low_while_ten_thousand_leases_expire() {
    let cluster = three_nodes().await;
    let before = latency(&cluster, Duration::from_secs(2)).await;
    hold_all(&Client::new(cluster.endpoints()).unwrap()).await;
    let during = latency(&cluster, TTL + Duration::from_secs(2)).await;
    assert!(
        during <= before * SLOWER + NOISE_MS,
        "p99 before: {before} ms, during: {during} ms"
    );
}
