//! Checks the structure and the style of the source code, where clippy has no suitable lint.
//!
//! These checks read the text and the tokens of the source code and do not resolve names or types,
//! so they are simple but can be circumvented. If a rule is wrong, change the rule instead of
//! working around it. Most rules have a test that shows that the rule detects a violation.

mod tree;
mod code;
mod layers;
mod restricted;
mod additions;
mod style;
mod pages;
mod troubleshooting;

use std::fs;

use code::{Source, sources};
use tree::{File, Tree, rust_files, workspace};

/// Fails with a single message that lists all errors, if there are any.
fn assert_none(errors: impl IntoIterator<Item = String>) {
    let errors: Vec<String> = errors.into_iter().collect();
    assert!(errors.is_empty(), "\n{}\n", errors.join("\n"));
}

fn source(path: &str) -> &'static Source {
    let found = sources().iter().find(|file| file.path == path);
    found.unwrap_or_else(|| panic!("there is no {path}"))
}

#[test]
fn modules_import_only_from_lower_layers() {
    let exports = layers::exports(&source("src/lib.rs").tokens);
    let core_exports = layers::exports(&source("core/src/lib.rs").tokens);
    let files = sources();
    assert_none(files.iter().flat_map(|file| layers::check(file, &exports)));
    assert_none(
        files
            .iter()
            .flat_map(|file| layers::check_core(file, &core_exports)),
    );
}

#[test]
fn files_import_only_from_those_before_them() {
    let roots = layers::ORDERED.iter().map(|it| format!("src/{it}/mod.rs"));
    let roots = roots.chain(["cache/src/lib.rs".to_owned()]);
    assert_none(roots.map(|path| source(&path)).flat_map(|root| {
        let files = sources().iter();
        files.flat_map(|file| layers::check_order(root, file))
    }));
}

#[test]
fn every_module_of_the_server_belongs_to_a_layer() {
    let known = |file: &&File| layers::of(&file.path).is_some();
    let server = rust_files()
        .into_iter()
        .filter(|file| file.path.starts_with("src/"));
    let unknown: Vec<File> = server.filter(|file| !known(&file)).collect();
    assert_none(
        unknown
            .iter()
            .map(|file| format!("{} belongs to no layer", file.path)),
    );
}

#[test]
fn external_crates_are_used_only_where_allowed() {
    assert_none(sources().iter().flat_map(restricted::check_crates));
}

#[test]
fn tests_start_only_isolated_processes() {
    assert_none(sources().iter().filter_map(restricted::check_commands));
}

#[test]
fn no_wait_keeps_its_channel_locked() {
    assert_none(sources().iter().filter_map(restricted::check_waits));
}

#[test]
fn files_and_lines_are_short() {
    assert_none(rust_files().iter().flat_map(style::check_lengths));
}

#[test]
fn files_have_specific_names() {
    assert_none(rust_files().iter().filter_map(style::check_name));
}

#[test]
fn no_test_is_ignored_or_expects_a_panic() {
    assert_none(sources().iter().flat_map(style::check_attributes));
}

#[test]
fn links_and_commands_in_the_documentation_are_valid() {
    let tree = workspace();
    let pages = tree.pages();
    assert_none(pages.iter().flat_map(|page| pages::check(page, &tree)));
}

#[test]
fn every_page_of_the_documentation_is_part_of_the_site() {
    let tree = workspace();
    let summary = File::new("docs/SUMMARY.md", &tree.read("docs/SUMMARY.md"));
    let listed: Vec<String> = summary
        .links()
        .into_iter()
        .filter_map(|link| summary.resolve(link))
        .collect();
    assert_none(
        tree.pages()
            .into_iter()
            .map(|page| page.path)
            .filter(|path| path.starts_with("docs/") && *path != summary.path)
            .filter(|path| !listed.contains(path))
            .map(|path| format!("docs/SUMMARY.md does not list {path}")),
    );
}

