//! Tests the HTTP API of a complete node: a listener, the service and a replica with a real log.

mod node;
mod raw;
mod calls;
mod batch;
mod waits;
mod codes;
mod leases;
mod opening;
mod reclaim;
mod checkpoints;
mod any;
mod rules;
mod browsers;
mod fields;
mod bounds;
mod followers;
mod stream;
mod events;
mod session_events;
mod history;
mod top;
mod contract;
mod formats;
mod rings;
mod members;
mod tokens;
