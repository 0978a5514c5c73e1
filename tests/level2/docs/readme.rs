//! The examples of the README, run as they are printed.

use std::iter;

use lockring_client::Client;

use crate::support::{one_node, snippets, three_nodes};

#[expect(
    dead_code,
    unreachable_pub,
    reason = "the tests do not call `main`, which uses a fixed port"
)]
#[path = "../../../client/examples/first_lock.rs"]
mod first_lock;

const README: &str = include_str!("../../../README.md");

/// The README's code blocks in this language that contain this text.
fn blocks(language: &str, text: &str) -> Vec<&'static str> {
    let code = README.split("```").skip(1).step_by(2);
    let code = code.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'));
    code.filter(|block| block.contains(text)).collect()
}

#[tokio::test]
async fn curl_example_of_the_readme_works() {
    assert_eq!(blocks("sh", "-- dev"), ["cargo run -- dev --cache 3\n"]);
    let [curl] = blocks("sh", "curl -s")[..] else {
        panic!("the README has one block of curl lines");
    };
    let cluster = one_node().await;
    let curl = curl.replace("http://127.0.0.1:7420", cluster.api(1).url());
    let directory = tempfile::tempdir().unwrap();
    let output = snippets::run(
        iter::once(("sh", &*curl)),
        directory.path(),
        &cluster.endpoints(),
    );
    assert!(output.contains(r#""fence":"#), "{output}");
}

#[tokio::test]
async fn session_of_the_readme_shows_the_real_output() {
    let [session] = blocks("console", "lockring why")[..] else {
        panic!("the README has one session");
    };
    let (commands, shown): (Vec<_>, Vec<_>) = session
        .lines()
        .filter(|line| *line != "…")
        .partition(|line| line.starts_with("$ "));
    let commands: Vec<_> = commands.iter().map(|line| &line[2..]).collect();

    let cluster = one_node().await;
    let directory = tempfile::tempdir().unwrap();
    let ran = snippets::command(&cluster.endpoints())
        .args(["-c", &format!("exec 2>&1\n{}", commands.join("\n"))])
        .current_dir(&directory)
        .output()
        .unwrap();
    snippets::assert_shows(&String::from_utf8(ran.stdout).unwrap(), &shown.join("\n"));
}

#[tokio::test]
async fn rust_example_of_the_readme_works() {
    let example = include_str!("../../../client/examples/first_lock.rs");
    let [block] = blocks("rust", "Client")[..] else {
        panic!("the README has one Rust example");
    };
    assert!(
        example.ends_with(block),
        "client/examples/first_lock.rs differs from the README"
    );
    let cluster = three_nodes().await;
    let client = Client::new(cluster.endpoints()).unwrap();
    first_lock::charge(&client).await.unwrap();
}
