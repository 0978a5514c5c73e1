//! Tests that need no lockring cluster. `tests/level1/cache` runs whole nodes.

pub(crate) mod cluster;
mod fairness;
mod formats;
mod peer;
