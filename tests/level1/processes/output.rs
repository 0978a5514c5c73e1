//! No command truncates its output silently, hides a failure, or keeps a lock after it has failed.

use std::fs::File;
use std::process::{Output, Stdio};

use jepsen_lite::Cluster;
use serde_json::json;

use crate::support::calls::{Caller, fresh_key};
use crate::support::{lockring_command, one_node};

fn run_into(cluster: &Cluster, arguments: &str, output: Stdio) -> Output {
    let mut command = lockring_command();
    command.env("LOCKRING_ENDPOINTS", cluster.api(1).url());
    command.args(arguments.split(' ')).stdout(output);
    command.output().unwrap()
}

fn closed_pipe() -> Stdio {
    std::io::pipe().unwrap().1.into()
}

fn full_disk() -> Stdio {
    File::create("/dev/full").unwrap().into()
}

#[tokio::test]
async fn command_that_cannot_print_its_result_leaves_nothing_behind() {
    let cluster = one_node().await;
    for output in [closed_pipe, full_disk] {
        for arguments in [
            "acquire a --no-expiry",
            "acquire a --no-expiry --json",
            "session open --no-expiry",
            "election campaign a --ttl 1h",
        ] {
            let ran = run_into(&cluster, arguments, output());
            assert_eq!(ran.status.code(), Some(1), "{arguments}: {ran:?}");
            let locks = Caller::of(&cluster).get("/v1/locks").await;
            assert_eq!(locks["locks"], json!([]), "{arguments}");
        }
    }
}

#[tokio::test]
async fn reclaim_that_cannot_print_its_result_does_not_free_the_earlier_lease() {
    let cluster = one_node().await;
    let reclaim = "acquire a --no-expiry --owner host --reclaim";
    assert!(run_into(&cluster, reclaim, Stdio::null()).status.success());
    assert!(!run_into(&cluster, reclaim, full_disk()).status.success());
    assert!(Caller::of(&cluster).held_fence("a").await.is_some());
}

#[tokio::test]
async fn closed_output_does_not_change_the_exit_code() {
    let cluster = one_node().await;
    for arguments in ["election show a", "locks"] {
        let expected = run_into(&cluster, arguments, Stdio::null()).status;
        let ran = run_into(&cluster, arguments, closed_pipe());
        assert_eq!(ran.status, expected, "{arguments}");
    }
    let endless = run_into(&cluster, "election observe a", closed_pipe());
    assert!(endless.status.success(), "{endless:?}");
}

#[tokio::test]
async fn locks_lists_everything_or_says_what_it_omits() {
    let cluster = one_node().await;
    let caller = Caller::of(&cluster);
    let session = caller.open("many").await;
    for part in 0..11 {
        let locks: Vec<_> = (0..100)
            .map(|nth| json!({"lock": format!("{part}/{nth}")}))
            .collect();
        let body = json!({"session": session, "locks": locks});
        caller
            .post("/v1/acquire", &fresh_key(), body)
            .await
            .expect(200)
            .unwrap();
    }

    for (arguments, lines, is_complete) in [
        ("locks", 1_101, true),
        ("locks --limit 1100", 1_101, true),
        ("locks --limit 1099", 1_100, false),
        ("locks --limit 5 --json", 1, false),
        (&format!("session show {session} --json"), 1, false),
    ] {
        let ran = run_into(&cluster, arguments, Stdio::piped());
        assert_eq!(str::from_utf8(&ran.stdout).unwrap().lines().count(), lines);
        assert_eq!(ran.stderr.is_empty(), is_complete, "{arguments}");
    }
}

#[tokio::test]
async fn log_filter_does_not_hide_why_a_node_cannot_start() {
    let cluster = one_node().await;
    for (filter, expected) in [
        ("warning", "unknown log level"),
        ("", "in use"),
        ("off,audit=info", "in use"),
        ("lockring::consensus=debug", "in use"),
    ] {
        let mut second = lockring_command();
        second
            .args(["serve", "--config"])
            .arg(cluster.config_path(1));
        let ran = second.env("LOCKRING_LOG", filter).output().unwrap();
        let error = String::from_utf8(ran.stderr).unwrap();
        assert!(error.contains(expected), "{filter}: {error}");
    }
}
