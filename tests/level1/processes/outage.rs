//! What operators see while the cluster has no majority.

use std::process::{Child, Stdio};
use std::time::Duration;

use jepsen_lite::{ReservedPort, wait_for};

use crate::support::{lockring_command, three_nodes, three_nodes_with_fast_elections};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a command that will fail.
fn start(arguments: &str, endpoints: &str) -> Child {
    let mut command = lockring_command();
    command.args(arguments.split(' '));
    command.env("LOCKRING_ENDPOINTS", endpoints);
    command.stderr(Stdio::piped()).spawn().unwrap()
}

/// Waits for a process to exit, and returns its exit code and its error message.
fn failure(process: Child) -> (Option<i32>, String) {
    let output = process.wait_with_output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    (output.status.code(), error)
}

#[tokio::test]
async fn log_shows_when_the_majority_is_lost_and_when_it_is_back() {
    let mut cluster = three_nodes_with_fast_elections().await;
    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    let logged = async |text: &str| {
        let line = async || cluster.log_tail(1).contains(text).then_some(());
        wait_for(text, TIMEOUT, line).await.unwrap();
    };
    logged("no quorum, cannot commit writes reachable=[1] unreachable=[2, 3]").await;
    cluster.restart(2).unwrap();
    let logged = async || {
        let log = cluster.log_tail(1);
        log.contains("can commit writes again").then_some(log)
    };
    let log = wait_for("the end of the outage", TIMEOUT, logged).await;
    assert_eq!(log.unwrap().matches("no quorum").count(), 1);
}

#[tokio::test]
async fn failed_calls_say_why_the_cluster_is_unavailable() {
    let mut cluster = three_nodes_with_fast_elections().await;
    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    let urls = cluster.endpoints().join(",");
    let port = ReservedPort::open().unwrap();
    let unused = format!("http://{}", port.address);
    let locks = start("locks", &urls);
    let exec = start("exec job -- true", &urls);
    let unreachable = start("locks", &unused);

    // `exec` has its own exit code for an unavailable cluster.
    for (process, expected) in [(locks, 5), (exec, 122)] {
        let (code, error) = failure(process);
        assert_eq!(code, Some(expected), "{error}");
        assert!(error.contains("`lockring cluster status`"), "{error}");
        assert!(!error.contains("`lockring dev`"), "{error}");
    }
    // `lockring dev` is suggested only with the default endpoints.
    let (code, error) = failure(unreachable);
    assert_eq!(code, Some(5), "{error}");
    assert!(error.contains("Check --endpoints"), "{error}");
    assert!(!error.contains("`lockring dev`"), "{error}");
}

#[tokio::test]
async fn reason_why_a_node_cannot_be_reached_is_shown() {
    let mut cluster = three_nodes_with_fast_elections().await;
    for id in [2, 3] {
        cluster.kill(id).unwrap();
        cluster.set_variable(id, "LOCKRING_SECRET", &format!("secret-of-node-{id}"));
        cluster.restart(id).unwrap();
    }
    let reason = "node 2: rejected: the nodes have different secrets";
    let logged = async || cluster.log_tail(1).contains(reason).then_some(());
    wait_for(reason, TIMEOUT, logged).await.unwrap();
    let status = lockring_command()
        .args(["cluster", "status", "--endpoints", cluster.api(1).url()])
        .output()
        .unwrap();
    let output = String::from_utf8(status.stdout).unwrap();
    assert!(output.contains(reason), "{output}");
}

#[tokio::test]
async fn change_of_members_without_a_majority_is_refused() {
    let mut cluster = three_nodes_with_fast_elections().await;
    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    let urls = cluster.endpoints().join(",");
    for change in [
        "cluster remove 3",
        "cluster replace 3",
        "cluster add 4 http://127.0.0.1:1 127.0.0.1:1",
    ] {
        let (code, error) = failure(start(change, &urls));
        assert_eq!(code, Some(5), "{error}");
        assert!(error.contains("only 1 of 3 voters"), "{error}");
    }
}

#[tokio::test]
async fn secret_is_replaced_node_by_node() {
    let mut cluster = three_nodes().await;
    let old = "the-old-secret-of-all";
    let new = "the-new-secret-of-all";
    // At first, the cluster has no secret.
    for (secret, previous) in [(old, ""), (new, old), (new, new)] {
        for id in 1..=3 {
            cluster.kill(id).unwrap();
            cluster.set_variable(id, "LOCKRING_SECRET", secret);
            cluster.set_variable(id, "LOCKRING_PREVIOUS_SECRET", previous);
            cluster.restart(id).unwrap();
            let is_complete = async || {
                let status = cluster.api(id).get("/v1/cluster").await.ok()?.body;
                let mut nodes = status["nodes"].as_array()?.iter();
                (status["leader"].is_u64() && nodes.all(|it| it["reachable"] == true)).then_some(())
            };
            wait_for("all nodes", TIMEOUT, is_complete).await.unwrap();
        }
    }
    cluster.kill(3).unwrap();
    cluster.set_variable(3, "LOCKRING_SECRET", old);
    cluster.set_variable(3, "LOCKRING_PREVIOUS_SECRET", old);
    cluster.restart(3).unwrap();
    let reason = "the nodes have different secrets";
    let logged = async || cluster.log_tail(3).contains(reason).then_some(());
    wait_for(reason, TIMEOUT, logged).await.unwrap();
}
