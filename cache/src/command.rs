//! The commands on keys, and how they are divided among the nodes.
//!
//! A command can have keys of several nodes. It is divided into parts, each for the slot of one key
//! or for several whole slots. Each part is run by the node that serves its slots (`values.rs`),
//! and the replies are combined.

use std::iter;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use lockring_core::{SLOTS, slot_of};
use lockring_resp::integer;
use serde::{Deserialize, Serialize};

use crate::reply::{INVALID_CURSOR, Refusal, Reply, SYNTAX};

/// Maximum number of optional arguments, apart from keys and their values. Options can be repeated,
/// and `SCAN` reads them again for each slot.
const OPTIONS_MAX: usize = 16;

/// A command with its arguments. Its name is in lower case.
pub(crate) type Args = Arc<[Bytes]>;

/// Copies a command from the input of a connection. Its arguments share one allocation.
pub(crate) fn copy_args<'a>(words: impl Iterator<Item = &'a [u8]> + Clone) -> Args {
    let mut buffer = BytesMut::with_capacity(words.clone().map(<[u8]>::len).sum());
    let copy = |(nth, word)| {
        buffer.extend_from_slice(word);
        if nth == 0 {
            buffer.make_ascii_lowercase();
        }
        buffer.split().freeze()
    };
    words.enumerate().map(copy).collect()
}

/// What one node does for a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Part {
    /// The number of its transaction, or 0. A node runs all parts of a transaction together.
    pub(crate) transaction: u32,
    pub(crate) slots: Slots,
    pub(crate) args: Args,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Slots {
    /// The slot of the key.
    One(u16),
    /// All keys of these slots.
    Whole(Vec<u16>),
}

impl Slots {
    pub(crate) fn as_slice(&self) -> &[u16] {
        match self {
            Self::One(slot) => std::slice::from_ref(slot),
            Self::Whole(slots) => slots,
        }
    }
}

/// A command, and how it is divided. Its parts are made only when they are about to run, because
/// they take much more memory than the command.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    args: Args,
    split: Split,
    combine: Combine,
}

/// How a command is divided into parts.
#[derive(Clone, Debug)]
enum Split {
    /// One part, for the slot of its key.
    OneKey,
    /// A part with this name for each `width` arguments, of which the first is a key.
    EachKey { name: &'static str, width: usize },
    /// One part, for these whole slots.
    Slots(Range<usize>),
}

/// How the replies of the parts are combined.
#[derive(Clone, Copy, Debug)]
enum Combine {
    /// There is only one.
    Single,
    /// An array with all of them.
    List,
    /// The sum of numbers, the elements of arrays, or `OK`.
    Sum,
    /// The next cursor, and the elements of arrays.
    Scan(usize),
}

/// Where the keys of a command are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keys {
    /// The first argument after the name.
    One,
    /// All arguments after the name.
    Each,
    /// Every other argument after the name, with values between them.
    Pairs,
    /// It is about all keys.
    All,
}

/// The commands with their arity, which includes the name. A negative number `-n` means at least
/// `n` arguments.
const COMMANDS: [(&str, i32, Keys); 33] = {
    use Keys::{All, Each, One, Pairs};
    [
        ("get", 2, One),
        ("set", -3, One),
        ("mget", -2, Each),
        ("del", -2, Each),
        ("expire", -3, One),
        ("incr", 2, One),
        ("setex", 4, One),
        ("exists", -2, Each),
        ("ttl", 2, One),
        ("mset", -3, Pairs),
        ("incrby", 3, One),
        ("dbsize", 1, All),
        ("decr", 2, One),
        ("decrby", 3, One),
        ("expireat", -3, One),
        ("flushall", -1, All),
        ("flushdb", -1, All),
        ("getdel", 2, One),
        ("getex", -2, One),
        ("getset", 3, One),
        ("keys", 2, All),
        ("persist", 2, One),
        ("pexpire", -3, One),
        ("pexpireat", -3, One),
        ("psetex", 4, One),
        ("pttl", 2, One),
        ("scan", -2, All),
        ("setnx", 3, One),
        ("strlen", 2, One),
        ("touch", -2, Each),
        ("type", 2, One),
        ("unlink", -2, Each),
        // Stores what the origin has for a key. Clients cannot send it.
        ("fill", i32::MAX, One),
    ]
};

