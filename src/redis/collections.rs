//! Commands on hashes, lists and sets.
//!
//! Libraries use different data for the same lock. If a command finds a lock in another form than
//! its own, it sees a lock that is held by others, and not an error: the library then waits.

use super::data::{Collection, Data, Hash, List, Set};
use super::error::Error;
use super::keys::{Reply, count, number, range_of, text, wrong_words};
use super::transaction::Transaction;
use super::value::Value;
use super::work::ITEMS_PER_STEP;

/// The size of a collection that is not what the command expects: larger than any limit that a
/// library may compare it with.
pub(super) const FULL: i64 = i32::MAX as i64;

/// The collection in the key of a command, which is empty if there is none. `None` if the lock is
/// held in another form. Counts the work of comparing each item with the other words.
pub(super) fn look<'a, C: Collection>(
    keys: &'a mut Transaction<'_>,
    words: &[&[u8]],
) -> Result<Option<&'a C>, Error> {
    let items = keys.get(words[1])?.map_or(0, Data::items) + words.len();
    keys.work
        .spend(items * (words.len() - 2) / ITEMS_PER_STEP, 0)?;
    Ok(keys.get(words[1])?.map_or(Some(C::EMPTY), C::of))
}

/// As [`look`], but a lock in another form is an empty collection.
pub(super) fn items<'a, C: Collection>(
    keys: &'a mut Transaction<'_>,
    words: &[&[u8]],
) -> Result<&'a C, Error> {
    Ok(look(keys, words)?.unwrap_or(C::EMPTY))
}

/// Changes the collection in the key of a command. A key whose collection gets empty is deleted. If
/// `change` fails, it must have changed nothing.
pub(super) fn change<C: Collection>(
    keys: &mut Transaction<'_>,
    words: &[&[u8]],
    change: impl FnOnce(&mut C) -> Reply,
) -> Reply {
    look::<C>(keys, words)?.ok_or("WRONGTYPE the lock is held in another form")?;
    keys.change(words[1], |data| {
        let mut collection = data.take().and_then(C::from_data).unwrap_or_default();
        let reply = change(&mut collection);
        *data = (collection.len() > 0).then(|| collection.into_data());
        reply
    })?
}

fn texts<'a>(all: impl IntoIterator<Item = &'a Vec<u8>>) -> Value {
    Value::List(all.into_iter().map(Value::text).collect())
}

fn size(length: Option<usize>) -> Value {
    length.map_or(Value::Integer(FULL), count)
}

impl Hash {
    fn get(&self, field: &[u8]) -> Option<&Vec<u8>> {
        let found = self.0.iter().find(|(name, _)| name == field);
        found.map(|(_, value)| value)
    }

    /// Sets a field. Returns whether it is new.
    fn set(&mut self, field: &[u8], value: &[u8]) -> bool {
        let found = self.0.iter_mut().find(|(name, _)| name == field);
        let is_new = found.is_none();
        match found {
            Some((_, old)) => *old = value.to_vec(),
            None => self.0.push((field.to_vec(), value.to_vec())),
        }
        is_new
    }
}

pub(super) fn hset(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let (pairs, rest) = words[2..].as_chunks::<2>();
    if !rest.is_empty() {
        return Err(wrong_words("hset"));
    }
    change(keys, words, |hash: &mut Hash| {
        let new = pairs.iter().filter(|[field, value]| hash.set(field, value));
        Ok(count(new.count()))
    })
}

pub(super) fn hmset(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    hset(keys, words).map(|_| Value::OK)
}

pub(super) fn hsetnx(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    change(keys, words, |hash: &mut Hash| {
        let is_free = hash.get(words[2]).is_none();
        Ok(Value::flag(is_free && hash.set(words[2], words[3])))
    })
}

pub(super) fn hincrby(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let difference = number(words[3])?;
    change(keys, words, |hash: &mut Hash| {
        let old = hash.get(words[2]).map_or(Ok(0), |value| number(value))?;
        let new = old.checked_add(difference);
        let new = new.ok_or("ERR increment or decrement would overflow")?;
        hash.set(words[2], new.to_string().as_bytes());
        Ok(Value::Integer(new))
    })
}

pub(super) fn hget(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    Ok(match look::<Hash>(keys, words)? {
        Some(hash) => text(hash.get(words[2]).cloned()),
        None => text(keys.token(words[1])?),
    })
}

pub(super) fn hmget(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let fields = words[2..].iter();
    let values = fields.map(|field| {
        let value = hget(keys, &[b"hget", words[1], field])?;
        // The same long value can be requested many times.
        keys.work.spend(0, value.size()).map(|()| value)
    });
    Ok(Value::List(values.collect::<Result<_, _>>()?))
}

