//! The options that request any one lock of a list.

use clap::Args;

/// A list of locks, which takes the place of the lock name.
#[derive(Clone, Debug, Args)]
#[group(id = "list", multiple = false)]
pub(super) struct AnyOptions {
    /// Acquire the first available lock of this comma-separated list, instead of NAME
    ///
    /// The list can have up to 128 locks. If none is available, --wait waits for all of them.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["shared", "permits"])]
    any: Vec<String>,
    /// Like --any, but repeat the option for each name, which can contain commas
    #[arg(long, value_name = "NAME", conflicts_with_all = ["shared", "permits"])]
    any_lock: Vec<String>,
}

impl AnyOptions {
    /// Returns the names in their order and without duplicates, or nothing if there is no list.
    pub(super) fn names(&self) -> Vec<&str> {
        let mut seen = std::collections::HashSet::new();
        let names = self.any.iter().chain(&self.any_lock).map(String::as_str);
        names.filter(|name| seen.insert(*name)).collect()
    }

    pub(super) const fn is_given(&self) -> bool {
        !self.any.is_empty() || !self.any_lock.is_empty()
    }
}

/// Introduces the error for a list, which describes only one of its locks.
pub(super) const NONE_AVAILABLE: &str = "no lock of the list is available";
