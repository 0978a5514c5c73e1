//! The examples in `docs/guides/redis.md`, run as they are printed.

use std::path::Path;

use jepsen_lite::isolated_command;

use crate::support::redis::Nodes;

const PAGE: &str = include_str!("../../../docs/guides/redis.md");

#[tokio::test]
async fn examples_of_the_page_work() {
    let nodes = Nodes::three().await;

    let mut script = String::from("set -eux\n");
    for block in PAGE.split("```").skip(1).step_by(2) {
        let (language, code) = block.split_once('\n').unwrap();
        script += &match language {
            "sh" => code.to_owned(),
            "python" => format!("python - <<'END'\n{code}END\n"),
            other => panic!("{other} has no test"),
        };
    }
    for (port, id) in [("7422", 1), ("7432", 2)] {
        script = script.replace(port, &nodes.port(id).to_string());
    }

    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools/python/bin");
    let path = std::env::var("PATH").unwrap();
    let ran = isolated_command("bash")
        .args(["-c", &script])
        .env("PATH", format!("{}:{path}", tools.display()))
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&ran.stdout);
    let errors = String::from_utf8_lossy(&ran.stderr);
    assert!(ran.status.success(), "{output}\n{errors}");

    let words: Vec<&str> = output.split_whitespace().collect();
    let [
        "OK",
        first,
        "1",
        "write",
        "invoice",
        "7",
        "with",
        "fence",
        second,
    ] = words[..]
    else {
        panic!("{output}\n{errors}");
    };
    let fence = |word: &str| word.parse::<u64>().unwrap();
    assert!(fence(first) < fence(second), "{output}");
}
