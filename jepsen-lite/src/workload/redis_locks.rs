//! The `redis` workload, in which clients use locks the way Redis lock libraries do.
//!
//! A client acquires a lock with `SET key value NX PX ttl`, where the lock value is unique to this
//! attempt. It releases the lock with a script that deletes the key only if the key still has that
//! value.
//!
//! The history records the lock value in place of the session ID. In the cluster, each Redis lock
//! has a dedicated session that starts with the grant, so the acquire request is recorded without a
//! session.

use std::time::Duration;

use rand::RngExt;

use crate::client::{Client, Reply, Resp, draft};
use crate::history::{Event, Kind};
use crate::options::TOKEN;

/// The percentage of leases that are released only after their TTL has expired.
const LATE_RELEASE_PERCENT: u32 = 5;
/// A script that returns a lock's fencing token if the key still has the given lock value. The
/// `fence` command is a lockring extension.
const READ_FENCE_SCRIPT: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then \
                     return redis.call('fence', KEYS[1]) end return false";
/// A script that releases a lock if the key still has the given lock value.
const RELEASE_SCRIPT: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then \
                       return redis.call('del', KEYS[1]) else return 0 end";

pub(super) async fn run(mut client: Client) {
    let mut attempt = 0;
    while client.is_running() {
        let node_index = client.rng.random_range(0..client.spec.redis.len());
        let Ok(mut connection) = connect(&client.spec.redis[node_index]).await else {
            client.think().await;
            continue;
        };
        while client.is_running() {
            attempt += 1;
            let lock_value = format!("{}-{attempt}", client.number);
            let is_usable =
                acquire_and_release(&mut client, &mut connection, node_index, &lock_value).await;
            if !is_usable {
                break;
            }
            client.think().await;
        }
        client.think().await;
    }
}

async fn connect(address: &str) -> anyhow::Result<Resp> {
    let mut connection = Resp::connect(address).await?;
    connection.request(&["AUTH", TOKEN]).await?;
    Ok(connection)
}

/// Acquires a lock, holds it for a while, and releases it. Returns whether the connection can still
/// be used, which is not the case after a call with an unknown outcome.
async fn acquire_and_release(
    client: &mut Client,
    connection: &mut Resp,
    node_index: usize,
    lock_value: &str,
) -> bool {
    let key = client.random_key();
    let ttl_ms = client.spec.ttl_ms;
    let acquire = Event {
        ttl_ms: Some(ttl_ms),
        node: u64::try_from(node_index + 1).ok(),
        ..draft("acquire", &key, None)
    };
    client.invoke(&acquire);

    let ttl_argument = ttl_ms.to_string();
    let set = ["SET", &key, lock_value, "NX", "PX", &ttl_argument];
    // The reply to `SET` contains no fencing token, so a second command reads it. The history
    // records both commands as one `acquire` call. In `EVAL`, the argument `1` is the number of
    // keys.
    let fence_reply = match connection.request(&set).await {
        Ok(Reply::Text(_)) => {
            connection
                .request(&["EVAL", READ_FENCE_SCRIPT, "1", &key, lock_value])
                .await
        }
        Ok(Reply::Nil) => {
            let error = Some("held".to_owned());
            client.complete(Kind::Fail, Event { error, ..acquire });
            return true;
        }
        other => other,
    };

    let (fence, error) = match fence_reply {
        Ok(Reply::Text(fence)) => (fence.parse::<u64>().ok(), None),
        Ok(Reply::Nil) => (None, Some("lost before its fence was read".to_owned())),
        Ok(Reply::Error(error)) => (None, Some(error)),
        Err(error) => (None, Some(format!("{error:#}"))),
    };
    // The lock may have been granted, so the outcome is unknown.
    if fence.is_none() {
        client.complete(Kind::Info, Event { error, ..acquire });
        return false;
    }

    let lease = Event {
        session: Some(lock_value.to_owned()),
        fence,
        ..acquire
    };
    client.complete(Kind::Ok, lease.clone());

    client.think().await;
    if client.percent_chance(LATE_RELEASE_PERCENT) {
        // Imitate a paused holder by releasing the lock after the TTL has expired.
        client
            .sleep(Duration::from_millis(ttl_ms + ttl_ms / 4))
            .await;
    }

    let release = Event {
        f: "release".to_owned(),
        ttl_ms: None,
        ..lease
    };
    client.invoke(&release);

    let (kind, error) = match connection
        .request(&["EVAL", RELEASE_SCRIPT, "1", &key, lock_value])
        .await
    {
        Ok(Reply::Text(count)) if count == "1" => (Kind::Ok, None),
        // The client no longer held the lock. Record the equivalent error code of the HTTP API.
        Ok(Reply::Text(_) | Reply::Nil) => (Kind::Fail, Some("fence_stale".to_owned())),
        Ok(Reply::Error(error)) => (Kind::Info, Some(error)),
        Err(error) => (Kind::Info, Some(format!("{error:#}"))),
    };
    client.complete(kind, Event { error, ..release });
    kind != Kind::Info
}
