//! The tests of the Go and Node.js clients, which start their own clusters, and run the examples in
//! `client/go/README.md` and `client/typescript/README.md`.

use std::path::Path;
use std::process::Command;

/// Runs a command in the folder of a client.
fn run(client: &str, command: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let tests = Command::new("bash")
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
        "gofmt -l . | grep . && exit 1; go vet ./... && go test -count=1 -skip ^TestRing ./...",
    );
}

#[test]
fn rings_of_the_go_client_have_no_data_race() {
    run("go", "go test -count=1 -race -run ^TestRing .");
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
