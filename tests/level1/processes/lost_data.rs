//! Nodes with an incomplete or copied data directory, or with a new address.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use jepsen_lite::{Cluster, isolated_command, wait_for};

use crate::support::calls::Caller;
use crate::support::{lockring_command, one_node, three_nodes};

/// Starts a node that must reject its data directory, and returns its log.
async fn rejected(cluster: &mut Cluster, id: u64) -> String {
    cluster.restart(id).unwrap();
    let exit = cluster.wait_exit(id, Duration::from_secs(60)).await;
    assert_eq!(exit.unwrap().code(), Some(1));
    cluster.log_tail(id)
}

#[tokio::test]
async fn node_without_its_log_does_not_start() {
    let mut cluster = three_nodes().await;
    cluster.kill(3).unwrap();
    let wal = cluster.data_dir(3).join("wal");
    fs::rename(&wal, cluster.dir().join("unmounted")).unwrap();
    let log = rejected(&mut cluster, 3).await;
    assert!(log.contains("the Raft log is missing"), "{log}");
    assert!(log.contains("`lockring cluster replace 3`"), "{log}");
    // An empty mount point is not a log either.
    fs::create_dir(&wal).unwrap();
    let log = rejected(&mut cluster, 3).await;
    assert!(log.contains("the Raft log is missing"), "{log}");

    fs::remove_dir(&wal).unwrap();
    fs::rename(cluster.dir().join("unmounted"), &wal).unwrap();
    cluster.restart(3).unwrap();
    cluster.wait_ready(3).await.unwrap();
}

/// Regression test: all nodes stopped at their next rollover, and did not start again.
#[tokio::test]
async fn running_node_recreates_its_deleted_marker() {
    let mut cluster = one_node().await;
    let wal = cluster.data_dir(1).join("wal");
    let marker = async || {
        let mut files = fs::read_dir(&wal).unwrap().map(Result::unwrap);
        files.find(|file| file.file_name().to_string_lossy().starts_with("newest-"))
    };
    fs::remove_file(marker().await.unwrap().path()).unwrap();
    let recreated = wait_for("a new marker", Duration::from_secs(60), marker).await;
    recreated.unwrap();

    cluster.kill(1).unwrap();
    cluster.restart(1).unwrap();
    cluster.wait_ready(1).await.unwrap();
}

#[tokio::test]
async fn node_reports_a_deleted_segment() {
    let mut cluster = one_node().await;
    for file in fs::read_dir(cluster.data_dir(1).join("wal")).unwrap() {
        fs::remove_file(file.unwrap().path()).unwrap();
    }
    cluster.terminate(1).await.unwrap();
    let log = cluster.log_tail(1);
    assert!(log.contains("a WAL segment was deleted"), "{log}");
}

#[tokio::test]
async fn node_recreates_its_deleted_identity_file_before_it_stops() {
    let mut cluster = one_node().await;
    fs::remove_file(cluster.data_dir(1).join("identity")).unwrap();
    cluster.terminate(1).await.unwrap();
    cluster.restart(1).unwrap();
    cluster.wait_ready(1).await.unwrap();
}

#[tokio::test]
async fn copied_data_directory_is_rejected() {
    let mut cluster = three_nodes().await;
    cluster.kill(3).unwrap();
    let data = cluster.data_dir(3);
    let copy = cluster.dir().join("copy");
    let copied = isolated_command("cp")
        .arg("-a")
        .args([&data, &copy])
        .status();
    assert!(copied.unwrap().success());
    cluster.restart(3).unwrap();
    cluster.wait_ready(3).await.unwrap();
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    caller.acquire(&session, "held", 0).await;

    cluster.kill(3).unwrap();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&copy, &data).unwrap();
    let log = rejected(&mut cluster, 3).await;
    assert!(log.contains("it is a copy"), "{log}");
    assert!(log.contains("--adopt-data"), "{log}");
}

#[tokio::test]
async fn copy_that_is_written_over_the_data_directory_is_rejected() {
    let mut cluster = three_nodes().await;
    cluster.kill(3).unwrap();
    let data = cluster.data_dir(3);
    let copy = cluster.dir().join("copy");
    let run = |from: &Path, to: &Path| {
        let copied = isolated_command("cp").arg("-rf").args([from, to]).status();
        assert!(copied.unwrap().success());
    };
    run(&data, &copy);
    cluster.restart(3).unwrap();
    cluster.wait_ready(3).await.unwrap();
    cluster.kill(3).unwrap();
    run(&copy.join("."), &data);
    // As if the node had run for some minutes before.
    let identity = fs::File::open(data.join("identity")).unwrap();
    let later = SystemTime::now() + Duration::from_secs(300);
    identity.set_modified(later).unwrap();
    let log = rejected(&mut cluster, 3).await;
    assert!(log.contains("it is a copy"), "{log}");
}

#[tokio::test]
async fn node_can_get_another_address() {
    let mut cluster = three_nodes().await;
    cluster.terminate(3).await.unwrap();
    let old = cluster.peer(3).to_owned();
    // This address also belongs to this machine.
    let new = old.replace("127.0.0.1", "127.0.0.2");
    let path = cluster.config_path(3);
    let config = fs::read_to_string(&path).unwrap();
    let listen = |address: &str| format!("peer_listen = {address:?}");
    let moved = config.replace(&listen(&old), &listen(&new));
    assert_ne!(moved, config);
    fs::write(&path, moved).unwrap();
    cluster.restart(3).unwrap();

    // It reaches the others, but a rolling restart must not go on before they reach it.
    let is_unready = async || {
        let answer = cluster.api(3).get("/readyz").await.ok()?;
        assert_eq!(answer.status, 503);
        Some(())
    };
    for _ in 0..3 {
        let answered = wait_for("an answer", Duration::from_secs(30), &is_unready);
        answered.await.unwrap();
    }

    let replace = async || {
        let replaced = lockring_command()
            .args(["cluster", "replace", "3", "--peer", &new, "--endpoints"])
            .arg(cluster.api(1).url())
            .output()
            .unwrap();
        let output = String::from_utf8_lossy(&replaced.stdout).into_owned();
        // The node may not listen yet.
        replaced.status.success().then_some(output)
    };
    let output = wait_for("the new address", Duration::from_secs(30), replace).await;
    let output = output.unwrap();
    assert!(output.contains(&new) && !output.contains(&old), "{output}");

    // The cluster now continues with this node and one of the others.
    cluster.wait_ready(3).await.unwrap();
    cluster.kill(2).unwrap();
    let caller = Caller::of_nodes(&cluster, [1, 3]);
    let session = caller.open("holder").await;
    caller.acquire(&session, "held", 0).await;
}
