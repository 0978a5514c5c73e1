//! What long requests cost a cache node.

use lockring_load::cpu_seconds;
use redis::AsyncCommands;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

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

/// Regression test: each connection could take 64 MiB.
#[tokio::test]
async fn large_replies_and_transactions_of_all_clients_share_a_limit() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a"], &[]).await;
    let mut client = connect(&nodes[0].address).await.unwrap();
    let value = vec![0_u8; 7 << 20];
    let () = client.set("k", &value).await.unwrap();
    for nth in 0..4_500 {
        let long_key = format!("{nth}{}", "k".repeat(16_000));
        let () = client.set(long_key, "").await.unwrap();
    }

    let mut unread = Vec::new();
    for expected in *b"**-" {
        let mut stream = TcpStream::connect(&nodes[0].address).await.unwrap();
        stream
            .write_all(b"MGET k k k k k k k k k\r\n")
            .await
            .unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), expected);
        unread.push(stream);
    }

    // "Too large" would mean that the node has collected another 64 MiB first.
    let error = client.keys::<_, ()>("*").await.unwrap_err();
    assert!(error.to_string().contains("too many"), "{error}");

    let mut transaction = redis::pipe();
    transaction.atomic().set("other", &value);
    transaction.exec_async(&mut client).await.unwrap_err();
    assert!(client.get("k").await == Ok(value));
}

/// Regression test: replies piled up behind a key of the dead node, which then was "too large".
#[tokio::test]
async fn long_pipeline_gets_the_values_of_the_live_node() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a", "b"], &[]).await;
    let mut client = connect(&nodes[0].address).await.unwrap();
    nodes[1].signal(Signal::KILL);

    let mut pipeline = redis::pipe();
    let mut expected = Vec::new();
    for key in 0..60 {
        let stored = client.set::<_, _, ()>(key, vec![0_u8; 4 << 20]).await;
        expected.push(stored.is_ok());
        pipeline.get(key);
    }

    let values: Vec<Option<Vec<u8>>> = pipeline.query_async(&mut client).await.unwrap();
    assert!(values.iter().map(Option::is_some).eq(expected));
}
