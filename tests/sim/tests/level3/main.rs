//! Level 3: searches in many seeds.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod planted;
