//! Checks that the troubleshooting guide matches the alerts and the messages in the source code.

use super::assert_none;
use super::tree::{rust_files, workspace};

const RUNBOOKS: &str = "docs/operations/alerts.md";
const RUNBOOKS_URL: &str = "https://lockring.github.io/lockring/docs/operations/alerts.html";
const GUIDE_PAGES: [&str; 3] = [
    "docs/operations/troubleshooting.md",
    "docs/operations/log-messages.md",
    RUNBOOKS,
];
const ALERT_FILES: [&str; 2] = [
    "cluster/chart/alerts.yaml",
    "cluster/chart/templates/monitoring.yaml",
];

/// Inline code that starts with one of these words is a command, not a message.
const COMMANDS: &[&str] = &["chown", "journalctl", "kubectl", "lockring"];

#[test]
fn every_alert_links_to_its_section_of_the_troubleshooting_guide() {
    let tree = workspace();
    let page = tree.read(RUNBOOKS);
    for file in ALERT_FILES {
        let rules = tree.read(file);
        let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
        assert!(!alerts.is_empty(), "{file} defines no alerts");
        for alert in alerts {
            let name = alert.lines().next().unwrap();
            let link = format!("runbook_url: {RUNBOOKS_URL}#{}\n", name.to_lowercase());
            assert!(alert.contains(&link), "{name} lacks {link}");
            let heading = format!("\n## {name}\n");
            assert!(page.contains(&heading), "{RUNBOOKS} has no section {name}");
        }
    }
}

/// Operators search the guide for the message that they see, so each quotation must be exact.
#[test]
fn messages_in_the_troubleshooting_guide_occur_in_the_source_code() {
    let source: String = rust_files()
        .iter()
        .filter(|file| !file.path.contains("tests"))
        .map(|file| join_continued_lines(&file.text))
        .collect();
    let code: Vec<&str> = source
        .lines()
        .filter(|line| line.contains('"') && !line.trim_start().starts_with("//"))
        .collect();
    let tree = workspace();
    let guide = GUIDE_PAGES.map(|page| tree.read(page)).concat();
    let messages: Vec<&str> = guide
        .split("```")
        .step_by(2)
        .flat_map(|prose| prose.split('`').skip(1).step_by(2))
        .filter(|code| is_message(code))
        .collect();
    assert!(messages.len() > 100, "only {} messages", messages.len());
    assert_none(
        messages
            .into_iter()
            .filter(|message| !code.iter().any(|line| contains_message(line, message)))
            .map(|message| format!("`{message}` is in the guide, but not in the source code")),
    );
}

/// An ellipsis in `message` stands for a variable part.
fn contains_message(line: &str, message: &str) -> bool {
    message.split('…').all(|part| line.contains(part.trim()))
}

fn is_message(code: &str) -> bool {
    code.split_once(' ')
        .is_some_and(|(first, rest)| !COMMANDS.contains(&first) && !rest.starts_with('='))
}

/// Joins the lines of string literals that are continued with a backslash.
fn join_continued_lines(source: &str) -> String {
    source.split("\\\n").map(str::trim_start).collect()
}