/// Divides a command into parts. `None` if it is not a command on keys. `keys_total` is an
/// estimate, with which `SCAN` finds about as many keys as the client asks for.
pub(crate) fn plan(args: &Args, keys_total: usize) -> Result<Option<Plan>, Refusal> {
    let has_name = |(known, ..): &&(&str, i32, Keys)| args[0] == *known;
    let Some((known, arity, keys)) = COMMANDS.iter().find(has_name) else {
        return Ok(None);
    };

    let min = arity.unsigned_abs() as usize;
    let has_all_values = *keys != Keys::Pairs || args.len() % 2 == 1;
    if args.len() < min || (*arity > 0 && args.len() > min) || !has_all_values {
        return Err(wrong_arity(known));
    }
    if matches!(keys, Keys::One | Keys::All) && args.len() > min + OPTIONS_MAX {
        return Err(wrong_arity(known));
    }

    let each_key = |name, width| Split::EachKey { name, width };
    let (split, combine) = match (*keys, *known) {
        (Keys::One, _) => (Split::OneKey, Combine::Single),
        (Keys::Each, "mget") => (each_key("get", 1), Combine::List),
        (Keys::Each, name) => (each_key(name, 1), Combine::Sum),
        (Keys::Pairs, _) => (each_key("set", 2), Combine::Sum),
        (Keys::All, "scan") => {
            let (first, end) = window(args, keys_total)?;
            (Split::Slots(first..end), Combine::Scan(end % SLOTS))
        }
        (Keys::All, _) => (Split::Slots(0..SLOTS), Combine::Sum),
    };
    let args = Arc::clone(args);
    Ok(Some(Plan {
        args,
        split,
        combine,
    }))
}

/// The slots that a `SCAN` visits. Its cursor is the next slot. As a slot is visited as a whole, no
/// key is missed, even if slots move to other nodes between two calls.
fn window(args: &[Bytes], keys_total: usize) -> Result<(usize, usize), Refusal> {
    const SLOTS_MIN: usize = 16;
    const SLOTS_MAX: usize = SLOTS / 16;
    let cursor = integer(&args[1]).and_then(|cursor| usize::try_from(cursor).ok());
    let first = cursor.filter(|slot| *slot < SLOTS).ok_or(INVALID_CURSOR)?;
    let mut options = args[2..].chunks(2);
    let count = options.find(|option| option[0].eq_ignore_ascii_case(b"count"));
    let wanted = match count.map(|option| option.get(1)) {
        None => 10,
        Some(count) => {
            let count = count
                .and_then(|count| integer(count))
                .filter(|count| *count > 0);
            usize::try_from(count.ok_or(SYNTAX)?).unwrap_or(usize::MAX)
        }
    };
    let slots = (wanted.saturating_mul(SLOTS) / keys_total.max(1)).clamp(SLOTS_MIN, SLOTS_MAX);
    Ok((first, SLOTS.min(first + slots)))
}

pub(crate) fn wrong_arity(name: &str) -> Refusal {
    format!("ERR wrong number of arguments for '{name}' command").into()
}

impl Plan {
    pub(crate) fn parts_total(&self) -> usize {
        match self.split {
            Split::OneKey | Split::Slots(_) => 1,
            Split::EachKey { width, .. } => (self.args.len() - 1) / width,
        }
    }

    /// The parts, with this [`Part::transaction`].
    pub(crate) fn into_parts(self, transaction: u32) -> impl Iterator<Item = Part> {
        (0..self.parts_total()).map(move |nth| {
            let args: Args = match self.split {
                Split::OneKey | Split::Slots(_) => Arc::clone(&self.args),
                Split::EachKey { name, width } => {
                    let own = &self.args[1 + nth * width..][..width];
                    iter::once(name.into()).chain(own.iter().cloned()).collect()
                }
            };
            let slots = match &self.split {
                Split::OneKey | Split::EachKey { .. } => Slots::One(slot_of(&args[1])),
                Split::Slots(slots) => Slots::Whole(slots.clone().map(|it| it as u16).collect()),
            };
            Part {
                transaction,
                slots,
                args,
            }
        })
    }

    /// Combines the replies of the parts.
    pub(crate) fn combine(&self, replies: impl Iterator<Item = Reply>) -> Reply {
        let replies = replies.take(self.parts_total());
        match self.combine {
            Combine::Single | Combine::Sum => merge_all(replies),
            Combine::List => {
                let all: Vec<Reply> = replies.collect();
                let error = all.iter().find(|reply| matches!(reply, Reply::Error(_)));
                error.cloned().unwrap_or(Reply::Array(all))
            }
            Combine::Scan(next) => match merge_all(replies) {
                error @ Reply::Error(_) => error,
                found => Reply::Array(vec![Reply::text(&next.to_string()), found]),
            },
        }
    }
}

fn merge_all(replies: impl Iterator<Item = Reply>) -> Reply {
    replies.reduce(merge).unwrap_or(Reply::Null)
}

/// Merges the replies of two parts: adds integers, and concatenates arrays. An error wins.
pub(crate) fn merge(one: Reply, other: Reply) -> Reply {
    match (one, other) {
        (error @ Reply::Error(_), _) | (_, error @ Reply::Error(_)) => error,
        (Reply::Integer(one), Reply::Integer(other)) => Reply::Integer(one + other),
        (Reply::Array(mut one), Reply::Array(other)) => {
            one.extend(other);
            Reply::Array(one)
        }
        (one, _) => one,
    }
}

