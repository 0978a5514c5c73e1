//! The page about the configuration, generated from `cluster/node.toml`.
//!
//! The file consists of blocks that are separated by one blank line. The first block is a comment
//! about the file itself, which the page omits. Every other block is a description in Markdown,
//! followed by one table header or one setting:
//!
//! ```toml
//! # REQUIRED. A setting that has no default.
//! id = "example"
//!
//! # A setting with its default value.
//! election_ms = 300
//!
//! # An example, which is commented out without a space after the `#`.
//! #redis_port = 17422
//! ```
//!
//! The tests in `config_files.rs` check that the values are valid and that the defaults are right.

const INTRODUCTION: &str = "A node refuses to start if the file contains an unknown setting.\n\n";

/// A table header or a setting, with its description.
struct Block {
    description: String,
    /// The key of the setting, or the name of the table.
    name: String,
    toml: String,
    is_required: bool,
    is_commented_out: bool,
}

pub(super) fn page(file: &str) -> Result<String, String> {
    let mut blocks = file.trim_end().split("\n\n");
    if !blocks.next().unwrap_or_default().lines().all(is_prose) {
        return Err("the first block must be a comment".to_owned());
    }

    let mut page = INTRODUCTION.to_owned();
    let mut table = None;
    for text in blocks {
        let Block {
            description,
            name,
            toml,
            is_required,
            is_commented_out,
        } = parse(text).map_err(|why| format!("{why}: {text}"))?;
        if toml.starts_with('[') {
            page += &format!("## `{toml}`\n\n{description}\n\n");
            table = Some(name);
            continue;
        }

        let Some(table) = &table else {
            return Err(format!("the setting is not in a table: {text}"));
        };
        let caption = match (is_required, is_commented_out) {
            (true, false) => "This setting is required. Example:",
            (true, true) => "This setting is required if the table is present. Example:",
            (false, true) => "Example:",
            (false, false) => "Default:",
        };
        page += &format!("### `{table}.{name}`\n\n{description}\n\n");
        page += &match toml.split_once(" = ") {
            Some((_, value)) if !value.contains('\n') => format!("{caption} `{value}`\n\n"),
            _ => format!("{caption}\n\n```toml\n{toml}\n```\n\n"),
        };
    }
    Ok(page)
}

fn is_prose(line: &str) -> bool {
    line == "#" || line.starts_with("# ")
}

fn parse(block: &str) -> Result<Block, &'static str> {
    let lines: Vec<&str> = block.lines().collect();
    let start = lines.iter().position(|line| !is_prose(line));
    let (prose, code) = lines.split_at(start.ok_or("expected a table or a setting")?);
    if prose.is_empty() {
        return Err("expected a description");
    }
    // Only the continuation of a multi-line array can follow the first line.
    let continues = |line: &&str| line.starts_with(' ') || *line == "]";
    if !code[1..].iter().all(continues) {
        return Err("expected a blank line after the table or setting");
    }

    let first = code[0].strip_prefix('#').unwrap_or(code[0]);
    let name = match first.split_once(" = ") {
        Some((key, _)) => key,
        None if first.starts_with('[') => first.trim_matches(['[', ']']),
        None => return Err("expected `[table]` or `key = value`"),
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if name.is_empty() || !name.chars().all(is_allowed) {
        return Err("expected a name of letters, digits and underscores");
    }

    let prose: Vec<&str> = prose
        .iter()
        .map(|line| line.strip_prefix("# ").unwrap_or_default())
        .collect();
    let prose = prose.join("\n");
    Ok(Block {
        description: prose.trim_start_matches("REQUIRED. ").to_owned(),
        name: name.to_owned(),
        toml: code.join("\n").trim_start_matches('#').to_owned(),
        is_required: prose.starts_with("REQUIRED. "),
        is_commented_out: code[0].starts_with('#'),
    })
}

/// The start of a file, up to and including its first table.
const START: &str = "# File.\n\n# Table.\n[a]\n\n";

#[test]
fn each_setting_has_a_heading_and_a_value() {
    let settings = "# REQUIRED. One.\n#\n# Two.\nb = [\n    1,\n]\n\n\
                    # Three.\nc = 2\n\n\
                    # Four.\n#d = 3\n";
    let expected = "## `[a]`\n\nTable.\n\n\
                    ### `a.b`\n\nOne.\n\nTwo.\n\n\
                    This setting is required. Example:\n\n```toml\nb = [\n    1,\n]\n```\n\n\
                    ### `a.c`\n\nThree.\n\nDefault: `2`\n\n\
                    ### `a.d`\n\nFour.\n\nExample: `3`\n\n";
    let generated = page(&format!("{START}{settings}")).unwrap();
    assert_eq!(generated, format!("{INTRODUCTION}{expected}"));
}

#[test]
fn irregular_blocks_are_rejected() {
    for block in [
        "without_description = 1",
        "# Only a description.",
        "# An example with a space.\n# b = 1",
        "# Two settings.\nb = 1\nc = 2",
        "# A table and a setting.\n[b]\nc = 2",
        "# A comment after the setting.\nb = 1\n# More.",
        "# Not TOML.\nb",
        "# A nested table.\n[b.c]",
        "\n# Two blank lines.\nb = 1",
    ] {
        assert!(page(&format!("{START}{block}")).is_err(), "{block}");
    }
    assert!(page("# A table in the first block.\n[a]").is_err());
    assert!(page("# File.\n\n# Outside of a table.\nb = 1").is_err());
}
