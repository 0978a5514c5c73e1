//! Splits Rust files into tokens and extracts their paths, such as `std::fmt`.
//!
//! The checks use the tokens of `proc_macro2` instead of the syntax tree of `syn`. A syntax tree
//! leaves the arguments of macros and attributes unparsed, and the checks must cover those, too.

use std::sync::OnceLock;

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

use super::tree::rust_files;

/// A tokenized Rust file. Its path is relative to the workspace.
pub(crate) struct Source {
    pub path: String,
    pub tokens: Vec<Token>,
}

/// Unlike a [`TokenTree`], a `Token` is `Sync`, so tests on different threads can share it.
#[derive(Clone, PartialEq)]
pub(crate) enum Token {
    /// A keyword, or an identifier without any `r#` prefix.
    Word(String),
    /// `::`
    PathSeparator,
    Punct(char),
    Literal,
    Group(Delimiter, Vec<Token>),
}

impl Source {
    pub(crate) fn new(path: &str, text: &str) -> Self {
        let stream = text
            .parse()
            .unwrap_or_else(|error| panic!("{path} is not valid Rust: {error}"));
        Self {
            path: path.to_owned(),
            tokens: convert(stream),
        }
    }
}

impl Token {
    pub(crate) fn word(&self) -> Option<&str> {
        match self {
            Self::Word(word) => Some(word),
            _ => None,
        }
    }
}

/// All Rust files of the workspace. Tokenizing is slow in a debug build, so the result is cached.
pub(crate) fn sources() -> &'static [Source] {
    static SOURCES: OnceLock<Vec<Source>> = OnceLock::new();
    SOURCES.get_or_init(|| {
        let files = rust_files().into_iter();
        files.map(|it| Source::new(&it.path, &it.text)).collect()
    })
}

/// Whether a file contains only tests.
pub(crate) fn is_test_file(path: &str) -> bool {
    path.contains("/tests/") || path.starts_with("tests/") || path.ends_with("/tests.rs")
}

/// Returns `tokens` itself, followed by the contents of each group at any depth.
pub(crate) fn sequences(tokens: &[Token]) -> Vec<&[Token]> {
    let mut found = vec![tokens];
    for token in tokens {
        if let Token::Group(_, inner) = token {
            found.extend(sequences(inner));
        }
    }
    found
}

/// Removes the items, statements, fields and match arms that are marked with `#[cfg(test)]`.
pub(crate) fn without_tests(tokens: &[Token]) -> Vec<Token> {
    let cfg_test = convert("#[cfg(test)]".parse().unwrap());
    let mut kept = Vec::new();
    let mut rest = tokens;
    while let [first, after @ ..] = rest {
        if rest.starts_with(&cfg_test) {
            rest = after_item(rest);
            continue;
        }
        kept.push(match first {
            Token::Group(delimiter, inner) => Token::Group(*delimiter, without_tests(inner)),
            other => other.clone(),
        });
        rest = after;
    }
    kept
}

/// Skips past the first block, semicolon or comma. Commas between generic arguments are ignored.
fn after_item(tokens: &[Token]) -> &[Token] {
    let mut depth = 0_usize;
    for (at, token) in tokens.iter().enumerate() {
        match token {
            Token::Punct('<') => depth += 1,
            Token::Punct('>') => depth = depth.saturating_sub(1),
            Token::Punct(',') if depth > 0 => {}
            Token::Punct(',' | ';') | Token::Group(Delimiter::Brace, _) => {
                return &tokens[at + 1..];
            }
            _ => {}
        }
    }
    &[]
}

/// Returns all imported paths, and all other paths with multiple segments. `use a::{b, c}` is
/// expanded to `a`, `a::b` and `a::c`.
pub(crate) fn paths(tokens: &[Token]) -> Vec<Vec<&str>> {
    let mut found = Vec::new();
    let mut is_import = false;
    for chunk in tokens.chunk_by(are_in_same_path) {
        if is_import || chunk.len() > 2 {
            expand(&[], chunk, &mut found);
        } else if let [.., Token::Group(_, inner)] = chunk {
            found.extend(paths(inner));
        }
        // `crate` is not part of a path in `extern crate name`.
        is_import = matches!(chunk, [Token::Word(word)] if word == "use" || word == "crate");
    }
    found
}

fn are_in_same_path(left: &Token, right: &Token) -> bool {
    match (left, right) {
        (Token::Word(word), Token::PathSeparator) => word != "use",
        (Token::PathSeparator, Token::Word(_) | Token::Group(Delimiter::Brace, _)) => true,
        _ => false,
    }
}

/// Adds the path in `tokens` to `found`, followed by the members of its group, if it has one.
fn expand<'a>(prefix: &[&'a str], tokens: &'a [Token], found: &mut Vec<Vec<&'a str>>) {
    let mut path = prefix.to_vec();
    path.extend(tokens.iter().filter_map(Token::word));
    if path.len() > prefix.len() {
        found.push(path.clone());
    }
    if let [.., Token::Group(_, members)] = tokens {
        for member in members.split(|token| *token == Token::Punct(',')) {
            let chunks = member.chunk_by(are_in_same_path);
            for chunk in chunks.take_while(|chunk| chunk[0].word() != Some("as")) {
                expand(&path, chunk, found);
            }
        }
    }
}

fn convert(stream: TokenStream) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut follows_colon = false;
    for tree in stream {
        let is_joint_colon = matches!(&tree, TokenTree::Punct(punct)
            if punct.as_char() == ':' && punct.spacing() == Spacing::Joint);
        let token = match tree {
            TokenTree::Punct(punct) if follows_colon && punct.as_char() == ':' => {
                tokens.pop();
                Token::PathSeparator
            }
            TokenTree::Punct(punct) => Token::Punct(punct.as_char()),
            TokenTree::Ident(ident) => Token::Word(ident.to_string().replace("r#", "")),
            TokenTree::Literal(_) => Token::Literal,
            TokenTree::Group(group) => Token::Group(group.delimiter(), convert(group.stream())),
        };
        follows_colon = is_joint_colon;
        tokens.push(token);
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    fn product_paths(text: &str) -> String {
        let tokens = without_tests(&Source::new("a.rs", text).tokens);
        let paths: Vec<String> = paths(&tokens).iter().map(|it| it.join("::")).collect();
        paths.join(" ")
    }

    #[test]
    fn paths_are_found_in_imports_expressions_and_macros() {
        for (text, expected) in [
            ("use a::{b, c::{d as e, f}};", "a a::b a::c a::c::d a::c::f"),
            ("use a; use ::r#b::*; extern crate c;", "a b c"),
            (
                "let a: ::b::C = ::d::e(f.g::<H>(), 0..i::J);",
                "b::C d::e i::J",
            ),
            ("#[a(b::C)] d::e! { _ = [f::g()] => {} }", "b::C d::e f::g"),
            ("/// a::b\nf(/* c::d */ \"e::f\"); // g::h", ""),
        ] {
            assert_eq!(product_paths(text), expected, "{text}");
        }
    }

    #[test]
    fn only_the_code_for_tests_is_removed() {
        for text in [
            "#[cfg(test)] mod t { use a::b; } use c::D;",
            "#[cfg(test)] mod t; use c::D;",
            "#[cfg(test)] fn f() -> Result<A, B> { a::b() } use c::D;",
            "struct S { #[cfg(test)] a: a::B, c: c::D }",
        ] {
            assert_eq!(product_paths(text), "c::D", "{text}");
        }
    }
}
