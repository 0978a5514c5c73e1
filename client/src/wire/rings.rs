//! Rings, which shard keys across members.
//!
//! A ring hashes every key to one of 16384 slots and assigns each slot to a member. A range of
//! slots is written as `[first, last]` and includes both ends.

use lockring_core::{
    Addresses, MemberName, MemberState, RingName, SessionId, SlotRange, TableParts, Weight,
};
use serde::{Deserialize, Serialize};

use super::Consistency;

/// A ring's members and its table, which maps slots to members.
///
/// The events of `GET /v1/rings/{ring}/watch` contain the same type. The first event is `table`. If
/// the client already has the latest epoch, that event is not sent until the ring changes.
/// Subsequent events are `change` events. Changes in quick succession are combined into one event.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Ring {
    /// Epoch of the table to which this change applies. Only set in `change` events, in which the
    /// table's `ranges` and `epochs` contain only the slots that changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
    /// The members, ordered by name.
    pub members: Vec<RingMember>,
    /// The assignment of slots to members.
    pub table: TableParts,
}

/// A member of a ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct RingMember {
    /// Member name.
    pub member: MemberName,
    /// State of the member.
    pub state: MemberState,
    /// First 8 characters of the member's session ID.
    pub session: String,
    /// Weight of the member, which determines its relative share of the slots.
    pub weight: Weight,
    /// Addresses of the member, keyed by purpose.
    pub addresses: Addresses,
    /// Number of slots that the member serves.
    pub slots: u32,
    /// Whether the member has yet to confirm that it serves the slots that it took most recently.
    /// The member receives no additional slots until it confirms.
    pub loading: bool,
    /// Whether the ring has been waiting at least 10 seconds for the member to take, confirm or
    /// release slots.
    pub stalled: bool,
}

/// All rings that have members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct RingList {
    /// The rings, ordered by name.
    pub rings: Vec<RingRow>,
}

/// Summary of a ring in a list of rings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct RingRow {
    /// Ring name.
    pub ring: RingName,
    /// Current epoch of the ring: the sequence number of its latest change.
    pub epoch: u64,
}

/// Body of `PUT /v1/rings/{ring}/members/{member}`, which adds a member or updates its settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JoinRing {
    /// ID of the member's session. When the session ends, the member's state becomes `lost`.
    pub session: SessionId,
    /// Weight of the member, from 1 to 16. A member with twice the weight receives about twice as
    /// many slots. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<Weight>,
    /// Addresses of the member, keyed by purpose, such as `{"http": "10.0.0.5:8080"}`. At most 8
    /// addresses of up to 256 bytes each.
    #[serde(default)]
    pub addresses: Addresses,
}

/// Body of the request that drains a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DrainMember {
    /// ID of the member's session, for a member that drains itself. If another process has since
    /// joined under the same member name, the request fails with `fence_stale`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<SessionId>,
}

/// Body of the requests that take and release slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangeSlots {
    /// ID of the member's session.
    pub session: SessionId,
    /// Epoch of the table on which the member based this request. Slots that were taken after this
    /// epoch are ignored.
    pub epoch: u64,
    /// Slot ranges in ascending order, each written as `[first, last]` and including both ends.
    /// Slots that the member cannot take or release are ignored.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
    pub ranges: Vec<SlotRange>,
}

/// Body of the request that confirms that a member serves its slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConfirmSlots {
    /// ID of the member's session.
    pub session: SessionId,
    /// Epoch of the table on which the member based this request. If the member has received slots
    /// after this epoch, the request has no effect.
    pub epoch: u64,
}

/// Response to a ring change. The ring was either updated or already in the requested state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct RingChanged {
    /// Epoch of the ring after the change.
    pub epoch: u64,
    /// Number of slots that the member took or released. 0 for a retried request.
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
    /// Consistency level of the read. Default: `linearizable`.
    pub consistency: Option<Consistency>,
    /// Wait until the node has applied at least this revision before responding.
    pub min_revision: Option<u64>,
}

/// The member that serves a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "openapi"), non_exhaustive)]
pub struct Lookup {
    /// Slot that the key hashes to.
    pub slot: u16,
    /// The only member that may currently serve the key. `null` while the slot is being handed off
    /// from one member to another.
    pub member: Option<MemberName>,
    /// The member to which the slot is migrating. Omitted if the slot is not migrating.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<MemberName>,
}

/// Query parameters of `GET /v1/rings/{ring}/watch`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct RingWatchQuery {
    /// Epoch of the table that the client already has. The `Last-Event-ID` header takes precedence
    /// over this parameter.
    pub after: Option<u64>,
}
