//! A rolling upgrade from the binary of an earlier version, which `LOCKRING_OLD` specifies. The
//! script `upgrade` builds that binary and runs this test.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use jepsen_lite::{Cluster, isolated_command, wait_for};
use lockring_client::Client;
use lockring_core::level::CURRENT;
use redis::AsyncCommands;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::support::cache::values::{VALUES, read_all, write_all};
use crate::support::cache::{CacheNode, TIMEOUT, connect, settled};
use crate::support::calls::{Caller, LONG, LONG_MS};
use crate::support::{cluster_options, metric};

const NEW: &str = env!("CARGO_BIN_EXE_lockring");

/// Clients that compete for a lock, and one that writes to the cache. Any error fails the test.
#[derive(Default)]
struct Load {
    is_over: AtomicBool,
    is_held: AtomicBool,
    highest_fence: AtomicU64,
    grants: AtomicU64,
    writes: AtomicU64,
}

impl Load {
    /// Uses plain requests, because the current client library needs the current feature level.
    async fn compete(self: Arc<Self>, caller: Caller) {
        let session = caller.open("competitor").await;
        while !self.is_over.load(SeqCst) {
            let lease = caller.acquire(&session, "contended", LONG_MS).await;
            assert!(!self.is_held.swap(true, SeqCst), "two holders");
            assert!(self.highest_fence.swap(lease.fence, SeqCst) < lease.fence);
            tokio::task::yield_now().await;
            self.is_held.store(false, SeqCst);
            caller.release(&lease).await;
            self.grants.fetch_add(1, SeqCst);
        }
    }

    async fn write(self: Arc<Self>, address: String) {
        let mut cache = connect(&address).await.unwrap();
        while !self.is_over.load(SeqCst) {
            let nth = self.writes.fetch_add(1, SeqCst);
            let key = format!("written:{}", nth % 1_000);
            let () = cache.set(&key, nth).await.unwrap();
            assert_eq!(cache.get::<_, u64>(&key).await.unwrap(), nth);
        }
    }

    /// Waits for enough grants to fill several rows of the history.
    async fn wait_for_progress(&self, tasks: &mut JoinSet<()>) {
        let goal = self.grants.load(SeqCst) + 500;
        let is_reached = async || {
            assert!(tasks.try_join_next().is_none(), "a client has failed");
            (self.grants.load(SeqCst) > goal).then_some(())
        };
        wait_for("grants", TIMEOUT, is_reached).await.unwrap();
    }
}

fn start_cache(cluster: &Cluster, binary: &str, member: &str) -> CacheNode {
    let mut command = isolated_command(binary);
    command.env("LOCKRING_ENDPOINTS", cluster.endpoints().join(","));
    command.args([
        "cache",
        "--json",
        "--listen",
        "127.0.0.1:0",
        "--member",
        member,
    ]);
    CacheNode::spawn(member, &mut command)
}

async fn restart_with(cluster: &mut Cluster, id: u64, binary: &str) {
    cluster.terminate(id).await.unwrap();
    cluster.set_binary(id, binary);
    cluster.restart(id).unwrap();
    cluster.wait_ready(id).await.unwrap();
}

/// Checks that every node has the same lock and the same history of that lock as before.
async fn assert_kept(cluster: &Cluster, fence: u64, history: &Value) {
    for id in cluster.ids() {
        let caller = Caller::of_nodes(cluster, [id]);
        assert_eq!(caller.held_fence("held").await, Some(fence));
        let events = &caller.get("/v1/locks/held/history").await["events"];
        assert_eq!(events, history, "node {id}");
        let log = cluster.log_tail(id);
        assert!(!log.contains("cannot decode"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_and_cache_are_upgraded_from_the_previous_version_under_load() {
    let old = std::env::var("LOCKRING_OLD").expect("run `tests/run --part upgrade`");
    let mut options = cluster_options(3);
    options.binary = old.clone().into();
    options.sections = "[snapshots]\nevery_entries = 500\n".to_owned();
    let mut cluster = Cluster::start(options).await.unwrap();
    let level =
        async |cluster: &Cluster, id| metric(cluster.api(id).url(), "lockring_feature_level").await;
    let old_level = level(&cluster, cluster.leader().await.unwrap()).await;

    let caller = Caller::of(&cluster);
    let held = caller
        .acquire(&caller.open("holder").await, "held", 0)
        .await;
    let history = caller.get("/v1/locks/held/history").await["events"].take();
    assert_ne!(history, json!([]));
    let mut caches = ["a", "b"].map(|member| start_cache(&cluster, &old, member));
    settled(&cluster.api(1), &["a", "b"]).await;
    write_all(&mut connect(&caches[0].address).await.unwrap()).await;

    // The cache's client uses a node of the new version, which joins first.
    let first = start_cache(&cluster, NEW, "c");
    settled(&cluster.api(1), &["a", "b", "c"]).await;
    let load = Arc::new(Load::default());
    let client = Client::new(cluster.endpoints()).unwrap();
    let mut tasks: JoinSet<_> = (0..8)
        .map(|_| Arc::clone(&load).compete(caller.clone()))
        .collect();
    tasks.spawn(Arc::clone(&load).write(first.address.clone()));

    // Node 1 is rolled back once. Each version leads while the other follows.
    for (id, binary) in [(1, NEW), (1, &*old), (1, NEW), (2, NEW)] {
        restart_with(&mut cluster, id, binary).await;
        for leader in [id, 3] {
            let transfer = async || client.admin().transfer_leader(Some(leader)).await.ok();
            wait_for("a transfer", TIMEOUT, transfer).await.unwrap();
            load.wait_for_progress(&mut tasks).await;
        }
        assert_eq!(level(&cluster, id).await, old_level);
        assert_kept(&cluster, held.fence, &history).await;
    }
    restart_with(&mut cluster, 3, NEW).await;
    let is_raised = async || (level(&cluster, 3).await == u64::from(CURRENT)).then_some(());
    wait_for("the new level", TIMEOUT, is_raised).await.unwrap();

    let any = async || client.lock_any(["held", "free"]).ttl(LONG).await.unwrap();
    any().await.save_and_release("saved").await.unwrap();
    let guard = any().await;
    assert_eq!(guard.name(), "free");
    assert_eq!(guard.checkpoint().as_deref(), Some("saved"));
    guard.release().await.unwrap();

    for cache in &mut caches {
        cache.signal(Signal::TERM);
        cache.drained(&cluster).await;
        *cache = start_cache(&cluster, NEW, &cache.member);
        settled(&cluster.api(1), &["a", "b", "c"]).await;
        load.wait_for_progress(&mut tasks).await;
    }
    load.is_over.store(true, SeqCst);
    tasks.join_all().await;

    assert_kept(&cluster, held.fence, &history).await;
    assert_eq!(
        read_all(&mut connect(&first.address).await.unwrap()).await,
        VALUES
    );
    let are_equal = async || {
        let mut digests = BTreeSet::new();
        for id in cluster.ids() {
            let digest = Caller::of_nodes(&cluster, [id])
                .get("/v1/cluster/digest")
                .await;
            digests.insert(digest.to_string());
        }
        (digests.len() == 1).then_some(())
    };
    wait_for("equal states", TIMEOUT, are_equal).await.unwrap();
}
