//! A client whose token allows only `hostile/*` takes as much as it can. Another client must still
//! get its locks, and no node may end or run out of memory.
//!
//! A debug build on a busy machine is too slow for the limits on latency, renewals and elections.
//! `jepsen-lite isolation` checks those.

use std::time::Duration;

use jepsen_lite::isolation::{Attack, Plan, measure};

#[tokio::test(flavor = "multi_thread")]
async fn hostile_client_does_not_stop_others() {
    for &attack in Attack::all() {
        let plan = Plan {
            binary: env!("CARGO_BIN_EXE_lockring").into(),
            attack,
            time: Duration::from_secs(2),
            slow_disk: false,
            workers: None,
            ttl: Duration::from_secs(600),
            // A request can fail in an election, which a busy machine alone can cause.
            election_ms: Some(3_000),
        };
        let effect = measure(&plan).await.unwrap();
        println!("{attack:?}: {effect:?}");
        assert!(effect.problems.is_empty(), "{attack:?}: {effect:?}");
    }
}
