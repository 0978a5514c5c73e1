//! Compares converted samples of format 5 with the same samples in format 6.
//!
//! `tests/level1/processes/migration.rs` converts whole data directories and backups.

use std::fs;
use std::path::Path;

use lockring_core::{Machine, codec};

use super::layouts::{EVENT, OUTCOME, REFUSAL};
use super::shape::Shape::{List, Number, Struct};
use super::*;

/// Returns a sample from the `messages.txt` in a directory of `tests/formats`.
fn sample(version: &str, name: &str) -> Vec<u8> {
    let formats = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats");
    let text = fs::read_to_string(formats.join(version).join("messages.txt")).unwrap();
    let prefix = format!("{name}: ");
    let digits = text.lines().find_map(|line| line.strip_prefix(&prefix));
    let digits = digits.unwrap();
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(byte).collect()
}

fn old(name: &str) -> Vec<u8> {
    sample("format-5", name)
}

fn new(name: &str) -> Vec<u8> {
    sample("0.1.0-rc.2", name)
}

#[test]
fn samples_of_format_5_become_those_of_format_6() {
    for (name, shape) in [
        ("log membership", layouts::LOG_ENTRY),
        ("snapshot meta", layouts::SNAPSHOT_META),
        ("refusals", List(&REFUSAL)),
    ] {
        let old = old(name);
        assert_eq!(convert_versioned(&old, shape).unwrap(), new(name), "{name}");
    }
}

/// The sample entry has an operation of each kind.
#[test]
fn entry_of_format_5_has_the_results_that_it_had_in_that_version() {
    let record = old("log entry");
    let record = log_entry(&record).unwrap();
    // The entry follows the version, the log ID and the kind of payload.
    let (_, entry): ([u8; 6], &[u8]) = codec::decode(&record).unwrap();
    let mut replayed = Machine::new();
    let applied = replayed.apply(3, &codec::decode(entry).unwrap());

    let replies = old("replies");
    let replies = convert_versioned(&replies, List(&Struct(&[Number, Number, OUTCOME])));
    assert_eq!(replies.unwrap()[1..], codec::encode(&applied.replies));

    let events = old("events");
    let mut converter = Converter::new(&events);
    converter.convert(List(&EVENT)).unwrap();
    assert_eq!(converter.finish().unwrap(), codec::encode(&applied.events));

    let describe = |machine: &Machine| {
        let locks: Vec<_> = machine.locks("", None).collect();
        let sessions = machine.sessions(None, None, usize::MAX);
        assert!(!locks.is_empty() && !sessions.is_empty());
        (locks, sessions, machine.rings(), machine.counts())
    };
    let converted = Machine::thaw(&state(old("machine")).unwrap()).unwrap();
    assert_eq!(describe(&converted), describe(&replayed));
}

#[test]
fn data_in_format_6_is_unchanged() {
    assert_eq!(log_entry(&new("log entry")).unwrap(), new("log entry"));
    assert_eq!(state(new("machine")).unwrap(), new("machine"));
}

#[test]
fn truncated_data_is_an_error() {
    let machine = old("machine");
    for length in OLD_STATE.len()..machine.len() {
        state(machine[..length].to_vec()).unwrap_err();
    }
    let entry = old("log entry");
    for length in 1..entry.len() {
        log_entry(&entry[..length]).unwrap_err();
    }
}
