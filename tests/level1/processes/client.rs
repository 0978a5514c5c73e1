//! The client crate with a real cluster.

use std::time::Duration;

use jepsen_lite::{Cluster, wait_for};
use lockring_client::wire::{EventKind, Reason, Revoke, SessionEndCause};
use lockring_client::{Client, LostCause, Mode, Notice, Session, blocking};
use tokio::time::timeout;

use crate::support::calls::{LONG, LONG_MS};
use crate::support::three_nodes;

const TIMEOUT: Duration = Duration::from_secs(30);

async fn open(client: &Client, owner: &str) -> Session {
    client
        .session()
        .ttl(LONG)
        .owner(owner)
        .open()
        .await
        .unwrap()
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
    let client = client(&cluster);
    let (holder, other) = (open(&client, "holder").await, open(&client, "other").await);
    for round in 0..12 {
        let guard = holder.acquire("db").await.unwrap();
        let delay = Duration::from_millis(round * 4);
        let dropped = timeout(delay, other.acquire("db")).await;
        assert!(dropped.is_err(), "`holder` has the lock");
        wait_settled(&client, "db", 1).await;
        guard.release().await.unwrap();
        wait_settled(&client, "db", 0).await;
    }
    // Whether the grant or the drop comes first, no lease and no waiter is left.
    for round in 0..12 {
        let guard = holder.acquire("db").await.unwrap();
        let delay = Duration::from_millis(round);
        let (released, dropped) = tokio::join!(
            async {
                tokio::time::sleep(delay).await;
                guard.release().await
            },
            timeout(delay + Duration::from_millis(3), other.acquire("db")),
        );
        released.unwrap();
        drop(dropped);
        wait_settled(&client, "db", 0).await;
    }
}

#[tokio::test]
async fn holder_is_notified_of_break_revoke_and_session_end() {
    let cluster = three_nodes().await;
    let client = client(&cluster);
    let session = open(&client, "holder").await;
    let (broken, revoked) = (session.acquire("one").await, session.acquire("two").await);
    let (broken, revoked) = (broken.unwrap(), revoked.unwrap());
    client
        .break_lock("one", Reason::parse("a stuck deployment").unwrap())
        .await
        .unwrap();
    let cause = timeout(TIMEOUT, broken.lost()).await.unwrap();
    let reason = "a stuck deployment".to_owned();
    assert_eq!(cause, LostCause::Broken { reason });
    assert!(!broken.is_valid() && revoked.is_valid());

    let revoke = Revoke {
        reason: Reason::parse("maintenance").unwrap(),
        deadline_ms: LONG_MS,
    };
    client.revoke_lock("two", &revoke).await.unwrap();
    let revocation = timeout(TIMEOUT, revoked.revoke_requested()).await.unwrap();
    assert_eq!(revocation.reason, "maintenance");
    assert!(revoked.is_valid());

    let reason = "the machine is shut down";
    let digits = &session.id().short();
    client.end_session(digits, reason).await.unwrap();
    let ended = LostCause::Gone {
        cause: SessionEndCause::EndedByOperator,
        reason: Some(reason.to_owned()),
    };
    assert_eq!(timeout(TIMEOUT, revoked.lost()).await.unwrap(), ended);
    assert_eq!(timeout(TIMEOUT, session.lost()).await.unwrap(), ended);
}

#[tokio::test]
async fn holder_detects_the_end_of_its_maximum_hold_time() {
    let cluster = three_nodes().await;
    let client = client(&cluster);
    let (one, two) = (open(&client, "one").await, open(&client, "two").await);
    let hold = Duration::from_millis(400);
    let guard = one.lock("db").max_hold(hold).acquire().await.unwrap();
    let (lost, next) = tokio::join!(timeout(TIMEOUT, guard.lost()), two.acquire("db"));
    assert_eq!(lost.unwrap(), LostCause::MaxHold);
    assert!(!guard.is_valid() && next.unwrap().fence() > guard.fence());
    assert!(one.remaining() > hold, "the session continues");
}

#[tokio::test]
async fn event_stream_continues_after_its_node_was_killed() {
    let mut cluster = three_nodes().await;
    let client = client(&cluster);
    let session = open(&client, "worker").await;
    let mut events = client.events().prefix("jobs/").subscribe();
    events.connect().await.unwrap();
    let mut fences = Vec::new();
    for round in 0..6 {
        if round == 3 {
            // This node sends the stream, because the client prefers the leader.
            let leader = client.cluster().await.unwrap().leader.unwrap();
            cluster.kill(leader).unwrap();
        }
        let guard = session.acquire(&format!("jobs/{round}")).await.unwrap();
        fences.push(guard.fence().number());
        guard.release().await.unwrap();
    }
    let mut received = Vec::new();
    while received.len() < fences.len() {
        match timeout(TIMEOUT, events.next()).await.unwrap().unwrap() {
            Notice::Event(event) if event.event == EventKind::Granted => {
                received.push(event.fence.unwrap().number());
            }
            Notice::Event(_) => {}
            Notice::Gap(gap) => panic!("events are missing: {gap:?}"),
        }
    }
    assert_eq!(received, fences);
}

#[tokio::test]
async fn blocking_client_works_in_an_async_runtime() {
    let cluster = three_nodes().await;
    // Deliberately not in `spawn_blocking`, because the client must not panic in a runtime either.
    let client = blocking::Client::new(cluster.endpoints()).unwrap();
    let session = client.session(|session| session.owner("blocking")).unwrap();
    let guard = session.acquire("db").unwrap();
    assert!(guard.is_valid());
    let other = client.session(|session| session.owner("other")).unwrap();
    assert!(other.try_acquire("db").unwrap_err().is_held());
    let wait = TIMEOUT;
    let shared = other.acquire_with("s", wait, |lock| lock.shared()).unwrap();
    assert_eq!(shared.mode(), Mode::Shared);
    assert_eq!(guard.lost_within(Duration::from_millis(10)), None);
    guard.release().unwrap();
    let guard = other.acquire_for("db", wait).unwrap();
    drop((shared, guard, session, other));
    // Dropping the last handle waits until the sessions are closed.
    drop(client);
    let check = self::client(&cluster);
    assert!(check.get_lock("db").await.unwrap().holders.is_empty());
    assert!(check.get_lock("s").await.unwrap().holders.is_empty());
}
