//! The examples of the README, run as they are printed.

use std::fs;
use std::process::Command;

use lockring_client::Client;

use crate::support::calls::Caller;
use crate::support::{snippets, three_nodes};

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
    let cluster = three_nodes().await;
    let run = |block: &str| {
        let mut script = block.replace("target/debug/lockring", env!("CARGO_BIN_EXE_lockring"));
        for (id, default) in [(1, "7420"), (2, "7430"), (3, "7440")] {
            let api = cluster.api(id);
            script = script.replace(&format!("127.0.0.1:{default}"), api.address());
        }
        let mut shell = Command::new("sh");
        shell.env("LOCKRING_ENDPOINTS", cluster.endpoints().join(","));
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
    let [exec] = blocks("sh", "lockring exec")[..] else {
        panic!("the README has one block with `lockring exec`");
    };
    assert!(run(exec).starts_with("fence "));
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

/// Installs the client for Node.js without a registry, compiles the program and runs it.
const RUN_TYPESCRIPT: &str = r#"
tools=$REPOSITORY/target/tools/node_modules
source=$REPOSITORY/client/typescript
mkdir -p node_modules/lockring
ln -s "$tools/@types" node_modules/
cp "$source/package.json" node_modules/lockring/
tsc() { "$tools/.bin/tsc" "$@"; }
tsc --project "$source" --typeRoots node_modules/@types --outDir node_modules/lockring/dist
tsc --strict --target es2022 --module nodenext lock.mts
node lock.mjs
"#;

const RUN_GO: &str = r#"
client=github.com/lockring/lockring/client/go
go mod init example.org/app
go mod edit -require $client@v0.0.0 -replace "$client=$REPOSITORY/client/go"
go run .
"#;

#[tokio::test]
async fn programs_of_the_readme_take_and_release_a_lock() {
    let cluster = three_nodes().await;
    let mut last_fence = 0_u64;
    for (language, file, script) in [
        ("python", "lock.py", "python3 -B lock.py"),
        ("ts", "lock.mts", RUN_TYPESCRIPT),
        ("go", "lock.go", RUN_GO),
    ] {
        let [program] = blocks(language, "")[..] else {
            panic!("the README has one program in {language}");
        };
        let program = program.replace("http://127.0.0.1:7420", cluster.api(1).url());
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(file), program).unwrap();
        let ran = snippets::command(&cluster.endpoints())
            .args(["-euc", script])
            .current_dir(&folder)
            .env("REPOSITORY", env!("CARGO_MANIFEST_DIR"))
            .output()
            .unwrap();
        let output = String::from_utf8(ran.stdout).unwrap();
        let errors = String::from_utf8_lossy(&ran.stderr);
        let fence = output.strip_prefix("write invoice 7 with fence ");
        let fence = fence.and_then(|fence| fence.trim().parse().ok());
        let fence = fence.unwrap_or_else(|| panic!("{language}: {output}\n{errors}"));
        assert!(ran.status.success() && fence > last_fence, "{errors}");
        last_fence = fence;
        let holder = Caller::of(&cluster).held_fence("invoices%2F7").await;
        assert_eq!(
            holder, None,
            "the program in {language} has not released the lock"
        );
    }
}
