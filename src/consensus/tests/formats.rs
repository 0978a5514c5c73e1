//! Checks that the formats of stored and sent data do not change.
//!
//! For each version, `messages.txt` in `tests/formats/` records the encoding of a set of samples.
//! If a sample is encoded differently now, nodes of the two versions cannot interoperate, and the
//! older version cannot read the data after a downgrade. Until a version is released, `UPDATE=1`
//! regenerates its samples.

mod levels;
mod messages;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use lockring_core::{
    Abandon, Acquire, AcquireAll, Acquirer, Addresses, AnyOf, Break, CheckpointText,
    CheckpointWrite, Close, CloseCause, ClusterTime, Command, DeleteCheckpoint, EndSession, Entry,
    Fence, KeyChange, KeyStep, KeySteps, KeyVersion, Keys, Machine, MajorityClock, MemberName,
    MemberSlots, Message, Mode, NewSession, Op, Owner, Reason, Release, ReleaseByOwner, Renew,
    Request, RequestId, Revoke, RingName, RingOp, SaveCheckpoint, SessionId, SetValue, SlotRange,
    Stamp, TokenId, Ttl, Usage, Want, Wants, Weight, codec, level,
};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::vote::RaftLeaderId;

use super::cluster::lock;
use crate::consensus::log::store;
use crate::consensus::raft::{
    self, EncodedEntry, LogEntry, LogId, Member, Membership, SnapshotMeta, Types, Vote,
};
use crate::consensus::wire;
use crate::network::ClusterIncarnation;
use crate::storage::Poison;
use crate::storage::disk::{Disk, RealDisk};
use crate::storage::snapshots::{SnapshotName, Snapshots};
use crate::storage::wal::{self, Maintenance, Wal, WriteMode};

/// A session id that begins and ends with this number.
fn session(number: u128) -> SessionId {
    SessionId::from_bits(number << 96 | number)
}

fn new_session(number: u128) -> NewSession {
    NewSession {
        session: session(number),
        ttl: Ttl::parse(10_000).unwrap(),
        owner: Owner::parse("worker").unwrap(),
        token_id: TokenId::default(),
        lock_delay_ms: 5,
    }
}

fn wants() -> Wants {
    let want = |name, mode| Want {
        lock: lock(name),
        mode,
    };
    let permit = want("c", Mode::Permits { permits: 1, of: 3 });
    Wants::parse(vec![
        permit,
        want("d", Mode::Shared),
        want("e", Mode::Exclusive),
    ])
    .unwrap()
}

/// The operations for each feature level. There is at least one of each kind, and together they
/// cause outcomes and events of most kinds. Do not change the operations of a released level.
fn operations() -> [Vec<Op>; level::CURRENT as usize + 1] {
    [
        [acquisitions(), changes(), rings(), keys(), ends()].concat(),
        level_1(),
        level_2(),
        level_3(),
    ]
}

fn level_3() -> Vec<Op> {
    let acquire = |by, name| {
        Op::Acquire(Acquire {
            by,
            lock: lock(name),
            mode: Mode::Exclusive,
            wait_ms: 0,
            max_hold_ms: None,
            value: String::new(),
            reclaim: false,
            arrived: None,
            any: None,
        })
    };
    let save = Op::SaveCheckpoint(SaveCheckpoint {
        session: session(1),
        lock: lock("a"),
        fence: Fence::claimed(1),
        write: CheckpointWrite {
            version: 0,
            text: None,
        },
        tag: Some(7),
    });
    let break_lock = Op::Break(Break {
        lock: lock("b"),
        reason: Reason::parse("stuck").unwrap(),
        fence: None,
    });
    let close = Op::Close(Close::done(session(2)));

    vec![
        acquire(Acquirer::OneLease(new_session(1)), "a"),
        acquire(Acquirer::Session(session(1)), "b"),
        save.clone(),
        save,
        acquire(Acquirer::Opening(new_session(2)), "b"),
        break_lock.clone(),
        close.clone(),
        close,
        // This session stays in the sample of the state machine.
        acquire(Acquirer::Opening(new_session(3)), "b"),
        break_lock,
    ]
}

