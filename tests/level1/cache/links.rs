//! Faults on the link between two cache nodes.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use jepsen_lite::link::{Connections, Flow, Proxy};
use jepsen_lite::{ReservedPort, wait_for};
use lockring_core::slot_of;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, RedisResult};
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::cache::{CacheNode, Setup, TIMEOUT, connect, ring, settled, snapshot};
use crate::support::calls::despite_elections;
use crate::support::metrics;

/// With this TTL, a cache node treats a peer as down after 2 s without receiving any data from it.
const TTL: &str = "32s";

/// The node `near` reaches the node `far` through a proxy.
struct Pair {
    setup: Setup,
    near: CacheNode,
    far: CacheNode,
    link: Proxy,
    /// Reserves the port of `far`, so that `far` can restart on the same port.
    _port: ReservedPort,
    /// A connection to `near`. `key` is a key that `far` owns.
    client: MultiplexedConnection,
    key: String,
}

impl Pair {
    async fn start(ttl: &str) -> Self {
        let setup = Setup::new().await;
        let port = ReservedPort::open().unwrap();
        let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = port.address;
        let link = Proxy::open(proxy, address, Duration::ZERO).unwrap();

        // With this weight, few slots have to migrate.
        let near = setup.start_one("near", &["--ttl", ttl, "--weight", "16"]);
        let listen = address.to_string();
        let announce = link.address().to_string();
        let far = setup.start_one("far", &["--listen", &listen, "--announce", &announce]);
        let api = setup.cluster.api(1);
        settled(&api, &["far", "near"]).await;

        let mut key = String::new();
        for nth in 0.. {
            key = format!("k{nth}");
            let found = api.get(&format!("/v1/rings/cache/lookup?key={key}")).await;
            if found.unwrap().body["member"] == "far" {
                break;
            }
        }

        let client = connect(&near.address).await.unwrap();
        Self {
            setup,
            near,
            far,
            link,
            _port: port,
            client,
            key,
        }
    }

    async fn drain_far(&mut self) {
        self.far.signal(Signal::TERM);
        self.far.drained(&self.setup.cluster).await;
        settled(&self.setup.cluster.api(1), &["near"]).await;
    }

    /// Restarts `far` behind a link that delays each 16 KiB chunk by 16 ms.
    fn rejoin_far_slowly(&self) -> CacheNode {
        let slow = Flow::Delayed(Duration::from_millis(16));
        self.link.change(|link| link.upstream = slow);
        let announce = self.link.address().to_string();
        let options = ["--listen", &self.far.address, "--announce", &announce];
        self.setup.start_one("far", &options)
    }

    /// Writes the key, with retries, because the first attempts can fail on a loaded host.
    async fn set(&mut self, value: &[u8]) {
        let set = async || self.client.set::<_, _, ()>(&self.key, value).await.ok();
        wait_for("a write", TIMEOUT, set).await.unwrap();
    }
}

/// Regression test: a write that had failed was delivered later, and overwrote the newer value.
#[tokio::test(flavor = "multi_thread")]
async fn write_that_has_failed_does_not_replace_a_later_one() {
    let mut pair = Pair::start(TTL).await;
    let mut direct = connect(&pair.far.address).await.unwrap();
    for (later, expected) in [("SET", Some("new")), ("DEL", None)] {
        pair.set(b"first").await;
        pair.link.change(|link| link.upstream = Flow::Stalled);
        let failed: RedisResult<()> = pair.client.set(&pair.key, "old").await;
        assert_eq!(failed.unwrap_err().code(), Some("UNCERTAIN"));
        let mut request = redis::cmd(later);
        let request = request.arg(&pair.key).arg(expected);
        request.exec_async(&mut direct).await.unwrap();
        pair.link.change(|link| link.upstream = Flow::Normal);
        // The arrival of the delayed write cannot be observed, so sleep instead.
        sleep(Duration::from_secs(1)).await;
        let value: Option<String> = direct.get(&pair.key).await.unwrap();
        assert_eq!(value.as_deref(), expected);
    }
}

