//! Names of the headers that lockring adds to HTTP, in lower case.

/// Request: identifies a write, 1–64 visible ASCII characters. Retrying the request with the same
/// key has no further effect. It must be random: two clients with the same key would get the same
/// lease.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Request: preferences, as in [RFC 7240](https://www.rfc-editor.org/rfc/rfc7240).
pub const PREFER: &str = "prefer";
/// The preference with which an acquire that has a key asks for status 202 while it waits.
pub const RESPOND_ASYNC: &str = "respond-async";
/// Request: revision that the client knew before its first attempt of a write, the same in every
/// attempt. With it the cluster detects a request that is too old to be recognized as a retry.
pub const SEEN: &str = "lockring-seen";
/// Response: revision of the write, or the revision that a read reflects.
pub const REVISION: &str = "lockring-revision";
/// Response: fencing token of the lease, for clients that do not parse the body.
pub const FENCE: &str = "lockring-fence";
/// Response: API address of the leader, such as `http://127.0.0.1:7420`.
pub const LEADER: &str = "lockring-leader";
/// Response: identifies the cluster. The first part stays the same for the life of the cluster, the
/// second one increases if it is recovered or restored, as in `5f2a9c0e8d1b4a77-1798041600000`.
pub const CLUSTER: &str = "lockring-cluster";
/// Request: id of the last event received, to resume a stream after it.
pub const LAST_EVENT_ID: &str = "last-event-id";
