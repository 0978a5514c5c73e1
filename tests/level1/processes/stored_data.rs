//! Every version can open the data and the backups of earlier versions.
//!
//! `tests/formats/` contains a directory for each version, with an archived data directory and a
//! backup. `UPDATE=1` writes these files for the current version.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use jepsen_lite::{Cluster, wait_for};
use serde_json::json;
use tokio::net::TcpSocket;

use crate::support::calls::Caller;
use crate::support::{lockring_command, one_node_with, snippets};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than another test keeps a port.
const PORT_TIMEOUT: Duration = Duration::from_secs(900);
/// Uses the features that the data of an earlier version does not have yet.
const USE_LEVEL_2: &str = "lockring exec --any held,free -- lockring checkpoint save upgraded
    lockring checkpoint show free | grep upgraded";

async fn start_node() -> Cluster {
    one_node_with("[snapshots]\nevery_entries = 10\n").await
}

/// Runs a shell command in a version's directory. `$data` is the node's data directory.
pub(super) fn run(cluster: &Cluster, folder: &Path, command: &str) {
    let ran = snippets::command(&cluster.endpoints())
        .args(["-euc", command])
        .env("data", cluster.data_dir(1))
        .env("config", cluster.config_path(1))
        .current_dir(folder)
        .output()
        .unwrap();
    assert!(ran.status.success(), "{command}: {ran:?}");
}

/// Occupies the ports of the node that wrote the files in `folder`, as soon as they are free.
///
/// `restore` and `recover` refuse to work if a node answers there, and the operating system can
/// assign these ports to any test's node. Call this function before you start your own.
pub(super) async fn occupy_old_ports(folder: &Path) -> Vec<TcpSocket> {
    let backup = fs::read(folder.join("backup")).unwrap();
    let addresses: BTreeSet<SocketAddr> = backup
        .windows("127.0.0.1:32768".len())
        .filter(|bytes| bytes.starts_with(b"127.0.0.1:"))
        .map(|bytes| str::from_utf8(bytes).unwrap().parse().unwrap())
        .collect();
    assert!(!addresses.is_empty(), "the backup names no address");

    let mut sockets = Vec::new();
    for address in addresses {
        let socket = TcpSocket::new_v4().unwrap();
        let what = format!("{address} to be free");
        let bind = async || socket.bind(address).ok();
        wait_for(&what, PORT_TIMEOUT, bind).await.unwrap();
        sockets.push(socket);
    }
    sockets
}

/// Writes the data directory and a backup of a node whose state includes a held lock, a ring and
/// some history.
async fn write(folder: &Path) {
    let mut cluster = start_node().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("holder").await;
    let first = caller.acquire(&session, "held", 0).await;
    caller.release(&first).await;
    caller.acquire(&session, "held", 0).await;
    // Make sure that the lock is stored in a snapshot, and the ring in the log after that snapshot.
    let snapshots = cluster.data_dir(1).join("snapshots");
    let snapshot = async || {
        let lease = caller.acquire(&session, "busy", 0).await;
        caller.release(&lease).await;
        let mut files = fs::read_dir(&snapshots).unwrap();
        let is_complete = |file: &Path| file.extension().is_some_and(|it| it == "snapshot");
        let found = files.any(|file| is_complete(&file.unwrap().path()));
        found.then_some(())
    };
    wait_for("a snapshot", TIMEOUT, snapshot).await.unwrap();
    let member = json!({"session": session, "addresses": {"http": "10.0.0.1:7000"}});
    let api = cluster.api(1);
    let joined = api.put("/v1/rings/cache/members/one", member).await;
    joined.unwrap().expect(200).unwrap();
    let backup = "rm -f backup; lockring backup --output backup";
    run(&cluster, folder, backup);
    cluster.terminate(1).await.unwrap();
    // `reserve` only occupies disk space, and the node recreates it.
    let archive = "tar --exclude=./reserve -cJf data.tar.xz -C $data .";
    run(&cluster, folder, archive);
}

/// Checks that the node's state includes the lock and the ring that [`write()`] created.
pub(super) async fn check(cluster: &Cluster) {
    let caller = Caller::of(cluster);
    let held = async || caller.held_fence("held").await;
    wait_for("the held lock", TIMEOUT, held).await.unwrap();
    assert_eq!(caller.lock("held").await["holders"][0]["owner"], "holder");
    let ring = caller.get("/v1/rings/cache").await.to_string();
    assert!(ring.contains("10.0.0.1:7000"), "{ring}");
}

#[tokio::test]
async fn data_in_earlier_formats_can_be_opened() {
    let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats");
    if std::env::var_os("UPDATE").is_some() {
        let folder = formats.join(env!("CARGO_PKG_VERSION"));
        fs::create_dir_all(&folder).unwrap();
        write(&folder).await;
    }
    let versions = fs::read_to_string(formats.join("versions.txt")).unwrap();
    for version in versions.lines() {
        let folder = formats.join(version);
        let _ports = occupy_old_ports(&folder).await;
        let mut cluster = start_node().await;
        cluster.kill(1).unwrap();
        cluster.wipe(1).unwrap();
        let unpack = "mkdir $data; tar -xJf data.tar.xz -C $data";
        run(&cluster, &folder, unpack);
        // The directory is a copy, which a node only accepts with `--adopt-data`.
        let mut node = lockring_command()
            .args(["serve", "--adopt-data", "--config"])
            .arg(cluster.config_path(1))
            .spawn()
            .unwrap();
        check(&cluster).await;
        let history = Caller::of(&cluster).get("/v1/locks/held/history").await;
        assert_eq!(history["events"].as_array().unwrap().len(), 3, "{history}");
        run(&cluster, &folder, USE_LEVEL_2);
        node.kill().unwrap();
        node.wait().unwrap();

        cluster.wipe(1).unwrap();
        let restore = "lockring restore backup --config $config --keep-sessions";
        run(&cluster, &folder, restore);
        cluster.restart(1).unwrap();
        check(&cluster).await;
    }
}
