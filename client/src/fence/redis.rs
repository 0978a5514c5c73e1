//! Redis: one script compares and stores the fence, and runs a command.
//!
//! Redis runs nothing else during a script. The highest fence is stored in a key of its own. In a
//! Redis Cluster, this key must be in the same slot as the data, so use the same hash tag:
//! `{invoice:7}:fence` and `{invoice:7}`.
//!
//! **Durability.** The fence is as durable as the data: a failover that loses the fence also loses
//! the write that came with it. But the key of the fence must not be evicted or expire. Set no TTL
//! for it, and use a `maxmemory-policy` of `noeviction` or `volatile-*`.
//!
//! The function `execute` needs the feature `redis`. The script is always available.

/// Runs a command, unless the fence is stale.
///
/// `KEYS[1]` is the key of the highest fence, followed by the keys of the command, which Redis
/// Cluster needs. `ARGV[1]` is the fence, followed by the command and its arguments.
///
/// Returns `{1, reply}`, or `{0, highest}` if the fence is stale and nothing has changed. The fence
/// is stored even if the command fails. Fences are compared as strings, because Lua numbers have
/// only 53 bits.
pub const SCRIPT: &str = "\
local fence, seen = ARGV[1], redis.call('GET', KEYS[1])
if seen and (#seen > #fence or (#seen == #fence and seen > fence)) then
  return {0, seen}
end
if seen ~= fence then
  redis.call('SET', KEYS[1], fence)
end
return {1, redis.call(unpack(ARGV, 2))}
";

#[cfg(feature = "redis")]
pub use calls::{Error, execute};

#[cfg(feature = "redis")]
mod calls {
    use std::sync::LazyLock;

    use lockring_core::Fence;
    use redis::aio::ConnectionLike;
    use redis::{Arg, Cmd, FromRedisValue, Script, Value};

    use super::SCRIPT;
    use crate::fence::Stale;

    static GUARDED: LazyLock<Script> = LazyLock::new(|| Script::new(SCRIPT));

    /// Why a command failed.
    #[derive(Debug, thiserror::Error)]
    #[non_exhaustive]
    pub enum Error {
        /// The resource has seen a higher fence. The command was not run.
        #[error(transparent)]
        Stale(#[from] Stale),
        /// An error of the server or the connection. The command may have been run, as with any
        /// command.
        #[error(transparent)]
        Redis(#[from] redis::RedisError),
    }

    /// Runs a command unless the fence is stale, and returns its reply. `fence_key` is the key of
    /// the highest fence. `keys` are the keys of the command, which Redis Cluster needs.
    ///
    /// ```no_run
    /// use lockring_client::fence::redis::execute;
    ///
    /// # async fn f(mut server: redis::aio::MultiplexedConnection,
    /// #            guard: lockring_client::LockGuard) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut set = redis::cmd("SET");
    /// set.arg("{invoice:7}").arg("paid");
    /// let keys = ["{invoice:7}"];
    /// execute::<()>(&mut server, "{invoice:7}:fence", guard.fence(), &keys, &set).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error`]: `Stale` if the resource has seen a higher fence.
    pub async fn execute<T: FromRedisValue>(
        server: &mut impl ConnectionLike,
        fence_key: &str,
        fence: Fence,
        keys: &[&str],
        command: &Cmd,
    ) -> Result<T, Error> {
        let mut call = GUARDED.key(fence_key);
        for key in keys {
            call.key(*key);
        }
        call.arg(fence.number());
        for argument in command.args_iter() {
            match argument {
                Arg::Simple(bytes) => call.arg(bytes),
                // A cursor. A new scan starts at 0.
                _ => call.arg(0),
            };
        }
        let (accepted, reply): (u8, Value) = call.invoke_async(server).await?;
        if accepted == 0 {
            let least = Fence::claimed(parse(reply)?);
            return Err(Stale { fence, least }.into());
        }
        parse(reply)
    }

    fn parse<T: FromRedisValue>(reply: Value) -> Result<T, Error> {
        redis::from_redis_value(reply).map_err(|error| Error::Redis(error.into()))
    }
}
