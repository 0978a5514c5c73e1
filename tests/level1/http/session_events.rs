//! Event streams of sessions.

use tokio::time::{Duration, Instant};

use super::node::Node;
use super::stream::{Event, Stream};
use crate::support::clock::ignore_pauses;

async fn watch(node: &Node, session: &str, query: &str) -> Stream {
    let path = format!("/v1/sessions/{session}/events{query}");
    Stream::open(node.at, &path, "").await
}

fn kinds(seen: &[Event]) -> Vec<&str> {
    seen.iter().map(|sent| sent.event.as_str()).collect()
}

#[tokio::test]
async fn stream_has_only_the_events_of_its_session() {
    let node = Node::alone().await;
    let session = node.session("mine").await;
    let mut stream = watch(&node, &session, "").await;
    let body = format!(r#"{{"session":"{session}"}}"#);
    let lease = node.post("/v1/locks/a/acquire", &body).await.success(200);
    node.hold("others").await;
    let fence = lease["fence"].as_u64().unwrap();
    node.release("a", &session, fence).await.success(200);
    for lock in ["b", "c"] {
        let path = format!("/v1/locks/{lock}/acquire");
        node.post(&path, &body).await.success(200);
    }
    let path = format!("/v1/sessions/{session}");
    node.call("DELETE", &path, "").await.success(200);

    let seen = stream.until(|sent| sent.event == "ended").await;
    assert_eq!(
        kinds(&seen),
        [
            "granted", "lost", "granted", "granted", "lost", "lost", "ended"
        ]
    );
    assert_eq!(seen[0].data["lock"], "a");
    assert_eq!(seen[0].data["mode"], "exclusive");
    assert_eq!(seen[0].data["fence"], fence);
    assert_eq!(seen[1].data["cause"], "released");
    assert_eq!(seen[4].data["lock"], "b");
    assert_eq!(seen[4].data["cause"], "closed");
    assert_eq!(seen[6].data["cause"], "closed");
    assert_eq!(
        stream.next().await,
        None,
        "the stream ends with the session"
    );

    // A client that resumes after an earlier event receives the remaining events.
    for (nth, sent) in seen.iter().enumerate().take(6) {
        let after = format!("?after={}", sent.id.as_ref().unwrap());
        let mut again = watch(&node, &session, &after).await;
        let rest = again.until(|sent| sent.event == "ended").await;
        assert_eq!(rest, seen[nth + 1..], "{after}");
        assert_eq!(again.next().await, None);
    }
    // Without `after`, a stream cannot be opened for a session that has ended.
    let late = node.get(&format!("{path}/events")).await;
    assert_eq!(late.problem(410, "session_gone")["cause"], "closed");
    node.stop().await;
}

#[tokio::test]
async fn session_without_renewals_gets_a_warning_and_then_loses_its_leases() {
    ignore_pauses();
    let node = Node::alone().await;
    let opened = node.post("/v1/sessions", r#"{"ttl_ms":3000}"#).await;
    let session = opened.success(201)["session"].as_str().unwrap().to_owned();
    let body = format!(r#"{{"session":"{session}"}}"#);
    node.post("/v1/locks/w/acquire", &body).await.success(200);
    let mut stream = watch(&node, &session, "").await;
    let warning = stream.next().await.unwrap();
    assert_eq!((warning.event.as_str(), &warning.id), ("expiring", &None));
    // The warning is sent when a third of the TTL remains.
    let left = warning.data["expires_in_ms"].as_u64().unwrap();
    assert!(left <= 1_000, "{left}");
    let seen = stream.until(|sent| sent.event == "ended").await;
    assert_eq!(kinds(&seen), ["lost", "ended"]);
    assert_eq!(seen[0].data["cause"], "expired");
    assert_eq!(seen[1].data["cause"], "expired");
    node.stop().await;
}

#[tokio::test]
async fn session_gets_another_warning_after_a_renewal() {
    ignore_pauses();
    let node = Node::alone().await;
    let opened = node.post("/v1/sessions", r#"{"ttl_ms":6000}"#).await;
    let session = opened.success(201)["session"].as_str().unwrap().to_owned();
    let mut stream = watch(&node, &session, "").await;
    assert_eq!(stream.next().await.unwrap().event, "expiring");
    node.post(&format!("/v1/sessions/{session}/renew"), "")
        .await
        .success(200);
    assert_eq!(stream.next().await.unwrap().event, "expiring");
    node.stop().await;
}

#[tokio::test]
async fn renewal_delays_the_warning() {
    ignore_pauses();
    let node = Node::alone().await;
    let opened = node.post("/v1/sessions", r#"{"ttl_ms":6000}"#).await;
    let session = opened.success(201)["session"].as_str().unwrap().to_owned();
    let mut stream = watch(&node, &session, "").await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let renewed_at = Instant::now();
    node.post(&format!("/v1/sessions/{session}/renew"), "")
        .await
        .success(200);
    assert_eq!(stream.next().await.unwrap().event, "expiring");
    // The warning is sent 4 s after the renewal. Without the renewal, it would be sent 500 ms
    // earlier.
    let delay = renewed_at.elapsed();
    assert!(delay > Duration::from_millis(3_750), "{delay:?}");
    node.stop().await;
}

#[tokio::test]
async fn unknown_session_has_no_stream() {
    let node = Node::alone().await;
    for after in ["", "?after=0"] {
        let path = format!("/v1/sessions/{}/events{after}", "0".repeat(32));
        let gone = node.get(&path).await.problem(410, "session_gone");
        assert_eq!(gone["cause"], "never_existed");
    }
    node.stop().await;
}
