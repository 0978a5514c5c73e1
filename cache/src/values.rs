//! Implements the Redis commands on keys, by running their operations against the local store.

use bytes::Bytes;
use lockring_resp::{Args, Glob, integer};

use crate::command::{Command, Operation};
use crate::freshness::Freshness;
use crate::reply::{NOT_AN_INTEGER, Refusal, Reply, SYNTAX};
use crate::store::{NEVER, SlotVersion, Store};

/// The smallest expiry argument that `SET`, `SETEX`, `PSETEX` and `GETEX` accept. `EXPIRE` and its
/// variants also accept zero and negative numbers, which delete the key.
const EXPIRY_ARG_MIN: i64 = 1;

/// The lengths of the time units that commands use, in milliseconds.
const SECOND_MS: i64 = 1_000;
const MILLISECOND_MS: i64 = 1;

/// How many characters of an unknown option are repeated in the error message.
const ECHOED_OPTION_CHARS_MAX: usize = 128;

/// Runs an operation. The caller must serve its slot.
pub(crate) fn run(store: &mut Store, operation: Operation<'_>) -> Reply {
    let Operation {
        command,
        slot,
        args,
    } = operation;
    let key = args.iter().next().unwrap_or_default();
    Runner { store, slot, key }
        .run(command, args.from(1))
        .unwrap_or_else(Reply::Error)
}

/// An upper bound for the bytes of stored data that the reply would contain if the operation ran
/// now.
pub(crate) fn reply_bytes(store: &Store, operation: Operation<'_>) -> usize {
    let Operation { slot, args, .. } = operation;
    if operation.command == Command::Keys {
        let size = |key: &[u8]| size_of::<Reply>() + key.len();
        store.keys(slot).map(size).sum()
    } else if operation.returns_value() {
        store.value_len(slot, args.get(0))
    } else {
        0
    }
}

/// Runs one operation on one key or slot.
struct Runner<'a> {
    store: &'a mut Store,
    slot: u16,
    /// The first argument, which is a pattern for [`Command::Keys`].
    key: &'a [u8],
}

