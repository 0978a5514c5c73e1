//! The limits of the request path. `docs/cache/limits.md` lists them for users.

use std::time::Duration;

/// Maximum length of a key. The limit also bounds the cost of glob matching in `KEYS` and `SCAN`,
/// which can be proportional to the key length times the pattern length.
pub(crate) const KEY_BYTES_MAX: usize = 16 << 10;

/// Maximum combined length of a key and its value.
pub(crate) const ENTRY_BYTES_MAX: usize = 8 << 20;

/// Maximum size of a request, a transaction or a reply. Also limits the pipelined requests that are
/// buffered for a client that is not reading its replies.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Maximum size of a request from a client that has not authenticated yet.
pub(crate) const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;
/// How long a client has to authenticate before it is disconnected.
pub(crate) const AUTH_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of client connections. Connections from other nodes do not count.
pub(crate) const CLIENTS_MAX: usize = 10_000;
/// Maximum number of further connections that may yet prove to be from other nodes. Also limits the
/// connections to the metrics listener.
pub(crate) const PROVISIONAL_MAX: usize = 256;

/// Maximum number of a transaction's operations that one node is guaranteed to run atomically.
///
/// The node serves no other requests while these operations run, so they must finish well before
/// its peers would consider the node down.
pub(crate) const ATOMIC_OPERATIONS_MAX: usize = 10_000;

/// The size classes of the permit pool, which all client connections of a node share.
///
/// Each pair is the maximum memory usage of a connection in the class, followed by the total number
/// of permits in the class. Both are in bytes.
pub(crate) const POOL_CLASSES: [(usize, usize); 3] = [
    (256 << 10, 32 << 20),
    (2 << 20, 64 << 20),
    (usize::MAX, 64 << 20),
];

/// The number of backlog permits, in bytes. See `permits.rs`.
pub(crate) const BACKLOG_BYTES: usize = 64 << 20;

/// How long a connection that has waited for memory may reuse it for further requests.
pub(crate) const TURN: Duration = Duration::from_millis(10);

/// The memory that each connection may use without permits, so that small commands never wait.
pub(crate) const ALLOWANCE_BYTES: usize = 32 << 10;

/// The size of a read from a client's socket, unless the parser is waiting for a longer argument.
pub(crate) const READ_BYTES: usize = ALLOWANCE_BYTES / 2;

/// The pipelining window: how far a connection may execute ahead of the oldest reply that has not
/// been sent to its client, in bytes and in operations.
pub(crate) const WINDOW_BYTES: usize = 1 << 20;
pub(crate) const WINDOW_OPERATIONS: usize = 1_000;

/// How long work may run before it yields to other tasks.
pub(crate) const TIME_SLICE: Duration = Duration::from_millis(2);

/// How long a client may be idle, neither reading nor sending, before it is disconnected.
///
/// This limit applies only while the client holds memory that other clients are waiting for, or
/// while its buffered requests have reached [`MESSAGE_BYTES_MAX`].
pub(crate) const CLIENT_IDLE_MAX: Duration = Duration::from_secs(5);

/// How long a slow client may keep other clients waiting for memory at a stretch, even if it is
/// making progress.
pub(crate) const CLIENT_SLOW_MAX: Duration = Duration::from_secs(30);

/// If no node currently serves a key's slot, a command for that key waits this long for a node to
/// take over the slot. After that, a read returns a cache miss, and a write fails.
pub(crate) const SLOT_WAIT_MAX: Duration = Duration::from_secs(2);

/// Replaces [`SLOT_WAIT_MAX`] for commands that visit every slot, such as `FLUSHALL`. With the
/// default session TTL, this is long enough for a dead node's slots to be reassigned.
pub(crate) const KEYSPACE_WAIT_MAX: Duration = Duration::from_secs(5);
