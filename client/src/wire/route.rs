//! The paths of the HTTP API: route templates for the server, and functions that build concrete
//! paths for clients.

use std::fmt::{Display, Write};

/// POST opens a session, GET lists sessions.
pub const SESSIONS: &str = "/v1/sessions";
/// GET reads a session, DELETE closes it. For DELETE, an operator can use the first 8 characters of
/// the ID instead of the full ID.
pub const SESSION: &str = "/v1/sessions/{id}";
/// POST renews multiple sessions.
pub const SESSIONS_RENEW: &str = "/v1/sessions/renew";
/// POST renews a session.
pub const SESSION_RENEW: &str = "/v1/sessions/{id}/renew";
/// GET streams the events of a session.
pub const SESSION_EVENTS: &str = "/v1/sessions/{id}/events";
/// POST acquires multiple locks atomically.
pub const ACQUIRE: &str = "/v1/acquire";
/// POST acquires any one lock of a list.
pub const ACQUIRE_ANY: &str = "/v1/acquire-any";
/// GET lists checkpoints.
pub const CHECKPOINTS: &str = "/v1/checkpoints";
/// POST sends a batch of requests.
pub const BATCH: &str = "/v1/batch";
/// GET streams the events of all locks.
pub const EVENTS: &str = "/v1/events";
/// GET searches the history of all locks.
pub const HISTORY: &str = "/v1/history";
/// GET lists the most active locks.
pub const TOP: &str = "/v1/top";
/// GET lists locks in use.
pub const LOCKS: &str = "/v1/locks";
/// GET reads a lock.
pub const LOCK: &str = "/v1/locks/{name}";
/// POST acquires a lock.
pub const LOCK_ACQUIRE: &str = "/v1/locks/{name}/acquire";
/// POST releases a lock.
pub const LOCK_RELEASE: &str = "/v1/locks/{name}/release";
/// PUT sets the lease value.
pub const LOCK_VALUE: &str = "/v1/locks/{name}/value";
/// PUT writes the checkpoint of a lock, GET reads it, and DELETE deletes it as an operator.
pub const LOCK_CHECKPOINT: &str = "/v1/locks/{name}/checkpoint";
/// POST asks the holders to release a lock by a deadline.
pub const LOCK_REVOKE: &str = "/v1/locks/{name}/revoke";
/// POST ends the leases of a lock immediately.
pub const LOCK_BREAK: &str = "/v1/locks/{name}/break";
/// GET reads the history of a lock.
pub const LOCK_HISTORY: &str = "/v1/locks/{name}/history";
/// GET explains why a lock was lost.
pub const LOCK_WHY: &str = "/v1/locks/{name}/why";
/// GET checks a fencing token.
pub const LOCK_CHECK: &str = "/v1/locks/{name}/check";
/// GET lists rings.
pub const RINGS: &str = "/v1/rings";
/// GET reads a ring.
pub const RING: &str = "/v1/rings/{ring}";
/// GET streams a ring and its changes.
pub const RING_WATCH: &str = "/v1/rings/{ring}/watch";
/// GET looks up a key.
pub const RING_LOOKUP: &str = "/v1/rings/{ring}/lookup";
/// PUT adds a member to a ring.
pub const RING_MEMBER: &str = "/v1/rings/{ring}/members/{member}";
/// POST drains a member.
pub const RING_DRAIN: &str = "/v1/rings/{ring}/members/{member}/drain";
/// POST takes slots, so that a member may serve them.
pub const RING_TAKE: &str = "/v1/rings/{ring}/members/{member}/take";
/// POST confirms that a member serves its slots.
pub const RING_CONFIRM: &str = "/v1/rings/{ring}/members/{member}/confirm";
/// POST releases slots that a member no longer serves.
pub const RING_RELEASE: &str = "/v1/rings/{ring}/members/{member}/release";
/// GET reads the cluster's nodes and leader, POST creates the cluster.
pub const CLUSTER: &str = "/v1/cluster";
/// POST adds a node.
pub const CLUSTER_NODES: &str = "/v1/cluster/nodes";
/// DELETE removes a node.
pub const CLUSTER_NODE: &str = "/v1/cluster/nodes/{id}";
/// POST transfers leadership.
pub const CLUSTER_TRANSFER: &str = "/v1/cluster/transfer";
/// GET reads the checksum of a node's state.
pub const CLUSTER_DIGEST: &str = "/v1/cluster/digest";
/// GET downloads a backup.
pub const CLUSTER_BACKUP: &str = "/v1/cluster/backup";
/// GET checks that the process is alive (liveness probe).
pub const HEALTHZ: &str = "/healthz";
/// GET checks that the node can serve requests (readiness probe).
pub const READYZ: &str = "/readyz";
/// GET: metrics for Prometheus.
pub const METRICS: &str = "/metrics";
/// GET: the API as an OpenAPI document.
pub const OPENAPI: &str = "/openapi.json";
/// GET: the API documentation, for browsers.
pub const DOCS: &str = "/docs";
/// GET: the state of the cluster, for browsers.
pub const UI: &str = "/ui";