impl Runner<'_> {
    /// `args` are the arguments after the key.
    fn run(&mut self, command: Command, args: Args<'_>) -> Result<Reply, Refusal> {
        let Self { slot, key, .. } = *self;
        Ok(match command {
            Command::Get => bulk(self.get()),
            Command::Set => self.set(args)?,
            Command::SetEx => {
                let expires_at =
                    self.parse_expiry("setex", ExpiryUnit::Seconds, args.get(0), EXPIRY_ARG_MIN)?;
                self.put(args.get(1), expires_at)?
            }
            Command::PSetEx => {
                let expires_at =
                    self.parse_expiry("psetex", ExpiryUnit::Millis, args.get(0), EXPIRY_ARG_MIN)?;
                self.put(args.get(1), expires_at)?
            }
            Command::SetNx if self.expires_at().is_some() => Reply::Integer(0),
            Command::SetNx => {
                self.put(args.get(0), NEVER)?;
                Reply::Integer(1)
            }
            Command::GetSet => {
                let old = self.get();
                self.put(args.get(0), NEVER)?;
                bulk(old)
            }
            Command::GetDel => {
                let old = self.get();
                self.store.remove(slot, key);
                bulk(old)
            }
            Command::GetEx => self.getex(args)?,
            Command::StrLen => Reply::count(self.get().map_or(0, |value| value.len())),
            Command::Incr => self.add(1)?,
            Command::Decr => self.add(-1)?,
            Command::IncrBy if args.len() > 1 && self.expires_at().is_none() => Reply::Null,
            Command::IncrBy => self.add(integer(args.get(0)).ok_or(NOT_AN_INTEGER)?)?,
            Command::DecrBy => {
                let by = integer(args.get(0)).ok_or(NOT_AN_INTEGER)?.checked_neg();
                self.add(by.ok_or("ERR decrement would overflow")?)?
            }
            Command::Del => Reply::Integer(self.store.remove(slot, key).into()),
            Command::Exists | Command::Touch => Reply::Integer(self.get().is_some().into()),
            Command::Type => Reply::Simple(self.expires_at().map_or("none", |_| "string").into()),
            Command::Ttl => self.ttl(SECOND_MS),
            Command::PTtl => self.ttl(MILLISECOND_MS),
            Command::Persist => {
                let has_expiry = self
                    .expires_at()
                    .is_some_and(|expires_at| expires_at != NEVER);
                if has_expiry {
                    self.store.set_expiry(slot, key, NEVER);
                }
                Reply::Integer(has_expiry.into())
            }
            Command::Expire => self.run_expire("expire", ExpiryUnit::Seconds, args)?,
            Command::PExpire => self.run_expire("pexpire", ExpiryUnit::Millis, args)?,
            Command::ExpireAt => self.run_expire("expireat", ExpiryUnit::UnixSeconds, args)?,
            Command::PExpireAt => self.run_expire("pexpireat", ExpiryUnit::UnixMillis, args)?,
            Command::Fill => self.store_origin_response(args).ok_or(NOT_AN_INTEGER)?,
            Command::DbSize => Reply::count(self.store.keys(slot).count()),
            Command::Flush => {
                self.store.clear(slot);
                Reply::OK
            }
            Command::Keys => {
                let pattern = Glob::parse(key)?;
                let keys = self.store.keys(slot).filter(|key| pattern.matches(key));
                Reply::Array(keys.map(Bytes::copy_from_slice).map(Reply::Bulk).collect())
            }
        })
    }

    fn get(&mut self) -> Option<Bytes> {
        self.store.get(self.slot, self.key)
    }

    /// The key's expiry time, or `None` if the key has no unexpired value.
    fn expires_at(&self) -> Option<u64> {
        self.store.expires_at(self.slot, self.key)
    }

    fn put(&mut self, value: &[u8], expires_at: u64) -> Result<Reply, Refusal> {
        self.store.put(self.slot, self.key, value, expires_at)?;
        Ok(Reply::OK)
    }

    fn set(&mut self, args: Args<'_>) -> Result<Reply, Refusal> {
        let value = args.get(0);
        if args.len() == 1 {
            return self.put(value, NEVER);
        }

        let options = Options::parse(args.from(1), &[b"nx", b"xx", b"get", b"keepttl"])?;
        let before = self.expires_at();
        let expires_at = match options.expiry {
            Some(ExpiryOption::Time(unit)) => {
                self.parse_expiry("set", unit, options.number, EXPIRY_ARG_MIN)?
            }
            Some(ExpiryOption::KeepTtl) => before.unwrap_or(NEVER),
            Some(ExpiryOption::Persist) | None => NEVER,
        };
        let is_set = match options.condition {
            Some(SetCondition::IfAbsent) => before.is_none(),
            Some(SetCondition::IfPresent) => before.is_some(),
            None => true,
        };

        // `SET` reads the old value, and counts a hit or a miss, only if it has the `GET` option.
        let reply = if options.returns_old {
            bulk(self.get())
        } else if is_set {
            Reply::OK
        } else {
            Reply::Null
        };
        if is_set {
            self.put(value, expires_at)?;
        }
        Ok(reply)
    }

    fn getex(&mut self, args: Args<'_>) -> Result<Reply, Refusal> {
        let options = Options::parse(args, &[b"persist"])?;
        let value = self.get();
        if value.is_some()
            && let Some(expiry) = options.expiry
        {
            let expires_at = match expiry {
                ExpiryOption::Time(unit) => {
                    self.parse_expiry("getex", unit, options.number, EXPIRY_ARG_MIN)?
                }
                ExpiryOption::KeepTtl | ExpiryOption::Persist => NEVER,
            };
            self.store.set_expiry(self.slot, self.key, expires_at);
        }
        Ok(bulk(value))
    }

    /// Adds `by` to the key's integer value, and keeps the key's TTL. A missing key is treated as
    /// 0.
    fn add(&mut self, by: i64) -> Result<Reply, Refusal> {
        let old = self.store.peek(self.slot, self.key);
        let expires_at = old.map_or(NEVER, |old| old.expires_at);
        let sum = old
            .map_or(Some(0), |old| integer(&old.value()))
            .ok_or(NOT_AN_INTEGER)?
            .checked_add(by)
            .ok_or("ERR increment or decrement would overflow")?;
        self.put(sum.to_string().as_bytes(), expires_at)?;
        Ok(Reply::Integer(sum))
    }

    /// Converts an expiry argument to Unix milliseconds. The result can be in the past, but is at
    /// least 1. Fails if `number` is less than `min`. `name` is the command name for the error
    /// message.
    fn parse_expiry(
        &self,
        name: &str,
        unit: ExpiryUnit,
        number: &[u8],
        min: i64,
    ) -> Result<u64, Refusal> {
        let now = i64::try_from(self.store.unix_ms()).unwrap_or(i64::MAX);
        let (unit_ms, start) = match unit {
            ExpiryUnit::Seconds => (SECOND_MS, now),
            ExpiryUnit::Millis => (MILLISECOND_MS, now),
            ExpiryUnit::UnixSeconds => (SECOND_MS, 0),
            ExpiryUnit::UnixMillis => (MILLISECOND_MS, 0),
        };

        let number = integer(number).ok_or(NOT_AN_INTEGER)?;
        let time = number
            .checked_mul(unit_ms)
            .filter(|_| number >= min)
            .and_then(|time| time.checked_add(start))
            .ok_or_else(|| format!("ERR invalid expire time in '{name}' command"))?;
        Ok(u64::try_from(time).unwrap_or(0).max(1))
    }

    /// Runs `EXPIRE` or one of its variants. An expiry time that is not in the future deletes the
    /// key.
    fn run_expire(
        &mut self,
        name: &str,
        unit: ExpiryUnit,
        args: Args<'_>,
    ) -> Result<Reply, Refusal> {
        let allows = parse_expire_conditions(args.from(1))?;
        let expires_at = self.parse_expiry(name, unit, args.get(0), i64::MIN)?;
        let is_changed = self
            .expires_at()
            .is_some_and(|before| allows(before, expires_at));
        if is_changed && expires_at <= self.store.unix_ms() {
            self.store.remove(self.slot, self.key);
        } else if is_changed {
            self.store.set_expiry(self.slot, self.key, expires_at);
        }
        Ok(Reply::Integer(is_changed.into()))
    }

    /// The reply to `TTL` or `PTTL`: the remaining time, rounded to units of `unit_ms` ms.
    /// As in Redis, -2 means that the key does not exist, and -1 that it does not expire.
    fn ttl(&self, unit_ms: i64) -> Reply {
        Reply::Integer(match self.expires_at() {
            None => -2,
            Some(NEVER) => -1,
            Some(expires_at) => {
                let remaining_ms =
                    i64::try_from(expires_at - self.store.unix_ms()).unwrap_or(i64::MAX);
                remaining_ms.saturating_add(unit_ms / 2) / unit_ms
            }
        })
    }

    /// Stores a response from the origin, unless the slot has changed since the cache miss.
    ///
    /// See [`Command::Fill`] for the arguments. Returns `None` if they are malformed.
    fn store_origin_response(&mut self, args: Args<'_>) -> Option<Reply> {
        let mut args = args.iter();
        let mut next_u64 = || Some(u64::from_be_bytes(args.next()?.try_into().ok()?));
        let version = SlotVersion {
            epoch: next_u64()?,
            changes: next_u64()?,
        };
        let ttl_ms = next_u64()?;
        let value = args.next();
        let freshness = Freshness {
            ttl_ms,
            must_revalidate: args.next().is_some(),
        };
        self.store
            .fill(self.slot, self.key, value, freshness, version);
        Some(Reply::OK)
    }
}

