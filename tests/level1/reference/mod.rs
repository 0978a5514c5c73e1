//! The pages of `docs/reference` match the code.
//!
//! The part of each page below the marker is generated, for example from the OpenAPI document, the
//! help texts or documentation comments. To write the pages again:
//! `UPDATE=1 cargo test --workspace reference::`.

mod api;
mod commands;
mod configuration;
mod metrics;
mod source;
mod tables;

use std::path::Path;

use lockring_client::wire::{Certainty, ErrorCode, Retry};

use crate::support::one_node;

const MARKER: &str = "<!-- Generated. README.md says how. -->\n";
/// Stands for the missing line if the page or the generated text is shorter than the other.
const END: &str = "(end of the page)";
/// Sections of the limits that the page omits, because they only repeat the defaults of settings,
/// or because no request can exceed them.
const OMITTED_LIMITS: &[&str] = &[
    "Memory for stored state",
    "Starting values of fencing tokens, revisions and epochs",
    "Work per Raft log entry",
];

/// Compares the generated part of a page, or writes it if `UPDATE` is set.
fn compare(page: &str, generated: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference");
    let path = folder.join(page);
    let text = std::fs::read_to_string(&path).unwrap();
    let (introduction, found) = text.split_once(MARKER).expect("the page has the marker");
    let expected = format!("\n{}\n", generated.trim());
    if found == expected {
        return;
    }
    if std::env::var_os("UPDATE").is_some() {
        let text = format!("{introduction}{MARKER}{expected}");
        return std::fs::write(&path, text).unwrap();
    }
    let found = found.lines().chain([END]);
    let expected = expected.lines().chain([END]);
    let different = found.zip(expected).find(|(one, other)| one != other);
    panic!(
        "docs/reference/{page} differs from the code; write it again with \
         `UPDATE=1 cargo test --workspace reference::`. The first difference: {different:#?}"
    );
}

#[tokio::test]
async fn reference_of_the_http_api_is_current() {
    let cluster = one_node().await;
    let document = cluster.api(1).get("/openapi.json").await.unwrap();
    compare("http.md", &api::page(&document.body));
}

#[test]
fn reference_of_the_command_line_is_current() {
    compare("command-line.md", &commands::page());
}

#[tokio::test]
async fn reference_of_the_metrics_is_current() {
    compare("metrics.md", &metrics::page().await);
}

#[test]
fn reference_of_the_configuration_is_current() {
    let file = include_str!("../../../cluster/node.toml");
    compare("configuration.md", &configuration::page(file).unwrap());
}

#[test]
fn reference_of_the_limits_is_current() {
    let file = include_str!("../../../core/src/limits.rs");
    let mut sections = file.split("\n// Section: ");
    let before_the_first = source::limits(sections.next().unwrap());
    assert!(before_the_first.is_empty(), "every limit needs a section");

    let mut page = String::new();
    let mut count = 0;
    for section in sections {
        let (title, constants) = section.split_once('\n').unwrap();
        if OMITTED_LIMITS.contains(&title) {
            continue;
        }
        page += &format!("## {title}\n\n| Limit | Value | Description |\n|---|---|---|\n");
        for limit in source::limits(constants) {
            let source::Limit {
                name,
                value,
                meaning,
            } = limit;
            // The page about the configuration has the defaults and the ranges of the settings.
            if meaning.starts_with("Default of") || meaning.ends_with("` setting.") {
                continue;
            }
            page += &format!("| `{name}` | {value} | {meaning} |\n");
            count += 1;
        }
        page.push('\n');
    }
    assert!(count > 40, "{count}");
    compare("limits.md", &page);
}

/// The page has a summary table, followed by a section for each error code.
#[test]
fn reference_of_the_errors_is_current() {
    let documented = source::documented(include_str!("../../../client/src/wire/code.rs"));
    let mut table = "| Code | HTTP status | Effect | Retry |\n|---|---|---|---|\n".to_owned();
    let mut sections = String::new();
    for &code in ErrorCode::ALL {
        // The line that defines the code starts like this: `Held: "held", 409`.
        let start = format!(": \"{code}\", ");
        let mut meanings = documented.iter().filter(|(_, line)| line.contains(&start));
        let (meaning, _) = meanings.next().unwrap();
        let effect = match code.certainty() {
            Certainty::NoEffect => "no",
            Certainty::Unknown => "unknown",
        };
        // Clients do not retry the first three automatically, but the caller can try again later.
        let retry = match (code, code.retry()) {
            (ErrorCode::Held | ErrorCode::Delayed | ErrorCode::WaitTimeout, _) => {
                "later, with a new idempotency key"
            }
            (_, Retry::Later) => "later, with the same idempotency key",
            (_, Retry::Never) => "no",
            (_, Retry::SameKey) => "yes, with the same idempotency key",
        };
        let status = code.status();
        table += &format!("| [`{code}`](#{code}-{status}) | {status} | {effect} | {retry} |\n");
        sections += &format!("## `{code}` ({status})\n\n{meaning}\n\n");
    }
    compare("errors.md", &format!("{table}\n{sections}"));
}
