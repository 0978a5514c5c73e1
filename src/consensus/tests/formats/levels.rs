//! Checks that every addition to the operations needs a new feature level.
//!
//! For each version, `operations.txt` in `tests/formats/` records the version's level, and the
//! *paths* of all variants and fields that can occur in an operation, such as
//! `/Acquire/by/OneLease/ttl`. An *addition* is a path that an earlier version did not have.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use lockring_core::{Op, level};
use serde_json::{Value, json};

use super::operations;

/// The paths that one operation reveals.
#[derive(Default)]
struct Paths {
    /// Its fields, and all variants of its enums.
    possible: BTreeSet<String>,
    /// The variants that it contains, and its fields that are not zero.
    used: BTreeSet<String>,
    /// The variants of its enums, whether or not it contains them.
    variants: BTreeSet<String>,
    /// Its structs, each with the number of fields that the struct declares.
    structs: BTreeMap<String, usize>,
}

impl Paths {
    fn of(op: &Op) -> Self {
        let mut paths = Self::default();
        paths.visit(&json!(op), "", "");
        paths
    }

    /// Visits the part of `op` at the JSON pointer `at`. `path` is the pointer without the indexes
    /// of lists.
    fn visit(&mut self, op: &Value, at: &str, path: &str) {
        let value = op.pointer(at).unwrap();
        if ![json!(null), json!(false), json!(0), json!(""), json!([])].contains(value) {
            self.used.insert(path.to_owned());
        }
        for variant in variants(op, at) {
            let path = format!("{path}/{variant}");
            if *value == variant {
                self.used.insert(path.clone());
            }
            self.possible.insert(path.clone());
            self.variants.insert(path);
        }
        if let Some(count) = field_count(op, at) {
            self.structs.insert(path.to_owned(), count);
        }

        for index in 0..value.as_array().map_or(0, Vec::len) {
            self.visit(op, &format!("{at}/{index}"), path);
        }
        for (name, _) in value.as_object().into_iter().flatten() {
            let path = format!("{path}/{name}");
            self.visit(op, &format!("{at}/{name}"), &path);
            self.possible.insert(path);
        }
    }
}

/// Returns the error for `op` with `value` at the JSON pointer `at`. serde has no reflection, but
/// its errors describe the type that was expected.
fn error_for(op: &Value, at: &str, value: Value) -> String {
    let mut op = op.clone();
    *op.pointer_mut(at).unwrap() = value;
    let error = serde_json::from_value::<Op>(op).err();
    error.map(|error| error.to_string()).unwrap_or_default()
}

/// Returns the number of fields of the struct at the JSON pointer `at`, if there is a struct.
fn field_count(op: &Value, at: &str) -> Option<usize> {
    let error = error_for(op, at, json!([]));
    let (_, count) = error
        .split_once("expected struct ")?
        .1
        .split_once(" with ")?;
    count.split(' ').next()?.parse().ok()
}

/// Returns the variants of the enum at the JSON pointer `at`, or nothing if there is no enum.
fn variants(op: &Value, at: &str) -> Vec<String> {
    let error = error_for(op, at, json!("?"));
    let list = error.strip_prefix("unknown variant `?`, ").unwrap_or("");
    let quoted = list.split('`').skip(1).step_by(2);
    quoted.map(str::to_owned).collect()
}

/// Returns the mistakes in the samples, given the `operations.txt` of an earlier version.
fn mistakes(samples: &[(Paths, u8)], earlier: &str) -> Vec<String> {
    let (header, known) = earlier.split_once('\n').unwrap();
    let earlier_level: u8 = header.strip_prefix("level ").unwrap().parse().unwrap();
    let known: BTreeSet<&str> = known.lines().chain([""]).collect();
    // The fields of a new variant are not additions of their own.
    let is_addition = |path: &&String| {
        !known.contains(path.as_str()) && known.contains(path.rsplit_once('/').unwrap().0)
    };

    let possible = samples.iter().flat_map(|(paths, _)| &paths.possible);
    let additions: BTreeSet<_> = possible.filter(is_addition).collect();
    let mistake = |addition: &String| {
        // A sample with two additions would not reveal that only one of them states its level.
        let is_own = |paths: &Paths| paths.used.iter().filter(is_addition).eq([addition]);
        let own = samples.iter().filter(|(paths, _)| is_own(paths));
        match own.map(|(_, level)| *level).min() {
            None => Some(format!("{addition} needs a sample without other additions")),
            Some(level) if level <= earlier_level => Some(format!(
                "{addition} must state a level above {earlier_level} in `Operation::rules`"
            )),
            Some(_) => None,
        }
    };
    additions.into_iter().filter_map(mistake).collect()
}

