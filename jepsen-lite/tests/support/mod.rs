//! What the tests of several levels have in common.

#![allow(dead_code, reason = "each level uses a part of this module")]

pub(crate) mod database;
#[path = "../../../tests/support/installed.rs"]
pub(crate) mod installed;
pub(crate) mod program;
