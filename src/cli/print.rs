//! Output: results on standard output, messages on standard error.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, Write};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use super::exit::Exit;

/// Prints a line to standard output.
///
/// If the pipe is broken because the reader, such as `head`, has exited, returns an error that
/// makes the command exit silently with code 0.
pub(super) fn line(text: impl Display) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    write_line(&mut out, text)
        .and_then(|()| out.flush())
        .map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => Exit::silent(0).into(),
            _ => error.into(),
        })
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

    for row in &rows {
        let mut text = String::new();
        for (cell, width) in row.iter().zip(widths) {
            text += &format!("{cell:<width$}  ");
        }
        line(text.trim_end())?;
    }
    Ok(())
}