pub(super) fn hgetall(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let hash: &Hash = items(keys, words)?;
    let pairs = hash.0.iter();
    let pairs = pairs.map(|(field, value)| (Value::text(field), Value::text(value)));
    Ok(Value::Map(pairs.collect()))
}

pub(super) fn hkeys(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let hash: &Hash = items(keys, words)?;
    Ok(texts(hash.0.iter().map(|(field, _)| field)))
}

pub(super) fn hvals(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let hash: &Hash = items(keys, words)?;
    Ok(texts(hash.0.iter().map(|(_, value)| value)))
}

pub(super) fn hlen(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    Ok(size(look(keys, words)?.map(|hash: &Hash| hash.0.len())))
}

pub(super) fn hexists(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let hash: &Hash = items(keys, words)?;
    Ok(Value::flag(hash.get(words[2]).is_some()))
}

pub(super) fn hdel(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    change(keys, words, |hash: &mut Hash| {
        let before = hash.0.len();
        hash.0.retain(|(field, _)| !words[2..].contains(&&**field));
        Ok(count(before - hash.0.len()))
    })
}

pub(super) fn lpush(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    change(keys, words, |list: &mut List| {
        let new = words[2..].iter().rev().map(|item| item.to_vec());
        list.0.splice(..0, new);
        Ok(count(list.0.len()))
    })
}

pub(super) fn rpush(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    change(keys, words, |list: &mut List| {
        list.0.extend(words[2..].iter().map(|item| item.to_vec()));
        Ok(count(list.0.len()))
    })
}

/// Answers `LPOP` and `RPOP`.
pub(super) fn pop(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let is_left = words[0].eq_ignore_ascii_case(b"lpop");
    let count = words.get(2).map(|word| number(word)).transpose()?;
    let count = count.map(usize::try_from).transpose();
    let count = count.map_err(|_| "ERR value is out of range, must be positive")?;
    change(keys, words, |List(list): &mut List| {
        let length = list.len();
        let taken = count.unwrap_or(1).min(list.len());
        let mut items: Vec<_> = if is_left {
            list.drain(..taken).collect()
        } else {
            list.drain(length - taken..).rev().collect()
        };
        Ok(match (count, length) {
            (None, _) => text(items.pop()),
            (Some(_), 0) => Value::NilList,
            (Some(_), _) => texts(&items),
        })
    })
}

pub(super) fn lrange(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let list: &List = items(keys, words)?;
    let range = range_of(words[2], words[3], list.0.len())?;
    Ok(texts(&list.0[range]))
}

pub(super) fn ltrim(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    change(keys, words, |list: &mut List| {
        let range = range_of(words[2], words[3], list.0.len())?;
        list.0 = list.0.drain(range).collect();
        Ok(Value::OK)
    })
}

pub(super) fn lindex(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let list: &List = items(keys, words)?;
    let at = number(words[2])?;
    let index = usize::try_from(at.unsigned_abs()).unwrap_or(usize::MAX);
    let index = match at {
        0.. => Some(index),
        _ => list.0.len().checked_sub(index),
    };
    Ok(text(index.and_then(|index| list.0.get(index).cloned())))
}

pub(super) fn llen(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    Ok(size(look(keys, words)?.map(|list: &List| list.0.len())))
}

/// Removes items that are equal to a text: all, or so many from the left, or from the right if the
/// number is negative.
pub(super) fn lrem(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let most = number(words[2])?;
    change(keys, words, |list: &mut List| {
        let mut left = match most {
            0 => u64::MAX,
            _ => most.unsigned_abs(),
        };
        let before = list.0.len();
        let mut keep = |item: &Vec<u8>| {
            let is_removed = item == words[3] && left > 0;
            left -= u64::from(is_removed);
            !is_removed
        };
        if most < 0 {
            list.0.reverse();
            list.0.retain(&mut keep);
            list.0.reverse();
        } else {
            list.0.retain(&mut keep);
        }
        Ok(count(before - list.0.len()))
    })
}

pub(super) fn sadd(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    change(keys, words, |set: &mut Set| {
        let before = set.0.len();
        for member in &words[2..] {
            if !set.0.iter().any(|old| old == member) {
                set.0.push(member.to_vec());
            }
        }
        Ok(count(set.0.len() - before))
    })
}

pub(super) fn srem(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    change(keys, words, |set: &mut Set| {
        let before = set.0.len();
        set.0.retain(|member| !words[2..].contains(&&**member));
        Ok(count(before - set.0.len()))
    })
}

pub(super) fn scard(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    Ok(size(look(keys, words)?.map(|set: &Set| set.0.len())))
}

pub(super) fn sismember(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let set: &Set = items(keys, words)?;
    Ok(Value::flag(set.0.iter().any(|member| member == words[2])))
}

pub(super) fn smembers(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let set: &Set = items(keys, words)?;
    Ok(Value::Set(set.0.clone()))
}
