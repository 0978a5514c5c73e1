//! Crates and functions that only certain directories may use.

use proc_macro2::Delimiter;

use super::code::{Source, Token, is_test_file, paths, sequences};

/// External crates, each with the directories and files that may use it.
const CRATES: &[(&str, &[&str])] = &[
    ("anyhow", &["src/cli/", "jepsen-lite/", "load/", "bench/"]),
    ("arc_swap", &["client/src/", "src/access/", "src/network/"]),
    (
        "axum",
        &[
            "client/examples/",
            "client/tests/level1/rings.rs",
            "src/http/",
            "tests/level1/cache/",
            "tests/level1/processes/",
            "tests/level2/docs/http.rs",
            "tests/level2/stores/",
            "bench/",
        ],
    ),
    (
        "clap",
        &[
            "src/cli/",
            "jepsen-lite/",
            "tests/level1/reference/",
            "tests/sim/",
            "bench/",
        ],
    ),
    ("clap_complete", &["src/cli/"]),
    ("openraft", &["src/consensus/"]),
    ("indexmap", &["cache/src/entries.rs"]),
    ("redis", &["client/src/fence/", "tests/", "bench/"]),
    (
        "redis_protocol",
        &["tests/level2/cache/", "resp/src/tests.rs"],
    ),
    ("openraft_rt", &["src/consensus/"]),
    ("mlua", &["src/redis/"]),
    ("sha1", &["core/src/", "src/redis/"]),
    ("sled", &["src/storage/", "src/migration/"]),
    (
        "tokio_postgres",
        &[
            "client/examples/",
            "jepsen-lite/src/cli/host/",
            "jepsen-lite/tests/",
            "tests/level2/stores/",
        ],
    ),
    (
        "tokio_rustls",
        &[
            "src/network/",
            "src/http/",
            "src/redis/",
            "src/server/",
            "client/src/",
            "cache/src/",
            "tests/level1/processes/traces.rs",
        ],
    ),
    ("toml", &["src/config/"]),
    ("tower", &["src/http/", "client/src/ring/sharded.rs"]),
    (
        "tracing_subscriber",
        &[
            "src/server/",
            "client/examples/",
            "client/src/tests/",
            "src/cli/print.rs",
            "tests/sim/",
        ],
    ),
];

pub(crate) fn check_crates(file: &Source) -> Vec<String> {
    let mut errors = Vec::new();
    for path in paths(&file.tokens) {
        let restricted = CRATES.iter().find(|(name, _)| *name == path[0]);
        let Some((name, folders)) = restricted else {
            continue;
        };
        let is_within = folders.iter().any(|folder| file.path.starts_with(folder));
        let error = format!("{} uses {name}, which only {folders:?} may use", file.path);
        if !is_within && !errors.contains(&error) {
            errors.push(error);
        }
    }
    errors
}

/// A process that inherits the user's environment variables could connect to the user's cluster.
pub(crate) fn check_commands(file: &Source) -> Option<String> {
    let folders = ["tests/", "jepsen-lite/tests/"];
    let is_test = folders.iter().any(|folder| file.path.starts_with(folder));
    // The suffix also matches an alias such as `StdCommand`.
    let is_constructor =
        |path: &Vec<&str>| matches!(path[..], [.., name, "new"] if name.ends_with("Command"));
    let inherits = is_test && paths(&file.tokens).iter().any(is_constructor);
    inherits.then(|| format!("{} must use isolated_command, not Command::new", file.path))
}

/// The guard that `watch::Receiver::wait_for` returns can cause a deadlock: see `src/watch.rs`.
pub(crate) fn check_waits(file: &Source) -> Option<String> {
    let path = file.path.as_str();
    let folders = ["src/", "cache/src/", "client/src/"];
    let is_product = folders.iter().any(|folder| path.starts_with(folder));
    let drops_guard = ["src/watch.rs", "client/src/watch.rs"].contains(&path);
    if !is_product || drops_guard || is_test_file(path) {
        return None;
    }

    let sequences = sequences(&file.tokens);
    let gets_guard = sequences.iter().flat_map(|it| it.windows(3)).any(|call| {
        matches!(call[0], Token::Punct('.') | Token::PathSeparator)
            && call[1].word() == Some("wait_for")
            && matches!(call[2], Token::Group(Delimiter::Parenthesis, _))
    });
    gets_guard.then(|| format!("{path} must use wait_until, not wait_for"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_that_inherits_all_variables_is_found() {
        let text = "tokio::process::Command::new(program)";
        assert!(check_commands(&Source::new("tests/level1/exec.rs", text)).is_some());
        assert!(check_commands(&Source::new("src/program.rs", text)).is_none());
    }

    #[test]
    fn wait_that_returns_a_guard_is_found() {
        let text = "select! { _ = role.wait_for(is_lost) => self.unready() }";
        assert!(check_waits(&Source::new("src/consensus/role.rs", text)).is_some());
        assert!(check_waits(&Source::new("src/watch.rs", text)).is_none());
    }

    #[test]
    fn every_use_of_a_crate_is_found() {
        let count = |path: &str, text: &str| check_crates(&Source::new(path, text)).len();
        for text in [
            "use openraft::Raft;",
            "use openraft as raft;",
            "fn f() -> openraft::Config { ::openraft::f() }",
            "#[derive(openraft::Name)] struct A;",
            "use {openraft::Raft, std::fmt};",
        ] {
            assert_eq!(count("src/service/locks.rs", text), 1, "{text}");
            assert_eq!(count("src/consensus/raft.rs", text), 0, "{text}");
        }
        assert_eq!(
            count("src/service/locks.rs", "// openraft::Raft\nlet sled = 1;"),
            0
        );
        assert_eq!(
            count("src/service/locks.rs", "use crate::axum::sled::clap;"),
            0
        );
    }
}
