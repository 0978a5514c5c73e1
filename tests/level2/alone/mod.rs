//! Tests that keep a small machine busy by themselves. `tests/run` runs one of them at a time.

mod hostile;
mod libraries;
