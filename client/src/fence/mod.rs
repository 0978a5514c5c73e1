//! Checking fencing tokens at the resource that a lock protects.
//!
//! # Why fencing is needed
//!
//! Suppose that a holder checks that its lease is valid, and is then paused for a minute by garbage
//! collection, the hypervisor or a laptop going to sleep. Meanwhile, the lease expires, and another
//! client acquires the lock, writes and releases the lock. The first holder then resumes and
//! overwrites the newer data. No lock service can prevent this, because the write does not pass
//! through the lock service.
//!
//! # How fencing works
//!
//! Each grant has a *fencing token* (`fence` in the API), a number that is higher than that of
//! every earlier grant in the cluster. The holder sends the token with each write. The resource
//! stores the highest token that it has seen, and rejects lower tokens. It must compare the token,
//! store the token and perform the write *atomically*. A separate check would be subject to the
//! same race.
//!
//! **For a read-modify-write,** store your token at the resource before you read. Otherwise, a
//! delayed write from an earlier holder could be accepted after your read, and you would overwrite
//! it.
//!
//! | Resource | Use | Source of atomicity |
//! |---|---|---|
//! | PostgreSQL, MariaDB, MySQL | `docs/guides/sql/*.sql` | A trigger and a row lock |
//! | Other SQL | `UPDATE … SET total = $1, fence = $2 WHERE … AND fence <= $2` | One statement |
//! | Redis keys | [`redis`] | One script |
//!
//! If the resource is a service, the service checks its callers' tokens against its own database in
//! the same way. Keeping the highest token in memory is not enough: after a restart, or on another
//! replica, the service would accept a stale token.
//!
//! If the `UPDATE` statement in the table affects no rows, the token is stale. The Redis script is
//! a public constant, so you can use it with other drivers and languages. The `redis` feature only
//! adds functions that run the script.
//!
//! # Limitations
//!
//! - Protect each resource with only one lock. If two locks share a resource, the resource can
//!   reject a holder whose lease is valid, because the other lock has a higher token.
//! - An equal token is accepted, so that a holder can write more than once. Tasks that share a
//!   guard are therefore not protected from each other.
//! - Clusters that run side by side issue unrelated tokens. Use only one cluster for each resource.
//! - Each holder of a shared lock or a semaphore has a different token, so only the latest holder
//!   would be able to write. Let these holders only read, or protect their writes with an exclusive
//!   lock. The exception is a resource pool, in which the holder of one permit can write to the
//!   resource that its [index](crate::LockGuard::index) selects.

pub mod redis;

use lockring_core::Fence;

/// The error for a fencing token that is lower than the resource accepts. Usually, the resource has
/// seen a higher token, which means that the caller's lease has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("fencing token {fence} is stale; the resource requires at least {least}")]
#[non_exhaustive]
pub struct Stale {
    /// The fencing token of the rejected write.
    pub fence: Fence,
    /// The lowest fencing token that the resource accepts.
    pub least: Fence,
}
