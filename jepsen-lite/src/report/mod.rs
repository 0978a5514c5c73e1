//! The report of a run: the verdict, a counterexample, and a timeline. It is a single file without
//! scripts or external resources.

pub(crate) mod timeline;
pub(crate) mod words;

use std::fs;
use std::path::Path;

use anyhow::Context;

use crate::checker::{Property, Verdict};
use crate::history::History;
use crate::run::Results;

const STYLE: &str = include_str!("report.css");

/// Writes `report.html` for `run`.
pub(crate) fn write(out: &Path, history: &History, results: &Results) -> anyhow::Result<()> {
    let broken = worst(&results.properties).filter(|it| it.verdict == Verdict::Invalid);
    let events = broken.map_or(&[][..], |broken| &broken.counterexample);
    let steps = broken.filter(|_| !events.is_empty());
    let steps = steps.map(|broken| counterexample(broken.name, words::sentences(events)));
    let about = "Faults, the leader that each node sees, and the leases of each lock. Where \
                 leases are <b>darker</b>, two clients may have assumed at the same time that they \
                 held the lock, for example because one was paused past its TTL. A resource that \
                 checks fences is protected against this.";
    let body = format!(
        "{}<h2>Timeline</h2><p>{about}</p>{}",
        steps.unwrap_or_default(),
        timeline::render(history, &results.faults, events),
    );
    let calls = results.calls;
    let faults = results.faults.len();
    let note = format!("The run had {calls} successful calls and {faults} faults.");
    write_page(out, &results.properties, &[note], &body)
}

/// Writes `report.html`: the verdict with some notes, the HTML in `body`, and all rules.
pub(crate) fn write_page(
    out: &Path,
    properties: &[Property],
    notes: &[String],
    body: &str,
) -> anyhow::Result<()> {
    let worst = worst(properties).context("no rules were checked")?;
    let promise = text(worst.promise);
    let found = text(&worst.found);
    let (class, _) = label(worst.verdict);
    let headline = match worst.verdict {
        Verdict::Valid => "<h1>No violation found</h1>".to_owned(),
        Verdict::Invalid => format!(
            "<h1>Violation found</h1><p><b>Expected:</b> {promise}.<p><b>Found:</b> {found}."
        ),
        Verdict::Unknown | Verdict::Unchecked => {
            format!("<h1>Inconclusive</h1><p><b>Reason:</b> {found}")
        }
    };
    let notes: Vec<String> = notes.iter().map(|it| format!("<p>{}", text(it))).collect();
    let rules: Vec<String> = properties.iter().map(table_row).collect();
    let html = format!(
        "<!doctype html><html lang=en><head><meta charset=utf-8>\
         <meta name=viewport content=\"width=device-width\"><title>jepsen-lite</title>\
         <style>{STYLE}</style></head><body><main><header class={class}>{headline}{}</header>\
         {body}<h2>Rules</h2><table><tr><th>rule<th>result<th>cases<th>what must be true{}\
         </table></main></body></html>\n",
        notes.concat(),
        rules.concat(),
    );
    let path = out.join("report.html");
    fs::write(&path, html).with_context(|| format!("cannot write {}", path.display()))
}

/// The section with the steps that violate a rule.
pub(crate) fn counterexample(rule: &str, steps: impl IntoIterator<Item = String>) -> String {
    let steps = steps.into_iter().map(|step| format!("<li>{}", text(&step)));
    let steps: String = steps.collect();
    format!("<h2>Counterexample for {rule}</h2><ol>{steps}</ol>")
}

fn worst(properties: &[Property]) -> Option<&Property> {
    properties.iter().max_by_key(|property| property.verdict)
}

fn table_row(property: &Property) -> String {
    let name = property.name;
    let checked = property.checked;
    let (class, result) = label(property.verdict);
    let promise = text(property.promise);
    let found = text(&property.found);
    format!("<tr><td>{name}<td class={class}>{result}<td>{checked}<td>{promise}<br><i>{found}</i>")
}

/// The CSS class of a verdict, and its name.
const fn label(verdict: Verdict) -> (&'static str, &'static str) {
    match verdict {
        Verdict::Valid => ("valid", "ok"),
        Verdict::Invalid => ("invalid", "violated"),
        Verdict::Unknown => ("unknown", "unknown"),
        Verdict::Unchecked => ("unknown", "not checked"),
    }
}

/// Escapes a text for HTML.
fn text(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
