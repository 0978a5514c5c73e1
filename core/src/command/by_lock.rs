//! Lists with one row for each lock.

use alloc::format;
use alloc::vec::Vec;
use core::ops::Deref;

use serde::{Deserialize, Serialize};

use crate::name::{Invalid, LockName};

/// A row about one lock.
pub trait ForLock {
    /// The maximum length of a list.
    const ROWS_MAX: usize;

    /// The lock.
    fn lock(&self) -> &LockName;
}

/// One or more rows for different locks, in the order of their names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    try_from = "Vec<T>",
    bound(deserialize = "T: ForLock + Deserialize<'de>")
)]
pub struct ByLock<T>(Vec<T>);

impl<T: ForLock> ByLock<T> {
    /// Checks the rows, and sorts them by lock.
    ///
    /// # Errors
    /// [`Invalid`] if there are none, too many, or two for one lock.
    pub fn parse(mut rows: Vec<T>) -> Result<Self, Invalid> {
        let count = rows.len();
        let max = T::ROWS_MAX;
        rows.truncate(max);
        rows.sort_by(|a, b| a.lock().cmp(b.lock()));
        let has_duplicate = rows.windows(2).any(|pair| pair[0].lock() == pair[1].lock());
        if has_duplicate || !(1..=max).contains(&count) {
            let bound = format!("a list of 1 to {max} locks without duplicates");
            return Err(Invalid::new(bound));
        }
        Ok(Self(rows))
    }

    /// The locks.
    pub(crate) fn locks(&self) -> Vec<&LockName> {
        self.0.iter().map(ForLock::lock).collect()
    }
}

impl<T: ForLock> TryFrom<Vec<T>> for ByLock<T> {
    type Error = Invalid;
    fn try_from(rows: Vec<T>) -> Result<Self, Invalid> {
        Self::parse(rows)
    }
}

impl<T> Deref for ByLock<T> {
    type Target = [T];
    fn deref(&self) -> &[T] {
        &self.0
    }
}
