//! Checks the layers of the server, the core and the other crates; see `src/README.md`.

use std::collections::BTreeMap;

use super::code::{Source, Token, is_test_file, paths, sequences, without_tests};

/// The modules in `src/`, and what each may import.
const LAYERS: &[(&str, &[&str])] = &[
    ("planted", &["core"]),
    ("invariant", &[]),
    ("random", &[]),
    ("trace", &[]),
    ("log_queue", &[]),
    ("duration", &[]),
    ("pattern", &["core"]),
    ("program", &[]),
    ("watch", &[]),
    ("step", &[]),
    ("slice", &[]),
    ("latency", &[]),
    ("clock", &["core", "planted"]),
    ("timestamp", &["clock", "duration"]),
    (
        "storage",
        &[
            "core",
            "planted",
            "invariant",
            "random",
            "latency",
            "clock",
            "pattern",
        ],
    ),
    ("migration", &["core", "storage::history"]),
    ("config", &["core", "pattern", "client::text"]),
    (
        "network",
        &[
            "core",
            "planted",
            "random",
            "slice",
            "clock",
            "config",
            "client::text",
        ],
    ),
    (
        "consensus",
        &[
            "core",
            "planted",
            "invariant",
            "random",
            "trace",
            "latency",
            "clock",
            "storage",
            "migration",
            "network",
            "watch",
        ],
    ),
    (
        "service",
        &[
            "core",
            "planted",
            "random",
            "latency",
            "duration",
            "clock",
            "consensus",
            "config",
            "step",
            "storage::history",
            "storage::reserve",
            "watch",
        ],
    ),
    (
        "access",
        &["core", "config", "network", "service", "slice", "step"],
    ),
    ("clients", &["access", "step"]),
    (
        "redis",
        &[
            "core", "access", "clients", "config", "network", "program", "service", "step", "watch",
        ],
    ),
    (
        "http",
        &[
            "core",
            "access",
            "client::wire",
            "clients",
            "config",
            "duration",
            "latency",
            "log_queue",
            "network",
            "service",
            "step",
            "timestamp",
            "trace",
        ],
    ),
    (
        "server",
        &[
            "core",
            "client",
            "clock",
            "duration",
            "log_queue",
            "storage",
            "migration",
            "network",
            "config",
            "consensus",
            "service",
            "access",
            "http",
            "redis",
            "watch",
        ],
    ),
    (
        "cli",
        &[
            "core",
            "planted",
            "clock",
            "duration",
            "program",
            "redis",
            "server",
            "config",
            "client",
            "timestamp",
        ],
    ),
    ("main", &["server", "config", "client", "cli"]),
    ("lib", &[]),
];

/// Directories in `src/` whose `mod.rs` declares the submodules from the lowest layer to the
/// highest. A submodule may import only from the submodules that are declared before it.
pub(crate) const ORDERED: &[&str] = &[
    "consensus",
    "consensus/batching",
    "consensus/leadership",
    "consensus/log",
    "consensus/members",
    "consensus/net",
    "consensus/requests",
    "consensus/maintenance",
    "http",
    "network",
    "redis",
    "server",
];

/// The layers of the core, lowest first. A module may import from its own layer and lower layers.
const CORE: &[&[&str]] = &[
    &[
        "limits", "name", "slot", "time", "fence", "mode", "codec", "digest", "paged", "planted",
        "level",
    ],
    &["outcome", "event", "view", "violation"],
    &["dedup", "usage", "downtime"],
    TABLES,
    &["machine"],
    &["command"],
    &["apply"],
    &["audit"],
    &["snapshot"],
];

/// As an exception, these modules share a layer but may not import each other. Only the state
/// machine combines them.
const TABLES: &[&str] = &["session", "lock", "checkpoint", "ring", "deadlines"];

type Exports<'a> = BTreeMap<&'a str, &'a str>;

