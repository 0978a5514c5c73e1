//! The recipe for LangGraph, with the real library. Only `tests/run --all` has this test.

use std::process::Command;

#[test]
fn all_turns_of_a_conversation_are_kept() {
    let root = env!("CARGO_MANIFEST_DIR");
    let status = Command::new(format!("{root}/target/tools/python/bin/python"))
        .args([
            "tests/stores/langgraph_turns.py",
            "docs/recipes/langgraph.md",
        ])
        .current_dir(root)
        .env("LOCKRING", env!("CARGO_BIN_EXE_lockring"))
        .status()
        .unwrap();
    assert!(status.success());
}
