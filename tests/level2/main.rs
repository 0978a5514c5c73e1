//! Level 2: tests with the software that `tests/setup` installs; see `../README.md`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![expect(clippy::print_stdout, reason = "the tests print what they measure")]

#[path = "../support/mod.rs"]
mod support;

mod alerts;
mod alone;
mod cache;
mod chart;
mod clients;
mod docs;
mod generated;
mod metrics;
mod pages;
mod redis;
mod slow_disks;
mod stores;
mod tidy;
mod vectors;