fn level_2() -> Vec<Op> {
    let acquire = |number, reclaim| {
        Op::Acquire(Acquire {
            by: Acquirer::OneLease(new_session(number)),
            lock: lock("a"),
            mode: Mode::Exclusive,
            wait_ms: 0,
            max_hold_ms: None,
            value: String::new(),
            reclaim,
            arrived: Some(u64::from(!reclaim)),
            any: None,
        })
    };
    let opening = |number| {
        Op::Acquire(Acquire {
            by: Acquirer::Opening(new_session(number)),
            lock: lock("b"),
            mode: Mode::Exclusive,
            wait_ms: 900,
            max_hold_ms: None,
            value: String::new(),
            reclaim: false,
            arrived: None,
            any: None,
        })
    };
    vec![
        acquire(1, true),
        acquire(2, true),
        acquire(3, false),
        opening(8),
        opening(9),
        opening(9),
        Op::AcquireAll(AcquireAll {
            session: session(10),
            wants: wants(),
            max_hold_ms: None,
            open: Some(new_session(10)),
        }),
    ]
    .into_iter()
    .chain(lists_and_checkpoints())
    .collect()
}

/// Operations of level 2, each of which uses only one addition.
fn lists_and_checkpoints() -> Vec<Op> {
    let any = Some(AnyOf::parse(vec![lock("a"), lock("b")]).unwrap());
    let session = session(8);
    let fence = Fence::claimed(4);
    let write = CheckpointWrite {
        version: 0,
        text: Some(CheckpointText::parse("offset 7").unwrap()),
    };
    vec![
        Op::Acquire(Acquire {
            by: Acquirer::OneLease(new_session(11)),
            lock: lock("a"),
            mode: Mode::Exclusive,
            wait_ms: 900,
            max_hold_ms: None,
            value: String::new(),
            reclaim: false,
            arrived: None,
            any: any.clone(),
        }),
        Op::Abandon(Abandon {
            session,
            lock: lock("a"),
            attachment: 1,
            keeps_lease: true,
            any,
        }),
        Op::SaveCheckpoint(SaveCheckpoint {
            session,
            lock: lock("b"),
            fence,
            write: write.clone(),
            tag: None,
        }),
        Op::Release(Release {
            session,
            lock: lock("b"),
            fence,
            once_per_ms: 0,
            checkpoint: Some(write.clone()),
        }),
        Op::ReleaseByOwner(ReleaseByOwner {
            token_id: TokenId::default(),
            owner: Owner::parse("other").unwrap(),
            lock: lock("b"),
            fence: Some(fence),
            once_per_ms: 0,
            checkpoint: Some(write),
        }),
        Op::DeleteCheckpoint(DeleteCheckpoint {
            lock: lock("b"),
            version: Some(1),
        }),
    ]
}

fn level_1() -> Vec<Op> {
    let reclaim = |number, name| {
        Op::Acquire(Acquire {
            by: Acquirer::OneLease(new_session(number)),
            lock: lock(name),
            mode: Mode::Exclusive,
            wait_ms: 900,
            max_hold_ms: None,
            value: String::new(),
            reclaim: true,
            arrived: None,
            any: None,
        })
    };
    let (reason, fence) = (Reason::parse("stuck").unwrap(), Some(Fence::claimed(2)));
    let other = NewSession {
        owner: Owner::parse("other").unwrap(),
        ..new_session(7)
    };
    let Op::Acquire(held) = reclaim(7, "b") else {
        unreachable!()
    };

    vec![
        reclaim(1, "a"),
        reclaim(2, "a"),
        Op::Revoke(Revoke {
            lock: lock("a"),
            reason: reason.clone(),
            deadline_ms: 0,
            fence,
        }),
        reclaim(3, "a"),
        Op::Break(Break {
            lock: lock("a"),
            reason,
            fence,
        }),
        reclaim(4, "a"),
        Op::ReleaseByOwner(ReleaseByOwner {
            token_id: TokenId::default(),
            owner: new_session(4).owner,
            lock: lock("a"),
            fence: Some(Fence::claimed(3)),
            once_per_ms: 5,
            checkpoint: None,
        }),
        // These sessions stay in the sample of the state machine.
        Op::Acquire(Acquire {
            by: Acquirer::OneLease(other),
            ..held
        }),
        reclaim(5, "b"),
        reclaim(6, "b"),
    ]
}

