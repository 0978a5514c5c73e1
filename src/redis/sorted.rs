//! Commands on sorted sets, in which libraries keep the holders of semaphores and the time at which
//! each of them expires.

use super::collections::{FULL, change, items, look};
use super::data::Sorted;
use super::error::Error;
use super::keys::{Reply, SYNTAX, count, number, range_of};
use super::transaction::Transaction;
use super::value::Value;

impl Sorted {
    fn score(&self, member: &[u8]) -> Option<f64> {
        let found = self.0.iter().find(|(name, _)| name == member);
        found.map(|(_, score)| *score)
    }

    fn set(&mut self, member: &[u8], score: f64) {
        self.0.retain(|(name, _)| name != member);
        let is_before = |(name, other): &(Vec<u8>, f64)| {
            let order = other.total_cmp(&score);
            order.then_with(|| name.as_slice().cmp(member)).is_lt()
        };
        let place = self.0.partition_point(is_before);
        self.0.insert(place, (member.to_vec(), score));
    }
}

fn score_of(word: &[u8]) -> Result<f64, Error> {
    let score = std::str::from_utf8(word)
        .ok()
        .and_then(|text| text.parse().ok());
    let score = score.filter(|score: &f64| !score.is_nan());
    score.ok_or_else(|| "ERR value is not a valid float".into())
}

pub(super) fn zadd(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let is_option = |word: &&&[u8]| score_of(word).is_err();
    let options = words[2..].iter().take_while(is_option).count();
    let (options, rest) = words[2..].split_at(options);
    let (pairs, rest) = rest.as_chunks::<2>();
    if pairs.is_empty() || !rest.is_empty() {
        return Err(SYNTAX.into());
    }
    let options = options.iter().map(|option| option.to_ascii_lowercase());
    let options: Vec<Vec<u8>> = options.collect();
    let has = |name: &[u8]| options.iter().any(|option| option == name);
    let known: [&[u8]; 6] = [b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"];
    let [nx, xx, gt, lt, ch, incr] = known.map(has);
    let are_known = options.iter().all(|it| known.contains(&it.as_slice()));
    if !are_known || (nx && (xx || gt || lt)) || (gt && lt) || (incr && pairs.len() > 1) {
        return Err(SYNTAX.into());
    }
    let pairs = pairs
        .iter()
        .map(|[score, member]| Ok((score_of(score)?, member)));
    let pairs = pairs.collect::<Result<Vec<_>, Error>>()?;
    change(keys, words, |set: &mut Sorted| {
        let mut added = 0;
        let mut changed = 0;
        let mut score = Value::Nil;
        for (new, member) in pairs {
            let old = set.score(member);
            let new = new + old.filter(|_| incr).unwrap_or_default();
            if new.is_nan() {
                return Err("ERR resulting score is not a number (NaN)".into());
            }
            if !old.map_or(xx, |old| nx || (gt && new <= old) || (lt && new >= old)) {
                set.set(member, new);
                added += usize::from(old.is_none());
                changed += usize::from(old != Some(new));
                score = Value::Score(new);
            }
        }
        Ok(if incr {
            score
        } else {
            count(if ch { changed } else { added })
        })
    })
}

pub(super) fn zincrby(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    score_of(words[2])?;
    zadd(keys, &[b"zadd", words[1], b"incr", words[2], words[3]])
}

pub(super) fn zrem(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    change(keys, words, |set: &mut Sorted| {
        let before = set.0.len();
        set.0.retain(|(member, _)| !words[2..].contains(&&**member));
        Ok(count(before - set.0.len()))
    })
}

pub(super) fn zscore(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let set: &Sorted = items(keys, words)?;
    Ok(set.score(words[2]).map_or(Value::Nil, Value::Score))
}

pub(super) fn zrank(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let set: &Sorted = items(keys, words)?;
    let place = set.0.iter().position(|(member, _)| member == words[2]);
    Ok(place.map_or(Value::Nil, count))
}

pub(super) fn zcard(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    zcount(keys, &[b"zcount", words[1], b"-inf", b"+inf"])
}

pub(super) fn zcount(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let from = bound(words[2])?;
    let to = bound(words[3])?;
    let Some(set) = look::<Sorted>(keys, words)? else {
        return Ok(Value::Integer(FULL));
    };
    let scores = set.0.iter().map(|(_, score)| *score);
    Ok(count(
        scores.filter(|score| is_between(*score, from, to)).count(),
    ))
}

/// A limit for scores, and whether it is excluded.
type Bound = (f64, bool);

/// Reads a limit. An excluded one begins with `(`.
fn bound(word: &[u8]) -> Result<Bound, Error> {
    let excluded = word.strip_prefix(b"(");
    let score = score_of(excluded.unwrap_or(word));
    let score = score.map_err(|_| "ERR min or max is not a float")?;
    Ok((score, excluded.is_some()))
}

fn is_between(score: f64, from: Bound, to: Bound) -> bool {
    let is_above = score > from.0 || (score == from.0 && !from.1);
    let is_below = score < to.0 || (score == to.0 && !to.1);
    is_above && is_below
}

pub(super) fn zremrangebyscore(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let from = bound(words[2])?;
    let to = bound(words[3])?;
    if look::<Sorted>(keys, words)?.is_none() {
        return Ok(Value::Integer(0));
    }
    change(keys, words, |set: &mut Sorted| {
        let before = set.0.len();
        set.0.retain(|(_, score)| !is_between(*score, from, to));
        Ok(count(before - set.0.len()))
    })
}

pub(super) fn zremrangebyrank(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    change(keys, words, |set: &mut Sorted| {
        let range = range_of(words[2], words[3], set.0.len())?;
        Ok(count(set.0.drain(range).count()))
    })
}

/// Answers `ZRANGE`, `ZREVRANGE` and `ZRANGEBYSCORE`.
pub(super) fn zrange(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let mut is_reverse = words[0].eq_ignore_ascii_case(b"zrevrange");
    let mut by_score = words[0].eq_ignore_ascii_case(b"zrangebyscore");
    let mut with_scores = false;
    let mut skipped = 0;
    let mut most = usize::MAX;
    let mut options = words[4..].iter();
    while let Some(option) = options.next() {
        let mut next = || number(options.next().ok_or(SYNTAX)?);
        match option.to_ascii_lowercase().as_slice() {
            b"withscores" => with_scores = true,
            b"byscore" => by_score = true,
            b"rev" => is_reverse = true,
            b"limit" => {
                skipped = usize::try_from(next()?).map_err(|_| SYNTAX)?;
                // A negative number means all.
                most = usize::try_from(next()?).unwrap_or(usize::MAX);
            }
            _ => return Err(SYNTAX.into()),
        }
    }
    let mut members: Vec<_> = items::<Sorted>(keys, words)?.0.iter().collect();
    if is_reverse {
        members.reverse();
    }
    if by_score {
        let mut from = bound(words[2])?;
        let mut to = bound(words[3])?;
        if is_reverse {
            std::mem::swap(&mut from, &mut to);
        }
        members.retain(|(_, score)| is_between(*score, from, to));
    } else {
        let places = range_of(words[2], words[3], members.len())?;
        members = members.drain(places).collect();
    }
    let members = members.into_iter().skip(skipped).take(most);
    Ok(if with_scores {
        Value::Scored(members.cloned().collect())
    } else {
        Value::List(members.map(|(member, _)| Value::text(member)).collect())
    })
}
