//! Level 1: tests that need only the build and the base system; see `../README.md`.
//!
//! They are one program, because cargo runs test programs one after another. So they share a
//! process, and must not change its environment or its directory.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![expect(clippy::print_stdout, reason = "the tests print what they measure")]

#[path = "../support/mod.rs"]
mod support;

mod cache;
mod config_files;
mod cost;
mod http;
mod processes;
mod redis;
mod reference;
mod tidy;
