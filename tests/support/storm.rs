//! Ten thousand leases that expire together.

use std::time::Duration;

use lockring_client::wire::{AcquireAll, ErrorCode, OpenSession, Want, Wants};
use lockring_client::{Client, Error, LockName, Mode};

const SESSIONS: usize = 100;
const LOCKS_PER_SESSION: usize = 100;
const ATTEMPTS: usize = 10;
pub(crate) const TTL: Duration = Duration::from_secs(10);

pub(crate) async fn hold_all(client: &Client) {
    let holders = (0..SESSIONS).map(|nth| hold(client, nth));
    futures_util::future::join_all(holders).await;
}

/// Opens a session and acquires locks. The session is never renewed, so the leases expire.
async fn hold(client: &Client, nth: usize) {
    for _ in 0..ATTEMPTS {
        let Err(error) = try_hold(client, nth).await else {
            return;
        };
        match error.code() {
            // On a loaded host, the leases can expire before the response arrives. They were
            // granted, so they count.
            Some(ErrorCode::LeaseEnded) => return,
            // The session can also expire before the locks are granted.
            Some(ErrorCode::SessionGone) => {}
            _ => panic!("{error}"),
        }
    }
    panic!("{ATTEMPTS} sessions in a row expired before their locks were granted");
}

async fn try_hold(client: &Client, nth: usize) -> Result<(), Error> {
    let open = OpenSession {
        ttl_ms: Some(u64::try_from(TTL.as_millis()).unwrap()),
        ..OpenSession::default()
    };
    let session = client.open_session(&open).await?.session;
    let wants = (0..LOCKS_PER_SESSION).map(|lock| Want {
        lock: LockName::parse(&format!("storm/{nth}/{lock}")).unwrap(),
        mode: Mode::Exclusive,
    });
    let all = AcquireAll {
        session,
        locks: Wants::parse(wants.collect()).unwrap(),
        max_hold_ms: None,
        open: None,
    };
    client.acquire_locks(&all).await?;
    Ok(())
}
