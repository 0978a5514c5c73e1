//! `lockring recover` and `lockring restore` migrate data in log format 5.
//!
//! Commit `cfc4e2cb` has written the files in `tests/formats/format-5`. Those in `busy` are from a
//! node that was killed, with every kind of lease, waiter and delay both before and after its last
//! snapshot. `responses.json` has the node's last response for each path.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use jepsen_lite::Cluster;
use serde_json::{Value, json};

use super::stored_data::{check, occupy_old_ports, run};
use crate::support::calls::Caller;
use crate::support::{lockring_command, one_node};

fn fixtures(folder: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/formats/format-5")
        .join(folder)
}

/// A stopped node with the data directory in `folder`.
async fn old_node(folder: &Path) -> Cluster {
    let mut cluster = one_node().await;
    cluster.kill(1).unwrap();
    cluster.wipe(1).unwrap();
    run(
        &cluster,
        folder,
        "mkdir $data; tar -xJf data.tar.xz -C $data",
    );
    cluster
}

async fn start(cluster: &mut Cluster) {
    cluster.restart(1).unwrap();
    cluster.wait_ready(1).await.unwrap();
}

async fn recover(cluster: &mut Cluster, folder: &Path) {
    let (api, peer) = (cluster.api(1).url().to_owned(), cluster.peer(1));
    let recover = format!("lockring recover --data-dir $data --yes --api {api} --peer {peer}");
    run(cluster, folder, &recover);
    start(cluster).await;
}

async fn restore(cluster: &mut Cluster, folder: &Path) {
    cluster.kill(1).unwrap();
    cluster.wipe(1).unwrap();
    run(cluster, folder, "lockring restore backup --config $config");
    start(cluster).await;
}

#[tokio::test]
async fn node_refuses_format_5_and_names_the_command_that_migrates_it() {
    let folder = fixtures("");
    let _ports = occupy_old_ports(&folder).await;
    let mut cluster = old_node(&folder).await;
    let mut serve = lockring_command();
    let serve = serve
        .args(["serve", "--config"])
        .arg(cluster.config_path(1));
    let refused = serve.output().unwrap();
    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(error.contains("lockring recover --data-dir"), "{error}");
    assert!(!error.contains("corrupt"), "{error}");
    assert_eq!(refused.status.code(), Some(1));

    recover(&mut cluster, &folder).await;
    check(&cluster).await;
    let history = Caller::of(&cluster).get("/v1/locks/held/history").await;
    assert_eq!(history["events"].as_array().unwrap().len(), 3, "{history}");
    let unchanged = r#"
        sums() { cd "$1"; cksum identity wal/* snapshots/* history/db; }
        mkdir $data/original; tar -xJf data.tar.xz -C $data/original
        test "$(sums $data/original)" = "$(sums $data/before-recovery-*)""#;
    run(&cluster, &folder, unchanged);
    run(
        &cluster,
        &folder,
        r#"cd $data; test -z "$(find wal snapshots history -perm /077)""#,
    );

    restore(&mut cluster, &folder).await;
    check(&cluster).await;
}

#[tokio::test]
async fn damaged_history_is_not_dropped_silently() {
    let folder = fixtures("busy");
    let cluster = old_node(&folder).await;
    let script = r#"
        dd if=/dev/zero of=$data/history/db bs=100 seek=1 count=1 conv=notrunc
        lockring recover --data-dir $data --yes 2>$data/messages
        grep 'the event history lacks' $data/messages"#;
    run(&cluster, &folder, script);
}

/// Rounds the durations that change as time passes to hours, and drops the gap that a recovery
/// adds.
fn comparable(value: &Value) -> Value {
    let field = |(name, value): (&String, &Value)| {
        let changes = ["_in_ms", "held_ms", "waited_ms", "for_ms"]
            .iter()
            .any(|it| name.ends_with(it));
        let hours = value.as_u64().map(|ms| json!((ms + 1_800_000) / 3_600_000));
        (
            name.clone(),
            hours
                .filter(|_| changes)
                .unwrap_or_else(|| comparable(value)),
        )
    };
    match value {
        Value::Object(fields) => fields
            .iter()
            .filter(|it| it.0 != "gaps")
            .map(field)
            .collect(),
        Value::Array(elements) => elements.iter().map(comparable).collect(),
        _ => value.clone(),
    }
}

/// Checks that the node responds as the old one did, and that the first waiter gets its lock.
async fn check_busy(cluster: &Cluster, is_compared: impl Fn(&str) -> bool) {
    let responses = fs::read(fixtures("busy/responses.json")).unwrap();
    let responses: BTreeMap<String, Value> = serde_json::from_slice(&responses).unwrap();
    let caller = Caller::of(cluster);
    for (path, expected) in responses.iter().filter(|(path, _)| is_compared(path)) {
        let response = caller.get(path).await;
        assert_eq!(comparable(&response), comparable(expected), "{path}");
    }

    for part in ["snapshot", "log"] {
        let path = format!("/v1/locks/{part}-queue");
        let holder = caller.held_fence(&format!("{part}-queue")).await;
        let end = json!({"reason": "test", "fence": holder});
        let ended = caller
            .post(
                &format!("{path}/break"),
                &format!("{part}-break-of-the-holder"),
                end,
            )
            .await;
        ended.expect(200).unwrap();

        let next = &caller.get(&path).await["holders"][0];
        assert_eq!(next["owner"], "waiter", "{next}");
        assert!(next["fence"].as_u64() > holder);
    }
}

#[tokio::test]
async fn locks_sessions_queues_delays_and_history_of_format_5_are_kept() {
    let folder = fixtures("busy");
    let mut cluster = old_node(&folder).await;
    recover(&mut cluster, &folder).await;
    check_busy(&cluster, |_| true).await;

    restore(&mut cluster, &folder).await;
    check_busy(&cluster, |path| !path.contains("history")).await;
}

#[tokio::test]
async fn backup_in_format_5_is_not_mistaken_for_a_damaged_file() {
    let cluster = one_node().await;
    let backup = cluster.dir().join("backup");
    fs::copy(fixtures("backup"), &backup).unwrap();
    let mut command = lockring_command();
    command.args(["backup", "--endpoints", cluster.api(1).url(), "--output"]);
    let refused = command.arg(&backup).output().unwrap();
    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(error.contains("a backup of a different cluster"), "{error}");
}
