//! The list of a request for any one of several locks.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Deref;

use serde::{Deserialize, Serialize};

use crate::limits::LOCKS_PER_ACQUIRE_MAX;
use crate::name::{Invalid, LockName};

/// A non-empty list of distinct locks, in the order in which the caller prefers them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<LockName>")]
pub struct AnyOf(Arc<[LockName]>);

impl AnyOf {
    /// Validates a list.
    ///
    /// # Errors
    /// Returns [`Invalid`] if the list is empty or too long, or if it contains a lock twice.
    pub fn parse(locks: Vec<LockName>) -> Result<Self, Invalid> {
        let max = LOCKS_PER_ACQUIRE_MAX;
        if !(1..=max).contains(&locks.len()) || BTreeSet::from_iter(&locks).len() < locks.len() {
            let bound = format!("a list of 1 to {max} locks without duplicates");
            return Err(Invalid::new(bound));
        }
        Ok(Self(locks.into()))
    }
}

impl TryFrom<Vec<LockName>> for AnyOf {
    type Error = Invalid;
    fn try_from(locks: Vec<LockName>) -> Result<Self, Invalid> {
        Self::parse(locks)
    }
}

impl Deref for AnyOf {
    type Target = [LockName];
    fn deref(&self) -> &[LockName] {
        &self.0
    }
}
