//! Tests of the client crate against a real cluster.

use std::time::Duration;

use futures_util::StreamExt;
use jepsen_lite::{Cluster, wait_for};
use lockring_client::wire::{EventKind, SessionEndCause};
use lockring_client::{Client, Error, LockRequest, LostCause, Mode, Notice};
use tokio::time::timeout;

use crate::support::calls::LONG;
use crate::support::{follower_url, one_node, three_nodes};

const TIMEOUT: Duration = Duration::from_secs(30);

fn lock(client: &Client, name: &str) -> LockRequest {
    client.lock(name).ttl(LONG)
}

fn client(cluster: &Cluster) -> Client {
    Client::new(cluster.endpoints()).unwrap()
}

/// Waits until a lock has this many holders and no waiters.
async fn wait_settled(client: &Client, lock: &str, holders: usize) {
    let what = format!("{lock}: {holders} holders and no waiters");
    let settled = wait_for(&what, TIMEOUT, async || {
        let view = client.get_lock(lock).await.ok()?;
        (view.queue.is_empty() && view.holders.len() == holders).then_some(())
    });
    settled.await.unwrap();
}

#[tokio::test]
async fn dropped_acquire_leaves_no_waiter_and_no_lease() {
    let cluster = three_nodes().await;
    let client = Client::new([follower_url(&cluster).await]).unwrap();
    for round in 0..12 {
        let guard = lock(&client, "db").await.unwrap();
        let delay = Duration::from_millis(round * 4);
        let dropped = timeout(delay, lock(&client, "db")).await;
        assert!(dropped.is_err(), "the lock is held");
        wait_settled(&client, "db", 1).await;
        guard.release().await.unwrap();
        wait_settled(&client, "db", 0).await;
    }
    // Regardless of whether the grant or the drop happens first, no lease and no waiter remains.
    for round in 0..12 {
        let guard = lock(&client, "db").await.unwrap();
        let delay = Duration::from_millis(round);
        let (released, dropped) = tokio::join!(
            async {
                tokio::time::sleep(delay).await;
                guard.release().await
            },
            timeout(delay + Duration::from_millis(3), lock(&client, "db")),
        );
        released.unwrap();
        drop(dropped);
        wait_settled(&client, "db", 0).await;
    }
}

#[tokio::test]
async fn holder_is_notified_of_break_revoke_and_session_end() {
    let cluster = three_nodes().await;
    let client = Client::new([follower_url(&cluster).await]).unwrap();
    let broken = lock(&client, "one").follow_events().await;
    let revoked = lock(&client, "two").follow_events().await;
    let broken = broken.unwrap();
    let revoked = revoked.unwrap();
    client
        .admin()
        .break_lock("one", "a stuck deployment")
        .await
        .unwrap();
    let cause = timeout(TIMEOUT, broken.lost()).await.unwrap();
    let LostCause::Broken { reason, .. } = cause else {
        panic!("{cause:?}");
    };
    assert_eq!(reason.as_deref(), Some("a stuck deployment"));
    assert!(!broken.is_valid() && revoked.is_valid());

    client
        .admin()
        .revoke_lock("two", "maintenance", LONG)
        .await
        .unwrap();
    let revocation = timeout(TIMEOUT, revoked.revoke_requested()).await.unwrap();
    assert_eq!(revocation.reason, "maintenance");
    assert!(revoked.is_valid());

    let reason = "the machine is shut down";
    let digits = &revoked.session().short();
    client.admin().end_session(digits, reason).await.unwrap();
    let lost = timeout(TIMEOUT, revoked.lost()).await.unwrap();
    let LostCause::Gone {
        cause,
        reason: shown,
        ..
    } = lost
    else {
        panic!("{lost:?}");
    };
    assert_eq!(cause, SessionEndCause::EndedByOperator);
    assert_eq!(shown.as_deref(), Some(reason));
}

#[tokio::test]
async fn holder_detects_the_end_of_its_maximum_hold_time() {
    let cluster = one_node().await;
    let client = client(&cluster);
    let mut hold = Duration::from_millis(400);
    let guard = loop {
        match lock(&client, "db").max_hold(hold).await {
            // On a loaded host, the hold time can expire before the grant arrives.
            Err(_) if hold < TIMEOUT / 4 => hold *= 2,
            granted => break granted.unwrap(),
        }
    };
    let (lost, next) = tokio::join!(timeout(TIMEOUT, guard.lost()), lock(&client, "db"));
    assert_eq!(lost.unwrap(), LostCause::MaxHold);
    assert!(!guard.is_valid() && next.unwrap().fence() > guard.fence());
}

#[tokio::test]
async fn event_stream_continues_after_its_node_was_killed() {
    let mut cluster = three_nodes().await;
    let client = client(&cluster);
    let mut events = client.events().prefix("jobs/").subscribe().await.unwrap();
    let mut fences = Vec::new();
    for round in 0..6 {
        if round == 3 {
            // The leader serves the stream, because the client prefers the leader.
            let leader = client.admin().cluster().await.unwrap().leader.unwrap();
            cluster.kill(leader).unwrap();
        }
        let guard = lock(&client, &format!("jobs/{round}")).await.unwrap();
        fences.push(guard.fence().number());
        guard.release().await.unwrap();
    }
    let mut received = Vec::new();
    while received.len() < fences.len() {
        let notice = timeout(TIMEOUT, events.next()).await.unwrap();
        match notice.unwrap().unwrap() {
            Notice::Event(event) if event.event == EventKind::Granted => {
                received.push(event.fence.unwrap().number());
            }
            Notice::Event(_) => {}
            gap => panic!("events are missing: {gap:?}"),
        }
    }
    assert_eq!(received, fences);
}

