//! A holder is paused until its lease has expired, and is then resumed.

use std::process::Stdio;
use std::time::{Duration, Instant};

use jepsen_lite::wait_for;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::time::sleep;

use crate::support::calls::{Caller, Granted, fresh_key};
use crate::support::{lockring_command, one_node, three_nodes};

#[tokio::test]
async fn paused_holder_is_rejected_after_its_lease_has_expired() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let files = tempfile::tempdir().unwrap();
    let file = files.path().join("output");
    // `exec` renews the lease in a separate process, which the test can pause.
    let script = "echo \"$LOCKRING_SESSION $LOCKRING_FENCE\" > \"$0.new\" && mv \"$0.new\" \"$0\"; \
                  exec sleep 600";
    let mut holder = lockring_command()
        .args(["exec", "job", "--ttl", "5s", "--endpoints"])
        .arg(cluster.endpoints().join(","))
        .args(["--", "sh", "-c", script])
        .arg(&file)
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    let within = Duration::from_secs(30);
    let text = wait_for("output of the holder", within, async || {
        std::fs::read_to_string(&file).ok()
    });
    let text = text.await.unwrap();
    let (session, fence) = text.trim().split_once(' ').unwrap();
    let lost = Granted {
        lock: "job".to_owned(),
        session: session.to_owned(),
        fence: fence.parse().unwrap(),
    };
    assert_eq!(caller.held_fence("job").await, Some(lost.fence));

    let pid = Pid::from_raw(holder.id().cast_signed()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    let paused_at = Instant::now();
    let other = caller.open("next").await;
    let next = caller.acquire(&other, "job", 30_000).await;
    println!(
        "the next grant was {:?} after the holder was paused",
        paused_at.elapsed()
    );
    assert!(next.fence > lost.fence);

    let released = caller.try_release(&lost).await;
    let refused = (released.status, released.body["code"].as_str());
    assert!(
        matches!(
            refused,
            (412, Some("fence_stale")) | (410, Some("session_gone"))
        ),
        "{}",
        released.body
    );
    let renew = format!("/v1/sessions/{session}/renew");
    let renewed = caller.post(&renew, "late", json!({})).await;
    assert_eq!(renewed.status, 410, "{}", renewed.body);
    assert_eq!(renewed.body["cause"], "expired");
    assert_eq!(caller.held_fence("job").await, Some(next.fence));

    // When `exec` is resumed, it detects the loss and terminates its command.
    kill_process(pid, Signal::CONT).unwrap();
    let ended = wait_for("the end of the holder", within, async || {
        holder.try_wait().transpose()
    });
    let ended = ended.await.unwrap().unwrap();
    let lock_lost = 123;
    assert_eq!(ended.code(), Some(lock_lost), "{ended}");
}

/// Regression test: the resumed node responded as soon as it had applied the grant, before it had
/// applied the lease's expiry.
#[tokio::test]
async fn paused_node_does_not_report_a_lease_that_has_ended() {
    let path = "/v1/locks/late/acquire";
    let mut cluster = three_nodes().await;
    let follower = cluster.follower().await.unwrap();
    let caller = Caller::of_nodes(&cluster, cluster.others(follower));
    let held = caller
        .post(path, &fresh_key(), json!({"ttl_ms": 600_000}))
        .await;
    let held = held.expect(200).unwrap();

    let api = cluster.api(follower);
    let short = json!({"wait_ms": 25_000, "ttl_ms": 1_000});
    let waiter = tokio::spawn(async move { api.post(path, short).await });
    caller.wait_queued("late", 1).await;

    cluster.pause(follower).unwrap();
    let lease = json!({"session": held["session"], "fence": held["fence"]});
    caller
        .post("/v1/locks/late/release", "release", lease)
        .await;
    let next = caller
        .post(path, &fresh_key(), json!({"wait_ms": 25_000}))
        .await;
    next.expect(200).unwrap();
    cluster.resume(follower).unwrap();

    let late = waiter.await.unwrap().unwrap();
    assert!(late.status >= 400, "{}", late.body);
}

/// Regression test: the same bug as in the previous test, but for a renewal that was committed
/// during the pause.
#[tokio::test]
async fn paused_node_does_not_report_the_renewal_of_a_session_that_has_ended() {
    let path = "/v1/locks/late/acquire";
    let mut cluster = three_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let follower = cluster.others(leader)[0];
    let caller = Caller::of_nodes(&cluster, cluster.others(follower));
    let held = caller
        .post(path, &fresh_key(), json!({"ttl_ms": 600_000}))
        .await;
    let held = held.expect(200).unwrap();

    // The first renewal opens the follower's connection to the leader.
    let api = cluster.api(follower);
    let renew = format!("/v1/sessions/{}/renew", held["session"].as_str().unwrap());
    api.post(&renew, json!({})).await.unwrap();

    // The follower forwards the second renewal, and is paused before the leader replies.
    cluster.pause(leader).unwrap();
    let renewal = tokio::spawn(async move { api.post(&renew, json!({})).await });
    sleep(Duration::from_millis(100)).await;
    cluster.pause(follower).unwrap();
    cluster.resume(leader).unwrap();

    sleep(Duration::from_secs(1)).await;
    if renewal.is_finished() {
        // If a loaded host delays this test for longer than the election timeout, the other nodes
        // can elect a leader and complete the renewal before the follower is paused.
        return;
    }
    let lease = json!({"session": held["session"], "fence": held["fence"]});
    let released = caller.post("/v1/locks/late/release", "release", lease);
    released.await.expect(200).unwrap();
    cluster.resume(follower).unwrap();

    let late = renewal.await.unwrap().unwrap();
    assert!(late.status >= 400, "{}", late.body);
}
