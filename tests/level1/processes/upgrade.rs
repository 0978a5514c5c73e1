//! A rolling upgrade to a version with a newer feature level.
//!
//! A test build simulates other versions: the next version if `LOCKRING_PLANT` is `next-level`, and
//! the first version if it is `first-level`.
//!
//! In the upgrade to the next version, the old version is the binary that `LOCKRING_OLD` specifies,
//! or the current build by default. `tests/level3/package` sets the variable to a release binary.
//! `tests/level3/upgrade` upgrades from the binary of an earlier commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use jepsen_lite::{Cluster, isolated_command, wait_for};
use lockring_client::Client;
use lockring_core::level::CURRENT;
use serde_json::json;

use super::commands::run;
use crate::support::calls::{Caller, LONG, despite_elections, fresh_key};
use crate::support::{cluster_options, metrics};

/// The feature level that a node uses.
async fn level(cluster: &Cluster, id: u64) -> Option<u8> {
    let metrics = metrics(cluster.api(id).url()).await;
    let mut lines = metrics.lines();
    let level = lines.find_map(|line| line.strip_prefix("lockring_feature_level "));
    level?.parse().ok()
}

const NEW: &str = env!("CARGO_BIN_EXE_lockring");

fn old() -> String {
    std::env::var("LOCKRING_OLD").unwrap_or_else(|_| NEW.to_owned())
}

async fn restart_with(cluster: &mut Cluster, id: u64, binary: &str, plant: &str) {
    cluster.terminate(id).await.unwrap();
    cluster.set_binary(id, binary);
    cluster.set_variable(id, "LOCKRING_PLANT", plant);
    cluster.restart(id).unwrap();
}

#[tokio::test]
async fn clients_do_not_notice_a_rolling_upgrade() {
    let mut options = cluster_options(3);
    options.binary = old().into();
    let mut cluster = Cluster::start(options).await.unwrap();
    let client = Client::new(cluster.endpoints()).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicU64::new(0));
    let load = (0..8).map(|worker| {
        let client = client.clone();
        let stop = Arc::clone(&stop);
        let done = Arc::clone(&done);
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let guard = client
                    .lock(format!("lock-{worker}"))
                    .ttl(LONG)
                    .await
                    .unwrap();
                guard.release().await.unwrap();
                done.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    let load: Vec<_> = load.collect();
    for id in [1, 2, 3] {
        // As long as an old node remains, the other nodes use its feature level.
        assert_eq!(level(&cluster, id).await, Some(CURRENT));
        // Wait until the workers are making progress.
        let before = done.load(Ordering::Relaxed);
        let more = async || (done.load(Ordering::Relaxed) > before + 30).then_some(());
        wait_for("locks", Duration::from_secs(60), more)
            .await
            .unwrap();
        restart_with(&mut cluster, id, NEW, "next-level").await;
        cluster.wait_ready(id).await.unwrap();
    }
    for id in [1, 2, 3] {
        let upgraded = async || {
            level(&cluster, id)
                .await
                .filter(|level| *level == CURRENT + 1)
        };
        let within = Duration::from_secs(60);
        wait_for("the new level", within, upgraded).await.unwrap();
    }
    stop.store(true, Ordering::Relaxed);
    for worker in load {
        worker.await.unwrap();
    }

    old_version_is_refused(&mut cluster).await;
}

/// The old version cannot read the data that the new version has written, and cannot rejoin.
async fn old_version_is_refused(cluster: &mut Cluster) {
    restart_with(cluster, 3, &old(), "none").await;
    let exit = cluster.wait_exit(3, Duration::from_secs(60)).await.unwrap();
    assert_eq!(exit.code(), Some(1));
    let log = cluster.log_tail(3);
    assert!(log.contains("install a newer version"), "{log}");

    cluster.wipe(3).unwrap();
    cluster.restart(3).unwrap();
    let replace = async || {
        let replaced = isolated_command(NEW)
            .args([
                "cluster",
                "replace",
                "3",
                "--endpoints",
                cluster.api(1).url(),
            ])
            .output()
            .unwrap();
        assert!(!replaced.status.success());
        let error = String::from_utf8(replaced.stderr).unwrap();
        error
            .contains("version of lockring that is too old")
            .then_some(())
    };
    let refused = wait_for(
        "the refusal of an old node",
        Duration::from_secs(60),
        replace,
    );
    refused.await.unwrap();
}

/// Starts a cluster whose nodes support only level 0.
async fn first_version() -> Cluster {
    let mut options = cluster_options(3);
    options
        .environment
        .push(("LOCKRING_PLANT".into(), "first-level".into()));
    Cluster::start(options).await.unwrap()
}

async fn assert_reclaims(caller: &Caller) {
    let body = json!({"owner": "ci", "reclaim": true, "ttl_ms": 3_600_000});
    let granted = caller
        .post("/v1/locks/new/acquire", &fresh_key(), body)
        .await;
    assert_eq!(granted.status, 200, "{}", granted.body);
}

/// Checks that node `id` rejects every request of level 1, and names a node that is `behind`.
async fn assert_gated(cluster: &Cluster, id: u64, behind: &str) {
    let caller = Caller::of_nodes(cluster, [id]);
    for (action, body) in [
        ("acquire", json!({"owner": "ci", "reclaim": true})),
        ("release", json!({"owner": "ci", "fence": 1})),
        ("break", json!({"reason": "test", "fence": 1})),
        (
            "revoke",
            json!({"reason": "test", "fence": 1, "deadline_ms": 0}),
        ),
    ] {
        let path = format!("/v1/locks/new/{action}");
        let refused = caller.post(&path, &fresh_key(), body).await.body;
        assert_eq!(refused["code"], "upgrade_incomplete", "{refused}");
        let detail = refused["detail"].as_str().unwrap();
        assert!(
            detail.contains(behind) && detail.contains("finish the upgrade"),
            "{detail}"
        );
    }
}

#[tokio::test]
async fn new_requests_work_as_soon_as_the_upgrade_is_finished() {
    let mut cluster = first_version().await;
    // The lease has no deadline, so the cluster stays idle.
    assert_eq!(run(&cluster, "acquire old --no-expiry").await.1, 0);
    let fence = Caller::of(&cluster).held_fence("old").await;

    // Node 2 is rolled back once.
    for (id, plant) in [(1, "none"), (2, "none"), (2, "first-level"), (2, "none")] {
        restart_with(&mut cluster, id, NEW, plant).await;
        cluster.wait_ready(id).await.unwrap();
        assert_gated(&cluster, 1, "node ").await;
    }
    cluster.terminate(3).await.unwrap();
    assert_gated(&cluster, 2, "is unreachable").await;

    cluster.set_variable(3, "LOCKRING_PLANT", "none");
    cluster.restart(3).unwrap();
    cluster.wait_ready(3).await.unwrap();
    let caller = Caller::of_nodes(&cluster, [3]);
    assert_reclaims(&caller).await;
    assert_eq!(caller.held_fence("old").await, fence);
}

#[tokio::test]
async fn removing_the_last_old_node_finishes_the_upgrade() {
    let mut cluster = first_version().await;
    for id in [1, 2] {
        restart_with(&mut cluster, id, NEW, "none").await;
        cluster.wait_ready(id).await.unwrap();
    }
    assert_gated(&cluster, 1, "node ").await;
    let caller = Caller::of_nodes(&cluster, [1]);
    let removed =
        despite_elections(async || cluster.api(1).delete("/v1/cluster/nodes/3").await).await;
    assert!([200, 404].contains(&removed.status), "{}", removed.body);
    assert_reclaims(&caller).await;
}
