//! Rings over HTTP.

use lockring_client::{Client, MemberName};
use lockring_core::limits;
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::time::timeout;

use super::node::Node;
use super::raw::TIMEOUT;
use super::stream::Stream;
use crate::support::clock::ignore_pauses;
use crate::support::lockring_command;

const RING: &str = "/v1/rings/cache";

/// Adds a member to the ring. Returns its session.
async fn join(node: &Node, member: &str, weight: u64) -> String {
    let session = node.session(member).await;
    let body = json!({
        "session": session, "weight": weight, "addresses": { "resp": "127.0.0.1:1" },
    });
    let path = format!("{RING}/members/{member}");
    let joined = node.call("PUT", &path, &body.to_string()).await;
    joined.success(200);
    session
}

async fn close(node: &Node, session: &str) {
    let path = format!("/v1/sessions/{session}");
    node.call("DELETE", &path, "").await.success(200);
}

/// Releases, takes and confirms slots on behalf of these members until no slots are migrating.
/// Returns the ring.
async fn settle(node: &Node, members: &[(&str, &str)]) -> Value {
    loop {
        let ring = node.get(RING).await.success(200);
        let moving = ring["table"]["moving"].as_array().unwrap();
        let rows = ring["members"].as_array().unwrap();
        if moving.is_empty() && rows.iter().all(|row| row["loading"] == false) {
            return ring;
        }

        for (member, session) in members {
            for (side, change) in [("from", "release"), ("to", "take")] {
                let rows = moving.iter().filter(|row| row[side] == *member);
                let ranges = rows.map(|row| json!([row["first"], row["last"]]));
                let ranges: Vec<Value> = ranges.collect();
                let epoch = &ring["table"]["epoch"];
                let body = json!({ "session": session, "epoch": epoch, "ranges": ranges });
                let path = format!("{RING}/members/{member}/{change}");
                if !ranges.is_empty() {
                    node.post(&path, &body.to_string()).await.success(200);
                }
            }
        }

        let ring = node.get(RING).await.success(200);
        for (name, session) in members {
            let body = json!({ "session": session, "epoch": ring["table"]["epoch"] });
            let path = format!("{RING}/members/{name}/confirm");
            // A member that was drained may have left.
            node.post(&path, &body.to_string()).await;
        }
    }
}

fn member<'a>(ring: &'a Value, name: &str) -> &'a Value {
    let mut members = ring["members"].as_array().unwrap().iter();
    members.find(|row| row["member"] == *name).unwrap()
}

#[tokio::test]
async fn ring_exists_while_it_has_members() {
    let node = Node::alone().await;
    let empty = node.get(RING).await.success(200);
    assert_eq!(empty["members"], json!([]));

    let a = join(&node, "a", 16).await;
    let b = join(&node, "b", 1).await;
    let seen = settle(&node, &[("a", &a), ("b", &b)]).await;
    let slots = |name| member(&seen, name)["slots"].as_u64().unwrap();
    assert_eq!(slots("a") + slots("b"), 16_384);
    // A seventeenth of all slots would be 964.
    assert!((700..1_300).contains(&slots("b")), "{}", slots("b"));
    assert_eq!(member(&seen, "b")["state"], "active");
    assert_eq!(member(&seen, "b")["session"], b[..8]);
    assert_eq!(member(&seen, "b")["weight"], 1);
    assert_eq!(member(&seen, "b")["addresses"]["resp"], "127.0.0.1:1");
    let epoch = &seen["table"]["epoch"];
    let list = node.get("/v1/rings").await.success(200);
    assert_eq!(list["rings"], json!([{ "ring": "cache", "epoch": epoch }]));

    // When a member closes its session, the other members can take over its slots.
    close(&node, &b).await;
    let seen = settle(&node, &[("a", &a)]).await;
    assert_eq!(seen["table"]["ranges"], json!([[0, 16_383, "a"]]));
    assert_eq!(seen["members"].as_array().unwrap().len(), 1);
    close(&node, &a).await;
    let list = node.get("/v1/rings").await.success(200);
    assert_eq!(list["rings"], json!([]));

    // When the ring has members again, its epoch continues to increase from the previous value.
    let last = seen["table"]["epoch"].as_u64();
    join(&node, "c", 1).await;
    let seen = node.get(RING).await.success(200);
    assert!(seen["table"]["epoch"].as_u64() > last, "{last:?}");
    node.stop().await;
}

#[tokio::test]
async fn lookup_names_the_member_that_serves_the_key_and_the_next_one() {
    let node = Node::alone().await;
    let a = join(&node, "a", 1).await;
    // SHA-1("abc") starts with a9 99.
    let slot = 0xa999 >> 2;
    let path = format!("{RING}/lookup?key=abc");
    let found = node.get(&path).await.success(200);
    assert_eq!(found, json!({ "slot": slot, "member": null, "next": "a" }));
    settle(&node, &[("a", &a)]).await;
    let found = node.get(&path).await.success(200);
    assert_eq!(found, json!({ "slot": slot, "member": "a" }));
    node.stop().await;
}

