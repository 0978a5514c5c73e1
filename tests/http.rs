//! Tests the HTTP API of a complete node: a listener, the service and a replica with a real log.

#[path = "http/node.rs"]
mod node;
#[path = "http/raw.rs"]
mod raw;
#[path = "http/calls.rs"]
mod calls;
#[path = "http/batch.rs"]
mod batch;
#[path = "http/waits.rs"]
mod waits;
#[path = "http/codes.rs"]
mod codes;
#[path = "http/leases.rs"]
mod leases;
#[path = "http/rules.rs"]
mod rules;
#[path = "http/browsers.rs"]
mod browsers;
#[path = "http/fields.rs"]
mod fields;
#[path = "http/bounds.rs"]
mod bounds;
#[path = "http/followers.rs"]
mod followers;
#[path = "http/stream.rs"]
mod stream;
#[path = "http/events.rs"]
mod events;
#[path = "http/session_events.rs"]
mod session_events;
#[path = "http/history.rs"]
mod history;
#[path = "http/top.rs"]
mod top;
#[path = "http/clients.rs"]
mod clients;
#[path = "http/contract.rs"]
mod contract;
#[path = "http/formats.rs"]
mod formats;
#[path = "http/rings.rs"]
mod rings;
#[path = "http/members.rs"]
mod members;
#[path = "http/tokens.rs"]
mod tokens;
