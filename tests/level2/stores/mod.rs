//! Tests of fences with real databases.

mod databases;
mod entered;
mod paused_holder;
mod redis;
