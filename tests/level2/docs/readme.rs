//! The examples of the README, run as they are printed.

use jepsen_lite::isolated_command;
use lockring_client::Client;

use crate::support::cache::dev::Dev;
use crate::support::three_nodes;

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
async fn shell_examples_of_the_readme_work() {
    assert_eq!(blocks("sh", "-- dev"), ["cargo run -- dev --cache 3\n"]);

    let dev = Dev::settled().await;
    let api = |nth: usize| dev.ready["nodes"][nth]["api"].as_str().unwrap();
    let run = |block: &str| {
        let mut script = block.replace("target/debug/lockring", env!("CARGO_BIN_EXE_lockring"));
        for (nth, cache) in dev.addresses().iter().enumerate() {
            script = script.replace(&format!("http://127.0.0.1:74{}0", nth + 2), api(nth));
            script = script.replace(
                &format!("-p 74{}0", nth + 5),
                &format!("-u redis://{cache}"),
            );
        }

        let mut shell = isolated_command("sh");
        shell.env("LOCKRING_ENDPOINTS", api(0));
        let ran = shell.args(["-euc", &script]).output().unwrap();
        let output = String::from_utf8(ran.stdout).unwrap();
        let errors = String::from_utf8_lossy(&ran.stderr);
        assert!(ran.status.success(), "{output}\n{errors}\n{script}");
        output
    };

    let [curl] = blocks("sh", "curl -s")[..] else {
        panic!("the README has one block of curl lines");
    };
    let output = run(curl);
    for expected in [r#""fence":"#, r#""state":"held""#, r#""code":"held""#] {
        assert!(output.contains(expected), "no {expected} in {output}");
    }

    let output = run(blocks("sh", "redis-cli")[0]);
    assert!(
        output.starts_with("OK\nalice\n") && output.contains("cache-"),
        "{output}"
    );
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
