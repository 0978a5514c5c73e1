//! Runs the examples of the client crate with a real cluster.

use std::os::unix::fs::symlink;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use jepsen_lite::Cluster;
use lockring_client::testing::TestCluster;
use lockring_client::{Call, Client, Connection, Endpoint, MultiGuard};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::support::{one_node, three_nodes};

#[expect(
    dead_code,
    unreachable_pub,
    reason = "only the example itself calls its main function"
)]
#[path = "../../../client/examples/axum_invoices.rs"]
mod axum_invoices;
#[expect(
    dead_code,
    unreachable_pub,
    reason = "only the example itself calls its main function"
)]
#[path = "../../../client/examples/batch_job.rs"]
mod batch_job;
#[expect(
    dead_code,
    unreachable_pub,
    reason = "only the example itself calls its main function"
)]
#[path = "../../../client/examples/cron_once.rs"]
mod cron_once;
#[expect(
    dead_code,
    unreachable_pub,
    reason = "only the example itself calls its main function"
)]
#[path = "../../../client/examples/leader_election.rs"]
mod leader_election;
#[expect(
    dead_code,
    unreachable_pub,
    reason = "only the example itself calls its main function"
)]
#[path = "../../../client/examples/own_tests.rs"]
mod own_tests;
#[expect(
    dead_code,
    unreachable_pub,
    reason = "only the example itself calls its main function"
)]
#[path = "../../../client/examples/worker_pool.rs"]
mod worker_pool;

const TIMEOUT: Duration = Duration::from_secs(60);

fn client(cluster: &Cluster) -> Client {
    Client::new(cluster.endpoints()).unwrap()
}

