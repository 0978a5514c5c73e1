//! Output: results on standard output, messages on standard error.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use super::exit::Exit;

/// Whether a write has found that the reader of standard output has exited.
static HAS_LOST_READER: AtomicBool = AtomicBool::new(false);

/// Prints a line to standard output.
///
/// If the reader, such as `head`, has exited, the line is discarded. The command continues, so that
/// it does its work and its exit code reports the result.
pub(super) fn line(text: impl Display) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    match write_line(&mut out, text).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            HAS_LOST_READER.store(true, Ordering::Relaxed);
            Ok(())
        }
        result => result.context("cannot write to standard output"),
    }
}

/// Fails if a line was discarded. This is for results without which the caller cannot release what
/// the command has acquired.
pub(super) fn check_delivered() -> anyhow::Result<()> {
    let is_lost = HAS_LOST_READER.load(Ordering::Relaxed);
    anyhow::ensure!(
        !is_lost,
        "cannot write to standard output: its reader has exited"
    );
    Ok(())
}

/// Ends a command that would otherwise print forever, with code 0, if its reader has exited.
pub(super) fn stop_without_reader() -> anyhow::Result<()> {
    check_delivered().map_err(|_| Exit::silent(0).into())
}

/// Reports that a list is incomplete, if it has fewer than `total` items.
pub(super) fn omitted(listed: usize, total: u32, items: &str) {
    if listed < total as usize {
        message(format_args!(
            "only the first {listed} of {total} {items} are listed"
        ));
    }
}

/// Prints a result as one line of JSON.
pub(super) fn json(value: &impl Serialize) -> anyhow::Result<()> {
    line(serde_json::to_string(value)?)
}

/// Prints a message to standard error, and ignores failures to do so.
pub(super) fn message(text: impl Display) {
    let _ = write_line(&mut io::stderr(), text);
}

/// Quotes `text` for a suggested command, if a shell would otherwise split or expand it.
pub(super) fn shell_word(text: &str) -> Cow<'_, str> {
    shlex::try_quote(text).unwrap_or(Cow::Borrowed(text))
}

/// Writes a line with a single call, so that output from other processes is not interleaved with
/// it.
fn write_line(out: &mut impl Write, text: impl Display) -> io::Result<()> {
    out.write_all(format!("{text}\n").as_bytes())
}

/// Shows a spinner with the elapsed time and a message, if standard error is a terminal. Drop the
/// returned spinner before printing anything else.
pub(super) fn progress(activity: impl Display) -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {elapsed} {msg}").expect("it is valid");
    let progress = ProgressBar::new_spinner().with_style(style);
    progress.enable_steady_tick(Duration::from_millis(200));
    progress.set_message(activity.to_string());
    progress
}

/// Enables the client library's warnings on standard error, which explain why it is still waiting
/// for a lock or a leader.
pub(super) fn show_why_waiting() {
    let filter = "lockring_client::lock::acquire=warn,lockring_client::election=warn";
    // `try_init` fails if logging is already set up, which is harmless.
    let _ = tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_target(false)
        .with_env_filter(filter)
        .try_init();
}

/// Replaces control characters. Text from another client could otherwise send escape sequences to
/// the terminal.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

/// Prints another client's text unchanged, except for the control characters that a terminal would
/// interpret.
pub(super) fn verbatim(text: &str) -> anyhow::Result<()> {
    if !io::stdout().is_terminal() {
        return line(text);
    }
    line(Vec::from_iter(text.split('\n').map(printable)).join("\n"))
}

/// Prints a table in which each column is as wide as its widest cell. `titles` contains the column
/// titles, separated by two spaces.
pub(super) fn table<const N: usize>(
    titles: &str,
    rows: impl IntoIterator<Item = [String; N]>,
) -> anyhow::Result<()> {
    let titles: Vec<&str> = titles.split("  ").collect();
    let title = |column: usize| titles.get(column).copied().unwrap_or_default().to_owned();
    let header: [String; N] = std::array::from_fn(title);
    let rows: Vec<_> = std::iter::once(header).chain(rows).collect();

    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: [_; N] = std::array::from_fn(|column| width(column).unwrap_or_default());

    let format_row = |row: &[String; N]| {
        let mut text = String::new();
        for (cell, width) in row.iter().zip(widths) {
            text += &format!("{cell:<width$}  ");
        }
        text.trim_end().to_owned()
    };
    line(rows.iter().map(format_row).collect::<Vec<_>>().join("\n"))
}
