//! A node loses its data directory, and nodes join and leave.
//!
//! If a node kept its identity after losing its data, it would be a voter that has lost its vote
//! and its log, and two leaders could be elected. Such a node is therefore rejected, and must
//! rejoin as a new node.

use std::time::Duration;

use jepsen_lite::{Api, ApiResponse, Cluster, wait_for};
use serde_json::{Value, json};

use crate::support::calls::{Caller, despite_elections};
use crate::support::{cluster_options, lockring_command, one_node, three_nodes};

#[tokio::test]
async fn node_without_its_directory_is_rejected_until_it_is_replaced() {
    let mut cluster = three_nodes().await;
    let leader = cluster.leader().await.unwrap();
    let lost = cluster.others(leader)[0];
    let caller = Caller::of_nodes(&cluster, cluster.others(lost));
    let session = caller.open("holder").await;
    let held = caller.acquire(&session, "held", 0).await;

    cluster.kill(lost).unwrap();
    cluster.wipe(lost).unwrap();
    cluster.restart(lost).unwrap();
    let api = cluster.api(lost);
    let refusal = first_response(&api).await;
    assert_eq!(refusal.status, 503, "{}", refusal.body);
    wait_detail(&api, &format!("lockring cluster replace {lost}")).await;
    // The node must not serve requests for locks either.
    let response = api.get("/v1/locks/held").await.unwrap();
    assert_eq!(response.status, 503, "{}", response.body);

    // An operator's list of endpoints may include the rejected node.
    let endpoints = [api.url(), cluster.api(leader).url()].join(",");
    let replace = lockring_command()
        .args(["cluster", "replace", &lost.to_string(), "--endpoints"])
        .arg(endpoints)
        .output()
        .unwrap();
    assert!(replace.status.success(), "{replace:?}");
    cluster.wait_ready(lost).await.unwrap();
    let seen = despite_elections(async || api.get("/v1/locks/held").await).await;
    let seen = seen.expect(200).unwrap();
    assert_eq!(seen["holders"][0]["fence"].as_u64(), Some(held.fence));

    // The node is a voter again: it is needed for a majority once the leader has been killed.
    cluster.kill(leader).unwrap();
    let survivors = Caller::of_nodes(&cluster, cluster.others(leader));
    survivors.release(&held).await;
}

#[tokio::test]
async fn cluster_that_began_with_one_node_is_not_created_again() {
    let mut cluster = one_node().await;
    for _ in 0..2 {
        let id = cluster.start_another().unwrap();
        let api = cluster.api(id);
        first_response(&api).await;
        let node = json!({"id": id, "api": api.url(), "peer": cluster.peer(id)});
        join(&cluster.api(1), node).await;
        cluster.wait_ready(id).await.unwrap();
    }
    let others = Caller::of_nodes(&cluster, [2, 3]);
    let session = others.open("holder").await;
    let held = others.acquire(&session, "held", 0).await;

    // `members` in node 1's configuration lists only node 1, so the configuration does not show
    // that the cluster has other nodes.
    cluster.kill(1).unwrap();
    cluster.wipe(1).unwrap();
    cluster.restart(1).unwrap();
    let api = cluster.api(1);
    first_response(&api).await;
    for single in [true, false] {
        let mut init = lockring_command();
        init.args(["cluster", "init", "--endpoints", api.url()]);
        let init = init.args(single.then_some("--single")).output().unwrap();
        let error = String::from_utf8(init.stderr).unwrap();
        assert!(!init.status.success(), "{error}");
        assert!(error.contains("lockring cluster replace"), "{error}");
    }
    let lock = api.post("/v1/locks/held/acquire", json!({})).await.unwrap();
    assert_eq!(lock.status, 503, "{}", lock.body);
    wait_detail(&api, "lockring cluster replace 1").await;
    assert_eq!(others.held_fence("held").await, Some(held.fence));
}

