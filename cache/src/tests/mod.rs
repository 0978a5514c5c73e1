//! Tests that need no cluster. `tests/level1/cache` runs whole nodes.

mod peer;
