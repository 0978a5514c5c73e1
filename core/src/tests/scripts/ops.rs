//! Operations as the scripts write them.

use std::string::{String, ToString};
use std::vec::Vec;

use super::{Words, ring, session_of};
use crate::*;

/// The operation of a line; none for a tick.
pub(super) fn op(machine: &Machine, words: &Words<'_>, place: &str) -> Option<Op> {
    Some(match words.plain[0] {
        "tick" => return None,
        "open" => Op::Open(words.new_session()),
        "renew" => Op::Renew(Renew {
            sessions: words.plain[1..]
                .iter()
                .map(|name| session_of(name))
                .collect(),
        }),
        "close" | "died" | "expire" => Op::Close(Close {
            session: words.session(1),
            cause: match words.plain[0] {
                "died" => CloseCause::Died,
                "expire" => CloseCause::GaveUp,
                _ => CloseCause::Done,
            },
        }),
        "acquire" => acquire(words, Acquirer::Session(words.session(1))),
        "alone" | "reclaim" => acquire(words, Acquirer::OneLease(words.new_session())),
        "opening" => acquire(words, Acquirer::Opening(words.new_session())),
        "all" => Op::AcquireAll(AcquireAll {
            session: words.session(1),
            wants: wants(words),
            max_hold_ms: words.number("hold"),
            open: None,
        }),
        "abandon" => Op::Abandon(Abandon {
            session: words.session(1),
            lock: words.lock(),
            attachment: words.number("at").unwrap(),
            keeps_lease: words.text("keeps").is_some(),
            any: any_of(words),
        }),
        "release" => Op::Release(Release {
            session: words.session(1),
            lock: words.lock(),
            fence: fence(words),
            once_per_ms: words.number("period").unwrap_or(0),
            checkpoint: checkpoint_write(words),
        }),
        "owner-release" => Op::ReleaseByOwner(ReleaseByOwner {
            token_id: words.token_id(),
            owner: Owner::parse(words.plain[1]).unwrap(),
            lock: words.lock(),
            fence: words.number("fence").map(Fence::claimed),
            once_per_ms: 0,
            checkpoint: checkpoint_write(words),
        }),
        "save" => Op::SaveCheckpoint(SaveCheckpoint {
            session: words.session(1),
            lock: words.lock(),
            fence: fence(words),
            write: checkpoint_write(words).unwrap(),
            tag: words.number("tag"),
        }),
        "delete" => Op::DeleteCheckpoint(DeleteCheckpoint {
            lock: super::super::lock(words.plain[1]),
            version: words.number("version"),
        }),
        "value" => Op::SetValue(SetValue {
            session: words.session(1),
            lock: words.lock(),
            fence: fence(words),
            value: value(words),
        }),
        "revoke" => Op::Revoke(Revoke {
            lock: super::super::lock(words.plain[1]),
            reason: reason(words),
            deadline_ms: words.number("deadline").unwrap(),
            fence: words.number("fence").map(Fence::claimed),
        }),
        "break" => Op::Break(Break {
            lock: super::super::lock(words.plain[1]),
            reason: reason(words),
            fence: words.number("fence").map(Fence::claimed),
        }),
        "end" => Op::EndSession(EndSession {
            session: words.session(1),
            reason: reason(words),
        }),
        "keys" => Op::Keys(keys(machine, words)),
        "ring" => Op::Ring(ring::op(words, place)),
        other => panic!("{place}: no operation is called {other}"),
    })
}

fn acquire(words: &Words<'_>, by: Acquirer) -> Op {
    Op::Acquire(Acquire {
        by,
        lock: words.lock(),
        mode: words.text("mode").map_or(Mode::Exclusive, mode_of),
        wait_ms: words.number("wait").unwrap_or(0),
        max_hold_ms: words.number("hold"),
        value: value(words),
        reclaim: words.plain[0] == "reclaim",
        arrived: words.number("arrived"),
        any: any_of(words),
    })
}

/// The list of a line with more than one lock.
fn any_of(words: &Words<'_>) -> Option<AnyOf> {
    let locks = words.plain[2..].iter().map(|name| super::super::lock(name));
    (locks.len() > 1).then(|| AnyOf::parse(locks.collect()).unwrap())
}

/// The write of a line with `version=`. Without `text=`, it is a deletion.
fn checkpoint_write(words: &Words<'_>) -> Option<CheckpointWrite> {
    let text = words.text("text").map(CheckpointText::parse);
    Some(CheckpointWrite {
        version: words.number("version")?,
        text: text.map(Result::unwrap),
    })
}

/// Parses a transaction on keys. `a:TOKEN` sets the key `a`, `a:-` releases it, `a:!` breaks it,
/// and `a` only reads it.
///
/// By default, the client has read the current versions. With `seen=free`, it saw all keys as free.
/// `ttl=kept` preserves the expiry times, and `holder=same` preserves the fencing tokens.
/// `message=TEXT` publishes a message on the channel `c`.
fn keys(machine: &Machine, words: &Words<'_>) -> Keys {
    let saw_free = words.text("seen") == Some("free");
    let steps = words.plain[2..].iter().map(|word| {
        let (lock, change) = word.split_once(':').unwrap_or((word, ""));
        let lock = super::super::lock(lock);
        let seen = machine.key(&lock).map(|key| key.version);
        let change = match change {
            "" => None,
            "-" => Some(KeyChange::Release),
            "!" => Some(KeyChange::Break {
                reason: reason(words),
            }),
            token => Some(KeyChange::Set {
                ttl: (words.text("ttl") != Some("kept")).then(|| words.ttl()),
                value: token.to_string(),
                changes_holder: words.text("holder") != Some("same"),
            }),
        };
        KeyStep {
            lock,
            seen: seen.filter(|_| !saw_free),
            change,
        }
    });

    Keys {
        session: words.session(1),
        owner: Owner::default(),
        token_id: TokenId::default(),
        steps: KeySteps::parse(steps.collect::<Vec<_>>()).unwrap(),
        messages: words.text("message").into_iter().map(message).collect(),
        is_high_priority: false,
    }
}

fn message(text: &str) -> Message {
    Message {
        channel: super::super::lock("c"),
        text: text.to_string(),
    }
}

/// `exclusive`, `shared`, or `2/5` for two of five permits.
fn mode_of(text: &str) -> Mode {
    match text {
        "exclusive" => Mode::Exclusive,
        "shared" => Mode::Shared,
        permits => {
            let (count, of) = permits.split_once('/').unwrap();
            Mode::Permits {
                permits: count.parse().unwrap(),
                of: of.parse().unwrap(),
            }
        }
    }
}

/// Locks, each with its mode after a colon unless it is exclusive.
fn wants(words: &Words<'_>) -> Wants {
    let wants = words.plain[2..].iter().map(|word| {
        let (lock, mode) = word.split_once(':').unwrap_or((word, "exclusive"));
        Want {
            lock: super::super::lock(lock),
            mode: mode_of(mode),
        }
    });
    Wants::parse(wants.collect::<Vec<_>>()).unwrap()
}

fn fence(words: &Words<'_>) -> Fence {
    Fence::claimed(words.number("fence").unwrap())
}

/// `value=x*1025` is 1,025 times `x`.
fn value(words: &Words<'_>) -> String {
    let value = words.text("value").unwrap_or_default();
    match value.split_once('*') {
        Some((text, times)) => text.repeat(times.parse().unwrap()),
        None => value.to_string(),
    }
}

fn reason(words: &Words<'_>) -> Reason {
    Reason::parse(words.text("reason").unwrap()).unwrap()
}
