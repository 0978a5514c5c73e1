//! Checks the lengths of lines, file names and the attributes of tests.

use proc_macro2::Delimiter;

use super::code::{Source, Token, sequences};
use super::tree::File;

const COLUMNS_MAX: usize = 100;

/// Names that do not describe what a file contains.
const VAGUE_NAMES: &[&str] = &[
    "util", "utils", "common", "helper", "helpers", "misc", "shared", "manager", "types",
];

pub(crate) fn check_lengths(file: &File) -> Vec<String> {
    let mut errors = Vec::new();
    for (number, line) in file.text.lines().enumerate() {
        let columns = line.chars().count();
        if columns > COLUMNS_MAX {
            let at = format!("{}:{}", file.path, number + 1);
            errors.push(format!("{at} has {columns} columns, at most {COLUMNS_MAX}"));
        }
    }
    errors
}

pub(crate) fn check_name(file: &File) -> Option<String> {
    let stem = file.path.trim_end_matches(".rs");
    let mut words = stem.split('/');
    let vague = words.find(|word| VAGUE_NAMES.contains(word))?;
    Some(format!(
        "{}: {vague:?} does not say what the file contains",
        file.path
    ))
}

pub(crate) fn check_attributes(file: &Source) -> Vec<String> {
    sequences(&file.tokens)
        .into_iter()
        .flat_map(|tokens| tokens.windows(2))
        .filter_map(|pair| match pair {
            [_, Token::Group(Delimiter::Bracket, attribute)] => {
                let name = attribute.first()?.word();
                name.filter(|name| ["ignore", "should_panic"].contains(name))
            }
            [Token::Punct(','), Token::Word(name)] if name == "should_panic" => Some(name),
            _ => None,
        })
        .map(|name| format!("{} has {name}", file.path))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> File {
        File::new("src/network/dial.rs", text)
    }

    #[test]
    fn long_lines_are_found() {
        assert!(check_lengths(&file(&"ä".repeat(100))).is_empty());
        assert_eq!(check_lengths(&file(&"ä".repeat(101))).len(), 1);
    }

    #[test]
    fn vague_names_of_files_and_folders_are_found() {
        assert!(check_name(&File::new("src/http/utils.rs", "")).is_some());
        assert!(check_name(&File::new("src/common/mod.rs", "")).is_some());
        assert!(check_name(&File::new("src/http/utility.rs", "")).is_none());
    }

    #[test]
    fn ignored_tests_are_found() {
        let count = |text: &str| check_attributes(&Source::new("src/watch.rs", text)).len();
        for text in [
            "#[ignore] fn f() {}",
            "#[ignore = \"slow\"] fn f() {}",
            "#[should_panic] fn f() {}",
            "mod tests { cases! { #[ignore] fn f() {} } }",
            "#[test_case(1), should_panic] fn f() {}",
        ] {
            assert_eq!(count(text), 1, "{text}");
        }
        let fine = "fn f() { ignore(\"#[ignore]\") }";
        assert_eq!(count(fine), 0);
    }
}
