//! The HTTP API, which parses requests into core types, calls the service, and builds the
//! responses.
//!
//! Every request follows the same path. [`listen`] accepts the connection, and [`router`] turns the
//! request into a [`call`], as [`batch`] does for each of its entries. [`endpoint`] checks the
//! access token and runs the handler, whose arguments the extractors in [`extract`] parse. The
//! handler either commits one operation or reads the state. [`success`] or [`error`] converts the
//! result into a response. [`routes`] lists all endpoints.
//!
//! The submodules are declared in dependency order: each one imports only from the submodules above
//! it.
//!
//! Only this module deals with HTTP status codes, and only the service decides how operations are
//! committed.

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
mod socket;
mod call;
mod extract;
mod unique_key;
mod error_sets;
mod browser;
mod operation;
mod audit;
mod endpoint;
mod batch;
mod sessions;
mod acquire;
mod acquire_any;
mod checkpoints;
mod leases;
mod locks;
mod event_views;
mod events;
mod why;
mod ring;
mod cluster;
mod probes;
mod ui;
mod openapi;
mod routes;
mod router;
mod listen;
#[cfg(any(test, fuzzing))]
pub mod fuzz;

pub use api::Api;
pub use error::code_of;
pub use event_views::public_view;
pub use listen::serve;
pub use timeouts::Timeouts;
