//! Tables of fields and options, which refer to an earlier section instead of repeating its rows.

use std::collections::HashMap;

/// Rows with fewer words of description are repeated, because a link would be no shorter.
const REFERRED_WORDS_MIN: usize = 8;

/// The tables of one page.
#[derive(Default)]
pub(super) struct Tables {
    /// The heading of the first section that has each row.
    headings: HashMap<Vec<String>, String>,
}

impl Tables {
    /// Formats a table in the section with this heading. The first cell of a row is a name, and the
    /// last is its description.
    pub(super) fn add(
        &mut self,
        heading: &str,
        columns: &[&str],
        mut rows: Vec<Vec<String>>,
    ) -> String {
        let mut earlier: Vec<&String> = Vec::new();
        for section in rows.iter().filter_map(|row| self.headings.get(row)) {
            if !earlier.contains(&section) {
                earlier.push(section);
            }
        }

        let mut references = String::new();
        for section in earlier {
            let is_there = |row: &Vec<String>| self.headings.get(row) == Some(section);
            let descriptions = rows.iter().filter(|row| is_there(row));
            let descriptions = descriptions.filter_map(|row| row.last());
            if descriptions.flat_map(|it| it.split(' ')).count() >= REFERRED_WORDS_MIN {
                let repeated = rows.extract_if(.., |row| is_there(row));
                let names: Vec<_> = repeated.map(|row| row[0].clone()).collect();
                references += &format!("{}: see {}.\n\n", names.join(", "), link(section));
            }
        }
        let table = format(columns, &rows);
        for row in rows {
            self.headings.entry(row).or_insert(heading.to_owned());
        }
        table + &references
    }
}

/// A single row becomes a paragraph, because it needs no header.
fn format(columns: &[&str], rows: &[Vec<String>]) -> String {
    match rows {
        [] => String::new(),
        [row] => match &row[..] {
            [name, kind, description] => {
                format!("{} {name} ({kind}): {description}\n\n", columns[0])
            }
            cells => format!("{}\n\n", cells.join(": ")),
        },
        _ => {
            let line = |cells: String| format!("| {cells} |\n");
            let rows: String = rows.iter().map(|row| line(row.join(" | "))).collect();
            let header = line(columns.join(" | "));
            format!("{header}|{}\n{rows}\n", "---|".repeat(columns.len()))
        }
    }
}

/// A link to the section of this page that has this heading.
pub(super) fn link(heading: &str) -> String {
    let anchor = heading.to_lowercase().replace(' ', "-").replace('\'', "");
    format!("[{heading}](#{anchor})")
}

#[test]
fn only_long_and_identical_rows_are_replaced_by_a_link() {
    let long = "one two three four five six seven eight nine ten";
    let row = |name: &str, description: &str| vec![name.to_owned(), description.to_owned()];
    let mut tables = Tables::default();
    let mut add = |heading, rows| tables.add(heading, &["Field", "Description"], rows);
    let header = "| Field | Description |\n|---|---|\n";

    add("A node's state", vec![row("a", long), row("b", "short")]);
    assert_eq!(
        add("Second", vec![row("a", long), row("c", long)]),
        format!("c: {long}\n\na: see [A node's state](#a-nodes-state).\n\n")
    );
    assert_eq!(
        add("Third", vec![row("a", "other"), row("b", "short")]),
        format!("{header}| a | other |\n| b | short |\n\n")
    );
    assert_eq!(
        add("Fourth", vec![row("c", long)]),
        "c: see [Second](#second).\n\n"
    );
}
