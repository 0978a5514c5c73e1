//! The source files and pages of the project.
//!
//! A checkout also has its user's files, in any folder and under any name, and an archive has no
//! Git to tell them from ours. So this module never lists a folder. It starts at the README and at
//! the crate roots, and follows links and module declarations. `tests/level2/tidy.rs` checks that
//! this misses nothing that Git tracks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The folders of the packages.
const PACKAGES: &[&str] = &[
    ".",
    "bench",
    "cache",
    "client",
    "core",
    "jepsen-lite",
    "load",
    "resp",
    "tests/sim",
];

/// The crate roots and the page that a package can have.
const PACKAGE_ROOTS: &[&str] = &[
    "README.md",
    "src/lib.rs",
    "src/main.rs",
    "tests/level1/main.rs",
    "tests/level2/main.rs",
    "tests/level3/main.rs",
];

/// Files to which no link or module declaration leads.
const OTHER_ROOTS: &[&str] = &[
    "bench/libraries/programs/pairs.rs",
    "client/examples/adapter.rs",
    "client/examples/one_lock.rs",
    "client/examples/ring_adapter.rs",
    "client/python/tests/test_pages.py",
    "src/http/openapi/errors.md",
    "src/http/openapi/groups.md",
    "src/http/openapi/introduction.md",
    "tests/fuzz/targets/body.rs",
    "tests/fuzz/targets/connection.rs",
    "tests/fuzz/targets/message.rs",
    "tests/fuzz/targets/resp.rs",
    "tests/fuzz/targets/script.rs",
    "tests/sim/build.rs",
];

/// A text file. Its path is relative to the workspace, with `/`.
#[derive(Clone, Debug)]
pub(crate) struct File {
    pub path: String,
    pub text: String,
}

impl File {
    pub(crate) fn new(path: &str, text: &str) -> Self {
        Self {
            path: path.to_owned(),
            text: text.to_owned(),
        }
    }

    /// The targets of `[text](target)` outside code blocks.
    pub(crate) fn links(&self) -> Vec<&str> {
        let mut links = Vec::new();
        let mut in_block = false;
        for line in self.text.lines() {
            in_block ^= line.trim_start().starts_with("```");
            if in_block {
                continue;
            }
            for part in line.split("](").skip(1) {
                links.extend(part.split([')', ' ']).next());
            }
        }
        links
    }

    /// Resolves a path that is relative to this file. Returns `None` if it leaves the workspace.
    pub(crate) fn resolve(&self, relative: &str) -> Option<String> {
        normalize(&format!("{}/../{relative}", self.path))
    }

    /// The paths that this page links to, relative to it.
    fn linked_paths(&self) -> Vec<String> {
        let without_anchor = |link: &str| link.split('#').next().map(str::to_owned);
        self.links()
            .into_iter()
            .filter_map(without_anchor)
            .collect()
    }

    /// The possible paths of the modules that this Rust file declares, relative to it.
    fn module_paths(&self) -> Vec<String> {
        let stem = Path::new(&self.path).file_stem().unwrap();
        let folder = match stem.to_str().unwrap() {
            "lib" | "main" | "mod" => ".",
            module => module,
        };
        let mut paths = Vec::new();
        let mut path_attribute = None;
        for line in self.text.lines() {
            if let Some(rest) = line.strip_prefix("#[path = \"") {
                path_attribute = rest.strip_suffix("\"]");
            }
            let Some(name) = declared_module(line) else {
                continue;
            };
            if let Some(path) = path_attribute.take() {
                paths.push(path.to_owned());
            } else {
                paths.push(format!("{folder}/{name}.rs"));
                paths.push(format!("{folder}/{name}/mod.rs"));
            }
        }
        paths
    }
}

/// A checkout of the project.
pub(crate) struct Tree {
    root: PathBuf,
    files: BTreeMap<String, File>,
}

pub(crate) fn workspace() -> Tree {
    Tree::open(Path::new(env!("CARGO_MANIFEST_DIR")))
}

/// All Rust files of the workspace.
pub(crate) fn rust_files() -> Vec<File> {
    let files = workspace().files(|path| path.ends_with(".rs"));
    assert!(
        files.len() > 20,
        "only {} Rust files were found",
        files.len()
    );
    files
}

impl Tree {
    pub(crate) fn open(root: &Path) -> Self {
        let mut tree = Self {
            root: root.to_owned(),
            files: BTreeMap::new(),
        };
        for package in PACKAGES {
            for path in PACKAGE_ROOTS {
                tree.visit(&normalize(&format!("{package}/{path}")).unwrap());
            }
        }
        for path in OTHER_ROOTS {
            assert!(tree.exists(path), "there is no {path}");
            tree.visit(path);
        }
        tree
    }

    pub(crate) fn read(&self, path: &str) -> String {
        fs::read_to_string(self.root.join(path)).unwrap()
    }

    pub(crate) fn exists(&self, path: &str) -> bool {
        self.root.join(path).exists()
    }

    /// Every page of the documentation.
    pub(crate) fn pages(&self) -> Vec<File> {
        let pages = self.files(|path| path.ends_with(".md"));
        assert!(pages.len() > 20, "only {} pages were found", pages.len());
        pages
    }

    /// The folders of the project at the top level.
    pub(crate) fn top_folders(&self) -> BTreeSet<&str> {
        let nested = self.files.keys().filter_map(|path| path.split_once('/'));
        nested.map(|(folder, _)| folder).collect()
    }

    pub(crate) fn files(&self, wanted: impl Fn(&str) -> bool) -> Vec<File> {
        let files = self.files.values().filter(|file| wanted(&file.path));
        files.cloned().collect()
    }

    /// Adds a file, if it exists, and all files that it refers to.
    fn visit(&mut self, path: &str) {
        let Some((_, extension @ ("md" | "py" | "rs"))) = path.rsplit_once('.') else {
            return;
        };
        if self.files.contains_key(path) || !self.exists(path) {
            return;
        }
        let file = File::new(path, &self.read(path));
        self.files.insert(path.to_owned(), file.clone());
        let references = match extension {
            "md" => file.linked_paths(),
            "rs" => file.module_paths(),
            _ => Vec::new(),
        };
        for target in references.iter().filter_map(|it| file.resolve(it)) {
            self.visit(&target);
        }
    }
}

/// The name in a line such as `pub mod name;`.
fn declared_module(line: &str) -> Option<&str> {
    let (visibility, name) = line.strip_suffix(';')?.split_once("mod ")?;
    let is_declaration = visibility.is_empty() || visibility.starts_with("pub");
    is_declaration.then_some(name.trim_start_matches("r#"))
}

/// Removes `.` and `..` from a path. Returns `None` if it leaves the workspace.
fn normalize(path: &str) -> Option<String> {
    let mut components = Vec::new();
    for component in path.split('/') {
        match component {
            "" | "." => {}
            ".." => {
                components.pop()?;
            }
            name => components.push(name),
        }
    }
    Some(components.join("/"))
}
