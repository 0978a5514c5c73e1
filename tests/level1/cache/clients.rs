//! Commands and transactions of an unmodified Redis client.

use redis::AsyncTypedCommands;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::cache::{CacheNode, Setup, connect, snapshot};
use crate::support::{follower_url, three_nodes};

#[tokio::test]
async fn redis_rs_works_with_cache_nodes_that_use_a_follower() {
    let setup = Setup::on(three_nodes().await);
    let options = ["--endpoints", &follower_url(&setup.cluster).await];
    let nodes = setup.start(&["a", "b", "c"], &options).await;
    let mut one = connect(&nodes[0].address).await.unwrap();
    let mut other = connect(&nodes[1].address).await.unwrap();
    let keys: Vec<_> = (0..200).map(|n| format!("rs:{n}")).collect();
    for (n, key) in keys.iter().enumerate() {
        one.set_ex(key, n, 3_600).await.unwrap();
    }
    let values = other.mget(&keys).await.unwrap();
    assert!(values.into_iter().eq((0..200).map(|n| Some(n.to_string()))));
    let mut transaction = redis::pipe();
    transaction.atomic().incr("n", 5).get("n");
    let replies: (usize, String) = transaction.query_async(&mut other).await.unwrap();
    assert_eq!(replies, (5, "5".to_owned()));
    assert_eq!(one.del(&keys).await.unwrap(), 200);
}

#[tokio::test]
async fn hello_does_not_change_earlier_replies_of_its_pipeline() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a"], &[]).await;
    let mut stream = TcpStream::connect(&nodes[0].address).await.unwrap();
    stream.write_all(b"GET a\r\nHELLO 3\r\n").await.unwrap();
    let mut replies = [0; 6];
    stream.read_exact(&mut replies).await.unwrap();
    assert_eq!(&replies, b"$-1\r\n%");
}

/// Regression test: the old value remained after the write failed. Rails ignores the error, so it
/// kept serving that value.
#[tokio::test]
async fn write_that_is_too_large_removes_the_old_value() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a"], &[]).await;
    let mut client = connect(&nodes[0].address).await.unwrap();

    // The second length exceeds the size limit for a whole request.
    for length in [8 << 20, 70 << 20] {
        let value = vec![0_u8; length];
        client.set("k", "old").await.unwrap();
        assert_eq!(client.set_nx("k", &value).await, Ok(false));
        assert_eq!(client.exists("k").await, Ok(true));

        let error = client.set("k", &value).await.unwrap_err();
        assert!(error.to_string().contains("too large"), "{error}");
        assert_eq!(client.get("k").await, Ok(None));
    }
}

/// Regression test: phpredis turns an error with the code `ERR` into `false`, so Laravel's rate
/// limiter allowed every attempt.
#[tokio::test]
async fn unknown_command_has_an_error_code_of_its_own() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a"], &[]).await;
    let mut client = connect(&nodes[0].address).await.unwrap();
    for words in [["EVAL", "return 1"], ["CLIENT", "LIST"], ["CONFIG", "SET"]] {
        let mut request = redis::Cmd::new();
        let error = request
            .arg(&words)
            .exec_async(&mut client)
            .await
            .unwrap_err();
        assert_eq!(error.code(), Some("UNSUPPORTED"), "{error}");
        assert!(error.to_string().contains("unknown command"), "{error}");
    }
    let select = redis::cmd("SELECT").arg(1).exec_async(&mut client).await;
    assert_eq!(select.unwrap_err().code(), Some("UNSUPPORTED"));
}

/// Regression test: the node received the request, but did not reply until another request arrived.
#[tokio::test]
async fn request_that_arrives_during_a_long_reply_is_answered() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a"], &[]).await;
    let mut client = connect(&nodes[0].address).await.unwrap();
    client.set("k", vec![0_u8; 4 << 20]).await.unwrap();

    let mut stream = TcpStream::connect(&nodes[0].address).await.unwrap();
    stream.write_all(b"MGET k k k k k k k k\r\n").await.unwrap();
    stream.read_u8().await.unwrap();
    stream.write_all(b"PING\r\n").await.unwrap();
    stream.shutdown().await.unwrap();
    // The node reads the `PING` from `stream` before it replies to this command.
    client.exists("k").await.unwrap();

    let mut replies = Vec::new();
    stream.read_to_end(&mut replies).await.unwrap();
    assert!(replies.ends_with(b"+PONG\r\n"));
}

/// Writes the same value to many keys in transactions, in the middle of a long pipeline, while
/// another client reads two keys that belong to the same node.
#[tokio::test]
async fn transaction_is_atomic_at_each_node() {
    let setup = Setup::new().await;
    let nodes = setup.start(&["a", "b", "c"], &[]).await;
    let ring = snapshot(&setup.cluster).await;

    let keys: Vec<_> = (0..3000).map(|n| format!("all:{n}")).collect();
    let at = |member: &str| {
        let is_there = |key: &&String| ring.locate(key.as_bytes()).unwrap().as_str() == member;
        let mut there = keys.iter().filter(is_there);
        [there.next().unwrap(), there.next_back().unwrap()]
    };

    let mut writer = connect(&nodes[0].address).await.unwrap();
    let write = async {
        for value in 0..10 {
            let mut pipeline = redis::pipe();
            for n in 0..700 {
                pipeline.get(format!("other:{n}")).ignore();
            }
            pipeline.cmd("MULTI").ignore();
            for key in &keys {
                pipeline.set(key, value).ignore();
            }
            pipeline.cmd("EXEC").ignore();
            pipeline.exec_async(&mut writer).await.unwrap();
        }
    };

    let mut reader = connect(&nodes[2].address).await.unwrap();
    let read = async {
        for (nth, CacheNode { member, .. }) in nodes.iter().cycle().enumerate() {
            // Outside a transaction, a write can run between the two reads of one `MGET`.
            let mut transaction = redis::pipe();
            transaction.atomic().mget(&at(member));
            let (values,): (Vec<Option<String>>,) =
                transaction.query_async(&mut reader).await.unwrap();
            assert_eq!(values[0], values[1], "{member}, read {nth}");
        }
    };

    tokio::select! {
        () = write => {}
        () = read => {}
    }
}