#[tokio::test]
async fn drained_member_leaves_when_it_has_released_its_slots() {
    let node = Node::alone().await;
    let a = join(&node, "a", 16).await;
    let b = join(&node, "b", 1).await;
    settle(&node, &[("a", &a), ("b", &b)]).await;
    let path = format!("{RING}/members/b");
    let drained = node.post(&format!("{path}/drain"), "").await.success(200);
    let seen = node.get(RING).await.success(200);
    assert_eq!(member(&seen, "b")["state"], "draining");
    assert_eq!(seen["table"]["epoch"], drained["epoch"]);
    let seen = settle(&node, &[("a", &a), ("b", &b)]).await;
    assert_eq!(seen["members"].as_array().unwrap().len(), 1);
    assert_eq!(seen["table"]["ranges"], json!([[0, 16_383, "a"]]));
    node.stop().await;
}

#[tokio::test]
async fn late_drain_does_not_affect_a_member_that_has_joined_again() {
    let node = Node::alone().await;
    let before = join(&node, "a", 1).await;
    let path = format!("{RING}/members/a/drain");
    // A member without slots leaves immediately.
    let drained = node.keyed("POST", &path, "once", "").await.success(200);
    let list = node.get("/v1/rings").await.success(200);
    assert_eq!(list["rings"], json!([]));

    join(&node, "a", 1).await;
    let again = node.keyed("POST", &path, "once", "").await.success(200);
    assert_eq!(again, drained);
    let own = json!({ "session": before }).to_string();
    let late = node.post(&path, &own).await;
    late.problem(412, "fence_stale");
    let seen = node.get(RING).await.success(200);
    assert_eq!(member(&seen, "a")["state"], "active");
    node.stop().await;
}

