//! A client learns nothing about the keys that it may not read.

use jepsen_lite::wait_for;

use super::commands::{connect_with, raw};
use crate::support::redis::{Nodes, TIMEOUT, send, token};

/// Regression test: the `SCAN` cursor revealed the names of unreadable keys, and a semaphore's
/// channel delivered one message per permit.
#[tokio::test]
async fn replies_do_not_depend_on_foreign_keys() {
    let rules = ["own/*", "secret", "redisson_sc:*"];
    let rules = rules.map(|locks| format!("{{ locks = '{locks}', allow = ['lock'] }}"));
    let spy = token("spy", &format!("rules = [{}]", rules.join(",")));
    let nodes = Nodes::one_with(&(spy + &token("team", "permissions = ['lock']"))).await;
    let mut team = connect_with("team", nodes.port(1)).await;
    for line in ["SET own/a t", "PUBLISH redisson_sc:{secret/a} 1"] {
        send(&mut team, line).await.unwrap();
    }
    let requests = "AUTH spy, SCAN 0 MATCH secret* COUNT 1, SCAN 0 MATCH secret/a* COUNT 1, \
        SCAN 0 COUNT 2, SCAN 0 COUNT 2 TYPE string, KEYS *, DBSIZE, GET secret/a, \
        BLPOP own/b secret/a 0.01, SUBSCRIBE redisson_sc:{secret/a}, QUIT, ";
    let requests = requests.replace(", ", "\r\n");
    let ask = async || raw(nodes.port(1), requests.as_bytes()).await;
    let has_message = async || Some(ask().await).filter(|replies| replies.contains("message"));
    let before = wait_for("the message", TIMEOUT, has_message).await.unwrap();
    assert_eq!(before.matches("own/a").count(), 3, "{before}");

    send(&mut team, "MSET a t secret/a 3 secret/b t")
        .await
        .unwrap();
    assert_eq!(ask().await, before);
    // Any access token may subscribe to the Sentinel channels, so clients may not publish to them.
    let error = send(&mut team, "PUBLISH sentinel secret/a").await;
    assert_eq!(error.unwrap_err().code(), Some("NOPERM"));
}
