//! The tests of the Python client, against real nodes.
//!
//! They also run the programs in `docs/rings/http.md` and `docs/rings/few-keys.md`.

use std::path::Path;
use std::process::Command;

use crate::three_nodes;

#[tokio::test]
async fn tests_of_the_python_client_pass() {
    let cluster = three_nodes().await;
    let pids = cluster.ids().map(|id| cluster.pid(id).unwrap().to_string());
    let pids: Vec<String> = pids.collect();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let directory = root.join("client/python");
    // `tests/setup` has installed gevent, pytest and uvicorn there.
    let tests = Command::new(root.join("target/tools/python/bin/python"))
        .args([
            "-B",
            "-m",
            "unittest",
            "discover",
            "--start-directory",
            "tests",
        ])
        .current_dir(directory)
        .env("PYTHONPATH", "src")
        .env("LOCKRING_ENDPOINTS", cluster.endpoints().join(","))
        .env("LOCKRING_PROGRAM", env!("CARGO_BIN_EXE_lockring"))
        .env("LOCKRING_PIDS", pids.join(","))
        .output()
        .unwrap();
    assert!(
        tests.status.success(),
        "{}",
        String::from_utf8_lossy(&tests.stderr)
    );
}