#[tokio::test]
async fn member_is_lost_with_its_session_and_returns_with_a_new_one() {
    ignore_pauses();
    let node = Node::alone().await;
    let opened = node.post("/v1/sessions", r#"{"ttl_ms":3000}"#).await;
    let opened = opened.success(201);
    let session = opened["session"].as_str().unwrap();
    let join_with = json!({ "session": session }).to_string();
    let path = format!("{RING}/members/a");
    node.call("PUT", &path, &join_with).await.success(200);
    let before = settle(&node, &[("a", session)]).await;
    let mut watch = Stream::open(node.at, &format!("{RING}/watch"), "").await;
    let is_lost = |ring: &Value| ring["members"][0]["state"] == "lost";
    watch.until(|event| is_lost(&event.data)).await;
    let seen = node.get(RING).await.success(200);
    assert_eq!(member(&seen, "a")["slots"], 0);

    let session = join(&node, "a", 1).await;
    let seen = settle(&node, &[("a", &session)]).await;
    assert_eq!(member(&seen, "a")["slots"], 16_384);
    assert_eq!(member(&seen, "a")["session"], session[..8]);
    // The slots have a higher epoch than before.
    let epoch = |ring: &Value| ring["table"]["epochs"][0][2].as_u64();
    assert!(epoch(&seen) > epoch(&before), "{seen}");
    node.stop().await;
}

#[tokio::test]
async fn invalid_ring_requests_are_rejected() {
    let node = Node::alone().await;
    let a = join(&node, "a", 1).await;
    let b = join(&node, "b", 1).await;
    let join_as = async |member: &str, body: Value| {
        let path = format!("{RING}/members/{member}");
        node.call("PUT", &path, &body.to_string()).await
    };
    let taken = join_as("a", json!({ "session": b })).await;
    taken.problem(409, "held");
    let never = join_as("c", json!({ "session": "0".repeat(32) })).await;
    never.problem(410, "session_gone");
    let heavy = join_as("a", json!({ "session": a, "weight": 17 })).await;
    assert_eq!(heavy.problem(422, "invalid")["field"], "weight");

    for kind in ["take", "release"] {
        let change = async |member: &str, session: &str, range: Value| {
            let path = format!("{RING}/members/{member}/{kind}");
            let body = json!({ "session": session, "epoch": 9, "ranges": [range] });
            node.post(&path, &body.to_string()).await
        };
        let stranger = change("a", &b, json!([0, 9])).await;
        stranger.problem(412, "fence_stale");
        let unknown = change("x", &a, json!([0, 9])).await;
        unknown.problem(404, "not_found");
        let falling = change("a", &a, json!([9, 0])).await;
        assert_eq!(falling.problem(422, "invalid")["field"], "ranges");
    }
    let unknown = node.post(&format!("{RING}/members/x/drain"), "").await;
    unknown.problem(404, "not_found");
    for (path, field) in [("lookup", "key"), ("watch?after=x", "after")] {
        let problem = node.get(&format!("{RING}/{path}")).await;
        assert_eq!(problem.problem(422, "invalid")["field"], field, "{path}");
    }
    node.stop().await;
}

#[tokio::test]
async fn client_view_follows_the_ring() {
    let node = Node::alone().await;
    let a = join(&node, "a", 16).await;
    settle(&node, &[("a", &a)]).await;
    let client = Client::new([format!("http://{}", node.at)]).unwrap();
    let view = client.follow_ring("cache").await.unwrap();
    let first = view.snapshot();
    assert_eq!(first.locate(b"x").map(MemberName::as_str), Some("a"));
    assert_eq!(first.address("a", "resp"), Some("127.0.0.1:1"));

    // A change event contains only a delta, which the view applies to its table.
    let b = join(&node, "b", 1).await;
    let settled = settle(&node, &[("a", &a), ("b", &b)]).await;
    let epoch = settled["table"]["epoch"].as_u64().unwrap();
    let newest = timeout(TIMEOUT, view.newer_than(epoch - 1)).await;
    let newest = newest.expect("the change arrives");
    assert_eq!(newest.to_wire(), client.get_ring("cache").await.unwrap());
    let servers = (0..16_384).filter_map(|slot| newest.table.server(slot));
    let of_b = servers.filter(|server| server.as_str() == "b").count();
    assert_eq!(member(&settled, "b")["slots"], of_b);
    drop(view);
    node.stop().await;
}

#[tokio::test]
async fn resumed_watch_receives_the_newest_table() {
    let node = Node::alone().await;
    let a = join(&node, "a", 1).await;
    let seen = node.get(RING).await.success(200);
    let epoch = seen["table"]["epoch"].as_u64().unwrap();
    let old = format!("{RING}/watch?after={}", epoch - 1);
    let event = Stream::open(node.at, &old, "").await.next().await.unwrap();
    assert_eq!((&*event.event, &event.data), ("table", &seen));
    assert_eq!(event.id, Some(epoch.to_string()));

    // A client that already has the latest epoch waits for the next one. The header overrides
    // `after`.
    let header = format!("last-event-id: {epoch}\r\n");
    let path = format!("{RING}/watch?after=0");
    let mut stream = Stream::open(node.at, &path, &header).await;
    let b = join(&node, "b", 1).await;
    let event = stream.next().await.unwrap();
    assert_eq!(event.event, "table");
    assert_eq!(event.id, Some((epoch + 1).to_string()));

    // The stream continues if all members leave.
    close(&node, &a).await;
    close(&node, &b).await;
    let is_empty = |ring: &Value| ring["members"] == json!([]);
    let events = stream.until(|event| is_empty(&event.data)).await;
    assert!(events.iter().all(|event| event.event == "change"));
    node.stop().await;
}

/// Runs `lockring ring` against this node.
async fn lockring(node: &Node, arguments: &[&str]) -> String {
    let output = Command::from(lockring_command())
        .arg("ring")
        .args(arguments)
        .args(["--endpoints", &format!("http://{}", node.at)])
        .output();
    let output = output.await.unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn command_line_shows_a_ring_and_drains_its_members() {
    let node = Node::alone().await;
    let session = join(&node, "a", 1).await;
    settle(&node, &[("a", &session)]).await;
    let shown = lockring(&node, &["show", "cache"]).await;
    assert!(shown.contains("resp=127.0.0.1:1"), "{shown}");
    let found = lockring(&node, &["lookup", "cache", "abc"]).await;
    assert_eq!(found, "a\n");
    let list = lockring(&node, &["list", "--json"]).await;
    let list: Value = serde_json::from_str(&list).unwrap();
    assert_eq!(list["rings"][0]["ring"], "cache");

    let drained = lockring(&node, &["drain", "cache", "a"]).await;
    assert!(drained.starts_with("draining, ring epoch"), "{drained}");
    let shown = lockring(&node, &["show", "cache"]).await;
    let moving = "slots moving from a to no member";
    assert!(shown.contains(moving), "{shown}");
    close(&node, &session).await;
    let shown = lockring(&node, &["show", "cache"]).await;
    assert_eq!(shown, "ring cache has no members\n");
    node.stop().await;
}

#[tokio::test]
async fn number_of_members_is_limited() {
    let node = Node::alone().await;
    let opened = node.post("/v1/sessions", r#"{"ttl_ms":600000}"#).await;
    let body = json!({ "session": opened.success(201)["session"] }).to_string();
    for nth in 0..=limits::MEMBERS_PER_RING_MAX {
        let path = format!("{RING}/members/m{nth}");
        let joined = node.call("PUT", &path, &body).await;
        if nth < limits::MEMBERS_PER_RING_MAX {
            joined.success(200);
        } else {
            let refused = joined.problem(429, "limit");
            assert_eq!(refused["limit"], "members_per_ring");
            assert_eq!(refused["certainty"], "no_effect");
            assert!(refused["retry_after_ms"].is_u64());
        }
    }
    node.stop().await;
}