/// Returns the structs with a field that no sample shows, because of `skip_serializing_if`.
fn structs_with_hidden_fields(samples: &[(Paths, u8)]) -> Vec<&str> {
    let paths = || samples.iter().map(|(paths, _)| paths);
    let possible: BTreeSet<_> = paths().flat_map(|paths| &paths.possible).collect();
    let fields_of = |parent: &str| {
        let is_field = |path: &&&String| path.rsplit_once('/').unwrap().0 == parent;
        possible.iter().filter(is_field).count()
    };
    let structs: BTreeMap<_, _> = paths().flat_map(|paths| &paths.structs).collect();
    let incomplete = structs
        .into_iter()
        .filter(|(path, count)| fields_of(path) < **count);
    incomplete.map(|(path, _)| path.as_str()).collect()
}

fn samples() -> Vec<(Paths, u8)> {
    let sample = |op: Op| (Paths::of(&op), op.rules().level);
    operations().into_iter().flatten().map(sample).collect()
}

/// Returns the `operations.txt` of this version.
fn describe(samples: &[(Paths, u8)]) -> String {
    let possible = samples.iter().flat_map(|(paths, _)| &paths.possible);
    let lines: BTreeSet<_> = possible.map(|path| format!("{path}\n")).collect();
    format!("level {}\n{}", level::CURRENT, String::from_iter(lines))
}

#[test]
fn additions_to_operations_need_a_new_level() {
    let samples = samples();
    let used: BTreeSet<_> = samples.iter().flat_map(|(paths, _)| &paths.used).collect();
    for (paths, level) in &samples {
        assert!(*level <= level::latest(), "increase `level::CURRENT`");
        for variant in &paths.variants {
            assert!(used.contains(variant), "{variant} needs a sample");
        }
    }

    assert_eq!(
        structs_with_hidden_fields(&samples),
        [""; 0],
        "add a sample"
    );

    let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats");
    let own = formats.join(env!("CARGO_PKG_VERSION"));
    if std::env::var_os("UPDATE").is_some() {
        fs::create_dir_all(&own).unwrap();
        fs::write(own.join("operations.txt"), describe(&samples)).unwrap();
    }
    let versions = fs::read_to_string(formats.join("versions.txt")).unwrap();
    for version in versions.lines().map(|version| formats.join(version)) {
        let known = fs::read_to_string(version.join("operations.txt")).unwrap();
        if version == own {
            let is_current = known == describe(&samples);
            assert!(is_current, "write the new operations with UPDATE=1");
        }
        let mistakes = mistakes(&samples, &known).join("\n");
        assert!(mistakes.is_empty(), "see CONTRIBUTING.md:\n{mistakes}");
    }
}

#[test]
fn forgotten_level_is_detected() {
    let samples = samples();
    // Pretend that the earlier version did not have a path.
    let mistakes_without = |path: &str| {
        let earlier = describe(&samples).replace(&format!("\n{path}\n"), "\n");
        mistakes(&samples, &earlier).concat()
    };
    for path in ["/Revoke", "/Acquire/max_hold_ms", "/Close/cause/Died"] {
        let mistakes = mistakes_without(path);
        assert!(
            mistakes.contains("must state a level"),
            "{path}: {mistakes}"
        );
    }
    assert!(mistakes_without("/Release/once_per_ms").contains("needs a sample"));
}

#[test]
fn field_that_is_skipped_in_all_samples_is_detected() {
    let mut samples = samples();
    for (paths, _) in &mut samples {
        paths.possible.remove("/AcquireAll/wants/mode");
    }
    assert_eq!(structs_with_hidden_fields(&samples), ["/AcquireAll/wants"]);
}
