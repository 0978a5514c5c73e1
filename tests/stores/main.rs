//! Tests of fences with real databases; see `../README.md`.
//!
//! The script `s3.py` runs the code in `docs/recipes/s3.md`. Only `tests/run --all` calls it.

mod databases;
mod entered;
mod installed;
mod langgraph;
mod paused_holder;
mod redis;
