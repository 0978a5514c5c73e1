//! The lockring server. `src/README.md` explains its modules and their layers.

// Decisions must be based on cluster time. A module may read a host clock only if it opts out of
// this lint with `#[expect]` and gives a reason.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

#[expect(clippy::disallowed_methods, reason = "quotas per second")]
pub mod access;
mod clients;
#[expect(clippy::disallowed_methods, reason = "timeouts and progress")]
pub mod cli;
pub mod planted;
pub mod invariant;
pub mod random;
pub mod trace;
mod log_queue;
mod duration;
mod pattern;
mod program;
mod watch;
#[expect(clippy::disallowed_methods, reason = "measures long steps")]
mod step;
#[expect(clippy::disallowed_methods, reason = "measures time slices")]
mod slice;
#[expect(clippy::disallowed_methods, reason = "measures cluster time")]
pub mod clock;
mod timestamp;
pub mod latency;
pub mod config;
pub mod consensus;
#[expect(clippy::disallowed_methods, reason = "measures latency")]
pub mod http;
mod migration;
pub mod network;
#[expect(clippy::disallowed_methods, reason = "timeouts, and dates in commands")]
pub mod redis;
pub mod server;
pub mod service;
pub mod storage;

#[cfg(test)]
#[path = "../tests/fuzz/replay.rs"]
mod replay;