#[tokio::test]
async fn fourth_node_joins_and_another_leaves() {
    let mut cluster = three_nodes().await;
    let fourth = cluster.start_another().unwrap();
    let leader = cluster.leader_among(&[1, 2, 3]).await.unwrap();
    let api = cluster.api(fourth);
    let caller = Caller::of_nodes(&cluster, [1, 2, 3]);
    // The node is running, and waits until it is added.
    let waiting = first_response(&api).await;
    assert_eq!(waiting.status, 503, "{}", waiting.body);
    let node = json!({"id": fourth, "api": api.url(), "peer": cluster.peer(fourth)});
    join(&cluster.api(leader), node).await;
    cluster.wait_ready(fourth).await.unwrap();
    let session = caller.open("holder").await;
    let held = caller.acquire(&session, "held", 0).await;
    let seen = despite_elections(async || api.get("/v1/locks/held").await).await;
    let seen = seen.expect(200).unwrap();
    assert_eq!(seen["holders"][0]["fence"].as_u64(), Some(held.fence));

    let leaving = cluster.others(leader)[0];
    let path = format!("/v1/cluster/nodes/{leaving}");
    let at_leader = cluster.api(leader);
    let removed = cluster.api(leaving).delete(&path).await.unwrap();
    if removed.status == 200 {
        // Regression test: the removed node listed itself, and reported no leader.
        assert_eq!(removed.body["nodes"].as_array().unwrap().len(), 3);
        assert!(removed.body["leader"].is_u64(), "{}", removed.body);
    } else {
        // An election has interrupted the first attempt, which may have removed the node.
        let removed = despite_elections(async || at_leader.delete(&path).await).await;
        assert!(matches!(removed.status, 200 | 404), "{}", removed.body);
    }
    let has_left = async || {
        let status = at_leader.get("/v1/cluster").await.ok()?;
        let nodes = status.body["nodes"].as_array()?;
        nodes.iter().all(|node| node["id"] != leaving).then_some(())
    };
    wait_for("the removal", Duration::from_secs(30), has_left)
        .await
        .unwrap();
    caller.release(&held).await;

    // Regression test: the command believed the removed node, which may still list itself.
    let removed = cluster.api(leaving);
    let endpoints = [removed.url(), at_leader.url()].join(",");
    let add = async || {
        let mut add = lockring_command();
        add.args(["cluster", "add", &leaving.to_string(), removed.url()])
            .args([cluster.peer(leaving), "--endpoints", &endpoints]);
        let output = add.output().unwrap();
        // Code 5 means that an election is in progress.
        (output.status.code() != Some(5)).then_some(output)
    };
    let added = wait_for("a result", Duration::from_secs(60), add).await;
    let added = added.unwrap();
    assert!(added.status.success(), "{added:?}");
}

/// Adds a node to the cluster.
async fn join(at: &Api, node: Value) {
    let request = async || at.post("/v1/cluster/nodes", node.clone()).await;
    despite_elections(request).await.expect(200).unwrap();
}

/// Waits until the `/readyz` response contains `words`. This can take a moment, because the node
/// first has to query the other nodes.
async fn wait_detail(api: &Api, words: &str) {
    let contains = async || {
        let answer = api.get("/readyz").await.ok()?;
        let detail = answer.body["detail"].as_str()?;
        detail.contains(words).then_some(())
    };
    wait_for(words, Duration::from_secs(30), contains)
        .await
        .unwrap();
}

/// Returns a node's first response to the readiness check.
async fn first_response(api: &Api) -> ApiResponse {
    let response = async || api.get("/readyz").await.ok();
    let within = Duration::from_secs(30);
    wait_for("a response of the node", within, response)
        .await
        .unwrap()
}

/// Starts three nodes with a secret, and with additional settings in `[cluster]`.
async fn with_secret(settings: &str) -> Cluster {
    let mut options = cluster_options(3);
    options.cluster = format!("secret = 'sixteen letters!'\n{settings}");
    Cluster::start(options).await.unwrap()
}

fn lose_disk(cluster: &mut Cluster, id: u64) {
    cluster.kill(id).unwrap();
    cluster.wipe(id).unwrap();
    cluster.restart(id).unwrap();
}

#[tokio::test]
async fn cluster_with_a_secret_takes_back_empty_members() {
    let mut cluster = with_secret("").await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    let held = caller.acquire(&session, "held", 0).await;
    for id in 1..=3 {
        lose_disk(&mut cluster, id);
        cluster.wait_ready(id).await.unwrap();
    }
    assert_eq!(caller.held_fence("held").await, Some(held.fence));
    let is_audited = |id| cluster.log_tail(id).contains("auto_replace\"");
    assert!((1..=3).any(is_audited), "{}", cluster.log_tail(1));
}

#[tokio::test]
async fn empty_member_stays_out_if_auto_replace_is_off_or_the_secret_is_optional() {
    for settings in ["auto_replace = false", "previous_secret = ''"] {
        let mut cluster = with_secret(settings).await;
        lose_disk(&mut cluster, 3);
        wait_detail(&cluster.api(3), "lockring cluster replace 3").await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let answer = first_response(&cluster.api(3)).await;
        assert_eq!(answer.status, 503, "{settings}");
    }
}

#[tokio::test]
async fn add_waits_for_a_member_instead_of_believing_an_empty_node() {
    let mut cluster = one_node().await;
    let id = cluster.start_another().unwrap();
    let member = cluster.api(1);
    let new = cluster.api(id);
    first_response(&new).await;
    cluster.kill(1).unwrap();
    let mut add = lockring_command()
        .args(["cluster", "add", "2", new.url(), cluster.peer(id)])
        .env("LOCKRING_ENDPOINTS", [new.url(), member.url()].join(","))
        .spawn()
        .unwrap();
    // This is longer than the CLI's call timeout of 10 s.
    tokio::time::sleep(Duration::from_secs(12)).await;
    cluster.restart(1).unwrap();
    assert!(add.wait().unwrap().success());
}
