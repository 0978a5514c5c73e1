//! Level 1: short runs of the tool, which need only the build.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "../support/mod.rs"]
mod support;

#[cfg(feature = "planted")]
mod planted;
mod tool;
