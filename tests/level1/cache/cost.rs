//! What long requests cost a cache node.

use lockring_load::cpu_seconds;
use redis::AsyncCommands;

use crate::support::cache::{Setup, connect};

/// Regression test: each yield routed and cloned all remaining keys.
#[tokio::test]
async fn long_command_costs_as_much_as_several_short_ones() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a"], &[]).await;
    let pid = nodes[0].process.id().to_string();
    let mut client = connect(&nodes[0].address).await.unwrap();
    let keys: Vec<u32> = (0..300_000).collect();

    let mut cost_of_deleting = async |at_once| {
        for keys in keys.chunks(1_000) {
            let pairs: Vec<_> = keys.iter().map(|key| (key, "")).collect();
            let () = client.mset(&pairs).await.unwrap();
        }

        let before = cpu_seconds(&pid).unwrap();
        for keys in keys.chunks(at_once) {
            assert_eq!(client.del(keys).await, Ok(keys.len()));
        }
        cpu_seconds(&pid).unwrap() - before
    };
    let short = cost_of_deleting(1_000).await;
    let long = cost_of_deleting(keys.len()).await;
    assert!(long < 3.0 * short, "{long} s against {short} s");
}
