//! Checks the lengths of lines, file names and the attributes of tests.

use super::code::{Token, code, tokens};
use super::tree::File;

const COLUMNS_MAX: usize = 100;

/// Names that do not say what a file contains.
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

pub(crate) fn check_attributes(file: &File) -> Vec<String> {
    let code = code(&file.text);
    let tokens = tokens(&code);
    let mut errors = Vec::new();
    let mut report = |what: &str| errors.push(format!("{} has {what}", file.path));
    for pair in tokens.windows(2) {
        match pair {
            [
                Token::Sign('['),
                Token::Word(word @ ("ignore" | "should_panic")),
            ] => report(word),
            [Token::Sign(','), Token::Word(word @ "should_panic")] => report(word),
            _ => {}
        }
    }
    errors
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
        for text in [
            "#[ignore] fn f() {}",
            "#[ignore = \"slow\"] fn f() {}",
            "#[should_panic] fn f() {}",
            "#[test_case(1), should_panic] fn f() {}",
        ] {
            assert_eq!(check_attributes(&file(text)).len(), 1, "{text}");
        }
        let fine = "fn f() { ignore(\"#[ignore]\") }";
        assert!(check_attributes(&file(fine)).is_empty());
    }
}
