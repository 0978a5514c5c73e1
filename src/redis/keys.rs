//! Commands on keys that contain a token or a number, and those for every key.

use std::borrow::Cow;
use std::sync::Once;

use super::data::Data;
use super::error::Error;
use super::libraries::is_fence_counter;
use super::transaction::{Transaction, time_of_day_us};
use super::value::Value;

pub(super) const SYNTAX: &str = "ERR syntax error";
const NO_INTEGER: &str = "ERR value is not an integer or out of range";

pub(super) type Reply = Result<Value, Error>;

pub(super) fn wrong_words(name: &str) -> Error {
    format!("ERR wrong number of arguments for '{name}' command").into()
}

/// The name of a command or an option, as it is shown in errors and logs.
pub(super) fn shown(name: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&name[..name.len().min(64)])
}

pub(super) fn number(word: &[u8]) -> Result<i64, Error> {
    lockring_resp::integer(word).ok_or_else(|| NO_INTEGER.into())
}

/// A text that may be missing.
pub(super) fn text(found: Option<Vec<u8>>) -> Value {
    found.map_or(Value::Nil, Value::Text)
}

pub(super) fn count(number: usize) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

pub(super) fn get(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    Ok(text(keys.token(words[1])?))
}

pub(super) fn mget(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let tokens = words[1..].iter().map(|key| get(keys, &[b"get", key]));
    Ok(Value::List(tokens.collect::<Result<_, _>>()?))
}

pub(super) fn getrange(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let token = keys.token(words[1])?.unwrap_or_default();
    let first = number(words[2])?;
    let last = number(words[3])?;
    // Other than in a list, an end before the text means its first byte.
    let is_before = last < -i64::try_from(token.len()).unwrap_or(i64::MAX);
    let is_reversed = first < 0 && last < 0 && first > last;
    let last: &[u8] = if is_before && !is_reversed {
        b"0"
    } else {
        words[3]
    };
    let range = range_of(words[2], last, token.len())?;
    Ok(Value::text(&token[range]))
}

/// The positions from `first` to `last` in a list of this length. Negative positions count from the
/// end.
pub(super) fn range_of(
    first: &[u8],
    last: &[u8],
    length: usize,
) -> Result<std::ops::Range<usize>, Error> {
    let end = i64::try_from(length).unwrap_or(i64::MAX);
    let position = |at: i64| if at < 0 { (end + at).max(-1) } else { at };
    let first = position(number(first)?).clamp(0, end);
    let last = (position(number(last)?).saturating_add(1)).clamp(first, end);
    let index = |at| usize::try_from(at).unwrap_or(length);
    Ok(index(first)..index(last))
}

pub(super) fn strlen(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    Ok(count(keys.token(words[1])?.map_or(0, |token| token.len())))
}

pub(super) fn exists(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let mut found = 0;
    for key in &words[1..] {
        found += usize::from(keys.get(key)?.is_some());
        warn_of_second_request(keys, key)?;
    }
    Ok(count(found))
}

pub(super) fn kind(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let kind = keys.get(words[1])?.map_or("none", Data::kind);
    Ok(Value::Status(kind.into()))
}

pub(super) fn ttl(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    Ok(match pttl(keys, words)? {
        Value::Integer(ms @ 0..) => Value::Integer(ms.saturating_add(500) / 1000),
        none => none,
    })
}

pub(super) fn pttl(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    if keys.get(words[1])?.is_none() {
        return Ok(Value::Integer(-2));
    }
    let left = keys.time_left(words[1])?;
    let left = left.map_or(-1, |ms| i64::try_from(ms).unwrap_or(i64::MAX));
    Ok(Value::Integer(left))
}

/// The fencing token of the lock, for clients that want to protect their writes. With `IFEQ token`,
/// a client that has lost the lock does not get the fence of the next holder.
pub(super) fn fence(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let items = keys.get(words[1])?.map_or(0, Data::items);
    keys.work.spend(items, 0)?;
    let is_met = match (condition(&words[2..])?, keys.get(words[1])?) {
        (Condition::Equal(holder), Some(data)) => data.is_held_with(&[holder].into()),
        (condition, _) => condition.holds(keys.token(words[1])?.as_deref()),
    };
    if !is_met {
        return Ok(Value::Nil);
    }
    let fence = keys.fence(words[1])?;
    let fence = fence.and_then(|fence| i64::try_from(fence).ok());
    Ok(fence.map_or(Value::Nil, Value::Integer))
}

/// The condition of a `SET`, `DELEX` or `FENCE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition<'a> {
    Always,
    Absent,
    Present,
    Equal(&'a [u8]),
    Different(&'a [u8]),
}

impl Condition<'_> {
    fn holds(self, held: Option<&[u8]>) -> bool {
        match self {
            Self::Always => true,
            Self::Absent => held.is_none(),
            Self::Present => held.is_some(),
            Self::Equal(token) => held == Some(token),
            Self::Different(token) => held != Some(token),
        }
    }
}

