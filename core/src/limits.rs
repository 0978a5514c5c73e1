//! All built-in limits. Compile-time assertions at the end of the file check that they are
//! consistent with each other.
//!
//! A request that would exceed a limit is rejected with an error that identifies the limit. Some
//! limits instead truncate a list, discard the oldest data, or defer work to the next log entry. No
//! limit causes a panic.
//!
//! `docs/reference/limits.md` is generated from the doc comments and the `Section:` comments.

// Section: Name lengths and value sizes

/// Maximum length of a lock name, in bytes of UTF-8.
pub const LOCK_NAME_BYTES_MAX: usize = 512;
/// Maximum length of an `Idempotency-Key`, in bytes of visible ASCII.
pub const REQUEST_KEY_BYTES_MAX: usize = 64;
/// Maximum length of a session's owner label, in bytes.
pub const OWNER_BYTES_MAX: usize = 128;
/// Maximum size of a lease value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024;
/// Maximum size of a checkpoint, in bytes of UTF-8.
pub const CHECKPOINT_BYTES_MAX: usize = 4096;
/// Maximum size of a collection that a Redis client stores in a key, in bytes. A string is limited
/// to 8 KiB.
pub const KEY_VALUE_BYTES_MAX: usize = 128 * 1024;
/// Maximum length of an operator's reason for terminating a session or for revoking or breaking a
/// lock, in bytes.
pub const REASON_BYTES_MAX: usize = 512;
/// Maximum size of a request body, in bytes.
pub const BODY_BYTES_MAX: usize = 1024 * 1024;

// Section: TTLs, wait times and other durations

/// Minimum TTL of a session: 500 ms.
pub const TTL_MS_MIN: u64 = 500;
/// Maximum TTL of a session: 30 days.
pub const TTL_MS_MAX: u64 = 30 * 24 * 3_600_000;
/// Default TTL of a session: 10 seconds.
pub const TTL_MS_DEFAULT: u64 = 10_000;
/// Maximum expiry time of a Redis key, in milliseconds. Longer expiry times are reduced to this
/// value, about 140,000 years, which Lua and JavaScript can still use in arithmetic.
pub const KEY_TTL_MS_MAX: u64 = 1 << 52;
/// Maximum time that a request can wait for a lock (`wait_ms`): 24 hours.
pub const WAIT_MS_MAX: u64 = 24 * 3_600_000;
/// Maximum value of `max_hold_ms`: 30 days. A lease ends after its `max_hold_ms` even if its
/// session is still alive.
pub const HOLD_MS_MAX: u64 = 30 * 24 * 3_600_000;
/// Maximum period of a job that runs once per period (`once_per_ms`): 366 days.
pub const ONCE_PER_MS_MAX: u64 = 366 * 24 * 3_600_000;
/// Maximum lock delay (`lock_delay_ms`): one minute. The lock delay is the time for which a lock
/// cannot be acquired after a session loses it without releasing it.
pub const LOCK_DELAY_MS_MAX: u64 = 60_000;
/// Maximum deadline of a revocation (`deadline_ms`): 24 hours.
pub const REVOKE_MS_MAX: u64 = 24 * 3_600_000;

/// Maximum cluster time of a Raft log entry, in milliseconds since the cluster was created. No
/// cluster reaches this age, so an entry with a later time indicates a bug or an attack and has no
/// effect. The limit ensures that all deadlines fit in 64 bits.
pub const CLOCK_MS_MAX: u64 = 1 << 60;

// Section: Memory for stored state

/// Default of the `limits.stored_mib_max` setting: the maximum memory that the cluster's sessions,
/// locks, checkpoints and rings may use on each node, in MiB.
pub const STORED_MIB_DEFAULT: u64 = 512;
/// Default of an access token's `stored_mib_max` quota, in MiB.
pub const TOKEN_STORED_MIB_DEFAULT: u32 = 128;

// Section: Number of sessions, locks, holders and waiters

