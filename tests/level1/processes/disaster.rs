//! Disaster recovery after most of a cluster is lost: from a surviving node, or from a backup.

use std::fs;
use std::net::TcpListener;
use std::process::Output;
use std::time::Duration;

use jepsen_lite::{Cluster, wait_for};

use crate::support::calls::Caller;
use crate::support::{lockring_command, one_node, three_nodes, three_nodes_with_fast_elections};

fn lockring(arguments: &[&str]) -> Output {
    let mut command = lockring_command();
    command.args(arguments).output().unwrap()
}

fn succeeds(arguments: &[&str]) -> String {
    let output = lockring(arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Restarts the only surviving node of a cluster, and re-adds the other nodes without their old
/// data.
async fn add_other_nodes(cluster: &mut Cluster, survivor: u64) {
    cluster.restart(survivor).unwrap();
    cluster.wait_ready(survivor).await.unwrap();
    for id in cluster.others(survivor) {
        cluster.wipe(id).unwrap();
        cluster.restart(id).unwrap();
        let remaining = cluster.api(survivor);
        let added = cluster.api(id);
        let peer = cluster.peer(id).to_owned();
        let add = async || {
            let endpoint = ["--endpoints", remaining.url()];
            let id = id.to_string();
            let add = ["cluster", "add", &id, added.url(), &peer];
            let output = lockring(&[&add[..], &endpoint].concat());
            // The new node may not be listening yet.
            output.status.success().then_some(())
        };
        let within = Duration::from_secs(60);
        wait_for("a node to be added", within, add).await.unwrap();
        cluster.wait_ready(id).await.unwrap();
    }
}

#[tokio::test]
async fn remaining_node_continues_after_recover() {
    let mut cluster = three_nodes_with_fast_elections().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    let held = caller.acquire(&session, "held", 0).await;
    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();

    // The status reports the problem, and a membership change fails immediately instead of waiting.
    let url = cluster.api(1).url().to_owned();
    let status = async || {
        let status = lockring(&["cluster", "status", "--endpoints", &url]);
        assert_eq!(status.status.code(), Some(5), "{status:?}");
        let output = [status.stdout, status.stderr].concat();
        let output = String::from_utf8(output).unwrap();
        output.contains("only 1 of 3 voters").then_some(output)
    };
    let status = wait_for("the lost quorum", Duration::from_secs(60), status).await;
    let status = status.unwrap();
    assert!(status.contains("down for"), "{status}");
    assert!(status.contains("lockring recover"), "{status}");
    assert!(status.contains("no leader"), "{status}");
    let replaced = lockring(&["cluster", "replace", "2", "--endpoints", &url]);
    assert_eq!(replaced.status.code(), Some(5), "{replaced:?}");

    let data = cluster.data_dir(1).display().to_string();
    let running = lockring(&["recover", "--data-dir", &data, "--yes"]);
    let error = String::from_utf8(running.stderr).unwrap();
    assert!(error.contains("in use by process"), "{error}");
    cluster.kill(1).unwrap();
    let unconfirmed = lockring(&["recover", "--data-dir", &data]);
    assert_eq!(unconfirmed.status.code(), Some(2), "{unconfirmed:?}");
    // Like a proxy in front of a lost node, this listener accepts connections but never responds.
    let proxy = TcpListener::bind(cluster.peer(2)).unwrap();
    let recovered = succeeds(&["recover", "--data-dir", &data, "--yes"]);
    drop(proxy);
    assert!(recovered.contains("1 locks, 1 sessions"), "{recovered}");
    // The recovery has emptied node 1's log, so the time of its last entry is unknown.
    let again = lockring(&["recover", "--data-dir", &data]);
    let again = String::from_utf8(again.stdout).unwrap();
    assert!(again.contains("newest entry: time unknown"), "{again}");

    // The lost nodes come back with their old data. Together they would be a majority of the old
    // cluster, so they must exit when they reach node 1.
    cluster.restart(1).unwrap();
    cluster.wait_ready(1).await.unwrap();
    cluster.restart(2).unwrap();
    cluster.restart(3).unwrap();
    for id in [2, 3] {
        let exit = cluster.wait_exit(id, Duration::from_secs(60)).await;
        assert_eq!(exit.unwrap().code(), Some(1));
        let log = cluster.log_tail(id);
        assert!(log.contains("recovered or restored without node"), "{log}");
    }
    cluster.kill(1).unwrap();

    add_other_nodes(&mut cluster, 1).await;
    // The lock is still held. Many fencing tokens are skipped, because the lost nodes may have
    // issued tokens that node 1 did not store.
    assert_eq!(caller.held_fence("held").await, Some(held.fence));
    caller.release(&held).await;
    let next = caller.acquire(&session, "held", 0).await;
    assert!(next.fence > held.fence + 100_000, "{next:?}");
    // The added nodes have replicated the data.
    cluster.kill(1).unwrap();
    assert_eq!(caller.held_fence("held").await, Some(next.fence));
}

#[tokio::test]
async fn recovered_node_can_have_new_addresses() {
    let mut cluster = three_nodes().await;
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    let data = cluster.data_dir(1).display().to_string();
    let recover = ["recover", "--data-dir", &data, "--yes"];
    let api = "http://new.example:7420";
    let peer = "new.example:7421";
    let invalid = lockring(&[&recover[..], &["--api", peer]].concat());
    assert_eq!(invalid.status.code(), Some(2), "{invalid:?}");
    succeeds(&[&recover[..], &["--api", api, "--peer", peer]].concat());
    cluster.restart(1).unwrap();
    cluster.wait_ready(1).await.unwrap();
    let status = succeeds(&["cluster", "status", "--endpoints", cluster.api(1).url()]);
    assert!(status.contains(&format!("{api}  {peer}")), "{status}");
}

#[tokio::test]
async fn cluster_is_restored_from_a_backup() {
    for keep_sessions in [true, false] {
        let mut cluster = three_nodes().await;
        let caller = Caller::of(&cluster);
        let session = caller.open("holder").await;
        let held = caller.acquire(&session, "held", 0).await;
        let backup = cluster.dir().join("backup").display().to_string();
        let url = cluster.endpoints().join(",");
        let lease = format!("--lock held --session {session} --fence {}", held.fence);
        let save = format!("checkpoint save offset-7 {lease} --endpoints {url}");
        succeeds(&save.split(' ').collect::<Vec<_>>());
        let saved = succeeds(&["backup", "--output", &backup, "--endpoints", &url]);
        assert!(saved.contains("1 locks and 1 sessions"), "{saved}");
        let later = caller.acquire(&session, "later", 0).await;

        for id in cluster.ids() {
            cluster.kill(id).unwrap();
        }
        let config = cluster.config_path(1).display().to_string();
        // The same address under a different host name, to test `--peer`.
        let peer = cluster.peer(1).replace("127.0.0.1", "localhost");
        let mut restore = vec!["restore", &backup, "--config", &config, "--peer", &peer];
        restore.extend((!keep_sessions).then_some("--end-sessions"));
        // The data directory must be empty.
        let refused = lockring(&restore);
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        cluster.wipe(1).unwrap();
        succeeds(&restore);
        add_other_nodes(&mut cluster, 1).await;

        let status = succeeds(&["cluster", "status", "--endpoints", cluster.api(1).url()]);
        assert!(status.contains(&peer), "{status}");
        assert!(status.contains(env!("CARGO_PKG_VERSION")), "{status}");
        let fence = keep_sessions.then_some(held.fence);
        assert_eq!(caller.held_fence("held").await, fence);
        assert_eq!(caller.held_fence("later").await, None);
        let checkpoint = caller.get("/v1/locks/held/checkpoint").await;
        assert_eq!(checkpoint["text"], "offset-7");
        if !keep_sessions {
            // Only the restored node's history contains this event.
            let restored = Caller::of_nodes(&cluster, [1]);
            let events = restored.get("/v1/locks/held/history").await["events"].to_string();
            assert!(events.contains("restored from the backup"), "{events}");
        }
        let session = caller.open("next").await;
        let next = caller.acquire(&session, "next", 0).await;
        assert!(next.fence > later.fence, "{next:?}");
    }
}

#[tokio::test]
async fn backup_is_not_replaced_after_the_cluster_has_lost_its_data() {
    let mut cluster = three_nodes().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    caller.acquire(&session, "held", 0).await;
    let path = cluster.dir().join("backup").display().to_string();
    let url = cluster.endpoints().join(",");
    let backup = ["backup", "--output", &path, "--endpoints", &url];
    succeeds(&backup);
    // A new backup of the same cluster replaces the old one.
    succeeds(&backup);
    let saved = fs::read(&path).unwrap();

    // All nodes lose their data, and an operator creates a new cluster.
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
        cluster.wipe(id).unwrap();
    }
    for id in cluster.ids() {
        cluster.restart(id).unwrap();
    }
    cluster.api(1).init().await.unwrap();
    cluster.wait_all_ready().await.unwrap();
    let refused = lockring(&backup);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(error.contains("cannot replace"), "{error}");
    assert_eq!(fs::read(&path).unwrap(), saved);
}

#[tokio::test]
async fn running_cluster_is_not_replaced_by_a_new_one() {
    let mut cluster = three_nodes().await;
    let backup = cluster.dir().join("backup").display().to_string();
    let url = cluster.endpoints().join(",");
    succeeds(&["backup", "--output", &backup, "--endpoints", &url]);
    cluster.kill(1).unwrap();
    let data = cluster.data_dir(1).display().to_string();
    let recovered = lockring(&["recover", "--data-dir", &data, "--yes"]);
    cluster.wipe(1).unwrap();
    let config = cluster.config_path(1).display().to_string();
    let restored = lockring(&["restore", &backup, "--config", &config]);
    for refused in [recovered, restored] {
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        let error = String::from_utf8(refused.stderr).unwrap();
        assert!(error.contains("node 2 is running"), "{error}");
        assert!(error.contains("lockring cluster replace 1"), "{error}");
    }

    // The backup can be tested at other addresses.
    let trial = ["restore", &backup, "--config", &config, "--trial"];
    let refused = lockring(&trial);
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(
        error.contains("must not reuse the original cluster's addresses"),
        "{error}"
    );
    let other = ["--api", "http://127.0.0.1:1", "--peer", "127.0.0.1:2"];
    succeeds(&[&trial[..], &other].concat());
}

#[tokio::test]
async fn corrupt_backup_is_rejected() {
    let mut cluster = one_node().await;
    let backup = cluster.dir().join("backup");
    let path = backup.display().to_string();
    let url = cluster.endpoints().join(",");
    succeeds(&["backup", "--output", &path, "--endpoints", &url]);
    cluster.kill(1).unwrap();
    cluster.wipe(1).unwrap();
    let config = cluster.config_path(1).display().to_string();
    let whole = fs::read(&backup).unwrap();
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    for damaged in [&whole[..whole.len() - 1], &flipped, b"no backup"] {
        fs::write(&backup, damaged).unwrap();
        let restored = lockring(&["restore", &path, "--config", &config]);
        assert_eq!(restored.status.code(), Some(1), "{restored:?}");
        let error = String::from_utf8(restored.stderr).unwrap();
        assert!(error.contains("cannot read the backup"), "{error}");
    }
}
