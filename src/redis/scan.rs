//! Commands on all keys of a database. They never look at keys that the client may not read, so
//! neither a cursor nor the counted work depends on these.

use lockring_core::{LockName, Machine};
use lockring_resp::Glob;

use super::error::Error;
use super::keys::{Reply, SYNTAX, count, number};
use super::names::{database_of, key_of, prefix_of};
use super::transaction::{READ_PERMISSIONS, Transaction};
use super::value::Value;

/// The most locks of a page.
const PAGE_MAX: usize = 100;
/// The same if their values are read. So many full collections are within the limit of bytes.
const READ_MAX: usize = 24;
/// So many bytes of a pattern and a key are compared in a step, at worst.
const COMPARED_PER_STEP: usize = 256;

/// Some keys, and the name after which the next ones begin, if there may be more.
pub(super) type Page = (Vec<Vec<u8>>, Option<LockName>);

/// Looks at `most` locks, and returns the keys that match.
fn page(
    keys: &mut Transaction<'_>,
    pattern: &[u8],
    after: Option<&LockName>,
    most: usize,
) -> Result<Page, Error> {
    keys.needs_fresh = true;
    let glob = Glob::parse(pattern)?;
    let database = keys.client.database;
    let mut prefix = prefix_of(database);
    let skipped = prefix.len();
    let is_plain = |byte: &&u8| byte.is_ascii_graphic() && !b"*?[\\".contains(byte);
    let plain = pattern.iter().take_while(is_plain).take(256);
    prefix.extend(plain.copied().map(char::from));
    let readable = keys.caller.tenant.locks_with(&READ_PERMISSIONS, &prefix);
    let list = |machine: &Machine| {
        let locks = readable
            .iter()
            .flat_map(|it| it.locks(machine, after))
            .take(most);
        locks.map(|view| view.lock).collect::<Vec<_>>()
    };
    let mut names = keys.caller.service.view(list);
    let mut found = Vec::new();
    for name in &names {
        let key = key_of(name.as_str()).split_off(skipped);
        keys.work
            .spend(2 + pattern.len() * key.len() / COMPARED_PER_STEP, 0)?;
        if database_of(name.as_str()) == database && glob.matches(&key) {
            found.push(key);
        }
    }
    let is_full = names.len() == most;
    Ok((found, names.pop().filter(|_| is_full)))
}

/// All keys that match.
fn all(keys: &mut Transaction<'_>, pattern: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
    let mut all = Vec::new();
    let mut after = None;
    loop {
        let (found, next) = page(keys, pattern, after.as_ref(), PAGE_MAX)?;
        keys.work.spend(0, found.iter().map(Vec::len).sum())?;
        all.extend(found);
        let Some(next) = next else { return Ok(all) };
        after = Some(next);
    }
}

pub(super) fn keys(keys: &mut Transaction<'_>, words: &[&[u8]]) -> Reply {
    let found = all(keys, words[1])?;
    Ok(Value::List(found.into_iter().map(Value::Text).collect()))
}

pub(super) fn dbsize(keys: &mut Transaction<'_>, _: &[&[u8]]) -> Reply {
    Ok(count(all(keys, b"*")?.len()))
}

/// A page for `SCAN` with these options.
pub(super) fn scan(
    keys: &mut Transaction<'_>,
    options: &[&[u8]],
    after: Option<&LockName>,
) -> Result<Page, Error> {
    let mut pattern = &b"*"[..];
    let mut most = 10;
    let mut kind = None;
    let (pairs, rest) = options.as_chunks::<2>();
    for [name, value] in pairs {
        match name.to_ascii_lowercase().as_slice() {
            b"match" => pattern = value,
            b"count" => most = usize::try_from(number(value)?).unwrap_or_default(),
            b"type" => kind = Some(value),
            _ => return Err(SYNTAX.into()),
        }
    }
    if most == 0 || !rest.is_empty() {
        return Err(SYNTAX.into());
    }
    let Some(kind) = kind else {
        return page(keys, pattern, after, most.min(PAGE_MAX));
    };
    let (all, next) = page(keys, pattern, after, most.min(READ_MAX))?;
    let mut found = Vec::new();
    for key in all {
        let data = keys.get(&key)?;
        if data.is_some_and(|it| kind.eq_ignore_ascii_case(it.kind().as_bytes())) {
            found.push(key);
        }
    }
    Ok((found, next))
}

/// Deletes those keys of a page that Redis clients have set.
pub(super) fn flush(
    keys: &mut Transaction<'_>,
    after: Option<&LockName>,
) -> Result<Option<LockName>, Error> {
    let (found, next) = page(keys, b"*", after, READ_MAX)?;
    for key in found {
        let found = keys.entry(&key)?.found.as_ref();
        if found.is_some_and(|it| it.value.is_some()) {
            keys.delete(&key)?;
        }
    }
    Ok(next)
}
