//! `SCAN`, which lists the keys in use.
//!
//! A cursor is a number, but a node continues after a name. So it remembers the names of the newest
//! cursors.

use lockring_cache::glob::Glob;
use lockring_core::Machine;

use super::connection::Connection;
use super::keys::{SYNTAX, number, wrong_words};
use super::transaction::error_text;
use super::value::{Error, Value};
use crate::access::AccessScope;
use crate::config::Permission;
use crate::service::Freshness;

/// The most locks that a request looks at.
const COUNT_MAX: usize = 100;

impl Connection {
    /// Answers `SCAN`. Returns only keys that the client may read.
    pub(super) async fn scan(&self, words: &[&[u8]]) -> Result<Value, Error> {
        let caller = self.caller()?;
        caller.tenant.count_request().map_err(error_text)?;
        let [_, cursor, options @ ..] = words else {
            return Err(wrong_words("scan"));
        };
        let (mut pattern, mut count) = (Glob::ALL, 10);
        let (pairs, rest) = options.as_chunks::<2>();
        for [name, value] in pairs {
            caller.budget.step().await;
            match name.to_ascii_lowercase().as_slice() {
                b"match" => pattern = Glob::parse(value)?,
                b"count" => count = usize::try_from(number(value)?).unwrap_or_default(),
                _ => return Err(SYNTAX.into()),
            }
        }
        if count == 0 || !rest.is_empty() {
            return Err(SYNTAX.into());
        }
        let count = count.min(COUNT_MAX);
        let token_id = caller.tenant.token_id().unwrap_or_default();
        let after = match number(cursor)? {
            0 => None,
            cursor => {
                let name = self.server.cursors.lock().name(token_id, cursor);
                Some(name.ok_or("ERR invalid cursor: this node does not know it, begin with 0")?)
            }
        };
        let prefix = self.client.prefix();
        let list = |machine: &Machine, _| {
            let locks = machine.locks(&prefix, after.as_ref()).take(count);
            locks.map(|view| view.lock).collect::<Vec<_>>()
        };
        let locks = caller.service.read(Freshness::default(), list).await;
        let locks = locks.map_err(|error| error_text(error.into()))?.body;
        let next = match locks.last() {
            Some(last) if locks.len() == count => {
                self.server.cursors.lock().add(token_id, last.clone())
            }
            _ => 0,
        };
        let mut keys = Vec::new();
        for lock in &locks {
            let may_read = caller
                .tenant
                .check(Permission::Read, AccessScope::Lock(lock.as_str()));
            let key = &lock.as_str().as_bytes()[prefix.len()..];
            if may_read.is_ok() && pattern.matches(key) {
                keys.push(Value::text(key));
            }
            // A long pattern can take half a millisecond for a long key.
            caller.budget.step().await;
        }
        Ok(Value::List(vec![
            Value::text(next.to_string()),
            Value::List(keys),
        ]))
    }
}
