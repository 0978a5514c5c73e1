//! Common requests and their responses.

use std::collections::BTreeSet;

use serde_json::json;

use super::node::Node;
use super::raw::{raw, request};
use crate::support::clock::ignore_pauses;

#[tokio::test]
async fn session_is_opened_renewed_read_listed_and_closed() {
    let node = Node::alone().await;
    let body = r#"{"ttl_ms":60000,"owner":"billing"}"#;
    let answer = node.post("/v1/sessions", body).await;
    let opened = answer.success(201);
    let id = opened["session"].as_str().unwrap();
    assert_eq!(id.len(), 32);
    assert_eq!(opened["ttl_ms"], 60_000);
    assert_eq!(opened["replayed"], false);
    assert!(opened["expires_in_ms"].as_u64().unwrap() <= 60_000);
    let leader = format!("http://{}", node.at);
    assert_eq!(answer.header("lockring-leader"), Some(&*leader));

    let renewed = node.post(&format!("/v1/sessions/{id}/renew"), "").await;
    let left = renewed.success(200)["expires_in_ms"].as_u64().unwrap();
    assert!((50_000..=60_000).contains(&left), "{left}");
    assert!(renewed.revision() > answer.revision());

    let lease = format!(r#"{{"session":"{id}"}}"#);
    node.post("/v1/locks/a/acquire", &lease).await.success(200);
    let seen = node.get(&format!("/v1/sessions/{id}")).await.success(200);
    assert_eq!(seen["session"], *id);
    assert_eq!(seen["owner"], "billing");
    assert_eq!(seen["leases"][0]["lock"], "a");
    assert_eq!(seen["leases"][0]["mode"], "exclusive");
    assert_eq!(seen["leases_total"], 1);
    assert_eq!(seen["waits"].as_array().unwrap().len(), 0);

    let page = node.get("/v1/sessions?owner=billing").await.success(200);
    assert_eq!(page["sessions"][0]["session"], id[..8]);
    assert_eq!(page["sessions"][0]["leases"], 1);
    assert_eq!(page["sessions"][0]["locks"][0], seen["leases"][0]["lock"]);
    assert!(page.get("next").is_none());
    assert!(!page.to_string().contains(id), "a list shows no whole id");
    let nobody = node.get("/v1/sessions?owner=nobody").await.success(200);
    assert_eq!(nobody["sessions"].as_array().unwrap().len(), 0);

    let closed = node.call("DELETE", &format!("/v1/sessions/{id}"), "").await;
    let closed = closed.success(200);
    assert_eq!(closed["released"][0]["lock"], "a");
    assert!(closed["released"][0]["fence"].as_u64().unwrap() >= 1);
    node.stop().await;
}

#[tokio::test]
async fn several_sessions_are_renewed_with_one_result_each() {
    let node = Node::alone().await;
    let live = node.session("live").await;
    let closed = node.session("closed").await;
    let path = format!("/v1/sessions/{closed}");
    node.call("DELETE", &path, "").await.success(200);
    let body = format!(r#"{{"sessions":["{live}","{closed}"]}}"#);
    let renewed = node.post("/v1/sessions/renew", &body).await;
    let renewed = renewed.success(200);
    assert_eq!(renewed["sessions"][0]["session"], live);
    assert!(
        renewed["sessions"][0]["expires_in_ms"].is_u64(),
        "{renewed}"
    );
    assert_eq!(renewed["sessions"][1]["cause"], "closed");
    for invalid in [r#"{"sessions":[]}"#, r#"{"sessions":["x"]}"#] {
        let answer = node.post("/v1/sessions/renew", invalid).await;
        assert_eq!(answer.problem(422, "invalid")["field"], "sessions");
    }
    node.stop().await;
}

#[tokio::test]
async fn renewal_looks_up_held_and_awaited_leases() {
    let node = Node::alone().await;
    let [ours, theirs] = [node.session("ours").await, node.session("theirs").await];
    let mut fences = Vec::new();
    for (lock, session) in [("a", &ours), ("b", &theirs)] {
        let mode = json!({"permits": 1, "of": 2});
        let body = json!({"session": session, "mode": mode, "max_hold_ms": 600_000});
        let path = format!("/v1/locks/{lock}/acquire");
        let granted = node.post(&path, &body.to_string()).await.success(200);
        fences.push(granted["fence"].as_u64().unwrap());
    }
    let [a, b] = fences[..] else { unreachable!() };

    let held = [("a", a), ("a", a - 1), ("b", b)]
        .map(|(lock, fence)| json!({"lock": lock, "fence": fence}));
    let check = json!({"held": held, "awaited": "a"});
    let path = format!("/v1/sessions/{ours}/renew");
    let single = node.post(&path, &check.to_string()).await.success(200);
    let body = json!({
        "sessions": [ours, theirs, theirs],
        "checks": [check, {"awaited": "a"}],
    });
    let batch = node.post("/v1/sessions/renew", &body.to_string()).await;
    let rows = &batch.success(200)["sessions"];
    for renewed in [&single, &rows[0]] {
        assert_eq!(renewed["missing"], json!([a - 1, b]));
        let granted = &renewed["granted"];
        assert_eq!(
            (&granted["fence"], &granted["index"]),
            (&a.into(), &0.into())
        );
        assert!(granted["hold_ends_in_ms"].as_u64().unwrap() <= 600_000);
    }
    for row in [&rows[1], &rows[2]] {
        assert!(row["granted"].is_null() && row["missing"].is_null());
    }

    let body = json!({"sessions": [ours], "checks": [{}, {}]});
    let answer = node.post("/v1/sessions/renew", &body.to_string()).await;
    assert_eq!(answer.problem(422, "invalid")["field"], "checks");
    node.stop().await;
}

#[tokio::test]
async fn concurrent_renewals_share_a_command() {
    // Renewals are batched by time, which must not pass while the node is reading the requests.
    ignore_pauses();
    let node = Node::alone().await;
    let mut paths = Vec::new();
    for _ in 0..20 {
        paths.push(format!("/v1/sessions/{}/renew", node.session("many").await));
    }
    let renewals = paths.iter().map(|path| node.post(path, ""));
    let mut revisions = BTreeSet::new();
    for answer in futures_util::future::join_all(renewals).await {
        answer.success(200);
        revisions.insert(answer.revision());
    }
    // If each renewal were a separate command, there would be 20 revisions.
    assert!(revisions.len() <= 10, "{revisions:?}");
    node.stop().await;
}

#[tokio::test]
async fn sessions_are_listed_in_pages() {
    let node = Node::alone().await;
    let mut opened = Vec::new();
    for _ in 0..7 {
        opened.push(node.session("pages").await[..8].to_owned());
    }
    opened.sort();
    let mut seen = Vec::new();
    let mut after = String::new();
    loop {
        let page = node.get(&format!("/v1/sessions?limit=3{after}")).await;
        let page = page.success(200);
        let rows = page["sessions"].as_array().unwrap();
        seen.extend(
            rows.iter()
                .map(|row| row["session"].as_str().unwrap().to_owned()),
        );
        match page["next"].as_str() {
            Some(next) => after = format!("&after={next}"),
            None => break,
        }
    }
    assert_eq!(seen, opened);
    node.stop().await;
}

#[tokio::test]
async fn lock_is_acquired_read_checked_and_released() {
    let node = Node::alone().await;
    let session = node.session("worker-7").await;
    let path = "/v1/locks/db%2Fprimary";
    let body = format!(r#"{{"session":"{session}","mode":"exclusive"}}"#);
    let answer = node.post(&format!("{path}/acquire"), &body).await;
    let lease = answer.success(200);
    let fence = lease["fence"].as_u64().unwrap();
    assert_eq!(lease["lock"], "db/primary");
    assert_eq!(lease["session"], *session);
    assert_eq!(lease["mode"], "exclusive");
    assert_eq!(lease["replayed"], false);
    assert!(lease["expires_in_ms"].as_u64().unwrap() <= super::node::TTL_MS);
    assert_eq!(answer.header("lockring-fence"), Some(&*fence.to_string()));

    // Acquiring the lock again returns the same lease.
    let again = node.post(&format!("{path}/acquire"), &body).await;
    assert_eq!(again.success(200)["fence"], fence);

    let seen = node.get(path).await.success(200);
    assert_eq!(seen["lock"], "db/primary");
    assert_eq!(seen["state"], "held");
    let holder = &seen["holders"][0];
    assert_eq!(holder["session"], session[..8]);
    assert_eq!(holder["owner"], "worker-7");
    assert_eq!(holder["fence"], fence);
    assert!(holder["held_ms"].is_u64() && holder["expires_in_ms"].is_u64());
    assert!(holder["value"].is_null());
    assert_eq!(seen["highest_fence"], fence);
    assert!(!seen.to_string().contains(&session));

    let check = async |fence| node.get(&format!("{path}/check?fence={fence}")).await;
    let current = check(fence).await.success(200);
    assert_eq!(
        (&current["current"], &current["highest_fence"]),
        (&true.into(), &fence.into())
    );
    let stale = check(fence + 1).await.problem(412, "fence_stale");
    assert_eq!(stale["highest_fence"], fence);

    let released = node.release("db%2Fprimary", &session, fence).await;
    assert_eq!(released.success(200)["released"], true);
    let free = node.get(path).await.success(200);
    assert_eq!(free["state"], "free");
    assert!(free["highest_fence"].is_null());
    assert!(check(fence).await.problem(412, "fence_stale")["highest_fence"].is_null());
    node.stop().await;
}

#[tokio::test]
async fn acquire_without_session_opens_one_for_the_lease() {
    let node = Node::alone().await;
    let body = r#"{"ttl_ms":20000,"owner":"cron"}"#;
    let lease = node.post("/v1/locks/job/acquire", body).await.success(200);
    let session = lease["session"].as_str().unwrap();
    let fence = lease["fence"].as_u64().unwrap();
    node.get(&format!("/v1/sessions/{session}"))
        .await
        .success(200);
    node.release("job", session, fence).await.success(200);
    let gone = node.get(&format!("/v1/sessions/{session}")).await;
    assert_eq!(gone.problem(410, "session_gone")["cause"], "closed");
    let (_, next) = node.hold("job").await;
    assert!(next > fence);
    node.stop().await;
}

#[tokio::test]
async fn locks_are_listed_by_prefix_and_page() {
    let node = Node::alone().await;
    for lock in ["b", "a%2F1", "a%2F2", "a%2F3"] {
        node.hold(lock).await;
    }
    let names = |page: serde_json::Value| -> Vec<String> {
        let locks = page["locks"].as_array().unwrap().clone();
        locks
            .iter()
            .map(|lock| lock["lock"].as_str().unwrap().to_owned())
            .collect()
    };
    let page = node.get("/v1/locks?prefix=a/&limit=2").await.success(200);
    assert_eq!(page["next"], "a/2");
    assert_eq!(names(page), ["a/1", "a/2"]);
    let page = node
        .get("/v1/locks?prefix=a%2F&limit=2&after=a/2")
        .await
        .success(200);
    assert!(page.get("next").is_none());
    assert_eq!(names(page), ["a/3"]);
    assert_eq!(names(node.get("/v1/locks").await.success(200)).len(), 4);
    node.stop().await;
}

#[tokio::test]
async fn repeated_key_returns_the_first_outcome() {
    let node = Node::alone().await;
    let first = node
        .keyed("POST", "/v1/sessions", "open-1", "")
        .await
        .success(201);
    let again = node
        .keyed("POST", "/v1/sessions", "open-1", "")
        .await
        .success(201);
    assert_eq!(first["session"], again["session"]);
    assert_eq!(
        (&first["replayed"], &again["replayed"]),
        (&false.into(), &true.into())
    );

    let acquire = "/v1/locks/k/acquire";
    let first = node
        .keyed("POST", acquire, "lease-1", "")
        .await
        .success(200);
    let again = node
        .keyed("POST", acquire, "lease-1", "")
        .await
        .success(200);
    assert_eq!(first["fence"], again["fence"]);
    assert_eq!(first["session"], again["session"]);
    assert_eq!(again["replayed"], true);

    let path = format!("/v1/sessions/{}", first["session"].as_str().unwrap());
    let closed = node
        .keyed("DELETE", &path, "close-1", "")
        .await
        .success(200);
    let again = node
        .keyed("DELETE", &path, "close-1", "")
        .await
        .success(200);
    assert_eq!(closed["released"][0]["lock"], "k");
    assert_eq!(
        (&closed["replayed"], &again["replayed"]),
        (&false.into(), &true.into())
    );
    let other = node.keyed("DELETE", &path, "close-2", "").await;
    assert_eq!(other.problem(410, "session_gone")["cause"], "closed");

    let reused = node
        .keyed("POST", "/v1/sessions", "open-1", r#"{"owner":"x"}"#)
        .await;
    assert_eq!(reused.problem(422, "invalid")["field"], "Idempotency-Key");
    node.stop().await;
}

#[tokio::test]
async fn cluster_lists_its_nodes() {
    let node = Node::alone().await;
    let cluster = node.get("/v1/cluster").await.success(200);
    assert_eq!(cluster["cluster"], "test");
    assert_eq!(cluster["leader"], 1);
    assert!(cluster["term"].as_u64().unwrap() >= 1);
    let own = &cluster["nodes"][0];
    assert_eq!(own["id"], 1);
    assert_eq!(own["api"], format!("http://{}", node.at));
    assert_eq!(own["peer"], "peer-1");
    assert_eq!(own["role"], "leader");
    assert_eq!(own["version"], env!("CARGO_PKG_VERSION"));
    node.stop().await;
}

#[tokio::test]
async fn invalid_changes_of_the_members_are_rejected() {
    let node = Node::alone().await;
    let unknown = node.call("DELETE", "/v1/cluster/nodes/9", "").await;
    unknown.problem(404, "not_found");
    let without_scheme = r#"{"id":2,"api":"node-2:1","peer":"node-2:2"}"#;
    let wrong = node.post("/v1/cluster/nodes", without_scheme).await;
    assert_eq!(wrong.problem(422, "invalid")["field"], "api");

    // Regression test: a long address overflowed the header of the next snapshot on every node.
    for long in [format!("{}:1", "a".repeat(254)), format!("a:{:0254}", 1)] {
        for (field, api, peer) in [("api", &*long, "a:2"), ("peer", "a:1", &*long)] {
            let body = format!(r#"{{"id":2,"api":"http://{api}","peer":"{peer}"}}"#);
            let wrong = node.post("/v1/cluster/nodes", &body).await;
            assert_eq!(wrong.problem(422, "invalid")["field"], field);
        }
    }
    node.stop().await;
}

#[tokio::test]
async fn transfer_to_the_current_leader_succeeds() {
    let node = Node::alone().await;
    let transferred = node.post("/v1/cluster/transfer", r#"{"to":1}"#).await;
    assert_eq!(transferred.success(200)["leader"], 1);
    let without_other_nodes = node.post("/v1/cluster/transfer", "").await;
    let problem = without_other_nodes.problem(422, "invalid");
    assert_eq!(problem["field"], "to", "{problem}");
    node.stop().await;
}

#[tokio::test]
async fn node_reports_health_and_metrics() {
    let node = Node::alone().await;
    for (path, text) in [("/healthz", "ok\n"), ("/readyz", "ready\n")] {
        let answer = node.get(path).await;
        assert_eq!((answer.status, &*answer.body), (200, text));
    }
    node.hold("one").await;
    let held = node.post("/v1/locks/one/acquire", "").await;
    held.problem(409, "held");
    let metrics = node.get("/metrics").await;
    assert_eq!(metrics.status, 200);
    for line in [
        "lockring_ready 1",
        "lockring_leases 1",
        "lockring_sessions 1",
        "lockring_is_leader 1",
        "lockring_local_waiters 0",
        "lockring_connections 1",
        r#"lockring_http_errors_total{code="held"} 1"#,
        r#"lockring_http_request_duration_seconds_count{call="acquire"} 2"#,
    ] {
        let has = metrics.body.lines().any(|here| here == line);
        assert!(has, "{line}\n{}", metrics.body);
    }
    node.stop().await;
}

#[tokio::test]
async fn reads_accept_consistency_and_min_revision() {
    let node = Node::alone().await;
    let lease = node.post("/v1/locks/r/acquire", "").await;
    let at = lease.revision();
    for query in [
        format!("min_revision={at}"),
        format!("consistency=stale&min_revision={at}"),
        "consistency=linearizable".to_owned(),
    ] {
        let seen = node.get(&format!("/v1/locks/r?{query}")).await;
        assert_eq!(seen.success(200)["state"], "held", "{query}");
        assert!(seen.revision() >= at);
    }
    node.stop().await;
}

#[tokio::test]
async fn head_and_options_have_no_body() {
    let node = Node::alone().await;
    let head = node.call("HEAD", "/v1/locks/x", "").await;
    assert_eq!((head.status, &*head.body), (200, ""));
    assert!(head.header("lockring-revision").is_some());
    let options = raw(node.at, &request("OPTIONS", "/v1/locks/x", "", "")).await;
    assert_eq!((options.status, &*options.body), (204, ""));
    assert_eq!(options.header("allow"), Some("GET, HEAD, OPTIONS"));
    node.stop().await;
}

#[tokio::test]
async fn guessable_key_cannot_open_a_session() {
    let node = Node::alone().await;
    let session = node.session("").await;
    let in_session = serde_json::json!({"session": session});
    for (nth, key) in ["1", "charge-invoice-4711"].into_iter().enumerate() {
        let acquire = format!("/v1/locks/{nth}/acquire");
        for (path, body, status) in [
            ("/v1/sessions", serde_json::json!({}), 422),
            (&acquire, serde_json::json!({}), 422),
            (&acquire, in_session.clone(), 200),
        ] {
            let entry = serde_json::json!({"path": path, "body": body, "idempotency_key": key});
            let batch = serde_json::json!({"requests": [entry]}).to_string();
            let responses = node.post("/v1/batch", &batch).await.success(200);
            assert_eq!(responses["responses"][0]["status"], status, "{path} {key}");
        }
    }
    let dated = node
        .keyed(
            "POST",
            "/v1/sessions",
            "deploy-billing-to-production-on-2027-01-05",
            "{}",
        )
        .await;
    assert_eq!(dated.problem(422, "invalid")["field"], "Idempotency-Key");
    node.stop().await;
}

#[tokio::test]
async fn proxies_may_not_cache_responses() {
    let node = Node::alone().await;
    let (_, fence) = node.hold("a").await;
    for path in [
        &format!("/v1/locks/a/check?fence={fence}"),
        "/readyz",
        "/v1/unknown",
    ] {
        let response = node.get(path).await;
        assert_eq!(response.header("cache-control"), Some("no-store"), "{path}");
    }
    node.stop().await;
}
