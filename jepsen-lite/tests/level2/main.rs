//! Level 2: the tool with PostgreSQL and Python.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "../support/mod.rs"]
mod support;

mod export;
mod host;
mod lost_data;
