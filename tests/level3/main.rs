//! Level 3: tests that take long, or need an idle machine; see `../README.md`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![expect(clippy::print_stdout, reason = "the tests print what they measure")]

#[path = "../support/mod.rs"]
mod support;

mod latency;
mod libraries;
mod upgrade;
