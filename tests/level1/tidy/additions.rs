//! Checks that every addition to a type that nodes store or send belongs to a new feature level,
//! or to a new version of the protocol between cache nodes.
//!
//! Samples cannot show an addition, because an unused field changes no bytes. This test therefore
//! reads the serializable types from the source code, and compares them with the lists in
//! `tests/formats`. `UPDATE=1` writes the lists that are not frozen.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use lockring_core::level::{ADDITIONS, CURRENT};
use proc_macro2::Delimiter::{Brace, Bracket, Parenthesis};

use super::code::{Source, Token, is_test_file, sequences, sources, without_tests};
use super::tree::workspace;

/// The fields or variants of each type, in order. A name starts with the type's crate.
type Types = BTreeMap<String, Vec<String>>;

/// The files with the types that nodes store or send.
const NODE_FILES: &[&str] = &[
    "core/src/",
    "src/consensus/",
    "src/latency.rs",
    "src/network/",
    "src/redis/sentinel.rs",
    "src/storage/",
];

/// The types in these files that appear only in JSON.
const ONLY_JSON: &[&str] = &[
    "core JsonPermits",
    "core MemberState",
    "core Moving",
    "core Permits",
    "core TableParts",
    "core WaitRow",
];

fn types_in(prefixes: &[&str]) -> Types {
    let is_wanted = |file: &&Source| {
        !is_test_file(&file.path) && prefixes.iter().any(|it| file.path.starts_with(it))
    };
    let mut types: Types = sources()
        .iter()
        .filter(is_wanted)
        .flat_map(types_of)
        .collect();
    types.retain(|name, _| !ONLY_JSON.contains(&&**name));
    types
}

fn types_of(file: &Source) -> Types {
    let folder = file.path.split('/').next().unwrap();
    let mut types = Types::new();
    let tokens = without_tests(&file.tokens);
    let mut is_serializable = false;
    for (at, token) in tokens.iter().enumerate() {
        is_serializable |= has_attribute(token, "derive", "Serialize");
        let (Some("struct" | "enum"), true) = (token.word(), is_serializable) else {
            continue;
        };
        is_serializable = false;
        let name = format!("{folder} {}", tokens[at + 1].word().unwrap());
        let body = tokens[at..]
            .iter()
            .find(|it| matches!(it, Token::Group(..)));
        add_members(
            &mut types,
            name,
            body.unwrap(),
            token.word() == Some("enum"),
        );
    }
    if file.path == "src/consensus/wire.rs" {
        let constants = tokens.windows(2).filter(|it| it[0].word() == Some("const"));
        let mut kinds: Vec<_> = constants.map(|it| it[1].word().unwrap().into()).collect();
        kinds.sort();
        types.insert("src kinds".to_owned(), kinds);
    }
    types
}

/// Adds a type with the members in `body`, and each of its variants that has data.
fn add_members(types: &mut Types, name: String, body: &Token, is_enum: bool) {
    let Token::Group(delimiter, tokens) = body else {
        unreachable!()
    };
    let mut depth = 0;
    let members = tokens.split(|token| {
        depth += i32::from(*token == Token::Punct('<')) - i32::from(*token == Token::Punct('>'));
        depth == 0 && *token == Token::Punct(',')
    });
    let is_never_encoded = |it: &Token| {
        ["skip", "other"]
            .iter()
            .any(|w| has_attribute(it, "serde", w))
    };
    let members = members.filter(|it| !it.is_empty() && !it.iter().any(is_never_encoded));

    let mut names = Vec::new();
    for member in members {
        let mut words = member.iter().filter_map(Token::word);
        let member_name = match delimiter {
            Brace => words.find(|word| *word != "pub").unwrap().to_owned(),
            _ => names.len().to_string(),
        };
        if is_enum && let Some(data @ Token::Group(Brace | Parenthesis, _)) = member.last() {
            add_members(types, format!("{name}::{member_name}"), data, false);
        }
        names.push(member_name);
    }
    types.insert(name, names);
}

/// Whether `token` is the part in brackets of an attribute such as `#[name(.., word, ..)]`.
fn has_attribute(token: &Token, name: &str, word: &str) -> bool {
    let Token::Group(Bracket, attribute) = token else {
        return false;
    };
    let mut tokens = sequences(attribute).into_iter().flatten();
    attribute.first().and_then(Token::word) == Some(name)
        && tokens.any(|it| it.word() == Some(word))
}

fn describe(types: &Types) -> String {
    let line =
        |(name, members): (&String, &Vec<String>)| format!("{name}: {}\n", members.join(" "));
    types.iter().map(line).collect()
}