#[tokio::test]
async fn blocking_calls_work_in_a_runtime_and_a_dropped_client_leaves_nothing() {
    let cluster = one_node().await;
    let client = client(&cluster);
    // These calls are deliberately not in `spawn_blocking`, and there are enough of them to exhaust
    // the task's cooperative scheduling budget.
    for _ in 0..100 {
        let guard = lock(&client, "db").blocking_acquire().unwrap();
        assert!(
            client
                .try_lock("db")
                .blocking_acquire()
                .unwrap_err()
                .is_held()
        );
        guard.blocking_release().unwrap();
    }
    let shared = lock(&client, "db").shared().blocking_acquire().unwrap();
    assert_eq!(shared.mode(), Mode::Shared);
    drop(client);
    assert_eq!(shared.blocking_lost(Duration::from_millis(10)), None);
    drop(shared);
    wait_settled(&self::client(&cluster), "db", 0).await;
}

/// Regression test: locks were renewed on the application's runtime, so they expired if that
/// runtime was blocked.
#[tokio::test]
async fn blocked_runtime_keeps_its_locks_and_loses_its_slots() {
    let cluster = one_node().await;
    let client = client(&cluster);
    let ttl = Duration::from_secs(5);
    let ring = client.follow_ring("r").await.unwrap();
    let _member = ring.member("m").ttl(ttl).join(()).await.unwrap();
    let guard = client.lock("db").ttl(ttl).await.unwrap();
    let sessions = async || {
        let listed = client
            .admin()
            .list_sessions(&Default::default())
            .await
            .unwrap();
        Vec::from_iter(listed.sessions.into_iter().map(|row| row.session))
    };
    let before = sessions().await;
    std::thread::sleep(ttl + ttl / 2);
    let mut survivors = sessions().await;
    survivors.retain(|session| before.contains(session));
    assert_eq!(
        (before.len(), survivors),
        (2, vec![guard.session().short()])
    );
    guard.release().await.unwrap();
}

/// Regression test: `close` also waited for sessions that were opened after it was called.
#[tokio::test(flavor = "multi_thread")]
async fn closing_is_final_while_workers_acquire_again() {
    let cluster = one_node().await;
    let client = client(&cluster);
    let ring = client.follow_ring("r").await.unwrap();
    let member = ring.member("m").join(()).await.unwrap();
    let workers = ["a", "a", "b", "c"].map(|name| {
        let client = client.clone();
        tokio::spawn(async move {
            while let Ok(guard) = lock(&client, name).await {
                assert_eq!(guard.lost().await, LostCause::Closed);
            }
        })
    });
    wait_settled(&client, "c", 1).await;
    timeout(TIMEOUT, client.close()).await.unwrap().unwrap();
    futures_util::future::try_join_all(workers).await.unwrap();
    // The workers have now dropped their guards, and this call waits for the releases.
    timeout(TIMEOUT, client.close()).await.unwrap().unwrap();
    let left = self::client(&cluster)
        .admin()
        .list_sessions(&Default::default())
        .await;
    assert_eq!(left.unwrap().sessions, []);
    assert_eq!(member.left().await, lockring_client::LeftCause::Closed);
    assert!(matches!(client.lock("d").await, Err(Error::Closed)));
    assert!(matches!(
        client.observe("d").next().await,
        Some(Err(Error::Closed))
    ));
}

/// Regression test: each session used a dedicated connection, and so did each call that might wait.
#[tokio::test]
async fn many_locks_take_few_connections() {
    let locks = jepsen_lite::short_or_thorough(1_000, 10_000);
    let cluster = one_node().await;
    let client = client(&cluster);
    let acquire = |nth: u32| lock(&client, &nth.to_string()).into_future();
    let guards = futures_util::future::try_join_all((0..locks).map(acquire))
        .await
        .unwrap();
    let port = lockring_client::Endpoint::parse(&cluster.endpoints()[0])
        .unwrap()
        .port();
    let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
    // Match the remote port, followed by the state `01` (established).
    let connections = sockets.matches(&format!(":{port:04X} 01 ")).count();
    assert!((1..=20).contains(&connections), "{connections}");
    assert!(guards.iter().all(lockring_client::LockGuard::is_valid));
}

#[tokio::test]
async fn several_locks_are_acquired_and_given_back_together() {
    let cluster = one_node().await;
    let client = client(&cluster);
    let all = || {
        client
            .lock_all(["c", "b", "a"].map(|it| (it, Mode::Exclusive)))
            .ttl(LONG)
    };
    let one = lock(&client, "b").await.unwrap();
    assert!(
        all()
            .wait(Duration::from_millis(200))
            .await
            .unwrap_err()
            .is_held()
    );
    assert_eq!(client.get_lock("a").await.unwrap().holders, []);
    let release = async {
        wait_settled(&client, "a", 1).await;
        assert_eq!(client.get_lock("c").await.unwrap().holders, []);
        one.release().await.unwrap();
    };
    let guard = tokio::join!(all(), release).0.unwrap();
    assert!(
        ["d", "a", "b", "c"]
            .map(|it| guard.fence(it))
            .is_sorted_by(|a, b| a < b)
    );
    guard.release().await.unwrap();

    let guard = all().wait(Duration::ZERO).await.unwrap();
    client.admin().break_lock("b", "test").await.unwrap();
    assert!(matches!(guard.release().await, Err(Error::Lost(_))));
    wait_settled(&client, "c", 0).await;
}
