//! Selects locks, rings or owners by their name or its start.

use lockring_core::{LockName, LockView, Machine};
use serde::Deserialize;

/// An exact name, or a name prefix followed by `*`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct Pattern(pub String);

impl Pattern {
    /// Whether a name matches.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        match self.prefix() {
            Some(prefix) => name.starts_with(prefix),
            None => self.0 == name,
        }
    }

    /// The prefix before the `*`, or `None` if the pattern is an exact name.
    #[must_use]
    pub fn prefix(&self) -> Option<&str> {
        self.0.strip_suffix('*')
    }

    /// The lexicographically smallest name that can match.
    #[must_use]
    pub fn first_name(&self) -> &str {
        self.prefix().unwrap_or(&self.0)
    }

    /// The matching locks in order of name, starting after the lock `after` if it is given.
    pub fn locks(
        &self,
        machine: &Machine,
        after: Option<&LockName>,
    ) -> impl Iterator<Item = LockView> {
        // `Machine::locks` returns all locks whose names start with a prefix, in order of name. A
        // pattern without `*` matches one exact name, so only the first of those locks can match.
        machine
            .locks(self.first_name(), after)
            .take_while(|view| self.matches(view.lock.as_str()))
    }
}
