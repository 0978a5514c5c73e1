//! A rolling upgrade to a version with a newer feature level.
//!
//! The old version is the binary that `LOCKRING_OLD` specifies, or the current build by default.
//! `tests/level3/package` sets the variable to a release binary. There is no next version yet, so a
//! test build simulates one if `LOCKRING_PLANT` is set to `next-level`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use jepsen_lite::{Cluster, isolated_command, wait_for};
use lockring_client::Client;
use lockring_core::level::CURRENT;

use crate::support::calls::LONG;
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
