//! What happens to cached values when nodes join, leave, pause or die, and when the lock cluster is
//! unresponsive.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;
use std::time::{Duration, Instant};

use jepsen_lite::{ReservedPort, short_or_thorough};
use redis::{AsyncCommands, RedisError, RedisResult};
use rustix::process::Signal;
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::load::Load;
use crate::support::cache::values::{self, VALUES, outlast_a_silent_cluster, read_all, write_all};
use crate::support::cache::{Setup, TIMEOUT, command, command_at, connect, settled, snapshot};
use crate::support::one_node;

/// The percentage of the values that must be retained.
const STAY: usize = 99;

#[tokio::test(flavor = "multi_thread")]
async fn values_stay_during_a_rolling_restart_and_a_growth() {
    let setup = Setup::new().await;
    let mut nodes = setup.start(&["a", "b", "c"], &[]).await;
    write_all(&mut connect(&nodes[0].address).await.unwrap()).await;
    let load = Load::start(&nodes).await;

    let restarted = short_or_thorough(2..3, 0..3);
    for nth in restarted {
        // On SIGTERM, a cache node drains and then exits.
        let mut old = nodes.remove(nth);
        load.use_nodes(&nodes);
        old.signal(Signal::TERM);
        old.drained(&setup.cluster).await;
        nodes.insert(nth, setup.start_one(&old.member, &[]));
        settled(&setup.cluster.api(1), &["a", "b", "c"]).await;
        load.use_nodes(&nodes);
    }
    load.next_round().await;
    let seen = load.report("rolling restart");
    assert_eq!(seen.lost, 0, "{seen:?}");
    let mut connection = connect(&nodes[0].address).await.unwrap();
    assert_eq!(read_all(&mut connection).await, VALUES);

    let grows = short_or_thorough(false, true);
    if !grows {
        return;
    }
    nodes.push(setup.start_one("d", &[]));
    nodes.push(setup.start_one("e", &[]));
    settled(&setup.cluster.api(1), &["a", "b", "c", "d", "e"]).await;
    load.next_round().await;
    let seen = load.report("growth");
    assert_eq!(seen.lost, 0, "{seen:?}");
    // On a loaded host, some requests can time out.
    assert!(seen.failed <= seen.counted / 50, "{seen:?}");

    let mut connection = connect(&nodes[4].address).await.unwrap();
    let left = read_all(&mut connection).await;
    println!("{left} of {VALUES} values are left");
    assert_eq!(left, VALUES);
    // `KEYS` lists every key that can be read.
    let scanned: Vec<String> = connection.keys("value:*").await.unwrap();
    assert_eq!(scanned.len(), left);

    // Regression test: values were lost if the node that they were migrating to also started to
    // drain.
    let mut leaving = nodes.split_off(3);
    load.use_nodes(&nodes);
    for node in &leaving {
        node.signal(Signal::TERM);
        sleep(Duration::from_millis(300)).await;
    }
    for node in &mut leaving {
        node.drained(&setup.cluster).await;
    }
    let mut connection = connect(&nodes[0].address).await.unwrap();
    assert_eq!(read_all(&mut connection).await, VALUES);
}

/// Each pipeline increments every counter three times, while slots migrate to and from the client's
/// node. If operations were reordered, a counter's replies would not be consecutive.
#[tokio::test(flavor = "multi_thread")]
async fn commands_for_one_key_stay_in_order_while_its_slot_migrates() {
    const COUNTERS: usize = 1_000;
    let setup = Setup::new().await;
    let mut a = setup.start_one("a", &["--weight", "8"]);
    settled(&setup.cluster.api(1), &["a"]).await;
    let mut client = connect(&a.address).await.unwrap();
    let mut pipeline = redis::pipe();
    for nth in 0..3 * COUNTERS {
        pipeline.incr(nth % COUNTERS, 1);
    }

    let count = async {
        loop {
            // On a loaded host, a migrating slot can be unavailable for so long that a write fails.
            let Ok(replies) = pipeline.query_async::<Vec<u64>>(&mut client).await else {
                continue;
            };
            for (earlier, later) in replies.iter().zip(&replies[COUNTERS..]) {
                assert_eq!(earlier + 1, *later);
            }
        }
    };
    let migrate = async {
        let mut b = setup.start_one("b", &[]);
        settled(&setup.cluster.api(1), &["a", "b"]).await;
        b.signal(Signal::TERM);
        b.drained(&setup.cluster).await;
    };
    tokio::select! {
        () = migrate => assert_eq!(a.status(), None),
        () = count => {}
    }
}

