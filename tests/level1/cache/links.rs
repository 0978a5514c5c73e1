//! Faults on the link between two cache nodes.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use jepsen_lite::link::{Connections, Flow, Proxy};
use jepsen_lite::{ReservedPort, wait_for};
use lockring_client::Client;
use lockring_core::slot_of;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, RedisResult};
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::cache::{CacheNode, Setup, TIMEOUT, connect, ring, settled};
use crate::support::calls::despite_elections;
use crate::support::metrics;

/// With this TTL, a node counts as dead after 2 s without a byte.
const TTL: &str = "32s";

/// The node `near` reaches the node `far` through a proxy.
struct Pair {
    setup: Setup,
    near: CacheNode,
    far: CacheNode,
    link: Proxy,
    /// `far` can start again at its port.
    _port: ReservedPort,
    /// A client of `near`, and a key of `far`.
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

        // With this weight, few slots have to move.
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

    /// Starts `far` again, behind a link that delays each piece of 16 KiB by 16 ms.
    fn rejoin_far_slowly(&self) -> CacheNode {
        let slow = Flow::Delayed(Duration::from_millis(16));
        self.link.change(|link| link.upstream = slow);
        let announce = self.link.address().to_string();
        let options = ["--listen", &self.far.address, "--announce", &announce];
        self.setup.start_one("far", &options)
    }

    /// Writes the key. The first attempts can fail on a busy machine.
    async fn set(&mut self, value: &[u8]) {
        let set = async || self.client.set::<_, _, ()>(&self.key, value).await.ok();
        wait_for("a write", TIMEOUT, set).await.unwrap();
    }
}

/// Regression test: the write that had failed was delivered later, and its value returned.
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
        // Nothing shows that the write has arrived.
        sleep(Duration::from_secs(1)).await;
        let value: Option<String> = direct.get(&pair.key).await.unwrap();
        assert_eq!(value.as_deref(), expected);
    }
}

/// Regression test: after a sixteenth of the TTL, the other node answered that there is no value.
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

/// Regression test: the command had run, and a client that sent it again counted twice.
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

/// Regression test: a node counted as dead while a long request or response was on its way.
#[tokio::test(flavor = "multi_thread")]
async fn large_value_passes_a_slow_link() {
    let mut pair = Pair::start(TTL).await;
    // The proxy forwards 256 pieces in each direction.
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

/// Regression test: the old node closed 128 slots at once, and dropped what it had not sent in 7 s.
#[tokio::test(flavor = "multi_thread")]
async fn slow_migration_of_many_slots_keeps_all_values() {
    let mut pair = Pair::start("1h").await;
    let api = pair.setup.cluster.api(1);
    let client = Client::new(pair.setup.cluster.endpoints()).unwrap();
    let table = client
        .follow_ring("cache")
        .await
        .unwrap()
        .snapshot()
        .table
        .clone();

    // One key for each of the first slots that `far` gets when it joins again.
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

    // The proxy forwards 16 pieces for each value, so all of them need 9 s.
    let _far = pair.rejoin_far_slowly();
    settled(&api, &["far", "near"]).await;
    assert_eq!(pair.client.exists(&keys).await, Ok(keys.len()));
}

/// Regression test: the old node counted as stalled although bytes flowed, and exited.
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

    // The proxy forwards 64 pieces for each value, so the slot would need 40 s.
    let mut far = pair.rejoin_far_slowly();
    settled(&api, &["far", "near"]).await;

    let mut direct = connect(&far.address).await.unwrap();
    let arrived: usize = direct.exists(&keys).await.unwrap();
    assert!((1..keys.len()).contains(&arrived), "{arrived}");
    pair.setup
        .wait_logged("near", "dropped keys that could not be migrated")
        .await;

    // Neither the request that was in flight nor the old node may bring a value back.
    let () = direct.del(&keys).await.unwrap();
    pair.link.change(|link| link.upstream = Flow::Normal);
    // Nothing shows that the request has arrived.
    sleep(Duration::from_secs(1)).await;
    assert_eq!(direct.exists(&keys).await, Ok(0));

    far.signal(Signal::TERM);
    far.drained(&pair.setup.cluster).await;
    settled(&api, &["near"]).await;
    assert_eq!(pair.client.exists(&keys).await, Ok(0));
}

/// Regression test: it got all slots, each batch after a timeout, and none of their values.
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
    // Otherwise it would finish its drain, and a node that is alone need not be reached.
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

/// Regression test: this took a minute.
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

/// Regression test: it refused all writes forever.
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