/// The condition at the end of a request.
fn condition<'a>(words: &[&'a [u8]]) -> Result<Condition<'a>, Error> {
    match *words {
        [] => Ok(Condition::Always),
        [option, token] if option.eq_ignore_ascii_case(b"ifeq") => Ok(Condition::Equal(token)),
        [option, token] if option.eq_ignore_ascii_case(b"ifne") => Ok(Condition::Different(token)),
        _ => Err(SYNTAX.into()),
    }
}

pub(super) fn set(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let key = words[1];
    let token = words[2];
    let mut condition = Condition::Always;
    let mut expires_in_ms = None;
    let mut keeps_ttl = false;
    let mut returns_old = false;
    let mut options = words[3..].iter().copied();
    while let Some(option) = options.next() {
        let mut value = || options.next().ok_or(SYNTAX);
        let has_condition = condition != Condition::Always;
        let has_expiry = expires_in_ms.is_some() || keeps_ttl;
        match option.to_ascii_lowercase().as_slice() {
            b"nx" if !has_condition => condition = Condition::Absent,
            b"xx" if !has_condition => condition = Condition::Present,
            b"ifeq" if !has_condition => condition = Condition::Equal(value()?),
            b"ifne" if !has_condition => condition = Condition::Different(value()?),
            b"keepttl" if !has_expiry => keeps_ttl = true,
            b"get" => returns_old = true,
            unit if !has_expiry => expires_in_ms = Some(expiry(unit, value()?)?),
            _ => return Err(SYNTAX.into()),
        }
    }
    let held = keys.token(key)?;
    // A client that extends its lock in this way understands that the condition is not met.
    let may_set = condition == Condition::Always || !keys.is_revoked(key)?;
    let is_met = may_set && condition.holds(held.as_deref());
    if is_met {
        keys.set(key, Data::Text(token.to_vec()))?;
        if !keeps_ttl {
            keys.set_expiry(key, expires_in_ms)?;
        }
    } else if condition == Condition::Absent {
        warn_of_second_request(keys, key)?;
    }
    Ok(match (returns_old, is_met) {
        (true, _) => text(held),
        (false, true) => Value::OK,
        (false, false) => Value::Nil,
    })
}

/// Warns if a client requests a lock that it holds already. A Redlock client with the addresses of
/// several nodes does that: it requests the lock from each of them. They are one cluster, so only
/// the first request succeeds, and the client gives up. The scripts of some clients call `EXISTS`
/// before `SET`, so both commands warn.
fn warn_of_second_request(keys: &mut Transaction<'_>, key: &[u8]) -> Result<(), Error> {
    static WARNED: Once = Once::new();
    let words = keys.words;
    // Short tokens are often the same for all clients. Other data can be held by many.
    if let Some(Data::Text(token)) = keys.get(key)?
        && (16..=256).contains(&token.len())
        && words.contains(token.as_slice())
    {
        WARNED.call_once(|| {
            tracing::warn!(
                "a Redis client requested a lock again that it holds; if it uses Redlock, give it \
                 the address of one node, not of several"
            );
        });
    }
    Ok(())
}

/// The expiry in milliseconds from now, for an option such as `PX`.
fn expiry(option: &[u8], word: &[u8]) -> Result<u64, Error> {
    let (unit_ms, is_time_of_day) = match option {
        b"px" => (1, false),
        b"ex" => (1000, false),
        b"pxat" => (1, true),
        b"exat" => (1000, true),
        _ => return Err(SYNTAX.into()),
    };
    let ms = number(word)?.checked_mul(unit_ms).filter(|ms| *ms > 0);
    let ms = ms.ok_or("ERR invalid expire time")?;
    if is_time_of_day {
        // A time in the past deletes the key. The shortest TTL is as good.
        Ok(u64::try_from(ms - time_of_day_us() / 1000).unwrap_or(1))
    } else {
        Ok(ms.unsigned_abs())
    }
}

pub(super) fn setnx(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let done = set(keys, &[b"set", words[1], words[2], b"nx"])?;
    Ok(Value::flag(done == Value::OK))
}

pub(super) fn setex(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    set(keys, &[b"set", words[1], words[3], b"ex", words[2]])
}

pub(super) fn psetex(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    set(keys, &[b"set", words[1], words[3], b"px", words[2]])
}

pub(super) fn mset(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let (pairs, rest) = words[1..].as_chunks::<2>();
    if !rest.is_empty() {
        return Err(wrong_words("mset"));
    }
    for [key, token] in pairs {
        set(keys, &[b"set", key, token])?;
    }
    Ok(Value::OK)
}

pub(super) fn msetnx(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    if words.len().is_multiple_of(2) {
        return Err(wrong_words("msetnx"));
    }
    for key in words[1..].iter().step_by(2) {
        if keys.get(key)?.is_some() {
            return Ok(Value::Integer(0));
        }
    }
    mset(keys, words)?;
    Ok(Value::Integer(1))
}

