//! The HTTP API as types, shared by server and client.
//!
//! Requests reject unknown fields: if a misspelt `wait_ms` were ignored, the request would not wait
//! for a lock that is held. Responses accept unknown fields, so that old clients work with new
//! servers. For the same reason, they accept unknown error codes, states, kinds of events and
//! causes of a lost lease, and read them as `Other`.
//!
//! Any version can add fields to these structs, and to the variants of these enums. So read their
//! fields, or match them with `..`. Code that lists all fields may no longer compile then.
//!
//! Names, ids and modes have the types of `lockring_core`. If one is invalid, the server responds
//! with `invalid` and the name of the field.
//!
//! `expires_in_ms` counts from a time after the client has sent the request. So a client that
//! starts its own countdown before it sends the request always stops using its locks before the
//! cluster ends the session.
//!
//! ```
//! use lockring_client::wire::{Acquire, Granted, route};
//!
//! let request = Acquire { wait_ms: Some(5_000), ..Acquire::default() };
//! assert_eq!(serde_json::to_string(&request).unwrap(), r#"{"wait_ms":5000}"#);
//! assert_eq!(route::acquire("db/primary"), "/v1/locks/db%2Fprimary/acquire");
//!
//! let response = r#"{"lock":"db","session":"00000000000000000000000000000007","mode":"exclusive",
//!                 "fence":3,"expires_in_ms":10000,"replayed":false}"#;
//! assert_eq!(serde_json::from_str::<Granted>(response).unwrap().fence.number(), 3);
//! assert!(serde_json::from_str::<Acquire>(r#"{"wait":5000}"#).is_err());
//! ```

mod acquire;
mod batch;
mod cluster;
mod code;
mod events;
pub mod header;
mod leases;
mod locks;
mod problem;
mod rings;
pub mod route;
mod sessions;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

pub use lockring_core::{
    Addresses, DelayCause, Fence, Invalid, LeaseRow, LockName, MemberName, MemberState, Mode,
    Moving, Owner, Permits, Reason, RingName, SessionEndCause, SessionId, SlotRange, TableParts,
    WaitRow, Want, Wants, Weight,
};

pub use acquire::*;
pub use batch::*;
pub use cluster::*;
pub use code::*;
pub use events::*;
pub use leases::*;
pub use locks::*;
pub use problem::*;
pub use rings::*;
pub use sessions::*;

/// Reads an optional field of a response. If its value is unknown, because the server is newer than
/// this client, the field counts as missing.
fn known<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<Option<T>, D::Error> {
    let value = Option::<serde_json::Value>::deserialize(from)?;
    Ok(value.and_then(|value| serde_json::from_value(value).ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_values_of_newer_servers_are_readable() {
        fn read<T: DeserializeOwned>() -> T {
            serde_json::from_str(r#""since_version_9""#).unwrap()
        }
        assert_eq!(read::<EventKind>(), EventKind::Other);
        assert_eq!(read::<LeaseEndCause>(), LeaseEndCause::Other);
        assert_eq!(read::<LockState>(), LockState::Other);
        assert_eq!(read::<MemberState>(), MemberState::Other);
        assert_eq!(read::<NodeRole>(), NodeRole::Other);
    }
}
