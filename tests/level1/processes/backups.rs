//! Where `lockring backup` can write, how large a backup can be, and what `lockring restore` keeps.

use std::fs;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, symlink};
use std::process::Output;

use jepsen_lite::Cluster;
use serde_json::json;

use crate::support::calls::{Caller, LONG_MS, fresh_key};
use crate::support::{metric, one_node, snippets};

/// Runs a script in the cluster's directory. `$config` is the configuration of node 1.
fn try_sh(cluster: &Cluster, script: &str) -> Output {
    let mut command = snippets::command(&cluster.endpoints());
    command.env("config", cluster.config_path(1));
    let command = command.args(["-euc", script]).current_dir(cluster.dir());
    command.output().unwrap()
}

fn sh(cluster: &Cluster, script: &str) -> String {
    let output = try_sh(cluster, script);
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Replaces the node's data with the file `backup`. Returns the output of `lockring restore`.
async fn restore(cluster: &mut Cluster) -> String {
    restore_with(cluster, "").await
}

async fn restore_with(cluster: &mut Cluster, options: &str) -> String {
    cluster.kill(1).unwrap();
    cluster.wipe(1).unwrap();
    let output = sh(
        cluster,
        &format!("lockring restore backup --config $config {options}"),
    );
    cluster.restart(1).unwrap();
    cluster.wait_ready(1).await.unwrap();
    output
}

#[tokio::test]
async fn backup_above_64_mib_is_taken_with_less_memory_and_restored() {
    const BATCHES: u64 = 128;
    let mut cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let body = json!({"ttl_ms": LONG_MS, "value": "v".repeat(1024), "owner": "o".repeat(128)});
    for batch in 0..BATCHES {
        let request = |nth| {
            let path = format!("/v1/locks/{batch:0>250}-{nth:0>250}/acquire");
            json!({"path": path, "body": body})
        };
        let requests = json!({"requests": (0..250).map(request).collect::<Vec<_>>()});
        let response = cluster.api(1).post("/v1/batch", requests).await.unwrap();
        response.expect(200).unwrap();
    }
    let url = cluster.api(1).url().to_owned();
    let locks = metric(&url, "lockring_locks").await;

    // The second backup also has to verify the first.
    let backup = "prlimit --data=$((48 << 20)) lockring backup --output";
    let saved = sh(&cluster, &format!("{backup} - > backup; {backup} backup"));
    assert!(saved.contains(&format!("with {locks} locks")), "{saved}");
    assert!(fs::metadata(cluster.dir().join("backup")).unwrap().len() > 64 << 20);

    restore(&mut cluster).await;
    assert_eq!(metric(&url, "lockring_locks").await, locks);
    let first = caller.lock(&format!("{0:0>250}-{0:0>250}", 0)).await;
    assert_eq!(first["holders"][0]["value"], body["value"]);
}

#[tokio::test]
async fn backup_is_written_through_links_and_streamed_to_pipes() {
    let cluster = one_node().await;
    let path = |name: &str| cluster.dir().join(name);
    fs::create_dir(path("volume")).unwrap();
    symlink("backup", path("volume/link")).unwrap();
    symlink("volume/link", path("latest")).unwrap();

    // The target does not exist at first.
    sh(&cluster, "lockring backup --output latest");
    let first = fs::read(path("volume/backup")).unwrap();
    // Leftovers under the temporary name are neither followed nor trusted to be private.
    symlink("unrelated", path("volume/backup.part")).unwrap();
    let refused = try_sh(&cluster, "lockring backup --output latest");
    assert!(!refused.status.success() && !path("volume/unrelated").exists());
    sh(
        &cluster,
        "cd volume; rm backup.part; touch other; chmod 644 other; ln other backup.part",
    );
    sh(
        &cluster,
        "lockring acquire a --no-expiry; lockring backup --output latest",
    );
    let second = fs::read(path("volume/backup")).unwrap();
    assert!(second.len() > first.len());
    assert_eq!(fs::read(path("volume/other")).unwrap(), b"");
    assert!(path("latest").is_symlink() && path("volume/link").is_symlink());
    let mode = fs::metadata(path("latest")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    // A link of our own, so that a defect cannot replace `/dev/stdout`.
    symlink("/proc/self/fd/1", path("stdout")).unwrap();
    for script in [
        "lockring backup --output stdout | cat > received",
        "lockring backup --output stdout > received",
        "mkfifo pipe; timeout 60 cat pipe > received & lockring backup --output pipe; wait $!",
    ] {
        sh(&cluster, script);
        assert_eq!(fs::read(path("received")).unwrap(), second, "{script}");
    }
    assert!(fs::metadata(path("pipe")).unwrap().file_type().is_fifo());

    symlink("cycle", path("cycle")).unwrap();
    for output in ["volume", "cycle"] {
        let refused = try_sh(&cluster, &format!("lockring backup --output {output}"));
        let error = String::from_utf8(refused.stderr).unwrap();
        assert!(error.contains(&format!("cannot write {output}")), "{error}");
        assert_eq!(refused.status.code(), Some(1));
    }
}

#[tokio::test]
async fn restore_keeps_locks_and_prints_the_commands_that_end_long_leases() {
    let mut cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let odd = "-it's $(odd) #1";
    let holders = r#"
        lockring acquire --no-expiry --owner 'host $1' -- "-it's \$(odd) #1"
        lockring acquire deploy --ttl 1h --owner ci
        lockring acquire short --ttl 1m"#;
    sh(&cluster, holders);
    // The client may renew this session forever. The waiting session also has a lease.
    let opened = caller
        .post("/v1/sessions", &fresh_key(), json!({"ttl_ms": 60_000}))
        .await;
    caller
        .acquire(opened.body["session"].as_str().unwrap(), "renewed", 0)
        .await;
    let session = caller.open("next").await;
    caller.acquire(&session, "second", 0).await;
    let waiter = json!({"session": session, "wait_ms": LONG_MS});
    let path = "/v1/locks/deploy/acquire";
    let request = json!({"path": path, "body": waiter, "idempotency_key": fresh_key()});
    let batch = cluster
        .api(1)
        .post("/v1/batch", json!({"requests": [request]}))
        .await;
    batch.unwrap().expect(200).unwrap();
    caller.wait_queued("deploy", 1).await;
    sh(&cluster, "lockring backup --output backup");

    let trial = "lockring restore backup --trial --data-dir trial --cluster-id trial --id 1 \
        --member 1=http://127.0.0.1:1,127.0.0.1:2";
    assert!(!sh(&cluster, trial).contains("lockring "));

    let output = restore(&mut cluster).await;
    let long_lived = async || {
        let locks = caller.get("/v1/locks").await["locks"].take();
        let names = locks
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["lock"].clone());
        names.filter(|name| name != "short").collect::<Vec<_>>()
    };
    assert_eq!(long_lived().await, [odd, "deploy", "renewed", "second"]);
    caller.wait_queued("deploy", 1).await;

    let is_command = |line: &&str| line.starts_with("lockring ");
    let commands: Vec<_> = output.lines().filter(is_command).collect();
    assert_eq!(commands.len(), 4, "{output}");
    assert!(output.contains("owner ci, TTL 1h"), "{output}");
    sh(&cluster, &commands.join("\n"));
    assert_eq!(long_lived().await, [""; 0]);
}

#[tokio::test]
async fn backup_that_is_ahead_is_restored_again_with_new_tokens() {
    let mut cluster = one_node().await;
    let next_fence = async |cluster: &Cluster| {
        let caller = Caller::of(cluster);
        let lease = caller
            .acquire(&caller.open("a").await, &fresh_key(), 0)
            .await;
        lease.fence
    };
    sh(
        &cluster,
        "lockring exec job -- lockring checkpoint save 7; lockring backup --output backup",
    );

    // The confirmation moves the tokens years ahead.
    let output = restore_with(&mut cluster, "--data-is-ahead").await;
    assert!(output.contains("brought back 1 checkpoints"), "{output}");
    for name in ["older", "newer"] {
        next_fence(&cluster).await;
        sh(&cluster, &format!("lockring backup --output {name}"));
    }
    let trial = "lockring restore older --config $config --trial --data-dir trial \
        --api http://127.0.0.1:1 --peer 127.0.0.1:2";
    let error = String::from_utf8(try_sh(&cluster, trial).stderr).unwrap();
    assert!(error.contains("add --data-is-ahead"), "{error}");

    let mut highest = next_fence(&cluster).await;
    for name in ["older", "newer", "older"] {
        sh(&cluster, &format!("cp {name} backup"));
        restore_with(&mut cluster, "--data-is-ahead").await;
        let fence = next_fence(&cluster).await;
        assert!(fence > highest, "{fence} after {highest}");
        highest = fence;
    }
}
