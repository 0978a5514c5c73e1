//! Level 1: scripted runs, and a few fixed seeds.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod conditions;
mod deposed_leader;
mod liveness;
mod no_quorum;
mod seeds;
