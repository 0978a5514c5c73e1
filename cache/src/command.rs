//! The commands on keys, and how they are split into operations.
//!
//! The keys of one command can belong to different nodes. A command is therefore split into
//! [`Operation`]s, each of which touches one slot and runs on the node that serves this slot.

use std::ops::Range;

use bytes::Bytes;
use lockring_core::{SLOTS, slot_of};
use lockring_resp::{Args, Glob, integer};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::reply::{INVALID_CURSOR, Refusal, Reply, SYNTAX};

/// What an operation does. Most variants are the Redis commands with these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    Get,
    GetDel,
    GetEx,
    GetSet,
    StrLen,
    Set,
    SetEx,
    PSetEx,
    SetNx,
    Incr,
    /// With a further argument, which clients cannot send, a missing key is not created.
    IncrBy,
    Decr,
    DecrBy,
    Del,
    Exists,
    Touch,
    Type,
    Expire,
    PExpire,
    ExpireAt,
    PExpireAt,
    Persist,
    Ttl,
    PTtl,
    /// An internal command that stores the origin's response for a key. Clients cannot send it.
    ///
    /// The arguments after the key are the slot's epoch, the slot's change count and the TTL in
    /// milliseconds, each as a big-endian `u64`, followed by the value if there is one. A further
    /// argument after the value means that the value must not be served after it has expired.
    Fill,
    /// Counts the keys of a slot.
    DbSize,
    /// Removes the keys of a slot.
    Flush,
    /// Lists the keys of a slot that match a pattern.
    Keys,
}

/// How a request is split into operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Split {
    /// One operation, with all arguments.
    No,
    /// One operation per key.
    PerKey,
    /// One operation per key-value pair.
    PerPair,
    /// One operation for every slot.
    PerSlot,
    /// One operation per slot, for a range of slots that starts at the `SCAN` cursor.
    Scan,
}

/// The name, the arity, the operation and the split of each command. As in Redis, the arity
/// includes the name, and `-n` means at least `n`. The most common commands come first.
const COMMANDS: [(&str, i32, Command, Split); 32] = [
    ("get", 2, Command::Get, Split::No),
    ("set", -3, Command::Set, Split::No),
    ("mget", -2, Command::Get, Split::PerKey),
    ("del", -2, Command::Del, Split::PerKey),
    ("expire", -3, Command::Expire, Split::No),
    ("incr", 2, Command::Incr, Split::No),
    ("setex", 4, Command::SetEx, Split::No),
    ("exists", -2, Command::Exists, Split::PerKey),
    ("ttl", 2, Command::Ttl, Split::No),
    ("mset", -3, Command::Set, Split::PerPair),
    ("incrby", 3, Command::IncrBy, Split::No),
    ("dbsize", 1, Command::DbSize, Split::PerSlot),
    ("decr", 2, Command::Decr, Split::No),
    ("decrby", 3, Command::DecrBy, Split::No),
    ("expireat", -3, Command::ExpireAt, Split::No),
    ("flushall", -1, Command::Flush, Split::PerSlot),
    ("flushdb", -1, Command::Flush, Split::PerSlot),
    ("getdel", 2, Command::GetDel, Split::No),
    ("getex", -2, Command::GetEx, Split::No),
    ("getset", 3, Command::GetSet, Split::No),
    ("keys", 2, Command::Keys, Split::PerSlot),
    ("persist", 2, Command::Persist, Split::No),
    ("pexpire", -3, Command::PExpire, Split::No),
    ("pexpireat", -3, Command::PExpireAt, Split::No),
    ("psetex", 4, Command::PSetEx, Split::No),
    ("pttl", 2, Command::PTtl, Split::No),
    ("scan", -2, Command::Keys, Split::Scan),
    ("setnx", 3, Command::SetNx, Split::No),
    ("strlen", 2, Command::StrLen, Split::No),
    ("touch", -2, Command::Touch, Split::PerKey),
    ("type", 2, Command::Type, Split::No),
    ("unlink", -2, Command::Del, Split::PerKey),
];

/// The arguments of a `SCAN` without `MATCH`.
const MATCH_ALL: Args<'static> = Args {
    bytes: b"*",
    ranges: std::slice::from_ref(&(0..1)),
};