/// Regression test: values that had migrated to a full node were the first to be evicted.
#[tokio::test(flavor = "multi_thread")]
async fn values_in_use_stay_if_they_move_to_a_full_node() {
    let setup = Setup::new().await;
    let a = setup.start_one("a", &["--memory", "16MiB", "--weight", "8"]);
    let mut b = setup.start_one("b", &["--memory", "16MiB"]);
    settled(&setup.cluster.api(1), &["a", "b"]).await;
    let mut connection = connect(&a.address).await.unwrap();
    let filler = vec![0_u8; 32 << 10];
    write_all(&mut connection).await;
    for nth in 0..2_000 {
        if nth % 250 == 0 {
            read_all(&mut connection).await;
        }
        let _: () = connection
            .set(format!("filler:{nth}"), &filler)
            .await
            .unwrap();
    }
    let before = read_all(&mut connection).await;
    b.signal(Signal::TERM);
    b.drained(&setup.cluster).await;
    let left = read_all(&mut connection).await;
    assert!(left >= before * STAY / 100, "{left} of {before}");
}

/// A load balancer sends clients to a node as soon as the node is listening.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_serve_clients_while_they_join() {
    let setup = Setup::new().await;
    let _a = setup.start(&["a"], &[]).await;
    let mut joining = Vec::new();
    let mut clients = JoinSet::new();
    for member in ["b", "c", "d"] {
        let port = ReservedPort::open().unwrap();
        let address = port.address.to_string();
        let mut command = Command::from(command_at(&setup.cluster, member, &address));
        // The long TTL keeps the session from expiring on a loaded host.
        command.args(["--ttl", "1h"]).kill_on_drop(true);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        joining.push((command.spawn().unwrap(), port));
        clients.spawn(write_from_the_start(address));
    }
    setup.has_members(4).await;
    // Give the first slots time to migrate.
    sleep(Duration::from_millis(500)).await;

    // On a loaded host, a write can time out, but it must not fail without waiting.
    while let Some(failed) = clients.try_join_next() {
        let (error, waited) = failed.unwrap();
        assert!(waited >= Duration::from_secs(1), "{error} after {waited:?}");
    }
}

