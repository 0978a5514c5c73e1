//! RESP, the protocol of Redis, in the versions 2 and 3.
//!
//! Requests are parsed in the buffer into which they were read, and replies are written to the
//! buffer from which they are sent. So a command needs no allocation for them. Existing crates
//! allocate a tree of frames for each request, which takes longer than most commands. The tests
//! compare this parser with such a crate.

#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod glob;
mod inline;
mod reply;
mod request;

pub use glob::Glob;
pub use reply::{Proto, Replies};
pub use request::{Args, BULK_BYTES_MAX, Parsed, Parser, ProtocolError, integer};

#[cfg(test)]
#[path = "../../tests/fuzz/replay.rs"]
mod replay;
#[cfg(test)]
mod tests;
