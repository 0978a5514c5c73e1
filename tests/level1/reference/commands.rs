//! The page about the command line, generated from the definitions for `clap`.

use clap::{Arg, Command};

use super::tables::Tables;

/// The heading of the options with which a command connects to a cluster. They are the same for all
/// commands, so the page lists them once.
const CONNECTION: &str = "Connection options";
/// The help text of the `--json` option of most commands, which the page also lists once.
const JSON: &str = "Print JSON instead of text";

pub(super) fn page() -> String {
    let mut command = lockring::cli::command();
    command.build();
    let mut page = "| Command | Description |\n|---|---|\n".to_owned();
    for subcommand in visible(&command) {
        let name = subcommand.get_name();
        let about = about(subcommand);
        page += &format!("| [`{name}`](#lockring-{name}) | {about} |\n");
    }
    let after = command.get_after_help().unwrap().to_string();
    let (_, exit_codes) = after.split_once("Exit codes:\n").unwrap();
    page += &format!("\n## Exit codes\n\n```text\n{exit_codes}\n```\n\n## {CONNECTION}\n\n");
    let tables = &mut Tables::default();
    let acquire = command.find_subcommand("acquire").unwrap();
    page += &options(tables, CONNECTION, acquire, is_connection);
    let others = commands_without(&command, is_connection).join(", ");
    page += &format!("All commands accept these options, except {others}.\n");
    let others = commands_without(&command, |argument| argument.get_long() == Some("json"));
    let others = others.join(", ");
    page += &format!("\n## JSON output\n\nAll commands accept `--json`, except {others}.\n\n");
    for subcommand in visible(&command) {
        add(tables, subcommand, 2, &mut page);
    }
    page
}

fn visible(command: &Command) -> impl Iterator<Item = &Command> {
    let all = command.get_subcommands();
    all.filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

fn about(command: &Command) -> String {
    command.get_about().unwrap().to_string()
}

/// Adds the section of a command, and those of its subcommands.
fn add(tables: &mut Tables, command: &Command, level: usize, page: &mut String) {
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ");
    let name = command.get_bin_name().unwrap();
    let about = command.get_long_about().or(command.get_about()).unwrap();
    let about = about.to_string();
    let hashes = "#".repeat(level);
    *page += &format!("{hashes} {name}\n\n{}\n\n", about.trim());
    // These two forms say no more than the heading.
    if ![" [OPTIONS]", " <COMMAND>"].contains(&usage.trim_start_matches(name)) {
        *page += &format!("```text\n{usage}\n```\n\n");
    }
    *page += &options(tables, name, command, is_own);
    if let Some(after) = command.get_after_help() {
        *page += &format!("```text\n{after}\n```\n\n");
    }
    for subcommand in visible(command) {
        add(tables, subcommand, level + 1, page);
    }
}

fn is_connection(argument: &Arg) -> bool {
    argument.get_help_heading() == Some(CONNECTION)
}

/// Whether an option is listed in the section of its command.
fn is_own(argument: &Arg) -> bool {
    let help = argument.get_help().map(ToString::to_string);
    let help = help.unwrap_or_default();
    // The usage line already shows an operand such as `<NAME>`, whose help is "Lock name".
    let is_plain_name = argument.is_positional() && help.split(' ').skip(1).eq(["name"]);
    !is_connection(argument) && help != JSON && !is_plain_name
}

/// The names of the commands that have no subcommands, and no option for which `is_wanted` is true.
fn commands_without(command: &Command, is_wanted: fn(&Arg) -> bool) -> Vec<String> {
    let mut names = Vec::new();
    for subcommand in visible(command) {
        if subcommand.has_subcommands() {
            names.extend(commands_without(subcommand, is_wanted));
        } else if !subcommand.get_arguments().any(is_wanted) {
            names.push(format!("`{}`", subcommand.get_bin_name().unwrap()));
        }
    }
    names
}

/// A table of the options for which `is_listed` is true.
fn options(
    tables: &mut Tables,
    heading: &str,
    command: &Command,
    is_listed: fn(&Arg) -> bool,
) -> String {
    let arguments = command.get_arguments().filter(|argument| {
        let is_help = ["help", "version"].contains(&argument.get_id().as_str());
        is_listed(argument) && !is_help && !argument.is_hide_set()
    });
    let rows = arguments.map(row).collect();
    tables.add(heading, &["Option", "Description"], rows)
}

fn row(argument: &Arg) -> Vec<String> {
    let help = argument.get_long_help().or(argument.get_help()).unwrap();
    let help = help.to_string();
    let paragraphs = help.split("\n\n").map(|paragraph| {
        let words: Vec<_> = paragraph.split_whitespace().collect();
        let text = words.join(" ").replace(" [default: ", ". Default: ");
        text.trim_end_matches(['.', ']']).to_owned()
    });
    let mut sentences: Vec<_> = paragraphs.collect();
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let values = values.iter().filter(|value| !value.is_hide_set());
        let values: Vec<_> = values
            .map(|value| format!("`{}`", value.get_name()))
            .collect();
        if !values.is_empty() {
            sentences.push(format!("Possible values: {}", values.join(", ")));
        }
        let defaults = argument.get_default_values().iter();
        let defaults = defaults.filter(|default| !default.is_empty());
        sentences.extend(defaults.map(|default| format!("Default: `{}`", default.display())));
    }
    let variable = argument.get_env().into_iter();
    sentences.extend(variable.map(|name| format!("Environment variable: `{}`", name.display())));
    vec![format!("`{argument}`"), sentences.join(". ")]
}