fn keys() -> Vec<Op> {
    let change = |name: &str, seen, change| {
        let lock = lock(name);
        let steps = KeySteps::parse(vec![KeyStep { lock, seen, change }]);
        Op::Keys(Keys {
            session: session(7),
            owner: Owner::parse("redis-py").unwrap(),
            token_id: TokenId::default(),
            steps: steps.unwrap(),
            messages: vec![Message {
                channel: super::cluster::lock("channel"),
                text: "free".to_owned(),
            }],
            is_high_priority: seen.is_some(),
        })
    };
    let seen = KeyVersion {
        fence: Some(Fence::claimed(9)),
        until: ClusterTime(8),
        value: 7,
        value_bytes: 5,
    };
    let set = |ttl| KeyChange::Set {
        ttl: Some(ttl),
        value: "token".to_owned(),
        changes_holder: true,
    };

    vec![
        change("key", None, Some(set(Ttl::parse(1_000).unwrap()))),
        change("forever", None, Some(set(Ttl::NEVER))),
        change("key", Some(seen), Some(KeyChange::Release)),
        change("key", Some(seen), None),
        change("key", Some(seen), Some(KeyChange::Extend(Ttl::of_key(1)))),
        change(
            "key",
            Some(seen),
            Some(KeyChange::Break {
                reason: Reason::parse("DEL").unwrap(),
            }),
        ),
    ]
}

fn acquisitions() -> Vec<Op> {
    let acquire = |by, name, mode, wait_ms| {
        Op::Acquire(Acquire {
            by,
            lock: lock(name),
            mode,
            wait_ms,
            max_hold_ms: Some(60_000),
            value: "10.0.0.1".to_owned(),
            reclaim: false,
            arrived: None,
            any: None,
        })
    };

    vec![
        Op::Open(new_session(1)),
        Op::Open(new_session(2)),
        acquire(Acquirer::Session(session(1)), "a", Mode::Exclusive, 0),
        acquire(Acquirer::Session(session(2)), "a", Mode::Shared, 0),
        acquire(Acquirer::Session(session(2)), "a", Mode::Shared, 900),
        acquire(Acquirer::OneLease(new_session(3)), "b", Mode::Exclusive, 0),
        Op::AcquireAll(AcquireAll {
            session: session(1),
            wants: wants(),
            max_hold_ms: None,
            open: None,
        }),
        Op::Abandon(Abandon {
            session: session(2),
            lock: lock("a"),
            attachment: 9,
            keeps_lease: true,
            any: None,
        }),
    ]
}

fn changes() -> Vec<Op> {
    let fence = Fence::claimed(1);
    let reason = Reason::parse("maintenance").unwrap();
    vec![
        Op::SetValue(SetValue {
            session: session(1),
            lock: lock("a"),
            fence,
            value: String::new(),
        }),
        Op::Revoke(Revoke {
            lock: lock("b"),
            reason: reason.clone(),
            deadline_ms: 1_000,
            fence: None,
        }),
        Op::Release(Release {
            session: session(1),
            lock: lock("a"),
            fence,
            once_per_ms: 0,
            checkpoint: None,
        }),
        Op::Break(Break {
            lock: lock("b"),
            reason: reason.clone(),
            fence: None,
        }),
        Op::Renew(Renew {
            sessions: vec![session(1), session(9)],
        }),
    ]
}