/// Returns the top-level module that contains a file of the server, and what it may import.
pub(crate) fn of(path: &str) -> Option<(&'static str, &'static [&'static str])> {
    let inside = path.strip_prefix("src/")?;
    let top = inside.split('/').next()?;
    let top = top.strip_suffix(".rs").unwrap_or(top);
    LAYERS.iter().find(|(module, _)| *module == top).copied()
}

/// Maps each name that `root` re-exports with `pub use` to the module that defines the name.
pub(crate) fn exports(root: &[Token]) -> Exports<'_> {
    let is_export = |pair: &[Token]| pair[0].word() == Some("pub") && pair[1].word() == Some("use");
    sequences(root)
        .into_iter()
        .flat_map(|tokens| tokens.split(|token| *token == Token::Punct(';')))
        .filter_map(|item| Some(&item[item.windows(2).position(is_export)?..]))
        .flat_map(paths)
        .filter(|path| path.len() > 1)
        .map(|path| (path[path.len() - 1], path[0]))
        .collect()
}

/// Checks a file of any crate in the workspace.
pub(crate) fn check(file: &Source, exports: &Exports<'_>) -> Vec<String> {
    let top = file.path.split('/').next().unwrap_or_default();
    let allowed: &[&str] = match top {
        "src" => match of(&file.path) {
            // `lib.rs` declares and exports all modules.
            Some(("lib", _)) | None => return Vec::new(),
            Some((_, allowed)) => allowed,
        },
        // Examples and tests import their own crate by its name.
        "core" => &["core"],
        "resp" => &[],
        "client" | "cache" => &["core", "client"],
        "jepsen-lite" | "load" => &["client"],
        _ => return Vec::new(),
    };
    let own = of(&file.path).map(|(module, _)| module);
    let mut errors: Vec<String> = paths(&file.tokens)
        .iter()
        .filter_map(|path| imported(path, &file.path, exports))
        .filter(|import| Some(import.split("::").next().unwrap_or_default()) != own)
        .filter(|import| !allowed.iter().any(|allowed| is_within(import, allowed)))
        .map(|import| format!("{} imports {import}, may import {allowed:?}", file.path))
        .collect();
    errors.sort();
    errors.dedup();
    errors
}

fn is_within(import: &str, allowed: &str) -> bool {
    import == allowed
        || import
            .strip_prefix(allowed)
            .is_some_and(|rest| rest.starts_with("::"))
}

/// Returns the part of the workspace that a path refers to, if any, such as `core`, `client::wire`
/// or `storage::history`.
fn imported(path: &[&str], file: &str, exports: &Exports<'_>) -> Option<String> {
    let (first, rest) = path.split_first()?;
    let of_crate = |name: &str| {
        let module = rest
            .first()
            .filter(|module| module.starts_with(char::is_lowercase));
        Some(module.map_or(name.to_owned(), |module| format!("{name}::{module}")))
    };
    match *first {
        "lockring_core" => of_crate("core"),
        "lockring_client" => of_crate("client"),
        // The server's crate. In `src/`, only `main.rs` uses this name.
        "lockring" if !file.starts_with("src/") => Some("the server".to_owned()),
        "lockring" => of_server(rest, exports),
        "crate" if file.starts_with("src/") => of_server(rest, exports),
        // A path with `super` reaches another module only if it goes up to `src/` itself.
        "super" if file.starts_with("src/") => {
            let ups = path.iter().take_while(|word| **word == "super").count();
            let inside = file.strip_prefix("src/")?.trim_end_matches(".rs");
            let depth = inside.trim_end_matches("/mod").split('/').count();
            (ups == depth)
                .then(|| of_server(&path[ups..], exports))
                .flatten()
        }
        _ => None,
    }
}

fn of_server(rest: &[&str], exports: &Exports<'_>) -> Option<String> {
    let first = rest.first()?;
    let module = exports.get(first).unwrap_or(first);
    LAYERS.iter().find(|(name, _)| name == module)?;
    let deeper = rest
        .get(1)
        .filter(|module| module.starts_with(char::is_lowercase));
    Some(deeper.map_or(module.to_string(), |deeper| format!("{module}::{deeper}")))
}

