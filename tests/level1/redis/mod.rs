//! Tests locks through the Redis protocol, with real nodes.

mod budget;
mod collections;
mod commands;
mod failover;
mod limits;
mod multi;
mod scripts;
mod secrecy;
mod waiting;
