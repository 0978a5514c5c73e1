//! Tests of the client against a fake server.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod api;
mod batches;
mod calls;
#[path = "../../../tests/support/clock.rs"]
mod clock;
mod events;
mod fake;
mod rings;
mod runtimes;