impl Command {
    /// Whether the operation can be repeated or skipped without an effect on the stored values.
    pub(crate) const fn is_read(self) -> bool {
        use Command::{DbSize, Exists, Get, Keys, PTtl, StrLen, Ttl, Type};
        matches!(
            self,
            Get | Exists | StrLen | Ttl | PTtl | Type | Keys | DbSize
        )
    }

    /// Whether the operation is part of a command on the whole keyspace.
    pub(crate) const fn is_keyspace(self) -> bool {
        matches!(self, Self::DbSize | Self::Flush | Self::Keys)
    }

    /// The reply if no node serves the slot. A read of a key returns a cache miss, as if the value
    /// had been lost. Any other command returns an error.
    pub(crate) fn unavailable(self) -> Reply {
        match self {
            Self::Get => Reply::Null,
            Self::Exists | Self::StrLen => Reply::Integer(0),
            Self::Ttl | Self::PTtl => Reply::Integer(-2),
            Self::Type => Reply::Simple("none".into()),
            // Not `TRYAGAIN`, because go-redis then resends the whole pipeline, including the
            // commands that other nodes have executed.
            _ => Reply::error("UNAVAILABLE the cache node that owns this key is unavailable"),
        }
    }
}

/// The part of a command that touches one slot. It borrows its arguments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation<'a> {
    pub(crate) command: Command,
    pub(crate) slot: u16,
    /// The arguments without the name of the command. The first one is the key, if there is one.
    pub(crate) args: Args<'a>,
}

impl Operation<'_> {
    /// Whether the reply contains the value that the key has before the operation.
    pub(crate) fn returns_value(self) -> bool {
        match self.command {
            Command::Get | Command::GetDel | Command::GetEx | Command::GetSet => true,
            Command::Set => self
                .args
                .from(2)
                .iter()
                .any(|option| option.eq_ignore_ascii_case(b"get")),
            _ => false,
        }
    }

    /// The memory that a copy of the arguments uses.
    pub(crate) fn args_bytes(self) -> usize {
        let size = |arg: &[u8]| size_of::<Range<usize>>() + arg.len();
        self.args.iter().map(size).sum()
    }
}

/// An [`Operation`] that can wait in a queue, and be sent to another node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OwnedOperation {
    pub(crate) command: Command,
    pub(crate) slot: u16,
    /// Consecutive operations with the same number run atomically.
    pub(crate) transaction: Option<u64>,
    bytes: Bytes,
    ranges: Box<[Range<usize>]>,
}

impl OwnedOperation {
    pub(crate) fn new<'a>(
        command: Command,
        slot: u16,
        transaction: Option<u64>,
        args: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> Self {
        let mut bytes = Vec::with_capacity(args.clone().map(<[u8]>::len).sum());
        let append = |arg| {
            let start = bytes.len();
            bytes.extend_from_slice(arg);
            start..bytes.len()
        };
        let ranges = args.map(append).collect();
        Self {
            command,
            slot,
            transaction,
            bytes: bytes.into(),
            ranges,
        }
    }

    pub(crate) fn copy(operation: Operation<'_>, transaction: Option<u64>) -> Self {
        let args = operation.args.iter();
        Self::new(operation.command, operation.slot, transaction, args)
    }

    pub(crate) fn borrow(&self) -> Operation<'_> {
        Operation {
            command: self.command,
            slot: self.slot,
            args: Args {
                bytes: &self.bytes,
                ranges: &self.ranges,
            },
        }
    }

    /// Whether this is a `GET` outside a transaction.
    pub(crate) fn is_single_get(&self) -> bool {
        self.command == Command::Get && self.transaction.is_none()
    }

    pub(crate) fn is_same_transaction(&self, other: &Self) -> bool {
        self.transaction.is_some() && self.transaction == other.transaction
    }
}

/// A cursor over the operations of a request. It does not borrow the request, so a connection can
/// pause in the middle of a long command.
#[derive(Debug)]
pub(crate) struct Plan {
    command: Command,
    remaining: RemainingOperations,
    /// For a command that is split into multiple operations, the initial value into which the
    /// operations' replies are [merged](Reply::merge).
    pub(crate) initial_reply: Option<Reply>,
}

