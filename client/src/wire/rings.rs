//! Rings: which member serves which key.
//!
//! A ring divides all keys into 16384 slots and assigns each slot to a member. Ranges of slots are
//! written `[first, last]`, both inclusive.

use lockring_core::{
    Addresses, MemberName, MemberState, RingName, SessionId, SlotRange, TableParts, Weight,
};
use serde::{Deserialize, Serialize};

use super::Consistency;

/// A ring: its members and its table.
///
/// `GET /v1/rings/{ring}/watch` sends the same as the data of its events. The first event is
/// `table`. If the client has the newest epoch already, it comes with the next change. Later
/// changes are `change` events. Changes in quick succession are combined.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Ring {
    /// Only in `change` events: epoch of the table that this change applies to. Then `ranges` and
    /// `epochs` have only what has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
    /// The members, ordered by name.
    pub members: Vec<RingMember>,
    /// The table.
    pub table: TableParts,
}

/// A member of a ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RingMember {
    /// Member name.
    pub member: MemberName,
    /// State of the member.
    pub state: MemberState,
    /// First 8 digits of the id of the member's session.
    pub session: String,
    /// Relative share of the slots.
    pub weight: Weight,
    /// Addresses of the member, by purpose.
    pub addresses: Addresses,
    /// Number of slots that the member serves.
    pub slots: u32,
    /// Whether it has yet to confirm that it serves the last of them. Until then, it gets no more.
    pub loading: bool,
    /// Whether the ring has waited for 10 s for the member to take, confirm or release slots.
    pub stalled: bool,
}

/// All rings that have members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RingList {
    /// The rings, ordered by name.
    pub rings: Vec<RingRow>,
}

/// A ring in a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RingRow {
    /// Ring name.
    pub ring: RingName,
    /// Number of the ring's last change.
    pub epoch: u64,
}

/// Body of `PUT /v1/rings/{ring}/members/{member}`. Adds a member, or changes its settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JoinRing {
    /// Session of the member. The member is lost when the session ends.
    pub session: SessionId,
    /// Relative share of the slots, 1–16. Default: 1. Twice the weight means twice the slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<Weight>,
    /// Addresses of the member by purpose, such as `{"http": "10.0.0.5:8080"}`. At most 8, each at
    /// most 256 bytes.
    #[serde(default)]
    pub addresses: Addresses,
}

/// Body of the request that drains a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainMember {
    /// If a member drains itself: its session. If another process has joined with the same name
    /// since, the request fails with `fence_stale`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<SessionId>,
}

/// Body of the requests with which a member takes and releases slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangeSlots {
    /// Session of the member.
    pub session: SessionId,
    /// Epoch of the table that the member used. Slots that were taken since then are ignored.
    pub epoch: u64,
    /// Slot ranges as `[first, last]`, both inclusive, in order. Slots for which this is not
    /// possible are ignored.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
    pub ranges: Vec<SlotRange>,
}

/// Body of the request with which a member confirms that it serves its slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConfirmSlots {
    /// Session of the member.
    pub session: SessionId,
    /// Epoch of the table that the member used. If it has got slots since then, nothing changes.
    pub epoch: u64,
}

/// The ring was changed, or already was as requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RingChanged {
    /// Epoch of the ring after the change.
    pub epoch: u64,
    /// Number of slots that the member has taken or released. 0 if the request is retried.
    #[serde(default)]
    pub slots: u32,
}

/// Query parameters of `GET /v1/rings/{ring}/lookup`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct LookupQuery {
    /// Key to look up.
    pub key: String,
    /// Default: `linearizable`.
    pub consistency: Option<Consistency>,
    /// Wait until the response reflects at least this revision.
    pub min_revision: Option<u64>,
}

/// The member that serves a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Lookup {
    /// Slot of the key.
    pub slot: u16,
    /// The only member that may serve the key now. Null while the slot moves from one member to
    /// another.
    pub member: Option<MemberName>,
    /// The member to which the slot is moving. Not set if it does not move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<MemberName>,
}

/// Query parameters of `GET /v1/rings/{ring}/watch`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct RingWatchQuery {
    /// Epoch of the table that the client has. The `Last-Event-ID` header takes precedence.
    pub after: Option<u64>,
}
