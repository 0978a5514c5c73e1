//! Validates durations. See "Durations" in `docs/internals/client-specification.md`.

use std::time::Duration;

use lockring_core::limits::{
    HOLD_MS_MAX, LOCK_DELAY_MS_MAX, ONCE_PER_MS_MAX, TTL_MS_MAX, TTL_MS_MIN,
};

use crate::error::Error;

/// The values that the cluster accepts for a duration.
pub(crate) struct Range {
    name: &'static str,
    min: Duration,
    max: Duration,
}

pub(crate) const TTL: Range = Range::new("ttl", TTL_MS_MIN, TTL_MS_MAX);
pub(crate) const LOCK_DELAY: Range = Range::new("lock delay", 0, LOCK_DELAY_MS_MAX);
pub(crate) const MAX_HOLD: Range = Range::new("maximum hold time", 1, HOLD_MS_MAX);
pub(crate) const PERIOD: Range = Range::new("period", 1, ONCE_PER_MS_MAX);

impl Range {
    const fn new(name: &'static str, ms_min: u64, ms_max: u64) -> Self {
        Self {
            name,
            min: Duration::from_millis(ms_min),
            max: Duration::from_millis(ms_max),
        }
    }

    /// Fails if the duration is set and out of range.
    pub(crate) fn check(&self, duration: Option<Duration>) -> Result<(), Error> {
        let Self { name, min, max } = *self;
        match duration {
            Some(duration) if !(min..=max).contains(&duration) => {
                let why = format!("must be between {min:?} and {max:?}, got {duration:?}");
                Err(Error::invalid(name, why))
            }
            _ => Ok(()),
        }
    }
}
