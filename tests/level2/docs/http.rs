//! The commands of "Locks over HTTP", run as they are printed, in a shell without `set -e`.

use axum::Router;
use axum::response::Redirect;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::support::calls::Caller;
use crate::support::{snippets, three_nodes};

const PAGE: &str = include_str!("../../../docs/guides/http.md");
const URL: &str = "http://127.0.0.1:7420";

fn blocks() -> [&'static str; 7] {
    let blocks: Vec<_> = snippets::blocks(PAGE).map(|(_, code)| code).collect();
    blocks.try_into().expect("each block has a test")
}

/// Runs blocks as a script. If it fails, the error has its messages.
async fn run(url: &str, blocks: &[&str]) -> Result<(), String> {
    let script = format!("api={URL}/v1\n{}echo work", blocks.concat());
    let directory = tempfile::tempdir().unwrap();
    let mut shell = Command::from(snippets::command(&[]));
    shell.args(["-c", &script.replace(URL, url)]);
    let output = shell.current_dir(&directory).output().await.unwrap();

    let files = directory.path().read_dir().unwrap();
    assert_eq!(files.count(), 0, "two runs would share a file");
    if !output.status.success() {
        return Err(String::from_utf8(output.stderr).unwrap());
    }
    assert!(output.stdout.ends_with(b"work\n"), "{output:?}");
    Ok(())
}

#[tokio::test]
async fn script_goes_on_only_with_the_lock() {
    let cluster = three_nodes().await;
    let api = cluster.api(1);
    let [take, renew, check, release, wait, ..] = blocks();
    let assert_fails = async |blocks: &[&str], status: &str| {
        let error = run(api.url(), blocks).await.unwrap_err();
        assert!(error.contains(status), "{blocks:?}: {error}");
    };

    assert_fails(&[take, release, renew], "410").await;
    assert_fails(&[take, release, check], "412").await;

    // This leaves the lock held.
    let all = [take, renew, check, release, wait, check];
    run(api.url(), &all).await.unwrap();
    assert_fails(&[take], "409").await;
    assert_fails(&[wait], "408").await;
}

#[tokio::test]
async fn loops_wait_until_the_holder_has_lost_the_lock() {
    let cluster = three_nodes().await;
    let caller = Caller::of(&cluster);
    let wait_for = async |lock: &str, block: &str| {
        // This is longer than one request can wait.
        let path = format!("/v1/locks/{lock}/acquire");
        let held = caller
            .post(
                &path,
                &crate::support::calls::fresh_key(),
                json!({"ttl_ms": 28_000}),
            )
            .await;
        let held = held.expect(200).unwrap();

        run(cluster.api(1).url(), &[block]).await.unwrap();
        let holder = &caller.lock(lock).await["holders"][0];
        assert!(holder["fence"].as_u64() > held["fence"].as_u64());
    };

    let [.., repeat, poll] = blocks();
    tokio::join!(wait_for("report", repeat), wait_for("backup", poll));
}

#[tokio::test]
async fn no_block_takes_a_redirect_for_success() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let ingress = Router::new().fallback(async || Redirect::permanent("/login"));
    tokio::spawn(axum::serve(listener, ingress).into_future());

    for block in blocks() {
        run(&url, &[block]).await.expect_err(block);
    }
}
