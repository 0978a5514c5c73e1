//! The tests of level 1 find the project's files without Git. They must miss none.

#[expect(dead_code, reason = "the checks themselves belong to level 1")]
#[path = "../level1/tidy/tree.rs"]
mod tree;

use jepsen_lite::isolated_command;

use tree::{Tree, workspace};

/// The files that Git tracks. In an archive, there are none.
fn tracked_files(tree: &Tree) -> Vec<String> {
    if !tree.exists(".git") {
        return Vec::new();
    }
    // Without `--git-dir`, Git refuses a checkout that another user owns, as in a container.
    let listed = isolated_command("git")
        .args(["--git-dir", ".git", "ls-files", "-z"])
        .output()
        .unwrap();
    assert!(listed.status.success(), "{listed:?}");
    let listed = String::from_utf8(listed.stdout).unwrap();
    let paths = listed.split_terminator('\0');
    paths
        .filter(|path| tree.exists(path))
        .map(str::to_owned)
        .collect()
}

#[test]
fn checks_cover_everything_that_git_tracks() {
    let tree = workspace();
    let files = tree.files(|_| true);
    let folders = tree.top_folders();
    let is_covered = |path: &str| {
        if path.ends_with(".rs") || path.ends_with(".md") {
            return files.iter().any(|file| file.path == path);
        }
        path.split_once('/')
            .is_none_or(|(folder, _)| folders.contains(folder))
    };
    let mut missed = tracked_files(&tree);
    missed.retain(|path| !path.starts_with('.') && !is_covered(path));
    assert!(
        missed.is_empty(),
        "nothing refers to these files or their folder; add a `mod` or a link, or list them in \
         tests/level1/tidy/tree.rs: {missed:#?}"
    );
}

#[test]
fn formats_of_every_version_are_tested() {
    let tree = workspace();
    let versions = tree.read("tests/formats/versions.txt");
    for path in tracked_files(&tree) {
        if let Some(path) = path.strip_prefix("tests/formats/")
            && let Some((version, _)) = path.split_once('/')
            // `tests/level1/processes/migration.rs` tests this directory.
            && version != "format-5"
        {
            assert!(
                versions.lines().any(|listed| listed == version),
                "add {version} to tests/formats/versions.txt"
            );
        }
    }
}