/// Defines functions that build the path for one item of a collection, such as one lock. Each entry
/// specifies the collection's path and the suffix that follows the item's ID.
macro_rules! paths {
    ($($(#[$doc:meta])+ $name:ident($id:ty) = $list:ident $end:literal;)+) => {$(
        $(#[$doc])+
        #[must_use]
        pub fn $name(id: $id) -> String {
            format!(concat!("{}/{}", $end), $list, segment(&id.to_string()))
        }
    )+};
}

paths! {
    /// Path of a session.
    session(impl ToString) = SESSIONS "";
    /// Path for renewing a session.
    renew(impl ToString) = SESSIONS "/renew";
    /// Path for reporting that a session's process has died.
    report_death(impl ToString) = SESSIONS "?died=true";
    /// Path for ending a session that its client has abandoned.
    give_up_session(impl ToString) = SESSIONS "?gave_up=true";
    /// Path of a session's events.
    session_events(impl ToString) = SESSIONS "/events";
    /// Path of a lock.
    lock(&str) = LOCKS "";
    /// Path for acquiring a lock.
    acquire(&str) = LOCKS "/acquire";
    /// Path for releasing a lock.
    release(&str) = LOCKS "/release";
    /// Path of a lease value.
    value(&str) = LOCKS "/value";
    /// Path of a checkpoint.
    checkpoint(&str) = LOCKS "/checkpoint";
    /// Path for revoking a lock, which asks the holders to release it.
    revoke(&str) = LOCKS "/revoke";
    /// Path for breaking a lock. The function cannot be named `break`, which is a Rust keyword.
    break_now(&str) = LOCKS "/break";
    /// Path of a lock's history, without a query.
    history(&str) = LOCKS "/history";
    /// Path for asking why a lock was lost, without a query.
    why(&str) = LOCKS "/why";
    /// Path of a ring.
    ring(&str) = RINGS "";
    /// Path of a node.
    node(u64) = CLUSTER_NODES "";
}

/// Path for terminating a session as an operator. `short_id` is the first 8 characters of the
/// session ID.
#[must_use]
pub fn end_session(short_id: &str, reason: &str) -> String {
    format!("{}?reason={}", session(short_id), segment(reason))
}

/// Path for checking a fencing token.
#[must_use]
pub fn check(name: &str, fence: impl Display) -> String {
    format!("{LOCKS}/{}/check?fence={fence}", segment(name))
}

/// Path of a ring's subresource, such as `watch`.
///
/// ```
/// # use lockring_client::wire::route::ring_part;
/// assert_eq!(ring_part("a/b", "watch"), "/v1/rings/a%2Fb/watch");
/// ```
#[must_use]
pub fn ring_part(name: &str, part: &str) -> String {
    format!("{RINGS}/{}/{part}", segment(name))
}

/// Path of a ring's member.
#[must_use]
pub fn ring_member(ring: &str, member: &str) -> String {
    format!("{RINGS}/{}/members/{}", segment(ring), segment(member))
}

/// Percent-encodes a string for use as one segment of a path or as the value of a query parameter.
///
/// A string of only dots is encoded as well, because some HTTP libraries resolve `..` before they
/// send a path.
///
/// ```
/// # use lockring_client::wire::route::segment;
/// assert_eq!(segment("orders/42 é"), "orders%2F42%20%C3%A9");
/// assert_eq!(segment(".."), "%2E%2E");
/// assert_eq!(segment("v1.2"), "v1.2");
/// ```
#[must_use]
pub fn segment(text: &str) -> String {
    let is_only_dots = text.bytes().all(|b| b == b'.');
    let mut out = String::with_capacity(text.len() + 16);
    for byte in text.bytes() {
        let plain = byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'~');
        if plain || (byte == b'.' && !is_only_dots) {
            out.push(char::from(byte));
        } else {
            write!(out, "%{byte:02X}").expect("writing to a String does not fail");
        }
    }
    out
}
