//! Checks that the links and commands in the documentation are valid.

use super::tree::{File, Tree};

/// Looks up the files to which links and commands refer. The tests of this module use a fake.
pub(crate) trait Lookup {
    fn exists(&self, path: &str) -> bool;
    fn read(&self, path: &str) -> String;
}

impl Lookup for Tree {
    fn exists(&self, path: &str) -> bool {
        Tree::exists(self, path)
    }

    fn read(&self, path: &str) -> String {
        Tree::read(self, path)
    }
}

/// Subcommands of cargo that a page may use.
const CARGO_COMMANDS: &[&str] = &[
    "add",
    "bench",
    "build",
    "check",
    "clippy",
    "deny",
    "doc",
    "fmt",
    "fuzz",
    "install",
    "new",
    "package",
    "publish",
    "run",
    "semver-checks",
    "test",
    "tree",
];

pub(crate) fn check(page: &File, tree: &impl Lookup) -> Vec<String> {
    let dead = page
        .links()
        .into_iter()
        .filter(|link| is_dead(link, page, tree));
    let dead = dead.map(|link| format!("the link {link:?} is broken"));
    let wrong = commands(&page.text).into_iter().filter_map(|command| {
        let why = wrong(&command, tree)?;
        Some(format!("`{command}`: {why}"))
    });
    dead.chain(wrong)
        .map(|what| format!("{}: {what}", page.path))
        .collect()
}

/// Whether a page has commands or programs, and not only what they print.
pub(crate) fn has_code(page: &File) -> bool {
    let languages = ["sh", "python", "rust"].map(|language| format!("```{language}"));
    page.text
        .lines()
        .any(|line| languages.iter().any(|start| line == start))
}

fn is_dead(link: &str, page: &File, tree: &impl Lookup) -> bool {
    if link.contains("://") || link.starts_with("mailto:") {
        return false;
    }
    let (path, heading) = link.split_once('#').unwrap_or((link, ""));
    if path.is_empty() {
        return !has_heading(&page.text, heading);
    }
    // A link to a file outside the repository is broken for everyone who clones it.
    let Some(target) = page.resolve(path) else {
        return true;
    };
    let has_headings = !heading.is_empty() && target.ends_with(".md");
    !tree.exists(&target) || has_headings && !has_heading(&tree.read(&target), heading)
}

/// Whether a page has a heading to which GitHub gives this anchor.
fn has_heading(text: &str, anchor: &str) -> bool {
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let mut anchors = headings.map(|heading| {
        let heading = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = |c: &char| c.is_alphanumeric() || [' ', '-', '_'].contains(c);
        heading
            .chars()
            .filter(kept)
            .collect::<String>()
            .replace(' ', "-")
    });
    anchors.any(|found| found == anchor)
}

/// Lines of code blocks and inline code that begin with `cargo`, `lockring` or a script's path.
fn commands(text: &str) -> Vec<String> {
    let mut commands = Vec::new();
    let mut in_block = false;
    let mut is_go = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            in_block = !in_block;
            is_go = line.ends_with("```go");
        } else if in_block && !is_go {
            commands.extend(line.split(['|', ';', '&']).map(str::to_owned));
        } else {
            commands.extend(line.split('`').skip(1).step_by(2).map(str::to_owned));
        }
    }
    let commands = commands.iter().map(|command| bare(command));
    commands.filter(|command| is_ours(command)).collect()
}

/// Removes a prompt, `sudo`, environment variables and a comment from a command.
fn bare(command: &str) -> String {
    let command = command.split(" #").next().unwrap_or_default();
    let words = command.split_whitespace().skip_while(|word| {
        let is_setting = word.split_once('=').is_some_and(|(name, _)| {
            !name.is_empty() && name.chars().all(|c| c.is_ascii_uppercase() || c == '_')
        });
        is_setting || ["$", "sudo"].contains(word)
    });
    words.collect::<Vec<_>>().join(" ")
}

fn is_ours(command: &str) -> bool {
    let mut words = command.split(' ');
    let first = words.next().unwrap_or_default();
    let has_more = words.next().is_some();
    let is_program = first == "lockring" || first.ends_with("/lockring");
    has_more && (first == "cargo" || is_program) || ["tests/run", ".ci/run"].contains(&first)
}

/// What is wrong with a command, if anything.
fn wrong(command: &str, tree: &impl Lookup) -> Option<String> {
    let words: Vec<&str> = command.split(' ').collect();
    match words[0] {
        "cargo" => wrong_cargo(&words[1..], tree),
        script @ ("tests/run" | ".ci/run") => {
            (!tree.exists(script)).then(|| format!("there is no {script}"))
        }
        _ => wrong_subcommand(words.get(1).copied().unwrap_or_default(), tree),
    }
}

