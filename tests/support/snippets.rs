//! Runs the commands and code examples of a documentation page exactly as they are printed.

use std::path::Path;
use std::process::Command;

use jepsen_lite::isolated_command;

/// Returns the language and the contents of each code block on a page.
pub(crate) fn blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').unwrap())
}

/// Runs the `sh` and `python` blocks in one shell, and returns their output. The shell exits at the
/// first command that fails.
///
/// A `text` block lists lines that the preceding block must print; see [`assert_shows`].
pub(crate) fn run<'a>(
    blocks: impl Iterator<Item = (&'a str, &'a str)>,
    directory: &Path,
    endpoints: &[String],
) -> String {
    let mut script = String::from("exec 2>&1\nset -euo pipefail\n");
    let mut shown = Vec::new();
    for (nth, (language, code)) in blocks.enumerate() {
        script += &match language {
            "sh" => format!("echo '== {nth}'\n{code}\n"),
            "python" => format!("echo '== {nth}'\npython3 -B - <<'END'\n{code}END\n"),
            "text" => {
                shown.push((nth - 1, code));
                continue;
            }
            // Blocks in these languages are not run here.
            "rust" | "toml" | "json" | "sql" | "mermaid" => continue,
            other => panic!("{other:?} has no test"),
        };
    }

    let ran = command(endpoints)
        .args(["-c", &script])
        .current_dir(directory)
        .output()
        .unwrap();
    let output = String::from_utf8(ran.stdout).unwrap();
    assert!(ran.status.success(), "{script}\n---\n{output}");

    for (nth, lines) in shown {
        let (_, after) = output.split_once(&format!("== {nth}\n")).unwrap();
        assert_shows(after.split("\n== ").next().unwrap(), lines);
    }
    output
}

/// Returns a shell command whose environment points to `lockring`, the Python client and the
/// cluster.
pub(crate) fn command(endpoints: &[String]) -> Command {
    let binary = Path::new(env!("CARGO_BIN_EXE_lockring")).parent().unwrap();
    let client = Path::new(env!("CARGO_MANIFEST_DIR")).join("client/python/src");
    let path = std::env::var("PATH").unwrap();
    let mut command = isolated_command("bash");
    command
        .env("PATH", format!("{}:{path}", binary.display()))
        .env("PYTHONPATH", client)
        .env("LOCKRING_ENDPOINTS", endpoints.join(","));
    command
}

/// Checks that `output` contains `lines`, in the same order. Numbers, IDs and whitespace may
/// differ.
pub(crate) fn assert_shows(output: &str, lines: &str) {
    let mut rest = output.lines().map(shape);
    for line in lines.lines().filter(|line| !line.is_empty()) {
        let expected = shape(line);
        assert!(
            rest.any(|line| line == expected),
            "no {line:?} in\n{output}"
        );
    }
}

/// Replaces each number, duration and ID in a line with `#`.
fn shape(line: &str) -> String {
    let is_id = |word: &str| {
        let is_hex = word.chars().all(|c| c.is_ascii_hexdigit());
        word.starts_with(|c: char| c.is_ascii_digit()) || is_hex && [8, 32].contains(&word.len())
    };
    let words = line.split_inclusive(|c: char| !c.is_ascii_alphanumeric());
    let words = words.map(|word| {
        let bare = word.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
        if is_id(bare) {
            format!("#{}", &word[bare.len()..])
        } else {
            word.to_owned()
        }
    });
    let words: String = words.collect();
    // `2.9s` gets the same shape as `3s`.
    let words = words.replace("#.#", "#");
    words.split_whitespace().collect::<Vec<_>>().join(" ")
}
