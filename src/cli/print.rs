//! Output: results on standard output, messages on standard error.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use unicode_bidi::BidiInfo;
use unicode_width::UnicodeWidthStr;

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
    if printable(text) != text {
        let escape = |byte: u8| format!("\\x{byte:02x}");
        return format!("$'{}'", String::from_iter(text.bytes().map(escape))).into();
    }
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

/// Replaces the characters with which text from another client could send escape sequences to the
/// terminal, start a new line, or reverse the text that follows it.
pub(super) fn printable(text: &str) -> String {
    let affects_layout = |c| matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(|c: char| c.is_control() || affects_layout(c), "\u{fffd}")
}

/// Makes `text` printable, and pads it to `width` columns.
pub(super) fn cell(text: &str, width: usize) -> String {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    format_cell(text, width, *IS_TERMINAL)
}

/// A terminal would swap right-to-left text with neighboring numbers and right-to-left cells,
/// unless the text is isolated. A program that reads the output gets the text without the marks.
fn format_cell(text: &str, width: usize, is_for_terminal: bool) -> String {
    let text = printable(text);
    let padding = " ".repeat(width.saturating_sub(text.width()));
    if is_for_terminal && BidiInfo::new(&text, None).has_rtl() {
        return format!("\u{2068}{text}\u{2069}{padding}");
    }
    text + &padding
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

    let width = |column: usize| rows.iter().map(|row| printable(&row[column]).width()).max();
    let widths: [_; N] = std::array::from_fn(|column| width(column).unwrap_or_default());

    let format_row = |row: &[String; N]| {
        let mut text = String::new();
        for (content, width) in row.iter().zip(widths) {
            text += &cell(content, width + 2);
        }
        text.trim_end().to_owned()
    };
    line(rows.iter().map(format_row).collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_word_cannot_reverse_the_rest_of_its_line() {
        assert_eq!(shell_word("a\u{202e}"), r"$'\x61\xe2\x80\xae'");
    }

    #[test]
    fn a_cell_cannot_affect_its_neighbors() {
        assert_eq!(format_cell("a\u{202e}b", 4, false), "a\u{fffd}b ");
        assert_eq!(format_cell("שלום", 5, true), "\u{2068}שלום\u{2069} ");
        assert_eq!(format_cell("שלום", 5, false), "שלום ");
        assert_eq!(format_cell("東京", 5, true), "東京 ");
        assert_eq!(format_cell("e\u{301}", 2, true), "e\u{301} ");
    }
}