fn wrong_cargo(words: &[&str], tree: &impl Lookup) -> Option<String> {
    let command = words.first()?;
    if !CARGO_COMMANDS.contains(command) {
        return Some(format!("{command:?} is not in CARGO_COMMANDS"));
    }

    let split = words
        .iter()
        .position(|word| *word == "--")
        .unwrap_or(words.len());
    // The words before `--` are for cargo. The rest, with the `--` itself, is for the program.
    let (own, passed) = words.split_at(split);
    let after = |flag: &str| own.iter().skip_while(|word| **word != flag).nth(1).copied();

    // Each binary has the name of its package.
    let package = ["-p", "--package", "--bin"].into_iter().find_map(after);
    let folder = match package {
        None | Some("lockring") => "",
        Some("lockring-sim") => "tests/sim",
        Some(package) => package.strip_prefix("lockring-").unwrap_or(package),
    };
    if !tree.exists(&in_folder(folder, "Cargo.toml")) {
        return Some(format!("there is no {}", in_folder(folder, "Cargo.toml")));
    }

    for (flag, places) in [
        ("--test", "tests"),
        ("--example", "examples"),
        ("--bench", "benches"),
    ] {
        let Some(name) = after(flag) else { continue };
        let file = in_folder(folder, &format!("{places}/{name}.rs"));
        let program = in_folder(folder, &format!("{places}/{name}/main.rs"));
        if !tree.exists(&file) && !tree.exists(&program) {
            return Some(format!("there is no {file}"));
        }
    }

    let runs_lockring = *command == "run" && folder.is_empty() && after("--example").is_none();
    let passed = passed.get(1).filter(|_| runs_lockring)?;
    wrong_subcommand(passed, tree)
}

fn in_folder(folder: &str, path: &str) -> String {
    if folder.is_empty() {
        path.to_owned()
    } else {
        format!("{folder}/{path}")
    }
}

/// Checks a subcommand of `lockring`. Each has a module in `src/cli/`.
fn wrong_subcommand(name: &str, tree: &impl Lookup) -> Option<String> {
    // A placeholder or a flag of the program itself.
    if name.is_empty() || name.starts_with(['-', '<', '…', '[']) || name == "help" {
        return None;
    }
    let module = name.replace('-', "_");
    let file = format!("src/cli/{module}.rs");
    let folder = format!("src/cli/{module}/mod.rs");
    let exists = tree.exists(&file) || tree.exists(&folder);
    (!exists).then(|| format!("lockring has no subcommand {name:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A repository that has only these files.
    struct FakeTree;

    impl Lookup for FakeTree {
        fn exists(&self, path: &str) -> bool {
            let all = [
                "Cargo.toml",
                "core/Cargo.toml",
                "jepsen-lite/Cargo.toml",
                "src/cli/serve.rs",
                "src/cli/dev/mod.rs",
                "tests/level1/main.rs",
                "core/README.md",
                "core",
                "README.md",
                "client/Cargo.toml",
                "client/examples/hold.rs",
                "src/cli/session.rs",
                "tests/run",
            ];
            all.contains(&path)
        }

        fn read(&self, path: &str) -> String {
            if path.ends_with(".md") {
                "## To `start`: two steps\n".to_owned()
            } else {
                format!("name = {path:?}\nname = \"lockring\"")
            }
        }
    }

    fn errors(path: &str, text: &str) -> Vec<String> {
        check(&File::new(path, text), &FakeTree)
    }

    #[test]
    fn valid_links_and_commands_are_accepted() {
        for text in [
            "[core](core/README.md), [web](https://example.org/x#here)",
            "# Here\n[here](#here)",
            "[core](core/) and [start](./README.md#to-start-two-steps)",
            "Run `cargo run --release -- dev`, or `lockring serve --id 1`.",
            "```sh\n$ RUST_LOG=info cargo test -p lockring-core # all\nlockring dev | jq .\n```",
            "`cargo test --test level1`, `cargo run -p lockring-client --example hold`",
            "`tests/run`",
            "`lockring` is `cargo`'s; `lockring --help`; `cargo run --bin lockring -- help`",
            "```text\n[not](a-link)\n```",
        ] {
            assert_eq!(errors("README.md", text), Vec::<String>::new(), "{text}");
        }
        assert!(errors("core/README.md", "[up](../README.md)").is_empty());
    }

    #[test]
    fn broken_links_and_commands_are_found() {
        for text in [
            "[gone](core/gone.md)",
            "[heading](#gone)",
            "[heading](core/README.md#gone)",
            "[out](../elsewhere.md)",
            "`lockring fly`",
            "`./target/release/lockring fly`",
            "```sh\ncargo run --release -- fly\n```",
            "```sh\ntrue && lockring fly\n```",
            "`cargo test --test gone`",
            "`cargo test -p gone`",
            "`cargo run --bin gone`",
            "`cargo fly`",
            "`.ci/run`",
        ] {
            assert_eq!(errors("README.md", text).len(), 1, "{text}");
        }
        assert_eq!(errors("core/README.md", "[self](core/README.md)").len(), 1);
    }
}
