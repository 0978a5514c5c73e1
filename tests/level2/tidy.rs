//! The checks in `tests/level1/tidy` find the project's files without Git. They must miss none.

#[expect(dead_code, reason = "the checks themselves belong to level 1")]
#[path = "../level1/tidy/tree.rs"]
mod tree;

use jepsen_lite::isolated_command;

#[test]
fn checks_cover_everything_that_git_tracks() {
    let tree = tree::workspace();
    if !tree.exists(".git") {
        println!("This is an archive, in which Git tracks nothing.");
        return;
    }
    let listed = isolated_command("git")
        .args(["ls-files", "-z"])
        .output()
        .unwrap();
    assert!(listed.status.success(), "{listed:?}");
    let tracked = String::from_utf8(listed.stdout).unwrap();

    let files = tree.files(|_| true);
    let folders = tree.top_folders();
    let is_covered = |path: &str| {
        if path.ends_with(".rs") || path.ends_with(".md") {
            return files.iter().any(|file| file.path == path);
        }
        path.split_once('/')
            .is_none_or(|(folder, _)| folders.contains(folder))
    };
    let missed: Vec<_> = tracked
        .split_terminator('\0')
        .filter(|path| tree.exists(path) && !path.starts_with('.'))
        .filter(|path| !is_covered(path))
        .collect();
    assert!(
        missed.is_empty(),
        "nothing refers to these files or their folder; add a `mod` or a link, or list them in \
         tests/level1/tidy/tree.rs: {missed:#?}"
    );
}