/// Maximum number of live sessions in a cluster.
pub const SESSIONS_MAX: usize = 1_000_000;
/// Maximum number of locks in use in a cluster. A lock is in use if it has holders or waiters, or
/// if it is delayed by a lock delay or by `once_per_ms`.
pub const LOCKS_MAX: usize = 10_000_000;
/// Maximum number of waiters in the queue of one lock.
pub const WAITERS_PER_LOCK_MAX: usize = 10_000;
/// Maximum number of concurrent holders of one lock.
pub const HOLDERS_PER_LOCK_MAX: usize = 10_000;
/// Maximum number of permits of a semaphore.
pub const PERMITS_MAX: u32 = 1_000_000;
/// Maximum number of locks that one request can acquire atomically, or of which it can acquire any
/// one.
pub const LOCKS_PER_ACQUIRE_MAX: usize = 128;
/// Maximum number of Redis keys in one operation in the Raft log. The Redis port has a lower limit
/// for each request.
pub const KEYS_PER_REQUEST_MAX: usize = 2_048;
/// Maximum combined number of leases and queued requests of one session.
pub const LEASES_PER_SESSION_MAX: usize = 1_000_000;

// Section: Retries and the idempotency window

/// Default of the `cluster.idempotency_window` setting: the number of request results that the
/// cluster retains so that a retry receives the original result.
pub const IDEMPOTENCY_WINDOW_DEFAULT: u32 = 262_144;
/// Minimum value of the `cluster.idempotency_window` setting.
pub const IDEMPOTENCY_WINDOW_MIN: u32 = 16_384;
/// Maximum value of the `cluster.idempotency_window` setting.
pub const IDEMPOTENCY_WINDOW_MAX: u32 = 16_777_216;
/// Maximum average size of the encoded results in the idempotency window, in bytes.
pub const OUTCOME_BYTES: usize = 96;
/// Maximum number of concurrent requests from one session that can wait for the same lock. These
/// requests share one position in the queue.
pub const CALLS_PER_WAIT_MAX: usize = 64;
/// Number of ended sessions for which the cluster retains the reason that they ended. Older
/// sessions are treated as if they had never existed. Half of this number is reserved for
/// sessions that were lost, had a lock broken, or were cancelled before they were opened.
pub const ENDED_SESSIONS_MAX: usize = 16_384;

// Section: Rings and ring members

/// Maximum length of a ring name, in bytes.
pub const RING_NAME_BYTES_MAX: usize = 128;
/// Maximum length of a ring member's name, in bytes.
pub const MEMBER_NAME_BYTES_MAX: usize = 128;
/// Maximum number of addresses of one ring member.
pub const ADDRESSES_PER_MEMBER_MAX: usize = 8;
/// Maximum length of a ring member's address, in bytes. The same limit applies to the purpose that
/// labels the address.
pub const ADDRESS_BYTES_MAX: usize = 256;
/// Maximum number of rings in a cluster.
pub const RINGS_MAX: usize = 64;
/// Default of an access token's `rings_max` quota.
pub const TOKEN_RINGS_DEFAULT: u32 = 16;
/// Maximum number of members in one ring.
pub const MEMBERS_PER_RING_MAX: usize = 256;
/// Maximum weight of a ring member.
pub const WEIGHT_MAX: u16 = 16;
/// Number of slots that a ring member hands off in one batch during rebalancing.
pub const SLOTS_PER_BATCH: usize = 128;
/// How long a ring waits for a member to take, confirm or release slots before marking the member
/// as stalled, in milliseconds.
pub const STALLED_MS: u64 = 10_000;
/// How long a ring reserves the slots of its members if all members are lost at the same time, in
/// milliseconds.
pub const LOST_RING_MS: u64 = 3_600_000;
/// After all members of a ring were lost and the first of them has rejoined: how long the other
/// members have to rejoin and recover their slots, in milliseconds.
pub const RETURN_MS: u64 = 10_000;

// Section: Starting values of fencing tokens, revisions and epochs