fn rings() -> Vec<Op> {
    let ring = RingName::parse("ring").unwrap();
    let member = MemberName::parse("a").unwrap();
    let addresses = BTreeMap::from([("resp".to_owned(), "10.0.0.1:7000".to_owned())]);
    let slots = |epoch| MemberSlots {
        ring: ring.clone(),
        member: member.clone(),
        session: session(4),
        ranges: vec![SlotRange::ALL],
        epoch,
    };

    vec![
        // This session stays open, so the sample of the state machine contains it and the ring.
        Op::Open(new_session(4)),
        Op::Ring(RingOp::Join {
            ring: ring.clone(),
            member: member.clone(),
            session: session(4),
            weight: Weight::parse(2).unwrap(),
            addresses: Addresses::parse(addresses).unwrap(),
        }),
        Op::Ring(RingOp::Take(slots(1))),
        Op::Ring(RingOp::Drain {
            ring: ring.clone(),
            member: member.clone(),
            session: Some(session(4)),
        }),
        Op::Ring(RingOp::Release(slots(3))),
        Op::Ring(RingOp::Confirm {
            ring: ring.clone(),
            member: member.clone(),
            session: session(4),
            epoch: 3,
        }),
    ]
}

fn ends() -> Vec<Op> {
    let close = |cause| {
        let session = session(1);
        Op::Close(Close { session, cause })
    };
    vec![
        Op::EndSession(EndSession {
            session: session(2),
            reason: Reason::parse("maintenance").unwrap(),
        }),
        close(CloseCause::GaveUp),
        close(CloseCause::Died),
        close(CloseCause::Done),
    ]
}

/// An entry with the operations of a feature level.
fn entry(level: u8) -> Entry {
    let request = |number| Request {
        id: RequestId::from_bits(number),
        seen: 0,
        call: 8,
    };
    let operations = operations()[usize::from(level)].clone();
    let commands = (1..).zip(operations).map(|(number, op)| Command {
        request: Some(request(number)),
        quotas: (number == 1).then_some(Usage::UNLIMITED),
        op,
    });
    Entry {
        stamp: Stamp {
            term: 3,
            at: ClusterTime(1_000),
            wall_ms: 1_700_000_000_000,
        },
        level,
        idempotency_window: 1_000,
        stored_bytes_max: 1 << 30,
        commands: commands.collect(),
        majority_clock: (level >= level::MAJORITY_CLOCK).then_some(MajorityClock {
            earliest_ms: 1_800_000_000_000,
            latest_ms: 1_800_000_000_020,
        }),
    }
}

fn cluster_incarnation() -> ClusterIncarnation {
    ClusterIncarnation {
        number: 0x0123_4567_89ab_cdef,
        generation: 1_700_000_000_000,
    }
}

fn log_id() -> LogId {
    let leader = openraft::alias::LeaderIdOf::<Types>::new(3, 1);
    LogId::new(leader.to_committed(), 7)
}

fn meta() -> SnapshotMeta {
    let api = "http://10.0.0.2:7420".to_owned();
    let peer = "10.0.0.2:7421".to_owned();
    let member = Member {
        api: "http://10.0.0.1:7420".to_owned(),
        peer: "10.0.0.1:7421".to_owned(),
        incarnation: 5,
        cluster_incarnation: cluster_incarnation(),
        rejoining: BTreeMap::from([(2, raft::Addresses { api, peer })]),
    };
    let voters = vec![BTreeSet::from([1])];
    let membership = openraft::Membership::new(voters, BTreeMap::from([(1, member)])).unwrap();
    SnapshotMeta {
        last_log_id: Some(log_id()),
        last_membership: Membership::new(Some(log_id()), membership),
    }
}

/// Samples of stored data that do not depend on the feature level.
fn stored() -> Vec<(&'static str, Vec<u8>)> {
    let membership = EntryPayload::Membership(meta().last_membership.membership().clone());
    vec![
        (
            "log membership",
            store::encode(&LogEntry::new(log_id(), membership)).to_vec(),
        ),
        ("log vote", store::encode(&Vote::new(3, 1)).to_vec()),
        ("log position", store::encode(&log_id()).to_vec()),
        ("snapshot meta", wire::encode(&meta()).to_vec()),
    ]
}

