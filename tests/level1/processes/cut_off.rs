//! A node is partitioned from the other nodes, or paused, while clients are waiting on it. The
//! clients must learn of the cluster's decisions promptly, without waiting for the fault to end.

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use jepsen_lite::link::{End, Flow};
use jepsen_lite::{Cluster, Options, Wiring};
use lockring_client::wire::{Addresses, JoinRing, OpenSession};
use lockring_client::{Client, LockGuard, Notice};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::support::calls::{Caller, LONG};
use crate::support::{cluster_options, lockring_command, three_nodes_with_fast_elections};

/// A client that does not detect the fault waits for at least 25 s, the time after which a node
/// responds to a waiting request. The simulation checks the tighter limit of 5 s.
const TOLD_WITHIN: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(30);
const LOCKS: [&str; 4] = ["acquired", "executed", "elected", "called"];

/// Starts three nodes that have fast elections and whose connections go through proxies.
async fn proxied_nodes() -> Cluster {
    let options = Options {
        wiring: Wiring::Proxied {
            workers: 0,
            spares: 0,
        },
        election_ms: None,
        ..cluster_options(3)
    };
    Cluster::start(options).await.unwrap()
}

fn urls(cluster: &Cluster, ids: &[u64]) -> Vec<String> {
    ids.iter().map(|id| cluster.url_for(0, *id)).collect()
}

/// Starts a subcommand that writes to `file` when it has acquired the lock.
fn start(arguments: &[&str], urls: &[String], file: &Path) -> Child {
    let mut command = lockring_command();
    command.args(arguments).stdin(Stdio::null());
    command.env("LOCKRING_ENDPOINTS", urls.join(","));
    command.stdout(std::fs::File::create(file).unwrap());
    command.spawn().unwrap()
}

/// Waits until a subcommand has written to its file.
async fn written(file: PathBuf) {
    let read = async {
        while std::fs::read(&file).unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, read).await.unwrap();
}

/// Clients that wait for locks in different ways. They initially use the first node in their list
/// of URLs.
struct Waiters {
    waiting: JoinSet<&'static str>,
    processes: Vec<Child>,
    _files: tempfile::TempDir,
}

impl Waiters {
    /// Starts waiting for locks that other clients hold.
    async fn start(urls: &[String], holders: &Caller) -> Self {
        let files = tempfile::tempdir().unwrap();
        let client = Client::new(urls).unwrap();
        let mut waiting = JoinSet::new();
        waiting.spawn(async move {
            let guard = client.lock(LOCKS[0]).ttl(LONG).await.unwrap();
            guard.release().await.unwrap();
            LOCKS[0]
        });

        let wait = ["--wait", "10m"];
        let exec = [["exec", LOCKS[1]], wait, ["--", "echo"], ["run", "now"]].concat();
        let campaign = [["election", "campaign"], [LOCKS[2], "--json"]].concat();
        let acquire = [["acquire", LOCKS[3]], wait].concat();
        let mut processes = Vec::new();
        for (lock, arguments) in LOCKS.into_iter().skip(1).zip([exec, campaign, acquire]) {
            let file = files.path().join(lock);
            processes.push(start(&arguments, urls, &file));
            waiting.spawn(async move {
                written(file).await;
                lock
            });
        }

        for lock in LOCKS {
            holders.wait_queued(lock, 1).await;
        }
        Self {
            waiting,
            processes,
            _files: files,
        }
    }

    /// Releases the locks, and checks that all waiters learn of their grants.
    async fn get_the_locks(mut self, held: Vec<LockGuard>) {
        let released = Instant::now();
        for guard in held {
            guard.release().await.unwrap();
        }
        while let Some(lock) = self.waiting.join_next().await {
            let lock = lock.unwrap();
            let after = released.elapsed();
            println!("{lock} after {after:?}");
            assert!(after < TOLD_WITHIN, "{lock}: {after:?}");
        }
    }
}

