//! Level 3: long runs of the tool.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod mistakes;
mod planted;
mod porcupine;
mod tutorial;