/// Rate at which the starting value of a new cluster's fencing tokens, revisions and ring epochs
/// grows with the clock. The starting value is `rate × seconds`, where `seconds` is the time from
/// [`NUMBERS_SINCE_S`] to the creation of the cluster. A new cluster therefore starts above any
/// earlier cluster whose counters grew more slowly than this rate on average, so a database that
/// has stored an old fencing token accepts the new tokens. A cluster that is restored from a backup
/// chooses its starting value in the same way.
pub const NUMBERS_PER_SECOND: u64 = 1 << 17;
/// Reference time for the starting values: the start of 2025, as a Unix timestamp in seconds.
pub const NUMBERS_SINCE_S: u64 = 1_735_689_600;
/// Minimum amount by which a restore advances a counter (the fencing token, the revision or a ring
/// epoch) that has already reached the starting value derived from the clock. This is a safeguard,
/// because a restore chooses a time after the data. The counter then continues from `last +
/// offset + (start mod offset)`, where `last` is the counter's value in the backup, `offset` is
/// this constant, and `start` is the starting value derived from the clock. The last term makes two
/// restores of the same backup produce different values.
pub const NUMBERS_SKIPPED_BY_RESTORE: u64 = 1 << 36;

// Section: Batch sizes

/// Maximum number of sessions in one `POST /v1/sessions/renew` request.
pub const SESSIONS_PER_REQUEST_MAX: usize = 8_192;
/// Maximum number of requests in one `POST /v1/batch` request.
pub const REQUESTS_PER_BATCH_MAX: usize = 256;

// Section: Work per Raft log entry

/// Maximum number of expired sessions, leases and queued requests that one Raft log entry ends.
/// Subsequent entries end the rest, so that every entry is applied quickly. If a single session has
/// more leases and queued requests than this, the entry ends at most [`ENDED_PER_ENTRY_MAX`] of
/// them.
pub const EXPIRED_PER_ENTRY: usize = 512;
/// Maximum number of leases and queued requests of ended sessions that one Raft log entry removes
/// before executing its commands. The entry can remove the same number again while executing its
/// commands. Subsequent entries remove the rest.
pub const ENDED_PER_ENTRY_MAX: usize = 512;
/// Maximum number of waiters that are granted a lock in one Raft log entry, not counting the first
/// waiter of each lock. The limit applies once before the entry's commands are executed and once
/// while they are executed. Subsequent entries grant the lock to the remaining waiters.
pub const GRANTED_PER_ENTRY_MAX: usize = 512;

// Section: Response sizes and pagination

/// Maximum size of the list of holders in an error response, in bytes. The list always includes at
/// least one holder.
pub const HOLDERS_BYTES_MAX: usize = 1_024;
/// Maximum length of a list within a response. The limit applies to the holders and waiters of a
/// lock, the leases and queued requests of a session, the leases released by closing a session, and
/// the revoked leases in a renewal response.
pub const LISTED_MAX: usize = 100;

/// Default number of results in one page of a listing.
pub const PAGE_ROWS_DEFAULT: usize = 100;
/// Maximum number of results in one page of a listing.
pub const PAGE_ROWS_MAX: usize = 1000;

const _: () = {
    assert!(TTL_MS_MIN <= TTL_MS_DEFAULT);
    assert!(TTL_MS_DEFAULT <= TTL_MS_MAX);
    assert!(WAIT_MS_MAX <= TTL_MS_MAX);
    assert!(TTL_MS_MAX <= HOLD_MS_MAX);
    assert!(LOCKS_PER_ACQUIRE_MAX <= LEASES_PER_SESSION_MAX);
    // The locks of a request are numbered with a `u8`.
    assert!(LOCKS_PER_ACQUIRE_MAX < u8::MAX as usize);
    assert!(PAGE_ROWS_DEFAULT <= PAGE_ROWS_MAX);
    assert!(EXPIRED_PER_ENTRY <= ENDED_PER_ENTRY_MAX);
    assert!(IDEMPOTENCY_WINDOW_MIN <= IDEMPOTENCY_WINDOW_DEFAULT);
    assert!(IDEMPOTENCY_WINDOW_DEFAULT <= IDEMPOTENCY_WINDOW_MAX);
    // Ring members are numbered with a `u16`, and `u16::MAX` is reserved for "no member".
    assert!(MEMBERS_PER_RING_MAX < u16::MAX as usize);
    // JavaScript and Lua represent integers exactly only up to 2^53. The starting values of fencing
    // tokens, revisions and epochs remain below that for two thousand years.
    assert!(NUMBERS_PER_SECOND * 2_000 * 365 * 24 * 3_600 < 1 << 53);
};
