//! Tests the web pages of a node in headless Chromium.
//!
//! Each test starts real nodes and runs a script that opens a page and checks its contents. The
//! scripts share `browser.js`, which also saves screenshots in `target/pages/`.

mod data;

use std::path::Path;
use std::process::Stdio;

use jepsen_lite::{Cluster, Options, isolated_command};
use sha2::{Digest, Sha256};
use tokio::process::Command;

use crate::support::{cluster_options, one_node};

/// Runs a script from this directory.
async fn check(script: &str, arguments: &[&str]) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::from(isolated_command("node"))
        .arg(folder.join("tests/level2/pages").join(script))
        .args(arguments)
        .current_dir(folder)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .expect("node is installed by tests/setup");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script} failed:\n{errors}");
}

#[tokio::test]
async fn dashboard_shows_locks_rings_and_a_dead_node() {
    let options = Options::new(env!("CARGO_BIN_EXE_lockring"));
    let mut cluster = Cluster::start(options).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let [follower, dead] = cluster.others(leader)[..] else {
        panic!("there are three nodes");
    };
    let api = cluster.api(follower);
    let _waiting = data::fill(&api).await;
    cluster.kill(dead).unwrap();
    check("dashboard.js", &[api.url(), &dead.to_string()]).await;
}

#[tokio::test]
async fn dashboard_asks_for_a_token_and_reports_a_lost_connection() {
    let mut options = cluster_options(1);
    let digest = Sha256::digest("secret");
    let sha256: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    options.sections =
        format!("[[tokens]]\nname = \"reader\"\nsha256 = {sha256:?}\npermissions = [\"read\"]\n");
    let cluster = Cluster::start(options).await.unwrap();
    check("dashboard_login.js", &[cluster.api(1).url(), "secret"]).await;
}

#[tokio::test]
async fn dashboard_leads_from_an_owner_to_the_cause_and_shows_nothing_stale() {
    let cluster = one_node().await;
    let api = cluster.api(1);
    let arguments = [api.url(), env!("CARGO_BIN_EXE_lockring"), "10000"];
    check("dashboard_on_call.js", &arguments).await;
}

#[tokio::test]
async fn api_documentation_shows_every_request_with_an_example() {
    let cluster = one_node().await;
    check("docs.js", &[cluster.api(1).url()]).await;
}
