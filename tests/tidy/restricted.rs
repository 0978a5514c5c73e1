//! Crates and clocks that only some folders may use.

use crate::code::{code, is_test_file, paths, without_tests};
use crate::tree::File;

/// External crates that only these folders may use.
const CRATES: &[(&str, &[&str])] = &[
    ("anyhow", &["src/cli/", "jepsen-lite/", "load/", "bench/"]),
    ("arc_swap", &["client/src/", "src/access/", "src/network/"]),
    (
        "axum",
        &[
            "client/examples/",
            "src/http/",
            "tests/cache/",
            "tests/processes/",
            "tests/stores/",
            "bench/",
        ],
    ),
    (
        "clap",
        &[
            "src/cli/",
            "jepsen-lite/",
            "tests/processes/reference/",
            "tests/sim/",
            "bench/",
        ],
    ),
    ("clap_complete", &["src/cli/"]),
    ("openraft", &["src/consensus/"]),
    ("quick_cache", &["cache/src/store.rs"]),
    (
        "redis",
        &[
            "client/src/fence/",
            "tests/stores/",
            "tests/cache/",
            "tests/redis/",
            "bench/",
        ],
    ),
    ("redis_protocol", &["cache/src/tests/", "resp/src/tests.rs"]),
    ("openraft_rt", &["src/consensus/"]),
    ("mlua", &["src/redis/"]),
    ("sha1", &["core/src/", "src/redis/"]),
    ("sled", &["src/storage/"]),
    (
        "tokio_postgres",
        &[
            "client/examples/",
            "jepsen-lite/src/cli/host/",
            "jepsen-lite/tests/",
            "tests/stores/",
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
        ],
    ),
    ("toml", &["src/config/"]),
    ("tower", &["src/http/", "client/src/ring/sharded.rs"]),
    (
        "tracing_subscriber",
        &[
            "src/server/",
            "client/examples/",
            "client/tests/",
            "tests/sim/",
        ],
    ),
];

/// The parts of the server that may read a clock. `clock.rs` measures cluster time. The others only
/// measure durations, for example for timeouts, quotas and statistics, or use the times of files.
///
/// Only `src/` is checked. The core has no `std`, so it cannot read a clock. The other crates may
/// read clocks.
const CLOCKS: &[&str] = &[
    "src/access/",
    "src/clock.rs",
    "src/http/",
    "src/redis/",
    "src/cli/",
    "src/step.rs",
    "src/storage/disk/real.rs",
];

pub(crate) fn check_crates(file: &File) -> Vec<String> {
    let mut errors = Vec::new();
    for path in paths(&code(&file.text)) {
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

pub(crate) fn check_clocks(file: &File) -> Vec<String> {
    let exempt = is_test_file(&file.path)
        || !file.path.starts_with("src/")
        || CLOCKS.iter().any(|folder| file.path.starts_with(folder));
    if exempt {
        return Vec::new();
    }
    let product = without_tests(&code(&file.text));
    let reads = ["Instant::now", "SystemTime::now", "UNIX_EPOCH"];
    let found = reads.iter().filter(|read| product.contains(*read));
    found
        .map(|read| format!("{} reads a clock: {read}", file.path))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_use_of_a_crate_is_found() {
        let count = |path: &str, text: &str| check_crates(&File::new(path, text)).len();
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

    #[test]
    fn clocks_are_found_outside_tests() {
        let count = |path: &str, text: &str| check_clocks(&File::new(path, text)).len();
        let text = "let t = std::time::Instant::now();";
        assert_eq!(count("src/consensus/term.rs", text), 1);
        assert_eq!(
            count("src/consensus/term.rs", "tokio::time::Instant::now();"),
            1
        );
        assert_eq!(count("src/storage/wal/mod.rs", "SystemTime::now()"), 1);
        assert_eq!(count("src/clock.rs", text), 0);
        assert_eq!(count("src/cli/bench.rs", text), 0);
        assert_eq!(
            count(
                "src/consensus/term.rs",
                &format!("#[cfg(test)] mod t {{{text}}}")
            ),
            0
        );
        assert_eq!(count("src/consensus/term.rs", "// not Instant::now"), 0);
    }
}