#[derive(Debug)]
enum RemainingOperations {
    /// The arguments from `next` on, in groups of `width` that each begin with a key.
    Keys { next: usize, width: usize },
    /// A range of slots. `pattern` is the position of the request's glob pattern argument, if any.
    Slots {
        slots: Range<u16>,
        pattern: Option<usize>,
    },
    /// At most one operation, with these parts of the request as its arguments.
    Script(Option<Vec<Range<usize>>>),
}

impl Plan {
    /// Validates a request, and plans its operations. Returns `None` if the request is not a
    /// command on keys. `keys_total` estimates the number of keys in the cache, for `SCAN`.
    pub(crate) fn parse(
        request: Args<'_>,
        keys_total: impl FnOnce() -> usize,
    ) -> Result<Option<Self>, Refusal> {
        let given = request.get(0);
        let Some(&(name, arity, command, split)) = COMMANDS
            .iter()
            .find(|(name, ..)| given.eq_ignore_ascii_case(name.as_bytes()))
        else {
            return Ok(Self::script(request));
        };

        let min = arity.unsigned_abs() as usize;
        let lacks_value = split == Split::PerPair && request.len().is_multiple_of(2);
        if request.len() < min || (arity > 0 && request.len() > min) || lacks_value {
            return Err(wrong_arity(name));
        }

        let keys = |width| RemainingOperations::Keys { next: 1, width };
        let remaining = match split {
            Split::No => keys(request.len() - 1),
            Split::PerKey => keys(1),
            Split::PerPair => keys(2),
            Split::PerSlot => RemainingOperations::Slots {
                slots: 0..SLOTS as u16,
                pattern: (command == Command::Keys).then_some(1),
            },
            Split::Scan => return Self::scan(request, keys_total()).map(Some),
        };
        if command == Command::Keys {
            Glob::parse(request.get(1))?;
        }

        let initial_reply = (split != Split::No).then(|| match command {
            Command::Get | Command::Keys => Reply::Array(Vec::new()),
            Command::Set | Command::Flush => Reply::OK,
            _ => Reply::Integer(0),
        });
        Ok(Some(Self {
            command,
            remaining,
            initial_reply,
        }))
    }

    /// Plans `EVAL script 1 key increment`, if the script is one of those with which django-redis
    /// increments a counter. If the script failed, the library would silently fall back to `GET`
    /// and `SET`, and lose increments.
    fn script(request: Args<'_>) -> Option<Self> {
        /// The start of the SHA-256 digest of each script, without whitespace.
        const INCREMENT_EXISTING: u64 = 0x3599_d7d4_43c0_33a2;
        const INCREMENT: u64 = 0xacac_c118_6fcd_0aa2;
        const SCRIPT_BYTES_MAX: usize = 1_024;
        let is_candidate = request.len() == 5
            && request.get(0).eq_ignore_ascii_case(b"eval")
            && request.get(1).len() <= SCRIPT_BYTES_MAX
            && request.get(2) == b"1";
        if !is_candidate {
            return None;
        }

        let mut script = request.get(1).to_vec();
        script.retain(|byte| !byte.is_ascii_whitespace());
        let positions: &[usize] = match u64::from_be_bytes(*Sha256::digest(script).first_chunk()?) {
            INCREMENT_EXISTING => &[3, 4, 2],
            INCREMENT => &[3, 4],
            _ => return None,
        };
        let ranges = positions.iter().map(|at| request.ranges[*at].clone());
        Some(Self {
            command: Command::IncrBy,
            remaining: RemainingOperations::Script(Some(ranges.collect())),
            initial_reply: None,
        })
    }

