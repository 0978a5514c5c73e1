//! The most active locks, and the histograms of all.

use jepsen_lite::wait_for;
use serde_json::Value;

use super::node::Node;
use super::raw::TIMEOUT;
use super::raw::{raw, request};

#[tokio::test]
async fn top_counts_ended_and_current_waits_grants_and_expiries() {
    let node = Node::alone().await;
    for _ in 0..3 {
        let (session, fence) = node.hold("busy").await;
        node.release("busy", &session, fence).await.success(200);
    }
    node.post("/v1/locks/short/acquire", r#"{"max_hold_ms":1}"#)
        .await;
    node.lock_until("short", |lock| lock["state"] == "free")
        .await;
    node.hold("slow").await;
    let timed_out = node.post("/v1/locks/slow/acquire", r#"{"wait_ms":50}"#);
    assert_eq!(timed_out.await.status, 408);
    node.hold("stuck").await;

    let first = async |query: &str| {
        let top = node
            .get(&format!("/v1/top?limit=1&{query}"))
            .await
            .success(200);
        assert_eq!(
            (top["locks"].as_array().unwrap().len(), &top["complete"]),
            (1, &Value::Bool(true))
        );
        top["locks"][0].clone()
    };
    let check = async {
        // This wait has no event. It goes on until it is longer than the other one.
        let is_first = async || (first("").await["lock"] == "stuck").then_some(());
        wait_for("the longest wait", TIMEOUT, is_first)
            .await
            .unwrap();
        for (order, lock, count) in [
            ("waiters", "stuck", 1),
            ("grants", "busy", 3),
            ("expiries", "short", 1),
        ] {
            let row = first(&format!("by={order}")).await;
            assert_eq!((&row["lock"], &row[order]), (&lock.into(), &count.into()));
        }
        assert!(first("prefix=sl").await["waited_ms"].as_u64().unwrap() >= 50);
    };
    let wait = async {
        // The node answers with status 202 after a while, and keeps the wait.
        let headers = "prefer: respond-async\r\nidempotency-key: k\r\n";
        let body = r#"{"wait_ms":600000}"#;
        let acquire = request("POST", "/v1/locks/stuck/acquire", headers, body);
        raw(node.at, &acquire).await;
        std::future::pending().await
    };
    let metrics = async {
        check.await;
        node.get("/metrics").await.body
    };
    let metrics = tokio::select! { metrics = metrics => metrics, never = wait => never };
    for line in [
        "wait_seconds_bucket{le=\"0.025\"} 6",
        "wait_seconds_count 7",
        "hold_seconds_count 4",
    ] {
        assert!(
            metrics.contains(&format!("lockring_lock_{line}\n")),
            "{line}: {metrics}"
        );
    }
    node.stop().await;
}