impl Drop for Waiters {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

async fn hold_all(client: &Client) -> Vec<LockGuard> {
    let mut held = Vec::new();
    for lock in LOCKS {
        held.push(client.lock(lock).ttl(LONG).await.unwrap());
    }
    held
}

async fn told<T: Debug>(what: &str, learns: impl Future<Output = T>) -> T {
    let started = Instant::now();
    let told = timeout(TOLD_WITHIN, learns).await;
    println!("{what} after {:?}", started.elapsed());
    told.unwrap_or_else(|_| panic!("{what}: not within {TOLD_WITHIN:?}"))
}

#[tokio::test]
async fn clients_of_a_leader_without_a_majority_continue_elsewhere() {
    let cluster = proxied_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);
    let there = Client::new(urls(&cluster, &others)).unwrap();
    let held = hold_all(&there).await;
    let all = [vec![leader], others.clone()].concat();
    let here = urls(&cluster, &all);
    let waiters = Waiters::start(&here, &Caller::of_nodes(&cluster, others.clone())).await;

    // A lock holder, a ring watcher and an event subscriber.
    let client = Client::new(&here).unwrap();
    let revoked = client
        .lock("revoked")
        .ttl(LONG)
        .follow_events()
        .await
        .unwrap();
    let ring = client.follow_ring("r").await.unwrap();
    let mut events = client.events().prefix("revoked").subscribe().await.unwrap();

    for other in &others {
        let leader = End::Node(leader);
        let other = End::Node(*other);
        cluster.mesh().set_flow(leader, other, Flow::Dropped);
        cluster.mesh().set_flow(other, leader, Flow::Dropped);
    }
    cluster.leader_among(&others).await.unwrap();
    waiters.get_the_locks(held).await;

    let within = Duration::from_secs(60);
    there
        .admin()
        .revoke_lock("revoked", "maintenance", within)
        .await
        .unwrap();
    told("revocation", revoked.revoke_requested()).await;
    let event = told("event", events.next()).await.unwrap();
    assert!(matches!(event, Ok(Notice::Event(_))), "{event:?}");
    let member = there.open_session(&OpenSession::default()).await.unwrap();
    let join = JoinRing {
        session: member.session,
        weight: None,
        addresses: Addresses::default(),
    };
    let joined = there.join_ring("r", "m", &join).await.unwrap();
    told("ring", ring.newer_than(joined.epoch - 1)).await;

    let status = cluster.api(leader).get("/v1/cluster").await.unwrap();
    assert!(status.body["leader"].is_null(), "{}", status.body);

    // The partitioned node closes the connection even after a response with status 200.
    let mut stream = TcpStream::connect(cluster.api(leader).address())
        .await
        .unwrap();
    let request = b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut response = String::new();
    told("close", stream.read_to_string(&mut response))
        .await
        .unwrap();
    assert!(response.contains("connection: close"), "{response}");
    cluster.mesh().heal();
}

#[tokio::test]
async fn clients_of_a_paused_node_continue_elsewhere() {
    let mut cluster = three_nodes_with_fast_elections().await;
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);
    let there = others.iter().map(|id| cluster.api(*id).url().to_owned());
    let there: Vec<String> = there.collect();
    let here = [vec![cluster.api(leader).url().to_owned()], there.clone()].concat();
    let there = Client::new(there).unwrap();
    let held = hold_all(&there).await;
    let waiters = Waiters::start(&here, &Caller::of_nodes(&cluster, others.clone())).await;
    cluster.pause(leader).unwrap();
    cluster.leader_among(&others).await.unwrap();
    waiters.get_the_locks(held).await;
    cluster.resume(leader).unwrap();
}

/// Regression test: every `exec --wait` failed during an outage that was longer than the TTL.
#[tokio::test]
async fn exec_still_waits_after_a_long_outage() {
    let mut cluster = three_nodes_with_fast_elections().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    let held = caller.acquire(&session, "job", 0).await;
    let files = tempfile::tempdir().unwrap();
    let file = files.path().join("job");
    let arguments = "exec job --ttl 5s --wait 10m -- echo run";
    let arguments: Vec<&str> = arguments.split(' ').collect();
    let mut exec = start(&arguments, &cluster.endpoints(), &file);
    caller.wait_queued("job", 1).await;
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    tokio::time::sleep(Duration::from_secs(15)).await;
    for id in cluster.ids() {
        cluster.restart(id).unwrap();
    }
    caller.wait_queued("job", 1).await;
    caller.release(&held).await;
    written(file).await;
    assert!(exec.wait().unwrap().success());
}