    /// Plans a `SCAN`. The cursor is the next slot to visit. Each slot is visited as a whole, so no
    /// key is missed even if slots migrate between two calls.
    fn scan(request: Args<'_>, keys_total: usize) -> Result<Self, Refusal> {
        /// Bounds of the number of slots that one call visits.
        const SLOTS_MIN: usize = 16;
        const SLOTS_MAX: usize = SLOTS / 16;
        /// The default of the `COUNT` option, as in Redis.
        const COUNT_DEFAULT: usize = 10;
        let number = |arg| integer(arg).and_then(|number| usize::try_from(number).ok());
        let first = number(request.get(1))
            .filter(|slot| *slot < SLOTS)
            .ok_or(INVALID_CURSOR)?;
        if !request.len().is_multiple_of(2) {
            return Err(SYNTAX.into());
        }

        let mut count = COUNT_DEFAULT;
        let mut pattern = None;
        let mut wants_strings = true;
        for position in (3..request.len()).step_by(2) {
            let value = request.get(position);
            match &*request.get(position - 1).to_ascii_lowercase() {
                b"count" => count = number(value).filter(|count| *count > 0).ok_or(SYNTAX)?,
                b"match" => pattern = Some(Glob::parse(value).map(|_| position)?),
                b"type" => wants_strings = value.eq_ignore_ascii_case(b"string"),
                _ => return Err(SYNTAX.into()),
            }
        }

        // Visit as many slots as are expected to contain `count` keys.
        let slot_count =
            (count.saturating_mul(SLOTS) / keys_total.max(1)).clamp(SLOTS_MIN, SLOTS_MAX);
        let slots = if wants_strings {
            first as u16..SLOTS.min(first + slot_count) as u16
        } else {
            // All values are strings, so a scan for any other type is complete immediately.
            0..0
        };
        Ok(Self {
            command: Command::Keys,
            // After the last slot, the cursor wraps around to 0, which ends the scan.
            initial_reply: Some(Reply::Page(slots.end % SLOTS as u16, Vec::new())),
            remaining: RemainingOperations::Slots { slots, pattern },
        })
    }

    /// If this is an `MGET`, makes each operation produce a separate reply, and returns the number
    /// of these replies.
    pub(crate) fn unmerge_values(&mut self, request: Args<'_>) -> Option<usize> {
        self.initial_reply
            .take_if(|_| self.command == Command::Get)
            .map(|_| request.len() - 1)
    }

    /// Whether the remaining operations have no effect other than separate replies.
    pub(crate) const fn only_replies(&self) -> bool {
        self.command.is_read() && self.initial_reply.is_none()
    }

    /// The next operation, if any. `request` must be the one that was parsed.
    pub(crate) fn peek<'a>(&'a self, request: Args<'a>) -> Option<Operation<'a>> {
        let args_at = |positions: Range<usize>| {
            let ranges = request.ranges.get(positions)?;
            Some(Args { ranges, ..request })
        };
        let (slot, args) = match &self.remaining {
            RemainingOperations::Keys { next, width } => {
                let args = args_at(*next..next + width)?;
                (slot_of(args.get(0)), args)
            }
            RemainingOperations::Slots { slots, pattern } => {
                let pattern = pattern.and_then(|position| args_at(position..position + 1));
                (slots.clone().next()?, pattern.unwrap_or(MATCH_ALL))
            }
            RemainingOperations::Script(ranges) => {
                let args = Args {
                    ranges: ranges.as_ref()?,
                    ..request
                };
                (slot_of(args.get(0)), args)
            }
        };
        Some(Operation {
            command: self.command,
            slot,
            args,
        })
    }

    /// The remaining keys of a command with multiple keys, if the next operation is the first in a
    /// group of `group` operations.
    pub(crate) fn keys_ahead<'a>(
        &self,
        request: Args<'a>,
        group: usize,
    ) -> Option<impl Iterator<Item = &'a [u8]> + use<'a>> {
        let RemainingOperations::Keys { next, width } = self.remaining else {
            return None;
        };
        let is_due = next + width < request.len() && (next - 1).is_multiple_of(group * width);
        is_due.then(|| request.from(next).iter().step_by(width))
    }

    /// Whether no operation remains.
    pub(crate) fn is_done(&self, request: Args<'_>) -> bool {
        match &self.remaining {
            RemainingOperations::Keys { next, .. } => *next == request.len(),
            RemainingOperations::Slots { slots, .. } => slots.is_empty(),
            RemainingOperations::Script(ranges) => ranges.is_none(),
        }
    }

    /// Moves past the operation that [`Self::peek`] has returned.
    pub(crate) fn advance(&mut self) {
        match &mut self.remaining {
            RemainingOperations::Keys { next, width } => *next += *width,
            RemainingOperations::Slots { slots, .. } => slots.start += 1,
            RemainingOperations::Script(ranges) => *ranges = None,
        }
    }
}

