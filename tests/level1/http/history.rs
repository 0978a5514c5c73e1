//! The history of a lock.

use super::node::Node;

#[tokio::test]
async fn history_has_the_events_of_a_lock_and_their_causes() {
    let node = Node::alone().await;
    let session = node.session("first").await;
    let body = format!(r#"{{"session":"{session}"}}"#);
    let lease = node.post("/v1/locks/h/acquire", &body).await.success(200);
    let fence = lease["fence"].as_u64().unwrap();
    node.release("h", &session, fence).await.success(200);
    // The history of `h` does not contain the events of another lock.
    node.hold("another").await;
    let lease = node.post("/v1/locks/h/acquire", &body).await.success(200);
    let path = format!("/v1/sessions/{session}");
    node.call("DELETE", &path, "").await.success(200);

    let answer = node.get("/v1/locks/h/history").await;
    let page = answer.success(200);
    assert_eq!(page["gaps"].as_array().unwrap().len(), 0, "{page}");
    assert!(page.get("next").is_none());
    let events = page["events"].as_array().unwrap();
    let kinds: Vec<_> = events.iter().map(|event| &event["event"]).collect();
    assert_eq!(kinds, ["granted", "released", "granted", "released"]);
    let causes: Vec<_> = events.iter().map(|event| &event["cause"]).collect();
    assert!(causes[0].is_null() && causes[2].is_null());
    assert_eq!(
        (causes[1], causes[3]),
        (&"released".into(), &"closed".into())
    );
    for event in events {
        assert_eq!(event["lock"], "h");
        assert_eq!(event["owner"], "first");
        assert_eq!(event["session"], session[..8]);
        assert_eq!(event["mode"], "exclusive");
        assert!(event["wall_ms"].is_u64() && event["at_ms"].is_u64());
    }
    assert_eq!(events[0]["fence"], fence);
    assert_eq!(events[0]["waited_ms"], 0);
    let at_ms = |nth: usize| events[nth]["at_ms"].as_u64().unwrap();
    assert_eq!(events[1]["held_ms"], at_ms(1) - at_ms(0));
    assert_eq!(events[2]["fence"], lease["fence"]);
    assert!(answer.revision() >= events[3]["revision"].as_u64().unwrap());
    assert!(
        !page.to_string().contains(&session),
        "a complete session id works like a password"
    );
    node.stop().await;
}

#[tokio::test]
async fn history_is_read_in_pages() {
    let node = Node::alone().await;
    for _ in 0..4 {
        let (session, fence) = node.hold("p").await;
        node.release("p", &session, fence).await.success(200);
    }
    let all = node.get("/v1/locks/p/history").await.success(200);
    let all = all["events"].as_array().unwrap();
    assert_eq!(all.len(), 8);
    let mut seen = Vec::new();
    let mut after = 0;
    loop {
        let path = format!("/v1/locks/p/history?limit=3&after={after}");
        let page = node.get(&path).await.success(200);
        let events = page["events"].as_array().unwrap();
        assert!(events.len() <= 3, "{page}");
        seen.extend(events.iter().cloned());
        match page["next"].as_u64() {
            Some(next) => after = next,
            None => break,
        }
    }
    assert_eq!(seen, *all);
    node.stop().await;
}

#[tokio::test]
async fn history_is_read_newest_first_in_pages() {
    let node = Node::alone().await;
    for lock in ["p", "q", "p", "p", "q"] {
        let (session, fence) = node.hold(lock).await;
        node.release(lock, &session, fence).await.success(200);
    }
    for path in ["/v1/locks/p/history", "/v1/history"] {
        let all = node.get(path).await.success(200);
        let mut seen = Vec::new();
        let mut after = String::new();
        loop {
            let path = format!("{path}?order=newest_first&limit=4{after}");
            let page = node.get(&path).await.success(200);
            seen.extend(page["events"].as_array().unwrap().iter().cloned());
            match page["next"].as_u64() {
                Some(next) => after = format!("&after={next}"),
                None => break,
            }
        }
        seen.reverse();
        assert_eq!(seen, *all["events"].as_array().unwrap());
    }
    node.stop().await;
}

#[tokio::test]
async fn history_is_searched_by_prefix_owner_and_time() {
    let node = Node::alone().await;
    for (lock, owner) in [("db1", "w1"), ("db2", "w10"), ("web", "w1")] {
        let path = format!("/v1/locks/{lock}/acquire");
        let body = format!(r#"{{"owner":"{owner}"}}"#);
        node.post(&path, &body).await.success(200);
    }

    // The wall clock of this node stands still.
    let now = lockring_core::limits::NUMBERS_SINCE_S * 1000;
    for (query, expected) in [
        ("prefix=db", &["db1", "db2"][..]),
        ("owner=w1", &["db1", "web"]),
        ("owner=w1*&prefix=db", &["db1", "db2"]),
        ("limit=1", &["db1"]),
        (
            &format!("since_ms={now}&until_ms={}", now + 1),
            &["db1", "db2", "web"],
        ),
        (&format!("since_ms={}", now + 1), &[]),
        (&format!("until_ms={now}"), &[]),
    ] {
        let page = node.get(&format!("/v1/history?{query}")).await.success(200);
        let locks = page["events"].as_array().unwrap().iter();
        assert_eq!(
            locks
                .map(|it| it["lock"].as_str().unwrap())
                .collect::<Vec<_>>(),
            expected,
            "{query}"
        );
    }

    node.stop().await;
}

#[tokio::test]
async fn search_of_a_long_history_takes_one_request() {
    let node = Node::alone().await;
    let session = node.session("busy").await;
    for part in 0..33 {
        let locks = (0..128).map(|nth| format!(r#"{{"lock":"busy/{part}/{nth}"}}"#));
        let locks = locks.collect::<Vec<_>>().join(",");
        let body = format!(r#"{{"session":"{session}","locks":[{locks}]}}"#);
        node.post("/v1/acquire", &body).await.success(200);
    }
    node.hold("quiet").await;
    let page = node.get("/v1/history?prefix=q").await.success(200);
    assert_eq!(page["events"][0]["lock"], "quiet");
    assert!(page.get("next").is_none());

    let reason = r#"{"reason":"test"}"#;
    node.post("/v1/locks/busy%2F7%2F7/break", reason)
        .await
        .success(200);
    let (session, fence) = node.hold("released").await;
    node.release("released", &session, fence).await.success(200);
    let page = node.get("/v1/history?lost=true").await.success(200);
    assert_eq!(page["events"].as_array().unwrap().len(), 1, "{page}");
    assert_eq!(page["events"][0]["lock"], "busy/7/7");
    node.stop().await;
}

#[tokio::test]
async fn unused_lock_has_an_empty_history() {
    let node = Node::alone().await;
    let page = node.get("/v1/locks/never/history").await.success(200);
    assert_eq!(page["events"].as_array().unwrap().len(), 0);
    node.stop().await;
}

#[tokio::test]
async fn invalid_parameters_of_the_history_are_rejected() {
    let node = Node::alone().await;
    for wrong in ["limit=0", "limit=1001", "after=x", "colour=red"] {
        let refused = node.get(&format!("/v1/locks/n/history?{wrong}")).await;
        refused.problem(422, "invalid");
    }
    node.stop().await;
}
