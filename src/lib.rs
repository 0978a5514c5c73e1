//! The lockring server. `src/README.md` explains its modules and their layers.

pub mod access;
mod clients;
pub mod cli;
pub mod planted;
pub mod random;
pub mod trace;
mod duration;
mod program;
mod step;
pub mod clock;
mod timestamp;
pub mod latency;
pub mod config;
pub mod consensus;
pub mod http;
pub mod network;
pub mod redis;
pub mod server;
pub mod service;
pub mod storage;

#[cfg(test)]
#[path = "../tests/fuzz/replay.rs"]
mod replay;