#[tokio::test]
async fn cron_job_runs_once_per_period() {
    let cluster = one_node().await;
    let directory = tempfile::tempdir().unwrap();
    let ran = AtomicU32::new(0);
    let start = async |period: &str| {
        let work = async {
            ran.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        let run = cron_once::run(client(&cluster), directory.path(), period, work);
        timeout(TIMEOUT, run).await.unwrap().unwrap()
    };
    let (one, two, three) = tokio::join!(start("monday"), start("monday"), start("monday"));
    let done = [one, two, three].map(|run| run == cron_once::Run::Done);
    assert_eq!(
        done.iter().filter(|done| **done).count(),
        1,
        "{one:?} {two:?} {three:?}"
    );
    assert_eq!(start("monday").await, cron_once::Run::AlreadyDone);
    assert_eq!(ran.load(Ordering::Relaxed), 1);
    assert_eq!(start("tuesday").await, cron_once::Run::Done);
    assert_eq!(ran.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn only_one_candidate_leads_at_a_time() {
    let cluster = one_node().await;
    let leading = Arc::new(Mutex::new(()));
    let lead = |address: &'static str| {
        let leading = leading.clone();
        leader_election::run(client(&cluster), address, move |_| {
            let leading = leading.clone();
            async move {
                let _alone = leading.try_lock().expect("there are two leaders");
                tokio::time::sleep(Duration::from_millis(700)).await;
            }
        })
    };
    // `follow` returns the first 3 changes. `None` means that there is no leader, which is possible
    // before, between and after the two leaders.
    let followed = leader_election::follow(client(&cluster), 3);
    let (followed, one, two) = timeout(TIMEOUT, async {
        tokio::join!(followed, lead("a"), lead("b"))
    })
    .await
    .unwrap();
    one.unwrap();
    two.unwrap();
    let seen: Vec<String> = followed.unwrap().into_iter().flatten().collect();
    assert!(
        !seen.is_empty() && seen.iter().all(|who| ["a", "b"].contains(&&**who)),
        "{seen:?}"
    );
}

#[tokio::test]
async fn permits_limit_concurrent_workers() {
    let cluster = one_node().await;
    let working = Arc::new(AtomicU32::new(0));
    let most = Arc::new(AtomicU32::new(0));
    let task = {
        let most = most.clone();
        move |_| {
            let working = working.clone();
            let most = most.clone();
            async move {
                most.fetch_max(
                    working.fetch_add(1, Ordering::Relaxed) + 1,
                    Ordering::Relaxed,
                );
                // The first task waits for a second one, however long the grant takes.
                while most.load(Ordering::Relaxed) < 2 {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
                working.fetch_sub(1, Ordering::Relaxed);
            }
        }
    };

    let run = worker_pool::run(client(&cluster), 8, task);
    assert_eq!(timeout(TIMEOUT, run).await.unwrap().unwrap(), 8);
    let most = most.load(Ordering::Relaxed);
    assert!(
        (2..=worker_pool::PERMITS).contains(&most),
        "{most} at a time"
    );
}

#[tokio::test]
async fn batch_jobs_in_opposite_orders_lose_no_updates() {
    let cluster = one_node().await;
    let accounts: Arc<[AtomicU64]> = [1_000, 1_000, 1_000].map(AtomicU64::new).into();
    let job = |owner: &'static str, steps: Vec<batch_job::Transfer>| {
        let accounts = accounts.clone();
        let apply = async move |guards: &MultiGuard, (from, to, amount): batch_job::Transfer| {
            // The locks of both accounts, and the shared lock on the books.
            assert_eq!(guards.leases().len(), 3);
            // Read, wait and write without synchronization: only the locks prevent lost updates.
            let from = &accounts[from];
            let to = &accounts[to];
            let from_before = from.load(Ordering::Relaxed);
            let to_before = to.load(Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(5)).await;
            from.store(from_before - amount, Ordering::Relaxed);
            to.store(to_before + amount, Ordering::Relaxed);
        };
        batch_job::run(client(&cluster), owner, steps, apply)
    };
    let there = (0..12).map(|n| (n % 3, (n + 1) % 3, 10)).collect();
    let back = (0..12).map(|n| ((n + 1) % 3, n % 3, 10)).collect();
    let both = async { tokio::join!(job("there", there), job("back", back)) };
    let (there, back) = timeout(TIMEOUT, both).await.unwrap();
    assert_eq!((there.unwrap(), back.unwrap()), (12, 12));
    let left = accounts
        .iter()
        .map(|account| account.load(Ordering::Relaxed));
    assert_eq!(left.collect::<Vec<_>>(), [1_000; 3]);
}

/// `TestCluster` passes all environment variables on to the binary that it starts, so use a wrapper
/// script that removes them.
fn isolated_test_cluster() -> TestCluster {
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/level1/processes/no-settings"
    );
    let links = tempfile::tempdir().unwrap();
    let program = links.path().join("no-settings");
    symlink(script, &program).unwrap();
    symlink(
        env!("CARGO_BIN_EXE_lockring"),
        links.path().join("lockring"),
    )
    .unwrap();
    TestCluster::start_program(program).unwrap()
}

#[tokio::test]
async fn batch_job_counts_the_steps_that_were_finished_before_its_session_ended() {
    let cluster = isolated_test_cluster();
    let client = cluster.client();
    let apply = async |guards: &MultiGuard, (.., amount): batch_job::Transfer| {
        // Only the second step has the amount 0. The session ends during this step.
        if amount == 0 {
            let lock = client.get_lock(guards.leases()[0].lock.as_str()).await;
            let session = &lock.unwrap().holders[0].session;
            client.admin().end_session(session, "test").await.unwrap();
            std::future::pending::<()>().await;
        }
    };
    let steps = vec![(0, 1, 10), (1, 2, 0), (2, 0, 10)];
    let run = batch_job::run(cluster.client(), "job", steps, apply);
    assert_eq!(timeout(TIMEOUT, run).await.unwrap().unwrap(), 1);
}

#[tokio::test]
async fn throw_away_cluster_serves_and_ends() {
    let cluster = isolated_test_cluster();
    own_tests::test(&cluster).await.unwrap();
    let address = cluster.endpoint().trim_start_matches("http://").to_owned();
    drop(cluster);
    assert!(TcpStream::connect(address).await.is_err());
}

/// Regression test: handlers that shared a session also shared its lease and its fencing token.
#[tokio::test]
async fn handlers_that_share_a_client_lose_no_update_when_the_leader_is_killed() {
    let mut cluster = three_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let router = axum_invoices::router(client(&cluster));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let service = Endpoint::parse(&listener.local_addr().unwrap().to_string()).unwrap();
    tokio::spawn(axum::serve(listener, router).into_future());
    let (totals, mut progress) = tokio::sync::watch::channel(Vec::new());
    let callers = (0..64).map(async |_| {
        let mut connection = Connection::open(&service, None, TIMEOUT).await.unwrap();
        for _ in 0..3 {
            let answer = connection.call(Call::post("/invoices/7", "-", b"")).await;
            let text = String::from_utf8_lossy(answer.unwrap().body);
            totals.send_modify(|totals| totals.push(text.parse::<u64>().expect(&text)));
        }
    });
    let kill = async {
        progress.wait_for(|done| done.len() >= 64).await.unwrap();
        cluster.kill(leader).unwrap();
    };
    tokio::join!(futures_util::future::join_all(callers), kill);
    let mut totals = totals.borrow().clone();
    totals.sort_unstable();
    assert_eq!(totals, Vec::from_iter(1..=192));
}
