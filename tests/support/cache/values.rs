//! Values that a test writes to the cache to check that the cache retains them.

use std::time::{Duration, Instant};

use jepsen_lite::Cluster;
use redis::aio::MultiplexedConnection;
use redis::{AsyncCommands, RedisResult};
use tokio::time::sleep;

use super::{Setup, TIMEOUT, connect};

/// The number of values. They are written once, and read back at the end of a test.
pub(crate) const VALUES: usize = 12_000;

pub(crate) fn key(nth: usize) -> String {
    format!("value:{nth}")
}

pub(crate) async fn write_all(connection: &mut MultiplexedConnection) {
    for nth in (0..VALUES).step_by(500) {
        let mut pipeline = redis::pipe();
        for nth in nth..nth + 500 {
            pipeline.set(key(nth), nth).ignore();
        }
        // On a loaded host, a write can time out.
        while let Err(error) = pipeline.exec_async(connection).await {
            println!("{error}");
        }
    }
}

/// Reads all values, and returns how many were found.
pub(crate) async fn read_all(connection: &mut MultiplexedConnection) -> usize {
    let keys: Vec<_> = (0..VALUES).map(key).collect();
    let values: Vec<Option<usize>> = connection.mget(&keys).await.unwrap();
    let found = values.iter().enumerate().filter_map(|(nth, value)| {
        let value = (*value)?;
        assert_eq!(value, nth);
        Some(value)
    });
    found.count()
}

/// Checks that the cached values survive an outage of the lock cluster. During the outage, the
/// cache nodes lose their sessions, or cannot renew them before the TTL expires.
pub(crate) async fn outlast_a_silent_cluster(cluster: Cluster, members: &[&str]) {
    let mut setup = Setup::on(cluster);
    let nodes = setup.start(members, &["--ttl", "5s"]).await;
    let mut connection = connect(&nodes[0].address).await.unwrap();
    write_all(&mut connection).await;
    for id in setup.cluster.ids() {
        setup.cluster.pause(id).unwrap();
    }
    sleep(Duration::from_secs(8)).await;
    let asked = Instant::now();
    let read: Option<String> = connection.get("value:1").await.unwrap();
    assert_eq!(read, None);
    let written: RedisResult<()> = connection.set("value:1", 7).await;
    assert!(written.unwrap_err().to_string().contains("is unavailable"));
    println!("a miss and a refusal took {:?}", asked.elapsed());

    for id in setup.cluster.ids() {
        setup.cluster.resume(id).unwrap();
    }
    let begun = Instant::now();
    loop {
        let left = read_all(&mut connection).await;
        if left == VALUES {
            println!("the values were there after {:?}", begun.elapsed());
            break;
        }
        assert!(begun.elapsed() < TIMEOUT, "only {left} values are left");
        // Reading all values is expensive in a debug build.
        sleep(Duration::from_secs(1)).await;
    }
}