/// Checks that a file of the core respects the layers in [`CORE`].
pub(crate) fn check_core(file: &Source, exports: &Exports<'_>) -> Vec<String> {
    let inside = file.path.strip_prefix("core/src/");
    let Some(inside) = inside.filter(|_| !is_test_file(&file.path)) else {
        return Vec::new();
    };

    let own = inside
        .split('/')
        .next()
        .unwrap_or_default()
        .trim_end_matches(".rs");
    if own == "lib" {
        return Vec::new();
    }

    let line = |module: &str| CORE.iter().position(|line| line.contains(&module));
    let Some(own_line) = line(own) else {
        return vec![format!(
            "{} is not in the list of the core's modules",
            file.path
        )];
    };
    let is_below = |module: &str| match line(module) {
        Some(other) if other == own_line => module == own || CORE[own_line] != TABLES,
        Some(other) => other < own_line,
        // A name that the root defines itself.
        None => true,
    };

    let product = without_tests(&file.tokens);
    let mut errors: Vec<String> = paths(&product)
        .iter()
        .filter(|path| path[0] == "crate" && path.len() > 1)
        .map(|path| match exports.get(path[1]) {
            Some(module) => module,
            // The root exports the names of `command` with `*`.
            None if path[1].starts_with(char::is_uppercase) => "command",
            None => path[1],
        })
        .filter(|module| !is_below(module))
        .map(|module| {
            format!(
                "{} imports {module}, which is not in a lower layer",
                file.path
            )
        })
        .collect();
    errors.sort();
    errors.dedup();
    errors
}

