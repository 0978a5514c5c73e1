//! Tests of the whole state machine. `scripts.rs` runs the scripts in `core/tests/scripts`.

mod audit;
mod bounds;
mod dedup;
mod fairness;
mod formats;
mod naive;
mod periods;
mod random;
mod rings;
mod safety;
mod scripts;
mod snapshots;
mod usage;
mod views;

use std::string::String;
use std::vec::Vec;

use crate::*;

/// Selects the size of a test based on the `THOROUGH` environment variable, which `tests/run` sets.
pub(crate) fn short_or_thorough<T>(short: T, thorough: T) -> T {
    match std::env::var_os("THOROUGH") {
        None => short,
        Some(_) => thorough,
    }
}

/// Returns a session ID with this number in its prefix, because `Debug` prints only the first eight
/// hex characters.
fn session(number: u128) -> SessionId {
    SessionId::from_bits(number << 96)
}

fn lock(name: &str) -> LockName {
    LockName::parse(name).unwrap()
}

fn new_session(id: SessionId, ttl_ms: u64) -> NewSession {
    NewSession {
        session: id,
        ttl: Ttl::parse(ttl_ms).unwrap(),
        owner: Owner::parse("tests").unwrap(),
        token_id: TokenId::default(),
        lock_delay_ms: 0,
    }
}

fn open(id: SessionId, ttl_ms: u64) -> Op {
    Op::Open(new_session(id, ttl_ms))
}

fn acquire(id: SessionId, name: &str, wait_ms: u64) -> Op {
    Op::Acquire(Acquire {
        by: Acquirer::Session(id),
        lock: lock(name),
        mode: Mode::Exclusive,
        wait_ms,
        max_hold_ms: None,
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: None,
    })
}

fn acquire_one_lease(id: SessionId, name: &str, wait_ms: u64) -> Op {
    Op::Acquire(Acquire {
        by: Acquirer::OneLease(new_session(id, 10_000)),
        lock: lock(name),
        mode: Mode::Exclusive,
        wait_ms,
        max_hold_ms: None,
        value: String::new(),
        reclaim: false,
        arrived: None,
        any: None,
    })
}

fn acquire_any(id: SessionId, names: &[impl AsRef<str>], wait_ms: u64) -> Op {
    let Op::Acquire(first) = acquire(id, names[0].as_ref(), wait_ms) else {
        unreachable!()
    };
    let locks = names.iter().map(|name| lock(name.as_ref())).collect();
    Op::Acquire(Acquire {
        any: Some(AnyOf::parse(locks).unwrap()),
        ..first
    })
}

/// Writes a checkpoint as the current holder of the lock, with the current version.
fn save(machine: &Machine, name: &str, text: Option<&str>) -> SaveCheckpoint {
    let lock = lock(name);
    let holder = machine.lock(&lock).unwrap().holders.remove(0);
    SaveCheckpoint {
        session: holder.session,
        fence: holder.fence,
        write: CheckpointWrite {
            version: machine.checkpoint_for(&lock, holder.fence).1,
            text: text.map(|text| CheckpointText::parse(text).unwrap()),
        },
        lock,
        tag: None,
    }
}

fn release(id: SessionId, name: &str, fence: u64) -> Op {
    Op::Release(Release {
        session: id,
        lock: lock(name),
        fence: Fence::claimed(fence),
        once_per_ms: 0,
        checkpoint: None,
    })
}

/// An entry of term 1 with these operations, without request ids.
fn entry(at: u64, ops: impl IntoIterator<Item = Op>) -> Entry {
    let commands = ops.into_iter().map(Command::from);
    Entry {
        commands: commands.collect(),
        ..Entry::tick(1, ClusterTime(at), 0)
    }
}

/// Applies one operation with a request ID, and returns the reply. Reusing a request ID simulates a
/// retry by the client, because [`Request::call`] differs each time.
fn apply_one(machine: &mut Machine, at: u64, request: u128, op: Op) -> Reply {
    let mut entry = entry(at, [op]);
    entry.commands[0].request = Some(Request {
        id: RequestId::from_bits(request),
        seen: machine.revision(),
        call: machine.revision(),
    });
    machine.apply(1, &entry).replies.remove(0)
}

/// The snapshot of a machine.
fn bytes(machine: &Machine) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut sink = |chunk: &[u8]| bytes.extend_from_slice(chunk);
    machine.freeze().encode(&mut sink);
    bytes
}