/// Regression test: a read returned a cache miss when the key's owner had been unresponsive for
/// only a sixteenth of the TTL.
#[tokio::test(flavor = "multi_thread")]
async fn read_waits_for_a_silent_node() {
    let mut pair = Pair::start("9s").await;
    pair.set(b"alice").await;

    pair.far.signal(Signal::STOP);
    let read = pair.client.get::<_, Option<String>>(&pair.key);
    let begun = Instant::now();
    assert_eq!(read.await, Ok(None));
    assert!(begun.elapsed() >= Duration::from_secs(2));
}

/// Regression test: a node that was shutting down executed a command without replying, so a client
/// that retried the command incremented its counter twice.
#[tokio::test(flavor = "multi_thread")]
async fn node_that_stops_answers_the_commands_that_it_has_begun() {
    let mut pair = Pair::start("1h").await;
    let mut counters = JoinSet::new();
    for key in 0..16 {
        let mut client = connect(&pair.far.address).await.unwrap();
        counters.spawn(async move {
            let mut replies = 0;
            loop {
                match client.incr::<_, _, u64>(key, 1).await {
                    Err(error) if error.is_io_error() => return (key, replies),
                    _ => replies += 1,
                }
            }
        });
    }

    pair.far.signal(Signal::TERM);
    pair.far.drained(&pair.setup.cluster).await;
    for (key, replies) in counters.join_all().await {
        let counted: u64 = pair.client.incr(key, 0).await.unwrap();
        assert!(counted <= replies, "{counted} for {replies} replies");
    }
}

/// Regression test: a node was treated as down while a large request or response was in transit.
#[tokio::test(flavor = "multi_thread")]
async fn large_value_passes_a_slow_link() {
    let mut pair = Pair::start(TTL).await;
    // The proxy forwards 256 chunks in each direction.
    let value = vec![7; 4 << 20];
    let slow = Flow::Delayed(Duration::from_millis(18));
    pair.link.change(|link| {
        link.upstream = slow;
        link.downstream = slow;
    });
    pair.set(&value).await;
    let is_read = async || {
        let read: Option<Vec<u8>> = pair.client.get(&pair.key).await.unwrap();
        read.map(|read| assert!(read == value))
    };
    wait_for("the value", TIMEOUT, is_read).await.unwrap();
}

/// Regression test: the previous owner migrated 128 slots in a single step, and dropped the values
/// that it had not sent within 7 s.
#[tokio::test(flavor = "multi_thread")]
async fn slow_migration_of_many_slots_keeps_all_values() {
    let mut pair = Pair::start("1h").await;
    let api = pair.setup.cluster.api(1);
    let table = snapshot(&pair.setup.cluster).await.table.clone();

    // One key for each of the first slots that migrate to `far` when it rejoins.
    let is_far = |slot: &u16| table.owner(*slot).unwrap().as_str() == "far";
    let keys: Vec<_> = (0..)
        .filter(is_far)
        .take(36)
        .map(|slot| {
            let mut keys = (0_u32..).map(|nth| nth.to_be_bytes().to_vec());
            keys.find(|key| slot_of(key) == slot).unwrap()
        })
        .collect();

    pair.drain_far().await;
    for key in &keys {
        let () = pair.client.set(key, vec![7_u8; 256 << 10]).await.unwrap();
    }

    // The proxy forwards 16 chunks per value, so migrating all values takes 9 s.
    let _far = pair.rejoin_far_slowly();
    settled(&api, &["far", "near"]).await;
    assert_eq!(pair.client.exists(&keys).await, Ok(keys.len()));
}

