//! Compares the placement of keys on rings with a second implementation in Python. Both follow the
//! specification `lr2` in `core/src/ring/point.rs`.

use std::process::Command as Process;

use lockring_core::{
    Addresses, Close, ClusterTime, Command, Entry, Machine, MemberName, NewSession, Op, Outcome,
    Owner, RingName, RingOp, SessionId, TokenId, Ttl, Weight, slot_of,
};
use serde::Deserialize;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/vectors/lr2.py");

/// A ring, and the owners of the keys `key-0` to `key-999` as positions in `members`.
#[derive(Deserialize)]
struct Case {
    ring: RingName,
    members: Vec<(MemberName, Weight)>,
    owners: Vec<usize>,
}

/// Creates a state machine with this ring and its members.
fn machine(case: &Case) -> Machine {
    // A slot keeps its owner until that has taken it. So another member joins first. When it has
    // left, all slots get new owners at the same time.
    let first = (MemberName::parse("first").unwrap(), Weight::default());
    let mut ops = Vec::new();
    for (number, (member, weight)) in (1..).zip([&first].into_iter().chain(&case.members)) {
        let session = SessionId::from_bits(number);
        ops.push(Op::Open(NewSession {
            session,
            ttl: Ttl::parse(60_000).unwrap(),
            owner: Owner::default(),
            token_id: TokenId::default(),
            lock_delay_ms: 0,
        }));
        ops.push(Op::Ring(RingOp::Join {
            ring: case.ring.clone(),
            member: member.clone(),
            session,
            weight: *weight,
            addresses: Addresses::default(),
        }));
    }

    let session = SessionId::from_bits(1);
    ops.push(Op::Close(Close::done(session)));
    let entry = Entry {
        commands: ops.into_iter().map(Command::from).collect(),
        ..Entry::tick(1, ClusterTime(1), 0)
    };

    let mut machine = Machine::new();
    for reply in machine.apply(1, &entry).replies {
        let refused = matches!(reply.outcome, Outcome::Refused(_));
        assert!(!refused, "{:?}", reply.outcome);
    }
    machine
}

#[test]
fn keys_have_the_same_owners_as_in_the_second_implementation() {
    let output = Process::new("python3").arg(SCRIPT).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let cases: Vec<Case> = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(cases.len(), 20);
    for case in &cases {
        let table = machine(case).ring(&case.ring).view().table;
        assert_eq!(case.owners.len(), 1000);
        for (key, position) in case.owners.iter().enumerate() {
            let owner = table.owner(slot_of(format!("key-{key}").as_bytes()));
            let (expected, _) = &case.members[*position];
            assert_eq!(owner, Some(expected), "{} key-{key}", case.ring);
        }
    }
}

/// The server and the client for Rust use the same function.
#[test]
fn slots_of_keys_are_those_of_the_vectors() {
    let vectors: Vec<serde_json::Value> =
        serde_json::from_str(include_str!("../vectors/slots.json")).unwrap();
    for vector in vectors {
        let key = vector["key"].as_str().unwrap();
        assert_eq!(slot_of(key.as_bytes()), vector["slot"], "{key:?}");
    }
}