/// Writes to a node as soon as it is listening. Returns the first error, and how long the request
/// that failed took.
async fn write_from_the_start(address: String) -> (RedisError, Duration) {
    let mut connection = loop {
        match connect(&address).await {
            Ok(connection) => break connection,
            Err(_) => sleep(Duration::from_millis(1)).await,
        }
    };
    loop {
        let mut pipeline = redis::pipe();
        (0..100).for_each(|nth| _ = pipeline.set(format!("early:{nth}"), nth).ignore());
        let sent = Instant::now();
        if let Err(error) = pipeline.exec_async(&mut connection).await {
            return (error, sent.elapsed());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_node_costs_only_its_own_values() {
    let setup = Setup::new().await;
    let mut nodes = setup.start(&["a", "b"], &[]).await;
    nodes.push(setup.start_one("c", &["--ttl", "3s"]));
    settled(&setup.cluster.api(1), &["a", "b", "c"]).await;
    let mut connection = connect(&nodes[0].address).await.unwrap();
    write_all(&mut connection).await;
    let ring = snapshot(&setup.cluster).await;
    let is_at_c = |nth: &usize| ring.locate(values::key(*nth).as_bytes()).unwrap().as_str() == "c";
    let lost = (0..VALUES).filter(is_at_c).count();

    nodes[2].signal(Signal::KILL);
    let begun = Instant::now();
    let mut slowest = Duration::ZERO;
    let mut is_served = 0;
    while is_served < 500 {
        let asked = Instant::now();
        let key = format!("probe:{is_served}");
        let written: RedisResult<()> = connection.set(&key, 1).await;
        slowest = slowest.max(asked.elapsed());
        // After a failure, start over with the first key, until all writes succeed in a row.
        is_served = if written.is_ok() { is_served + 1 } else { 0 };
        assert!(
            begun.elapsed() < TIMEOUT,
            "some keys cannot be written: {written:?}"
        );
    }
    println!(
        "served again after {:?}, the slowest write took {slowest:?}",
        begun.elapsed()
    );
    assert_eq!(read_all(&mut connection).await, VALUES - lost);
}

/// No other cache node can take over the slots, so it does not matter how late this node rejoins.
#[tokio::test(flavor = "multi_thread")]
async fn values_stay_while_the_lock_cluster_is_silent() {
    outlast_a_silent_cluster(one_node().await, &["a"]).await;
}

#[tokio::test]
async fn node_that_others_cannot_reach_gets_no_keys() {
    let setup = Setup::new().await;
    let _a = setup.start(&["a"], &[]).await;
    let mut command = command(&setup.cluster, "b");
    let output = command
        .args(["--announce", "127.0.0.1:1"])
        .output()
        .unwrap();
    assert!(!output.status.success());
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("a cannot connect to 127.0.0.1:1"), "{error}");
    settled(&setup.cluster.api(1), &["a"]).await;
}

/// Regression test: the error message wrongly blamed `--announce`.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_a_new_password_says_how_to_change_it() {
    let setup = Setup::new().await;
    let mut old = setup.start(&["a"], &["--password", "old"]).await;
    let mut new = command(&setup.cluster, "b");
    new.args(["--password", "new", "--ttl", "1h"]);
    let mut new = new.stderr(Stdio::piped()).spawn().unwrap();
    let log = BufReader::new(new.stderr.take().unwrap()).lines();
    let mut lines = log.map_while(Result::ok);
    assert!(lines.any(|line| line.contains("stop all cache nodes")));
    new.kill().unwrap();
    new.wait().unwrap();

    old[0].signal(Signal::TERM);
    old[0].drained(&setup.cluster).await;
    setup.start(&["b"], &["--password", "new"]).await;
}

/// Regression test: the second node waited for the member name without logging why.
#[tokio::test(flavor = "multi_thread")]
async fn node_reports_that_another_one_has_its_name() {
    let setup = Setup::new().await;
    let _first = setup.start(&["a"], &[]).await;
    let mut second = command(&setup.cluster, "a");
    let mut second = second.stderr(Stdio::piped()).spawn().unwrap();
    let log = BufReader::new(second.stderr.take().unwrap()).lines();
    let mut lines = log.map_while(Result::ok);
    assert!(lines.any(|line| line.contains("member name is in use")));
    second.kill().unwrap();
    second.wait().unwrap();
}

/// Regression test: the restarted process replied that its predecessor's slots were still
/// migrating, so each read was retried for 2 s.
#[tokio::test(flavor = "multi_thread")]
async fn reads_do_not_wait_for_a_node_that_was_started_again() {
    let setup = Setup::new().await;
    let ports = [(); 2].map(|()| ReservedPort::open().unwrap());
    let [address, metrics] = ports.each_ref().map(|port| port.address.to_string());
    let dead = setup.start_one("a", &["--listen", &address]);
    settled(&setup.cluster.api(1), &["a"]).await;
    let other = setup.start_one("b", &["--metrics", &metrics]);
    drop(dead);
    // Disable liveness files, so that the new process cannot report the death of the old one, as in
    // a new container.
    let mut again = Command::from(command_at(&setup.cluster, "a", &address));
    let _again = again
        .env("LOCKRING_LIFE_DIR", "")
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let listens = async || connect(&address).await.ok();
    jepsen_lite::wait_for("the restart", TIMEOUT, listens)
        .await
        .unwrap();

    let mut connection = connect(&other.address).await.unwrap();
    for key in 0..10 {
        assert_eq!(connection.get(key).await, Ok(None::<String>));
    }
    let mut page = String::new();
    let mut stream = std::net::TcpStream::connect(metrics).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    stream.read_to_string(&mut page).unwrap();
    let attempts = page
        .lines()
        .find_map(|line| line.strip_prefix("lockring_cache_forwarded_total "));
    assert!(
        (1..=10).contains(&attempts.unwrap().parse().unwrap()),
        "{page}"
    );
}