/// Checks that `file` imports only from the modules that `root`, a `mod.rs` or `lib.rs`, declares
/// before it. Files outside the directory of `root` are ignored.
pub(crate) fn check_order(root: &Source, file: &Source) -> Vec<String> {
    let is_crate = root.path.ends_with("lib.rs");
    let folder = &root.path[..root.path.len() - "mod.rs".len()];
    let inside = file.path.strip_prefix(folder).filter(|path| {
        file.path != root.path && !is_test_file(&file.path) && !path.ends_with("fuzz.rs")
    });
    let Some(inside) = inside else {
        return Vec::new();
    };
    let inside = inside.trim_end_matches(".rs").trim_end_matches("/mod");
    let depth = inside.split('/').count();
    let own = inside.split('/').next().unwrap_or_default();

    let root = without_tests(&root.tokens);
    let order: Vec<&str> = root
        .windows(3)
        .filter(|item| item[0].word() == Some("mod") && item[2] == Token::Punct(';'))
        .filter_map(|item| item[1].word())
        .collect();
    let before = order.split(|module| *module == own).next();
    let before = before.unwrap_or_default();
    let exports = exports(&root);
    let name = folder.trim_start_matches("src/").trim_end_matches('/');

    let product = without_tests(&file.tokens);
    let mut errors: Vec<String> = paths(&product)
        .iter()
        .filter_map(|path| {
            let ups = path.iter().take_while(|word| **word == "super").count();
            match path.as_slice() {
                ["crate", rest @ ..] if is_crate => rest.first(),
                ["crate", second, rest @ ..] if *second == name => rest.first(),
                rest if ups > 0 && ups == depth => rest.get(ups),
                _ => None,
            }
        })
        .map(|import| exports.get(import).unwrap_or(import))
        .filter(|module| **module != own && !before.contains(module))
        .map(|module| format!("{} imports {module}, which is not before it", file.path))
        .collect();
    errors.sort();
    errors.dedup();
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(path: &str, text: &str) -> usize {
        let root = Source::new(
            "src/lib.rs",
            "pub mod consensus; pub use consensus::Replica;",
        );
        check(&Source::new(path, text), &exports(&root.tokens)).len()
    }

    #[test]
    fn only_lower_layers_may_be_imported() {
        assert_eq!(
            errors("src/consensus/raft.rs", "use crate::{clock, storage::wal};"),
            0
        );
        assert_eq!(errors("src/network/dial.rs", "use super::frame::Frame;"), 0);
        assert_eq!(
            errors("src/network/dial.rs", "use lockring_core::NodeId;"),
            0
        );
        assert_eq!(
            errors("src/service/feed.rs", "use crate::storage::history::Page;"),
            0
        );

        assert_eq!(
            errors("src/storage/mod.rs", "use crate::network::Frame;"),
            1
        );
        assert_eq!(
            errors("src/storage/mod.rs", "use crate::{core, consensus as c};"),
            1
        );
        assert_eq!(
            errors("src/storage/mod.rs", "use super::consensus::Replica;"),
            1
        );
        assert_eq!(
            errors("src/storage/wal/a.rs", "super::super::super::http::f();"),
            1
        );
        assert_eq!(
            errors("src/storage/mod.rs", "fn f(r: crate::Replica) {}"),
            1
        );
        assert_eq!(
            errors("src/service/feed.rs", "use crate::storage::wal::Wal;"),
            1
        );
        assert_eq!(
            errors("src/http/locks.rs", "use lockring_client::Client;"),
            1
        );
    }

    #[test]
    fn other_crates_may_import_only_some_crates() {
        assert_eq!(
            errors("jepsen-lite/src/lib.rs", "use lockring_client::Client;"),
            0
        );
        assert_eq!(
            errors("jepsen-lite/src/lib.rs", "use lockring::server::run;"),
            1
        );
        assert_eq!(
            errors("jepsen-lite/src/lib.rs", "use lockring_core::Op;"),
            1
        );
        assert_eq!(
            errors("client/src/client.rs", "use lockring_core::LockName;"),
            0
        );
        assert_eq!(errors("core/src/lib.rs", "use lockring_client::wire;"), 1);
    }

    #[test]
    fn tables_of_the_core_may_not_import_each_other() {
        let root = "pub use machine::Machine; pub use name::{LockName, NodeId};";
        let root = Source::new("core/src/lib.rs", root);
        let root = exports(&root.tokens);
        let count = |path: &str, text: &str| check_core(&Source::new(path, text), &root).len();
        assert_eq!(count("core/src/lock/mod.rs", "use crate::LockName;"), 0);
        assert_eq!(
            count("core/src/lock/queue.rs", "use crate::lock::lease::Lease;"),
            0
        );
        assert_eq!(
            count("core/src/lock/mod.rs", "use crate::session::Table;"),
            1
        );
        assert_eq!(
            count("core/src/lock/mod.rs", "use crate::{Machine, NodeId};"),
            1
        );
        assert_eq!(count("core/src/name.rs", "use crate::command::Op;"), 1);
        assert_eq!(
            count("core/src/machine.rs", "use crate::session::Table;"),
            0
        );
    }

    #[test]
    fn files_of_an_ordered_folder_import_only_from_those_before_them() {
        let root = "mod raft; pub mod journal; mod open; pub use open::Options; pub fn run() {}";
        let root = Source::new("src/consensus/mod.rs", root);
        let count = |path: &str, text: &str| check_order(&root, &Source::new(path, text)).len();
        let journal = "src/consensus/journal.rs";
        assert_eq!(
            count(journal, "use super::raft::Entry; use crate::clock;"),
            0
        );
        assert_eq!(count(journal, "use super::open::Options;"), 1);
        assert_eq!(count(journal, "use super::Options;"), 1);
        assert_eq!(count(journal, "fn f() { crate::consensus::run() }"), 1);
        let inner = "src/consensus/journal/read.rs";
        assert_eq!(
            count(inner, "use super::Journal; use super::super::raft::Entry;"),
            0
        );
        assert_eq!(count(inner, "use super::super::open::open;"), 1);
        assert_eq!(count("src/http/error.rs", "use super::open::open;"), 0);
    }
}
