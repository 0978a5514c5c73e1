//! The tests of the clients for Go, Java, Node.js and Python, against real nodes. They also run the
//! examples in the pages of these clients.

use std::path::Path;

use futures_util::{StreamExt, stream};
use jepsen_lite::isolated_command;
use parking_lot::Mutex;

use crate::support::three_nodes_with_fast_elections;

/// Runs a command in the folder of a client.
fn run(client: &str, command: &str) {
    // Each command starts several clusters, and runs its own tests side by side.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let tests = isolated_command("bash")
        .args(["-ec", command])
        .current_dir(root.join("client").join(client))
        .env("LOCKRING", env!("CARGO_BIN_EXE_lockring"))
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&tests.stdout);
    let errors = String::from_utf8_lossy(&tests.stderr);
    assert!(tests.status.success(), "{output}\n{errors}");
}

#[test]
fn tests_of_the_go_client_pass() {
    run(
        "go",
        "gofmt -l . | grep . && exit 1; go test -count=1 -race -skip ^TestRing ./...",
    );
    run("go", "go test -count=1 -race -run ^TestRing .");
}

#[test]
fn tests_of_the_java_client_pass() {
    run("java", "LOCKRING_PROGRAM=$LOCKRING mvn --batch-mode test");
}

#[test]
fn tests_of_the_node_client_pass() {
    // `tests/setup` has installed the compiler.
    let tools = "../../target/tools/node_modules";
    run(
        "typescript",
        &format!("ln -sfn {tools} node_modules && npm test"),
    );
}

#[tokio::test]
async fn tests_of_the_python_client_pass() {
    let files = std::fs::read_dir("client/python/tests").unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let is_test = |name: &String| name.starts_with("test_") && name.ends_with(".py");
    let mut names: Vec<_> = names.filter(is_test).collect();
    assert!(!names.is_empty());
    names.sort();
    // The tests wait most of the time.
    stream::iter(names).for_each_concurrent(2, run_python).await;
}

/// Runs one file with a cluster of its own, whose nodes it may pause or kill.
async fn run_python(file: String) {
    let cluster = three_nodes_with_fast_elections().await;
    let pids = cluster.ids().map(|id| cluster.pid(id).unwrap().to_string());
    let pids: Vec<String> = pids.collect();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    // `tests/setup` has installed gevent, pytest and uvicorn there.
    let tests = tokio::process::Command::from(isolated_command(
        root.join("target/tools/python/bin/python"),
    ))
    .args(["-B", "-m", "unittest", "discover", "tests", &file])
    .current_dir(root.join("client/python"))
    .env("PYTHONPATH", "src")
    .env("LOCKRING_ENDPOINTS", cluster.endpoints().join(","))
    .env("LOCKRING_PROGRAM", env!("CARGO_BIN_EXE_lockring"))
    .env("LOCKRING_PIDS", pids.join(","))
    .kill_on_drop(true)
    .output();
    let tests = tests.await.unwrap();
    let errors = String::from_utf8_lossy(&tests.stderr);
    assert!(tests.status.success(), "{file}: {errors}");
}

/// Cargo unifies features, so these would change what the rest of a program does.
#[test]
fn rust_client_forces_no_behaviour_on_its_host() {
    let tree = isolated_command(env!("CARGO"))
        .args(["tree", "--locked", "--package", "lockring-client"])
        .arg("--features=openapi,redis,testing,tls-no-provider,tower,reaper")
        .args([
            "--edges",
            "normal",
            "--prefix",
            "none",
            "--format",
            "{lib} {f}",
        ])
        .output()
        .unwrap();
    assert!(tree.status.success(), "{tree:?}");

    let tree = String::from_utf8(tree.stdout).unwrap();
    for expected in ["rustls std", "serde_json default,raw_value,std"] {
        assert!(tree.lines().any(|line| line == expected), "{tree}");
    }
    for feature in ["max_level", "test-util"] {
        assert!(!tree.contains(feature), "{tree}");
    }
}
