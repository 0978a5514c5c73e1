//! Runs commands on the values of a node.

use bytes::Bytes;
use lockring_resp::{Glob, integer};

use crate::command::Part;
use crate::reply::{NO_INTEGER, Refusal, Reply, SYNTAX};
use crate::store::{NEVER, SlotVersion, Store};

/// Runs commands on the store. All of them see the same current time.
#[derive(Debug)]
pub(crate) struct Runner<'a> {
    pub(crate) store: &'a mut Store,
}

impl Runner<'_> {
    /// Runs a part for one of its slots.
    pub(crate) fn run(&mut self, part: &Part, slot: u16) -> Reply {
        let replied = self.try_run(slot, &part.args);
        replied.unwrap_or_else(Reply::Error)
    }

    fn try_run(&mut self, slot: u16, args: &[Bytes]) -> Result<Reply, Refusal> {
        let key = args.get(1).map_or(&[][..], |key| key);
        Ok(match &*args[0] {
            b"get" => bulk(self.store.get(slot, key)),
            b"set" => return self.set(slot, key, args),
            b"setex" => {
                let expires = self.expiry("setex", b"ex", &args[2], 1)?;
                self.put(slot, key, &args[3], expires)?
            }
            b"psetex" => {
                let expires = self.expiry("psetex", b"px", &args[2], 1)?;
                self.put(slot, key, &args[3], expires)?
            }
            b"setnx" if self.store.peek(slot, key).is_some() => Reply::Integer(0),
            b"setnx" => {
                self.put(slot, key, &args[2], NEVER)?;
                Reply::Integer(1)
            }
            b"getset" => {
                let old = self.store.get(slot, key);
                self.put(slot, key, &args[2], NEVER)?;
                bulk(old)
            }
            b"getdel" => {
                let old = self.store.get(slot, key);
                self.store.remove(slot, key);
                bulk(old)
            }
            b"getex" => return self.getex(slot, key, args),
            b"strlen" => Reply::count(self.store.get(slot, key).map_or(0, |it| it.len())),
            b"incr" => return self.add(slot, key, 1),
            b"decr" => return self.add(slot, key, -1),
            b"incrby" => return self.add(slot, key, integer(&args[2]).ok_or(NO_INTEGER)?),
            b"decrby" => {
                let by = integer(&args[2]).ok_or(NO_INTEGER)?.checked_neg();
                return self.add(slot, key, by.ok_or("ERR decrement would overflow")?);
            }
            b"del" | b"unlink" => Reply::Integer(self.store.remove(slot, key).into()),
            b"exists" | b"touch" => Reply::Integer(self.store.get(slot, key).is_some().into()),
            b"type" => Reply::Simple(match self.store.peek(slot, key) {
                Some(_) => "string".into(),
                None => "none".into(),
            }),
            b"ttl" => self.ttl(slot, key, 1000),
            b"pttl" => self.ttl(slot, key, 1),
            b"persist" => {
                let expires = self.store.expires(slot, key);
                let has_expiry = expires.is_some_and(|expires| expires != NEVER);
                if has_expiry {
                    self.store.expire(slot, key, NEVER);
                }
                Reply::Integer(has_expiry.into())
            }
            b"expire" => return self.expire(slot, "expire", b"ex", args),
            b"pexpire" => return self.expire(slot, "pexpire", b"px", args),
            b"expireat" => return self.expire(slot, "expireat", b"exat", args),
            b"pexpireat" => return self.expire(slot, "pexpireat", b"pxat", args),
            b"fill" => self.fill(slot, key, args),
            _ => return self.run_for_all_keys(slot, args),
        })
    }

    fn run_for_all_keys(&mut self, slot: u16, args: &[Bytes]) -> Result<Reply, Refusal> {
        Ok(match &*args[0] {
            b"dbsize" => Reply::count(self.store.keys(slot).count()),
            b"flushall" | b"flushdb" => {
                self.store.clear(slot);
                Reply::OK
            }
            b"keys" => self.keys(slot, Some(&args[1]))?,
            b"scan" => self.scan(slot, &args[2..])?,
            _ => return Err("ERR this node does not know the command yet".into()),
        })
    }

    fn put(&mut self, slot: u16, key: &[u8], value: &[u8], expires: u64) -> Result<Reply, Refusal> {
        self.store.put(slot, key, value, expires)?;
        Ok(Reply::OK)
    }

    fn set(&mut self, slot: u16, key: &[u8], args: &[Bytes]) -> Result<Reply, Refusal> {
        let value = &args[2];
        if args.len() == 3 {
            return self.put(slot, key, value, NEVER);
        }
        let options = Options::parse(&args[3..], &[b"nx", b"xx", b"get", b"keepttl"])?;
        let mut expires = self.expiry("set", &options.expiry, options.number, 1)?;
        let before = self.store.expires(slot, key);
        if let Some(kept) = before
            && options.expiry == b"keepttl"
        {
            expires = kept;
        }
        let is_set = options
            .exists
            .is_none_or(|exists| exists == before.is_some());
        // Only with `GET`, the command reads the value, which counts as a hit or a miss.
        let reply = if options.returns_old {
            bulk(self.store.get(slot, key))
        } else if is_set {
            Reply::OK
        } else {
            Reply::Null
        };
        if is_set {
            self.put(slot, key, value, expires)?;
        }
        Ok(reply)
    }

    fn getex(&mut self, slot: u16, key: &[u8], args: &[Bytes]) -> Result<Reply, Refusal> {
        let options = Options::parse(&args[2..], &[b"persist"])?;
        let value = self.store.get(slot, key);
        if value.is_some() && !options.expiry.is_empty() {
            let expires = self.expiry("getex", &options.expiry, options.number, 1)?;
            self.store.expire(slot, key, expires);
        }
        Ok(bulk(value))
    }

    fn add(&mut self, slot: u16, key: &[u8], by: i64) -> Result<Reply, Refusal> {
        let old = self.store.peek(slot, key);
        let expires = old.map_or(NEVER, |old| old.expires);
        let before = old.map_or(Some(0), |old| integer(&old.value()));
        let after = before.ok_or(NO_INTEGER)?.checked_add(by);
        let after = after.ok_or("ERR increment or decrement would overflow")?;
        self.put(slot, key, after.to_string().as_bytes(), expires)?;
        Ok(Reply::Integer(after))
    }

    /// When a key expires, in milliseconds of the wall clock. This can be in the past, but is at
    /// least 1. `number` has the unit `ex`, `px`, `exat` or `pxat`, and must be at least `min`.
    /// For any other unit, the result is [`NEVER`].
    fn expiry(&self, name: &str, unit: &[u8], number: &[u8], min: i64) -> Result<u64, Refusal> {
        let now = i64::try_from(self.store.now()).unwrap_or(i64::MAX);
        let (scale, start) = match unit {
            b"ex" => (1000, now),
            b"px" => (1, now),
            b"exat" => (1000, 0),
            b"pxat" => (1, 0),
            _ => return Ok(NEVER),
        };
        let number = integer(number).ok_or(NO_INTEGER)?;
        let time = number.checked_mul(scale).filter(|_| number >= min);
        let time = time.and_then(|time| time.checked_add(start));
        let time = time.ok_or_else(|| format!("ERR invalid expire time in '{name}' command"))?;
        Ok(u64::try_from(time).unwrap_or(0).max(1))
    }

    fn expire(
        &mut self,
        slot: u16,
        name: &str,
        unit: &[u8],
        args: &[Bytes],
    ) -> Result<Reply, Refusal> {
        let allows = conditions(&args[3..])?;
        let expires = self.expiry(name, unit, &args[2], i64::MIN)?;
        let before = self.store.expires(slot, &args[1]);
        let is_changed = before.is_some_and(|before| allows(before, expires));
        if is_changed && expires <= self.store.now() {
            self.store.remove(slot, &args[1]);
        } else if is_changed {
            self.store.expire(slot, &args[1], expires);
        }
        Ok(Reply::Integer(is_changed.into()))
    }

    /// The remaining time, in units of this many milliseconds.
    fn ttl(&self, slot: u16, key: &[u8], unit: i64) -> Reply {
        Reply::Integer(match self.store.expires(slot, key) {
            None => -2,
            Some(NEVER) => -1,
            Some(expires) => {
                let left = i64::try_from(expires - self.store.now()).unwrap_or(i64::MAX);
                left.saturating_add(unit / 2) / unit
            }
        })
    }

    fn keys(&self, slot: u16, pattern: Option<&Bytes>) -> Result<Reply, Refusal> {
        let pattern = pattern.map_or(Ok(Glob::ALL), |pattern| Glob::parse(pattern))?;
        let keys = self.store.keys(slot).filter(|key| pattern.matches(key));
        let keys = keys.map(|key| Reply::Bulk(Bytes::copy_from_slice(key)));
        Ok(Reply::Array(keys.collect()))
    }

    fn scan(&self, slot: u16, options: &[Bytes]) -> Result<Reply, Refusal> {
        let mut pattern = None;
        let mut wants_strings = true;
        for option in options.chunks(2) {
            let [name, value] = option else {
                return Err(SYNTAX.into());
            };
            match &*name.to_ascii_lowercase() {
                b"match" => pattern = Some(value),
                b"count" => {}
                b"type" => wants_strings = value.eq_ignore_ascii_case(b"string"),
                _ => return Err(SYNTAX.into()),
            }
        }
        if wants_strings {
            self.keys(slot, pattern)
        } else {
            Ok(Reply::Array(Vec::new()))
        }
    }

    /// `fill KEY EPOCH CHANGES TTL_MS [VALUE]`
    fn fill(&mut self, slot: u16, key: &[u8], args: &[Bytes]) -> Reply {
        let number = |arg: &Bytes| std::str::from_utf8(arg).ok()?.parse::<u64>().ok();
        let numbers = [2, 3, 4].map(|nth| args.get(nth).and_then(number));
        let [Some(epoch), Some(changes), Some(ttl_ms)] = numbers else {
            return Reply::Error(NO_INTEGER.into());
        };
        let value = args.get(5).map(|value| &**value);
        let expires = self.store.now().saturating_add(ttl_ms);
        let version = SlotVersion { epoch, changes };
        self.store.fill(slot, key, value, expires, version);
        Reply::OK
    }
}