pub(super) fn getset(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    set(keys, &[b"set", words[1], words[2], b"get"])
}

pub(super) fn getdel(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let old = get(keys, words)?;
    keys.delete(words[1])?;
    Ok(old)
}

pub(super) fn getex(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let old = get(keys, words)?;
    let expires_in_ms = match words[2..] {
        [] => return Ok(old),
        [option] if option.eq_ignore_ascii_case(b"persist") => None,
        [option, time] => Some(expiry(&option.to_ascii_lowercase(), time)?),
        _ => return Err(SYNTAX.into()),
    };
    if old != Value::Nil && !keys.is_revoked(words[1])? {
        keys.set_expiry(words[1], expires_in_ms)?;
    }
    Ok(old)
}

pub(super) fn del(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let mut deleted = 0;
    for key in &words[1..] {
        deleted += usize::from(keys.delete(key)?);
    }
    Ok(count(deleted))
}

pub(super) fn delex(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    if condition(&words[2..])?.holds(keys.token(words[1])?.as_deref()) {
        del(keys, &words[..2])
    } else {
        Ok(Value::Integer(0))
    }
}

pub(super) fn incr(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    add(keys, words[1], 1)
}

pub(super) fn decr(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    add(keys, words[1], -1)
}

pub(super) fn incrby(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    add(keys, words[1], number(words[2])?)
}

pub(super) fn decrby(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let number = number(words[2])?.checked_neg().ok_or(NO_INTEGER)?;
    add(keys, words[1], number)
}

fn add(keys: &mut Transaction<'_>, key: &[u8], difference: i64) -> Reply {
    let old = keys.token(key)?.map_or(Ok(0), |token| number(&token))?;
    let mut new = old.checked_add(difference).ok_or(NO_INTEGER)?;
    if is_fence_counter(key) {
        // The next fence must not be lower, and a request gets only one.
        if difference != 1 || keys.is_changed(key)? {
            return Err("ERR a request can increment a fencing token once, by 1".into());
        }
        let fence = i64::try_from(keys.newest_fence()).unwrap_or(i64::MAX);
        new = new.max(fence.saturating_add(1));
    }
    keys.set_counter(key, new)?;
    Ok(Value::Integer(new))
}

pub(super) fn expire(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    expire_in(keys, words, number(words[2])?.checked_mul(1000))
}

pub(super) fn pexpire(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    expire_in(keys, words, Some(number(words[2])?))
}

pub(super) fn expireat(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let at_ms = number(words[2])?.checked_mul(1000);
    expire_in(
        keys,
        words,
        at_ms.and_then(|ms| ms.checked_sub(time_of_day_us() / 1000)),
    )
}

pub(super) fn pexpireat(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let at_ms = number(words[2])?;
    expire_in(keys, words, at_ms.checked_sub(time_of_day_us() / 1000))
}

/// Sets the expiry of a key, if the condition after it is met.
fn expire_in(keys: &mut Transaction<'_>, words: &[&[u8]], ms: Option<i64>) -> Reply {
    let key = words[1];
    let ms = ms.ok_or(NO_INTEGER)?;
    if keys.get(key)?.is_none() {
        return Ok(Value::Integer(0));
    }
    // A time in the past deletes the key.
    let new = u64::try_from(ms).ok().filter(|ms| *ms > 0);
    let is_met = match words.get(3).map(|option| option.to_ascii_lowercase()) {
        None => true,
        Some(option) => {
            let old = keys.time_left(key)?;
            match option.as_slice() {
                b"nx" => old.is_none(),
                b"xx" => old.is_some(),
                b"gt" => old.is_some_and(|old| new > Some(old)),
                b"lt" => old.is_none_or(|old| new < Some(old)),
                _ => return Err(format!("ERR Unsupported option {}", shown(words[3])).into()),
            }
        }
    };
    if !is_met || (new.is_some() && keys.is_revoked(key)?) {
        return Ok(Value::Integer(0));
    }
    match new {
        Some(_) => keys.set_expiry(key, new)?,
        None => drop(keys.delete(key)?),
    }
    Ok(Value::Integer(1))
}

pub(super) fn persist(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let has_expiry = keys.time_left(words[1])?.is_some();
    if !has_expiry || keys.is_revoked(words[1])? {
        return Ok(Value::Integer(0));
    }
    keys.set_expiry(words[1], None)?;
    Ok(Value::Integer(1))
}

/// Returns the seconds and microseconds of the time of day.
pub(super) fn time(_: &mut Transaction<'_>, _: &[&[u8]]) -> Reply {
    let now = time_of_day_us();
    let parts = [now / 1_000_000, now % 1_000_000];
    let parts = parts.iter().map(|part| Value::text(part.to_string()));
    Ok(Value::List(parts.collect()))
}

/// Publishes a message. Redis returns how many clients get it. Here, the other nodes know only
/// about their own clients.
pub(super) fn publish(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    keys.publish(words[1], words[2])?;
    Ok(Value::Integer(0))
}