pub(crate) fn wrong_arity(name: &str) -> Refusal {
    format!("ERR wrong number of arguments for '{name}' command").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The plan of a request, and its operations with their slots and arguments.
    fn split(line: &str, keys_total: usize) -> Result<(Plan, Vec<(u16, String)>), Refusal> {
        let request =
            OwnedOperation::new(Command::Get, 0, None, line.split(' ').map(str::as_bytes));
        let request = request.borrow().args;
        let mut plan = Plan::parse(request, || keys_total)?.ok_or("not a command on keys")?;

        let mut operations = Vec::new();
        while let Some(operation) = plan.peek(request) {
            let args: Vec<_> = operation.args.iter().map(String::from_utf8_lossy).collect();
            operations.push((operation.slot, args.join(" ")));
            plan.advance();
        }
        Ok((plan, operations))
    }

    #[test]
    fn command_has_one_operation_per_key() {
        let [a, b] = [b"a", b"b"].map(|key| slot_of(key));
        for (line, expected) in [
            ("MSET a 1 b 2", &[(a, "a 1"), (b, "b 2")][..]),
            ("mget a b", &[(a, "a"), (b, "b")]),
            ("set a b nx", &[(a, "a b nx")]),
        ] {
            let (_, operations) = split(line, 1).unwrap();
            let operations = operations.iter().map(|(slot, args)| (*slot, &**args));
            assert!(operations.eq(expected.iter().copied()), "{line}");
        }
    }

    #[test]
    fn keys_ahead_are_offered_once_per_group() {
        for (line, expected) in [
            ("mget a b c d e", &["abcde", "cde"][..]),
            ("mset a 1 b 2 c 3 d 4", &["abcd", "cd"]),
            ("mget a", &[]),
            ("set a b nx", &[]),
            ("keys *", &[]),
        ] {
            let request =
                OwnedOperation::new(Command::Get, 0, None, line.split(' ').map(str::as_bytes));
            let request = request.borrow().args;
            let mut plan = Plan::parse(request, || 1).unwrap().unwrap();

            let mut offered = Vec::new();
            while !plan.is_done(request) {
                if let Some(keys) = plan.keys_ahead(request, 2) {
                    offered.push(keys.map(String::from_utf8_lossy).collect::<String>());
                }
                plan.advance();
            }
            assert_eq!(offered, expected, "{line}");
        }
    }

    #[test]
    fn invalid_request_is_rejected_before_any_operation() {
        let long_pattern = "a".repeat(1_025);
        for (line, expected) in [
            ("get", "wrong number"),
            ("get a b", "wrong number"),
            ("mset a 1 b", "wrong number"),
            ("fill a", "not a command on keys"),
            ("scan 16384", "invalid cursor"),
            ("scan 0 count", "syntax"),
            ("scan 0 count 0", "syntax"),
            (&format!("scan 0 match {long_pattern}"), "a pattern"),
            (&format!("keys {long_pattern}"), "a pattern"),
        ] {
            let error = split(line, 1).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn documentation_lists_each_command() {
        let (_, list) = include_str!("../../docs/cache/redis-compatibility.md")
            .split_once("## Commands")
            .unwrap();
        let (list, _) = list.split_once("##").unwrap();
        for (name, ..) in COMMANDS {
            let listed = format!("`{}`", name.to_uppercase());
            assert!(list.contains(&listed), "{name}");
        }
    }

    #[test]
    fn scan_visits_each_slot_once() {
        let mut cursor = 0;
        let mut visited = Vec::new();
        loop {
            let (plan, operations) = split(&format!("scan {cursor} match a* count 9"), 1).unwrap();
            visited.extend(operations);
            match plan.initial_reply {
                Some(Reply::Page(0, _)) => break,
                Some(Reply::Page(next, _)) => cursor = next,
                other => panic!("{other:?}"),
            }
        }
        let expected = (0..SLOTS as u16).map(|slot| (slot, "a*".to_owned()));
        assert!(visited.into_iter().eq(expected));
    }

    #[test]
    fn scan_visits_more_slots_if_they_have_few_keys() {
        for (keys_total, expected) in [(100, 1024), (SLOTS / 20, 200), (10 * SLOTS, 16)] {
            let (_, operations) = split("scan 0", keys_total).unwrap();
            assert_eq!(operations.len(), expected, "{keys_total} keys");
        }
    }
}