fn bulk(value: Option<Bytes>) -> Reply {
    value.map_or(Reply::Null, Reply::Bulk)
}

/// The options of `SET` and `GETEX`.
#[derive(Debug, Default)]
struct Options<'a> {
    /// The option that sets when the key expires, in lower case. Empty if there is none.
    expiry: Vec<u8>,
    /// The number after `expiry`, if it has one.
    number: &'a [u8],
    /// `XX`: the key must exist. `NX`: it must not.
    exists: Option<bool>,
    /// `GET`: the reply is the old value.
    returns_old: bool,
}

impl<'a> Options<'a> {
    /// `flags` are the options without a number that the command has.
    fn parse(args: &'a [Bytes], flags: &[&[u8]]) -> Result<Self, Refusal> {
        let mut options = Self::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let arg = arg.to_ascii_lowercase();
            let has_number = matches!(&*arg, b"ex" | b"px" | b"exat" | b"pxat");
            match &*arg {
                flag if !has_number && !flags.contains(&flag) => return Err(SYNTAX.into()),
                b"nx" | b"xx" => {
                    let exists = arg == b"xx";
                    let other = options.exists.replace(exists);
                    if other.is_some_and(|other| other != exists) {
                        return Err(SYNTAX.into());
                    }
                }
                b"get" => options.returns_old = true,
                // The options for the expiry exclude each other, but each may be repeated.
                _ if !options.expiry.is_empty() && options.expiry != arg => {
                    return Err(SYNTAX.into());
                }
                _ => {
                    if has_number {
                        options.number = args.next().ok_or(SYNTAX)?;
                    }
                    options.expiry = arg;
                }
            }
        }
        Ok(options)
    }
}

/// Parses the conditions of `EXPIRE`. The result says whether they allow a change from one time to
/// another. A key that does not expire counts as the one that expires last.
fn conditions(args: &[Bytes]) -> Result<impl Fn(u64, u64) -> bool, Refusal> {
    let known = ["nx", "xx", "gt", "lt"];
    let is = |arg: &[u8], option: &str| arg.eq_ignore_ascii_case(option.as_bytes());
    let unknown = |arg: &&Bytes| !known.iter().any(|option| is(arg, option));
    if let Some(arg) = args.iter().find(unknown) {
        let arg = String::from_utf8_lossy(arg);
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
        let is_refused = nx && before != NEVER
            || xx && before == NEVER
            || gt && after <= before
            || lt && after >= before;
        !is_refused
    })
}
