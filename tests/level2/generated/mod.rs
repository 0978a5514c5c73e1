//! The OpenAPI document is valid, and clients generated from it work.

use std::path::{Path, PathBuf};
use std::process::Output;

use jepsen_lite::{Cluster, isolated_command};
use tempfile::TempDir;

use crate::support::one_node;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/level2/generated");

/// A node, and a folder with its OpenAPI document. The folder is next to the packages that
/// `tests/setup` has installed, because Node.js does not find them from elsewhere.
async fn node_and_document() -> (Cluster, TempDir) {
    let node = one_node().await;
    let folder = TempDir::new_in(tools()).expect("run tests/setup");
    let document = node.api(1).get("/openapi.json").await.unwrap();
    let document = document.body.to_string();
    std::fs::write(folder.path().join("openapi.json"), document).unwrap();
    (node, folder)
}

fn tools() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools")
}

/// Runs a program in the folder and returns what it printed.
async fn run(folder: &TempDir, program: &str, arguments: &[&str]) -> String {
    let tools = tools();
    let path = std::env::var("PATH").unwrap();
    let path = format!(
        "{0}/bin:{0}/python/bin:{0}/node_modules/.bin:{path}",
        tools.display()
    );
    let mut command = isolated_command(program);
    command
        .args(arguments)
        .env("PATH", path)
        .current_dir(folder.path());
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    let Output {
        status,
        stdout,
        stderr,
    } = output.unwrap().unwrap();
    let printed = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
    assert!(status.success(), "{program} (see tests/setup): {printed}");
    printed
}

#[tokio::test]
async fn generated_python_client_takes_and_releases_a_lock() {
    let (node, folder) = node_and_document().await;
    run(&folder, "openapi-spec-validator", &["openapi.json"]).await;
    let generate = [
        "generate",
        "--path=openapi.json",
        "--output-path=lockring_api",
        "--meta=none",
    ];
    let printed = run(&folder, "openapi-python-client", &generate).await;
    assert!(!printed.to_lowercase().contains("warning"), "{printed}");
    let script = format!("{SOURCES}/lock.py");
    run(&folder, "python", &[&script, ".", node.api(1).url()]).await;
}

#[tokio::test]
async fn generated_typescript_client_takes_and_releases_a_lock() {
    let (node, folder) = node_and_document().await;
    std::fs::copy(
        format!("{SOURCES}/lock.mts"),
        folder.path().join("lock.mts"),
    )
    .unwrap();
    let generate = ["openapi.json", "--output=api.ts"];
    run(&folder, "openapi-typescript", &generate).await;
    let compile = ["--strict", "--module", "nodenext", "lock.mts"];
    run(&folder, "tsc", &compile).await;
    run(&folder, "node", &["lock.mjs", node.api(1).url()]).await;
}