/// Samples of the entry for a feature level, and of everything that results from applying it.
fn applied(level: u8) -> impl Iterator<Item = (String, Vec<u8>)> {
    let mut machine = Machine::new();
    let applied = machine.apply(3, &entry(level));
    let mut snapshot = Vec::new();
    let frozen = machine.freeze();
    frozen.encode(&mut |bytes| snapshot.extend_from_slice(bytes));
    let commands = EntryPayload::Normal(EncodedEntry::new(entry(level)));
    let samples = [
        (
            "log entry",
            store::encode_entry(&LogEntry::new(log_id(), commands)).to_vec(),
        ),
        ("machine", snapshot),
        ("events", codec::encode(&applied.events)),
        ("replies", wire::encode(&applied.replies).to_vec()),
    ];
    samples.into_iter().map(move |(name, bytes)| match level {
        0 => (name.to_owned(), bytes),
        _ => (format!("{name} at level {level}"), bytes),
    })
}

/// Samples of the files in a data directory.
fn files() -> Vec<(&'static str, Vec<u8>)> {
    let directory = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let options = wal::Options {
        files: Maintenance::Inline,
        write_mode: WriteMode::Manual,
        ..wal::Options::default()
    };
    let path = directory.path().join("wal");
    let (log, _) = Wal::open(Arc::clone(&disk), &path, options, Poison::new()).unwrap();
    let bytes = Bytes::from_static;
    log.save_vote(bytes(b"vote"), Box::new(drop)).unwrap();
    let entries = vec![bytes(b"one"), bytes(b"two"), bytes(b"three")];
    log.append(0, entries, Box::new(drop)).unwrap();
    log.truncate_after(Some(1), Box::new(drop)).unwrap();
    log.save_committed(bytes(b"committed")).unwrap();
    log.purge_up_to(0, bytes(b"purged")).unwrap();
    log.close();

    let snapshots = directory.path().join("snapshots");
    let files = Snapshots::open(disk, &snapshots).unwrap();
    let name = SnapshotName::parse(7, "a").unwrap();
    files.write(&name, b"meta", |sink| sink(b"state")).unwrap();
    let read = |path: PathBuf| std::fs::read(path).unwrap();
    vec![
        ("log file", read(path.join("00000000000000000001.wal"))),
        (
            "snapshot file",
            read(snapshots.join(format!("{name}.snapshot"))),
        ),
    ]
}

#[test]
fn formats_of_stored_and_sent_data_are_unchanged() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let formats = root.join("tests/formats");
    let version = env!("CARGO_PKG_VERSION");

    let own = |(name, bytes): (&str, _)| (name.to_owned(), bytes);
    let fixed = [stored(), messages::raft(), messages::calls()].concat();
    let by_level = (0..=level::CURRENT).flat_map(applied);
    let inputs: Vec<_> = fixed.into_iter().map(own).chain(by_level).collect();
    let others = [files(), messages::handshake()]
        .concat()
        .into_iter()
        .map(own);
    let mut text = String::new();
    for (name, bytes) in inputs.iter().cloned().chain(others) {
        let digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(text, "{name}: {digits}").unwrap();
    }

    if std::env::var_os("UPDATE").is_some() {
        std::fs::create_dir_all(formats.join(version)).unwrap();
        std::fs::write(formats.join(version).join("messages.txt"), &text).unwrap();
        // The fuzzer starts from these samples.
        for (name, bytes) in inputs {
            let file = format!("tests/fuzz/corpus/message/{}", name.replace(' ', "_"));
            std::fs::write(root.join(file), bytes).unwrap();
        }
    }

    let versions = std::fs::read_to_string(formats.join("versions.txt")).unwrap();
    assert!(
        versions.lines().any(|listed| listed == version),
        "add {version} to tests/formats/versions.txt"
    );

    for of in versions.lines() {
        let known = std::fs::read_to_string(formats.join(of).join("messages.txt")).unwrap();
        for line in known.lines() {
            let name = line.split(':').next().unwrap();
            assert!(
                text.lines().any(|own| own == line),
                "`{name}` has another format than in version {of}, see \
                 docs/internals/README.md#versions"
            );
        }
        assert!(
            of != version || known == text,
            "write the new samples with UPDATE=1"
        );
    }
}