impl Part {
    pub(crate) fn name(&self) -> &[u8] {
        &self.args[0]
    }

    /// Whether both belong to the same transaction.
    pub(crate) const fn is_same_transaction(&self, other: &Self) -> bool {
        self.transaction != 0 && self.transaction == other.transaction
    }

    /// The reply if no node can serve the slots at the moment. A read finds nothing, as after the
    /// loss of the values. Everything else fails, because it would be incomplete.
    pub(crate) fn unavailable(&self) -> Reply {
        match self.name() {
            b"get" => Reply::Null,
            b"exists" | b"strlen" => Reply::Integer(0),
            b"ttl" | b"pttl" => Reply::Integer(-2),
            b"type" => Reply::Simple("none".into()),
            _ => Reply::Error("TRYAGAIN the node with this key is not available".into()),
        }
    }

    pub(crate) fn is_read(&self) -> bool {
        matches!(
            self.name(),
            b"get"
                | b"exists"
                | b"strlen"
                | b"ttl"
                | b"pttl"
                | b"type"
                | b"keys"
                | b"scan"
                | b"dbsize"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Args {
        copy_args(line.split(' ').map(str::as_bytes))
    }

    fn planned(line: &str) -> Plan {
        plan(&args(line), 1).unwrap().unwrap()
    }

    fn part(plan: &Plan, nth: usize) -> Part {
        plan.clone().into_parts(0).nth(nth).unwrap()
    }

    #[test]
    fn a_command_has_a_part_for_each_key() {
        let mset = planned("MSET a 1 b 2");
        assert_eq!(part(&mset, 1).args, args("set b 2"));
        assert_eq!(part(&mset, 1).slots, Slots::One(slot_of(b"b")));
        assert_eq!(part(&planned("mget a b c"), 2).args, args("get c"));
        assert_eq!(part(&planned("DEL a b"), 0).args, args("del a"));
        let many_options = format!("scan 0{}", " count 1".repeat(9));
        for line in ["get", "get a b", "mset a", "fill a", &many_options] {
            let error = plan(&args(line), 1).unwrap_err();
            assert!(error.contains("wrong number"), "{line}: {error}");
        }
        assert!(plan(&args("ping"), 1).unwrap().is_none());
    }

    #[test]
    fn readme_lists_each_command() {
        let (_, list) = include_str!("../README.md")
            .split_once("## Commands")
            .unwrap();
        let (list, _) = list.split_once("##").unwrap();
        for (name, ..) in COMMANDS {
            let is_listed = list.contains(&format!("`{}`", name.to_uppercase()));
            assert_eq!(is_listed, name != "fill", "{name}");
        }
    }

    #[test]
    fn a_scan_visits_each_slot_once() {
        let mut cursor = 0;
        let mut visited = Vec::new();
        loop {
            let scan = planned(&format!("scan {cursor} match a* count 1000"));
            let Slots::Whole(slots) = &part(&scan, 0).slots else {
                panic!("a scan has whole slots")
            };
            visited.extend(slots.iter().copied());
            let Combine::Scan(next) = scan.combine else {
                panic!("a scan returns a cursor")
            };
            cursor = next;
            if cursor == 0 {
                break;
            }
        }
        assert!(visited.into_iter().eq(0..SLOTS as u16));
        assert!(plan(&args("scan 16384"), 1).is_err());
    }

    #[test]
    fn a_scan_visits_more_slots_if_they_have_few_keys() {
        for (keys_total, expected) in [(100, 1024), (SLOTS / 20, 200), (10 * SLOTS, 16)] {
            let scan = plan(&args("scan 0"), keys_total).unwrap().unwrap();
            let Slots::Whole(slots) = &part(&scan, 0).slots else {
                panic!("a scan has whole slots")
            };
            assert_eq!(slots.len(), expected, "{keys_total} keys");
        }
    }

    #[test]
    fn replies_are_combined() {
        let of = |line: &str, replies: &[Reply]| planned(line).combine(replies.iter().cloned());
        let one = Reply::Integer(1);
        assert_eq!(
            of("del a b", &[one.clone(), one.clone()]),
            Reply::Integer(2)
        );
        assert_eq!(of("mset a 1 b 2", &[Reply::OK, Reply::OK]), Reply::OK);
        let found = [Reply::text("v"), Reply::Null];
        assert_eq!(of("mget a b", &found), Reply::Array(found.to_vec()));
        let error = Reply::Error("ERR".into());
        assert_eq!(of("del a b", &[one, error.clone()]), error);
    }
}
