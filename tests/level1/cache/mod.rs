//! Tests the cache tier with real processes and faults.

mod backpressure;
mod clients;
mod cost;
mod dev;
mod links;
mod load;
mod moves;
mod origin;
mod renewed;