/// Regression test: the previous owner was treated as stalled and exited, although it was still
/// sending data.
#[tokio::test(flavor = "multi_thread")]
async fn slow_hand_over_drops_values_and_no_old_one_returns() {
    let mut pair = Pair::start("1h").await;
    let api = pair.setup.cluster.api(1);
    let slot = slot_of(pair.key.as_bytes());
    let keys = (0_u32..).map(|nth| nth.to_be_bytes().to_vec());
    let keys: Vec<_> = keys.filter(|key| slot_of(key) == slot).take(40).collect();

    pair.drain_far().await;
    for key in &keys {
        let () = pair.client.set(key, vec![7_u8; 1 << 20]).await.unwrap();
    }

    // The proxy forwards 64 chunks per value, so migrating the whole slot would take 40 s.
    let mut far = pair.rejoin_far_slowly();
    settled(&api, &["far", "near"]).await;

    let mut direct = connect(&far.address).await.unwrap();
    let arrived: usize = direct.exists(&keys).await.unwrap();
    assert!((1..keys.len()).contains(&arrived), "{arrived}");
    pair.setup
        .wait_logged("near", "dropped keys that could not be migrated")
        .await;

    // Neither the in-flight request nor the previous owner may restore a deleted value.
    let () = direct.del(&keys).await.unwrap();
    pair.link.change(|link| link.upstream = Flow::Normal);
    // The arrival of the delayed request cannot be observed, so sleep instead.
    sleep(Duration::from_secs(1)).await;
    assert_eq!(direct.exists(&keys).await, Ok(0));

    far.signal(Signal::TERM);
    far.drained(&pair.setup.cluster).await;
    settled(&api, &["near"]).await;
    assert_eq!(pair.client.exists(&keys).await, Ok(0));
}

/// Regression test: the unreachable node took over all slots, one batch per timeout, without
/// receiving any of their values.
#[tokio::test(flavor = "multi_thread")]
async fn node_that_becomes_unreachable_is_stalled_and_leaves() {
    let mut pair = Pair::start("1h").await;
    pair.link
        .change(|link| link.connections = Connections::Reset);
    let api = pair.setup.cluster.api(1);
    let before = ring(&api).await.unwrap()["members"][0]["slots"].as_u64();
    let path = "/v1/rings/cache/members/near/drain";
    let drain = async || api.post(path, serde_json::json!({})).await;
    despite_elections(drain).await.expect(200).unwrap();
    let is_loading = async || (ring(&api).await?["members"][0]["loading"] == true).then_some(());
    wait_for("a batch", TIMEOUT, is_loading).await.unwrap();
    // Otherwise, `near` would finish draining. `far` would then be the only member, and would not
    // need to be reachable.
    pair.near.signal(Signal::STOP);
    let stalled = async || {
        let row = ring(&api).await?["members"][0].take();
        (row["stalled"] == true).then(|| row["slots"].as_u64())
    };
    let slots = wait_for("the stall", TIMEOUT, stalled).await.unwrap();
    assert_eq!(slots, before.map(|before| before + 128));
    let metrics = metrics(api.url()).await;
    assert!(metrics.contains("lockring_stalled_members 1"), "{metrics}");
    assert!(!pair.far.ended(&pair.setup.cluster).await.success());
    pair.near.signal(Signal::CONT);
    pair.near.drained(&pair.setup.cluster).await;
}

/// Regression test: the cache node took a minute to shut down.
#[tokio::test(flavor = "multi_thread")]
async fn node_stops_although_the_lock_cluster_is_silent() {
    let mut setup = Setup::new().await;
    let mut node = setup.start_one("a", &["--ttl", "3s"]);
    settled(&setup.cluster.api(1), &["a"]).await;
    for id in setup.cluster.ids() {
        setup.cluster.pause(id).unwrap();
    }
    node.signal(Signal::TERM);
    let ended = wait_for("the end", TIMEOUT * 3 / 4, async || node.status()).await;
    assert!(ended.unwrap().success());
}

/// Regression test: the cache node kept running, and rejected all writes forever.
#[tokio::test(flavor = "multi_thread")]
async fn node_exits_if_the_lock_cluster_is_created_again() {
    let mut setup = Setup::new().await;
    let mut nodes = setup.start(&["a"], &["--ttl", "5s"]).await;

    let cluster = &mut setup.cluster;
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
        cluster.wipe(id).unwrap();
    }
    for id in cluster.ids() {
        cluster.restart(id).unwrap();
    }
    cluster.api(1).init().await.unwrap();

    assert!(!nodes[0].ended(cluster).await.success());
    setup.wait_logged("a", "join the new cluster").await;
}
