//! The parameters and responses of the HTTP API, as used by [`Client`](crate::Client) and
//! [`Admin`](crate::Admin).
//!
//! Request types reject unknown fields, so that a typo is reported. For example, if a misspelled
//! `wait_ms` were ignored, the request would fail instead of waiting for the lock. Response types
//! accept unknown fields, so that old clients work with new servers. For the same reason, unknown
//! error codes, states, modes, event kinds and causes of a delay or of a lost lease are
//! deserialized as `Other`.
//!
//! Any release can add fields to these structs and to the variants of these enums. Build parameters
//! with `..Default::default()`, so that your code keeps compiling. Responses are
//! `#[non_exhaustive]`, except with the `openapi` feature, which the server enables and which
//! therefore has to allow constructing them.
//!
//! Names, IDs and modes use the types of `lockring_core`. If such a value is invalid, the server
//! responds with the error `invalid` and the name of the field.
//!
//! ```
//! use lockring_client::wire::LocksQuery;
//!
//! let query = LocksQuery { limit: Some(10), ..Default::default() };
//! assert!(serde_json::from_str::<LocksQuery>(r#"{"limit":10}"#).is_ok_and(|read| read == query));
//! assert!(serde_json::from_str::<LocksQuery>(r#"{"limt":10}"#).is_err());
//! ```

mod acquire;
mod batch;
mod checkpoints;
mod cluster;
mod code;
mod events;
#[doc(hidden)]
pub mod header;
mod leases;
mod locks;
mod problem;
mod rings;
#[doc(hidden)]
pub mod route;
mod sessions;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

// The stable API: the types that the documented methods of the client take or return.
pub use checkpoints::{Checkpoint, CheckpointDeleted, CheckpointPage, CheckpointsQuery};
pub use cluster::{Cluster, InitCluster, Latency, NewLeader, Node, NodeRole};
pub use code::{Certainty, ErrorCode};
pub use events::{Event, EventKind, Gap, LeaseEndCause, Why, WhyQuery};
pub use events::{HistoryOrder, HistoryPage, HistoryQuery};
pub use leases::{Broken, Revoking};
pub use lockring_core::{
    Addresses, CheckpointText, DelayCause, Fence, Invalid, LockName, MemberName, MemberState, Mode,
    Moving, Owner, Permits, Reason, RingName, SessionEndCause, SessionId, TableParts, Weight,
};
pub use locks::{
    Check, Consistency, Holder, Lock, LockPage, LockState, LocksQuery, Top, TopLock, TopOrder,
    TopQuery, Waiter,
};
pub use problem::Problem;
pub use rings::{
    DrainMember, Lookup, LookupQuery, Ring, RingChanged, RingList, RingMember, RingRow,
};
pub use sessions::{Closed, ClosedLease, SessionPage, SessionRow, SessionsQuery};

// Everything else is for the server and the other crates of lockring, and can change in any
// version. A new type is hidden until it is listed above.
#[doc(hidden)]
pub use {
    acquire::*,
    batch::*,
    checkpoints::*,
    cluster::*,
    code::*,
    events::*,
    leases::*,
    lockring_core::{AnyOf, LeaseRow, SlotRange, WaitRow, Want, Wants},
    locks::*,
    problem::*,
    rings::*,
    sessions::*,
};

/// Deserializes an optional field of a response. A value that this client does not recognize,
/// because the server is newer, is treated as missing.
fn known<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<Option<T>, D::Error> {
    let value = Option::<serde_json::Value>::deserialize(from)?;
    Ok(value.and_then(|value| serde_json::from_value(value).ok()))
}

/// Deserializes the cause of a session's end. A cause that this client does not recognize is
/// treated like a cause that the cluster has forgotten, because the session has ended either way.
fn any_cause<'de, D: Deserializer<'de>>(from: D) -> Result<SessionEndCause, D::Error> {
    Ok(known(from)?.unwrap_or(SessionEndCause::NeverExisted))
}

/// Like [`any_cause`], but `null` means that the session has not ended.
fn optional_cause<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SessionEndCause>, D::Error> {
    let value = Option::<serde_json::Value>::deserialize(from)?;
    Ok(value.and_then(|value| any_cause(value).ok()))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn session_that_has_ended_for_an_unknown_cause_has_ended() {
        let cause = SessionEndCause::NeverExisted;
        let event = from_value(json!({"event": "ended", "cause": "since_version_9"}));
        let reason = None;
        assert_eq!(event.ok(), Some(SessionEvent::Ended { cause, reason }));

        let session = SessionId::from_bits(1);
        let renewal = |cause| from_value(json!({"session": session, "cause": cause}));
        let cause_of = |cause| renewal(cause).map(|it: SessionRenewal| it.cause).unwrap();
        assert_eq!(cause_of(Some("since_version_9")), Some(cause));
        assert_eq!(cause_of(None), None);
    }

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
        assert_eq!(read::<DelayCause>(), DelayCause::Other);
    }

    #[test]
    fn unknown_mode_is_accepted_in_responses_and_rejected_in_requests() {
        let permits = Mode::Permits { permits: 1, of: 2 };
        for (mode, expected) in [
            (json!("since_version_9"), Mode::Other),
            (json!({"since_version_9": [1]}), Mode::Other),
            (
                json!({"permits": 1, "of": 2, "since_version_9": 3}),
                permits,
            ),
        ] {
            // The fields of all of these responses together.
            let response = json!({
                "mode": mode, "lock": "a", "session": SessionId::from_bits(1), "owner": "",
                "fence": 1, "held_ms": 0, "ticket": 0, "waited_ms": 0, "ends_in_ms": 0,
                "position": 0, "replayed": false, "event": "lost", "cause": "expired",
            });
            macro_rules! mode_of {
                ($($type:ty),*) => { [$(from_value::<$type>(response.clone()).unwrap().mode),*] };
            }
            let modes = mode_of!(Granted, GrantedLease, Holder, LeaseRow, Waiter, WaitRow);
            assert_eq!(modes, [expected; 6]);
            // An unreadable event would be ignored, and the holder would go on using its lock.
            let event = from_value(response).unwrap();
            assert!(matches!(event, SessionEvent::Lost { mode, .. } if mode == expected));

            from_value::<Acquire>(json!({"mode": mode})).unwrap_err();
        }
    }
}