/// A Rust or Python test that runs the code of a page contains the path of that page. The following
/// pages are exceptions.
const RUN_OTHERWISE: &[&str] = &[
    // Run by the shell script `tests/level2/containers`.
    "docs/operations/containers.md",
    // `tests/level2/docs/api_examples.rs` runs the examples from which this page is generated.
    "docs/reference/http.md",
];

#[test]
fn code_in_the_documentation_is_run_by_a_test() {
    let tree = workspace();
    let is_test =
        |file: &File| file.path.contains("tests/") && !file.path.starts_with("tests/level1/tidy");
    let sources = tree.files(|path| path.ends_with(".rs") || path.ends_with(".py"));
    let tests: Vec<_> = sources.into_iter().filter(is_test).collect();
    let is_run = |page: &File| {
        let is_named = tests.iter().any(|test| test.text.contains(&page.path));
        is_named || RUN_OTHERWISE.contains(&&*page.path)
    };
    let pages = tree.pages().into_iter();
    let pages = pages.filter(|page| page.path.starts_with("docs/") && pages::has_code(page));
    assert_none(
        pages
            .filter(|page| !is_run(page))
            .map(|page| format!("no test runs the code in {}", page.path)),
    );
}

/// On these pages, a link whose text is an identifier must point to a file that defines a test with
/// that name.
#[test]
fn guarantees_name_tests_of_level_1_or_2() {
    let tree = workspace();
    let pages = ["docs/internals/guarantees.md", "docs/internals/raft.md"];
    let text = pages.map(|page| tree.read(page)).concat();
    let links = text.split("[`").filter_map(|link| {
        let (name, rest) = link.split_once("`](../../")?;
        Some((name, rest.split_once(')')?.0))
    });
    let is_path = |name: &str| name.contains(['.', '/']);
    let links: Vec<_> = links.filter(|(name, _)| !is_path(name)).collect();
    assert!(links.len() > 30, "only {} tests were found", links.len());
    assert_none(links.into_iter().filter_map(|(name, path)| {
        let text = tree.read(path);
        let is_test = text.match_indices(&format!("fn {name}(")).any(|(at, _)| {
            let mut above = text[..at].lines().rev().take(2);
            above.any(|line| line.contains("#[test]") || line.contains("#[tokio::test"))
        });
        let is_run = is_test && !path.contains("level3");
        (!is_run).then(|| format!("{path} has no test {name} of level 1 or 2"))
    }));
}

#[test]
fn every_top_level_folder_has_a_readme() {
    let tree = workspace();
    let folders = tree
        .top_folders()
        .into_iter()
        .map(|folder| format!("{folder}/README.md"));
    let readmes = folders.chain(["README.md".to_owned()]);
    assert_none(
        readmes
            .filter(|readme| !tree.exists(readme))
            .map(|readme| format!("there is no {readme}")),
    );
}

/// Regression test: the tests failed after `lockring dev` had created its folder.
#[test]
fn files_of_the_user_are_not_checked() {
    let copy = tempfile::tempdir().unwrap();
    let write = |path: &str, content: &[u8]| {
        let path = copy.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    };
    let original = workspace();
    for file in original.files(|_| true) {
        write(&file.path, file.text.as_bytes());
    }
    for path in [
        "lockring-dev/node-1.log",
        "jepsen-lite-7/report.html",
        "venv/lib/package/README.md",
        "client/python/venv/lib/package/tests/test_all.py",
        "shop/src/main.rs",
        "client/shop/src/utils.rs",
        "client/examples/mine.rs",
        "NOTES.md",
        "docs/notes.md",
        "src/.#lib.rs",
        "src/lib copy.rs",
    ] {
        write(path, b"not even UTF-8: \xff");
    }

    let used = Tree::open(copy.path());
    let paths = |tree: &Tree| -> Vec<String> {
        let files = tree.files(|_| true);
        files.into_iter().map(|file| file.path).collect()
    };
    assert_eq!(paths(&used), paths(&original));
    assert_eq!(used.top_folders(), original.top_folders());
}