/// Returns the mistakes in `types`, given the list of an earlier level.
fn mistakes(
    types: &Types,
    level: u8,
    earlier: &str,
    additions: &[(u8, &str, &str)],
) -> Vec<String> {
    let mut mistakes = Vec::new();
    for (name, known) in earlier.lines().map(|line| line.split_once(": ").unwrap()) {
        let known: Vec<_> = known.split_whitespace().collect();
        let members = types.get(name).map_or(&[][..], Vec::as_slice);
        let (old, added): (Vec<_>, Vec<_>) = members.iter().partition(|it| known.contains(&&***it));
        // The kinds of messages have explicit numbers, so their order does not matter.
        let is_appended = name == "src kinds" || members.iter().take(known.len()).eq(&known);
        if old != known || !is_appended {
            mistakes.push(format!(
                "{name} must start with {known:?}; after a mere renaming, edit the list"
            ));
        }

        let short_name = name.rsplit([' ', ':']).next().unwrap();
        for member in added {
            let is_listed =
                |it: &(u8, &str, &str)| it.0 > level && it.1 == short_name && it.2 == member;
            if !additions.iter().any(is_listed) {
                mistakes.push(format!(
                    "list {member} of {name} in `level::ADDITIONS`, with a level above {level}"
                ));
            }
        }
    }
    mistakes
}

/// Compares `types` with a list in `tests/formats`. `UPDATE=1` writes the list if `may_write`.
fn is_listed_in(file: &str, types: &Types, may_write: impl Fn(&Path) -> bool) -> bool {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/formats")
        .join(file);
    if std::env::var_os("UPDATE").is_some() && may_write(&path) {
        fs::write(&path, describe(types)).unwrap();
    }
    fs::read_to_string(path).is_ok_and(|known| known == describe(types))
}

#[test]
fn formats_of_messages_state_and_events_grow_only_at_a_new_level() {
    let tree = workspace();
    let types = types_in(NODE_FILES);
    let versions = tree.read("tests/formats/versions.txt");
    let frozen = versions
        .lines()
        .filter(|it| *it != env!("CARGO_PKG_VERSION"));
    let level_of = |version| {
        let operations = tree.read(&format!("tests/formats/{version}/operations.txt"));
        let level = operations.lines().next().unwrap().strip_prefix("level ");
        level.unwrap().parse::<u8>().unwrap()
    };
    let frozen_level = frozen.map(level_of).max().unwrap();

    for level in 1..=frozen_level {
        let earlier = tree.read(&format!("tests/formats/types-at-level-{level}.txt"));
        let mistakes = mistakes(&types, level, &earlier, ADDITIONS).join("\n");
        assert!(mistakes.is_empty(), "see CONTRIBUTING.md:\n{mistakes}");
    }
    let is_supported = ADDITIONS.iter().all(|(level, ..)| *level <= CURRENT);
    assert!(is_supported, "increase `level::CURRENT`");
    let list = format!("types-at-level-{CURRENT}.txt");
    assert!(
        is_listed_in(&list, &types, |_| CURRENT > frozen_level),
        "write {list} with UPDATE=1, or increase `level::CURRENT` if the level is frozen"
    );
}

#[test]
fn formats_of_cache_nodes_change_only_with_the_version_of_their_protocol() {
    let source = workspace().read("cache/src/peer.rs");
    let (_, rest) = source.split_once("const VERSION: &str = \"").unwrap();
    let (version, _) = rest.split_once('"').unwrap();
    let list = format!("cache-{version}-types.txt");
    assert!(
        is_listed_in(&list, &types_in(&["cache/src/"]), |path| !path.exists()),
        "the types differ from {list}: increase `VERSION` in cache/src/peer.rs, and use UPDATE=1"
    );
}

#[test]
fn forgotten_level_of_a_message_is_detected() {
    let types = |text: &str| types_of(&Source::new("src/a.rs", text));
    let original = "#[derive(Serialize)] pub(super) struct Pong { pub(super) term: Map<A, B> }
        #[derive(Serialize)] enum Change { Join { id: u64 }, Remove(u64), #[serde(other)] Other }";
    let earlier = describe(&types(original));
    for (from, to, added) in [
        ("B> }", "B>, now: Option<u64> }", ("Pong", "now")),
        ("id: u64", "id: u64, zone: String", ("Join", "zone")),
        ("Remove(u64),", "Remove(u64), Pause,", ("Change", "Pause")),
    ] {
        let changed = types(&original.replace(from, to));
        let count = |level| mistakes(&changed, 1, &earlier, &[(level, added.0, added.1)]).len();
        assert_eq!(mistakes(&changed, 1, &earlier, &[]).len(), 1, "{to}");
        assert_eq!([count(1), count(2)], [1, 0], "{to}");
    }

    let inserted = types(&original.replace("Join", "Pause, Join"));
    let mistakes = mistakes(&inserted, 1, &earlier, &[(2, "Change", "Pause")]);
    assert!(
        mistakes.concat().contains("must start with"),
        "{mistakes:?}"
    );
}