fn bulk(value: Option<Bytes>) -> Reply {
    value.map_or(Reply::Null, Reply::Bulk)
}

/// How the number in an expiry argument is interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpiryUnit {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

impl ExpiryUnit {
    /// The unit that an option selects. `option` must be in lower case.
    fn of_option(option: &[u8]) -> Option<Self> {
        match option {
            b"ex" => Some(Self::Seconds),
            b"px" => Some(Self::Millis),
            b"exat" => Some(Self::UnixSeconds),
            b"pxat" => Some(Self::UnixMillis),
            _ => None,
        }
    }
}

/// An option that sets when the key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpiryOption {
    /// `EX`, `PX`, `EXAT` or `PXAT`, followed by a number.
    Time(ExpiryUnit),
    KeepTtl,
    Persist,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SetCondition {
    /// `NX`
    IfAbsent,
    /// `XX`
    IfPresent,
}

/// The options of `SET` and `GETEX`.
#[derive(Debug, Default)]
struct Options<'a> {
    expiry: Option<ExpiryOption>,
    /// The numeric argument of the `expiry` option, if the option takes one.
    number: &'a [u8],
    condition: Option<SetCondition>,
    /// `GET`: the reply is the old value.
    returns_old: bool,
}

impl<'a> Options<'a> {
    /// Parses the options. `flags` lists the options without an argument that the command accepts.
    fn parse(args: Args<'a>, flags: &[&[u8]]) -> Result<Self, Refusal> {
        let mut options = Self::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let arg = arg.to_ascii_lowercase();
            if let Some(unit) = ExpiryUnit::of_option(&arg) {
                set_exclusive(&mut options.expiry, ExpiryOption::Time(unit))?;
                options.number = args.next().ok_or(SYNTAX)?;
                continue;
            }

            match &*arg {
                flag if !flags.contains(&flag) => return Err(SYNTAX.into()),
                b"nx" => set_exclusive(&mut options.condition, SetCondition::IfAbsent)?,
                b"xx" => set_exclusive(&mut options.condition, SetCondition::IfPresent)?,
                b"keepttl" => set_exclusive(&mut options.expiry, ExpiryOption::KeepTtl)?,
                b"persist" => set_exclusive(&mut options.expiry, ExpiryOption::Persist)?,
                b"get" => options.returns_old = true,
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(options)
    }
}

/// Records an option from a mutually exclusive group. Repeating the same option is allowed.
fn set_exclusive<T: PartialEq>(current: &mut Option<T>, option: T) -> Result<(), Refusal> {
    if current.as_ref().is_some_and(|other| *other != option) {
        return Err(SYNTAX.into());
    }
    *current = Some(option);
    Ok(())
}

/// Parses the `NX`, `XX`, `GT` and `LT` options of `EXPIRE`.
///
/// Returns a predicate that takes the old and the new expiry time, and reports whether the change
/// is allowed. A key without a TTL is treated as having an infinite TTL.
fn parse_expire_conditions(args: Args<'_>) -> Result<impl Fn(u64, u64) -> bool + use<>, Refusal> {
    let known = ["nx", "xx", "gt", "lt"];
    let is = |arg: &[u8], option: &str| arg.eq_ignore_ascii_case(option.as_bytes());
    let is_unknown = |arg: &&[u8]| !known.iter().any(|option| is(arg, option));
    if let Some(arg) = args.iter().find(is_unknown) {
        let arg: String = String::from_utf8_lossy(arg)
            .chars()
            .take(ECHOED_OPTION_CHARS_MAX)
            .collect();
        return Err(format!("ERR Unsupported option {arg}").into());
    }

    let has = |option: &str| args.iter().any(|arg| is(arg, option));
    let nx = has("nx");
    let xx = has("xx");
    let gt = has("gt");
    let lt = has("lt");
    if nx && (xx || gt || lt) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }

    Ok(move |before, after| {
        let is_rejected = (nx && before != NEVER)
            || (xx && before == NEVER)
            || (gt && after <= before)
            || (lt && after >= before);
        !is_rejected
    })
}
