//! The HTTP API: parses requests into core types, calls the service, and builds the responses.
//!
//! Every request takes the same path. [`listen`] accepts the connection, and [`router`] checks the
//! token and calls the handler. [`extract`] parses the parts of the request that the handler has as
//! arguments. The handler builds one operation and commits it, or reads the state. The result
//! becomes a response in [`success`], or in [`error`] if it failed.
//!
//! A file imports only from those before it in the list below. [`routes`] lists all requests.
//!
//! Only this module uses status codes, and only the service decides how operations are committed.

mod timeouts;
mod success;
mod views;
mod error;
mod fields;
mod metrics;
mod api;
mod body;
mod check;
mod peer;
mod extract;
mod error_sets;
mod browser;
mod batch;
mod sessions;
mod acquire;
mod leases;
mod locks;
mod event_views;
mod events;
mod why;
mod ring;
mod cluster;
mod probes;
mod ui;
mod operation;
mod openapi;
mod routes;
mod audit;
mod router;
mod listen;
#[cfg(any(test, fuzzing))]
pub mod fuzz;

pub use api::Api;
pub use error::code_of;
pub use event_views::public_view;
pub use listen::serve;
pub use timeouts::Timeouts;
