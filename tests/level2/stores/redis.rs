//! Fences in Redis, with a script.

use lockring_client::Fence;
use lockring_client::fence::Stale;
use lockring_client::fence::redis::{Error, execute};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, cmd};

use super::paused_holder::{
    self, Account, NOTHING_LOST, Outcome, UPDATE_LOST, Writes, account_of_holder,
};
use crate::support::installed::Server;

/// The key of the total.
const KEY: &str = "{account}";
/// The key of the highest fence.
const FENCE_KEY: &str = "{account}:fence";

async fn connect(port: &str) -> MultiplexedConnection {
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}/")).unwrap();
    // By default, a request fails after 500 ms, which is too short for a busy machine.
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let connected = client.get_multiplexed_async_connection_with_config(&config);
    connected.await.unwrap()
}

async fn server() -> (Server, MultiplexedConnection) {
    let server = Server::redis().await;
    let connection = connect(&server.port.to_string()).await;
    (server, connection)
}

fn command(arguments: &[&str]) -> Cmd {
    let mut command = cmd(arguments[0]);
    command.arg(&arguments[1..]);
    command
}

/// Runs a command with a fence.
async fn run<T: redis::FromRedisValue>(
    server: &mut MultiplexedConnection,
    fence: u64,
    arguments: &[&str],
) -> Result<T, Error> {
    let fence = Fence::claimed(fence);
    execute(server, FENCE_KEY, fence, &[KEY], &command(arguments)).await
}

fn stale(error: Error) -> Stale {
    match error {
        Error::Stale(stale) => stale,
        error => panic!("{error}"),
    }
}

/// An account in Redis, whose fence is checked by the script.
struct ByScript(MultiplexedConnection);

impl Account for ByScript {
    async fn total(&mut self) -> i64 {
        let total: Option<i64> = command(&["GET", KEY])
            .query_async(&mut self.0)
            .await
            .unwrap();
        total.unwrap_or(0)
    }

    async fn write(&mut self, total: i64) {
        let set = command(&["SET", KEY, &total.to_string()]);
        set.exec_async(&mut self.0).await.unwrap();
    }

    async fn write_under(&mut self, fence: Fence, total: i64) -> Result<(), Stale> {
        let set = ["SET", KEY, &total.to_string()];
        run(&mut self.0, fence.number(), &set).await.map_err(stale)
    }
}

/// Runs a test, or the paused holder if this process is the holder; see `paused_holder.rs`.
async fn run_test(test: &str, writes: Writes) -> Option<Outcome> {
    if let Some(port) = account_of_holder() {
        paused_holder::hold(&mut ByScript(connect(&port).await), writes).await;
        return None;
    }
    let (server, connection) = server().await;
    let test = format!("stores::redis::{test}");
    let port = server.port.to_string();
    Some(paused_holder::run(&test, &port, &mut ByScript(connection), writes).await)
}

#[tokio::test]
async fn script_rejects_a_paused_holder() {
    if let Some(outcome) = run_test("script_rejects_a_paused_holder", Writes::Fenced).await {
        assert_eq!(outcome, NOTHING_LOST);
    }
}

#[tokio::test]
async fn update_is_lost_without_a_fence() {
    if let Some(outcome) = run_test("update_is_lost_without_a_fence", Writes::Plain).await {
        assert_eq!(outcome, UPDATE_LOST);
    }
}

#[tokio::test]
async fn script_is_loaded_again_after_a_flush() {
    let (_server, mut server) = server().await;
    for fence in [1, 2] {
        run::<()>(&mut server, fence, &["SET", KEY, "x"])
            .await
            .unwrap();
        command(&["SCRIPT", "FLUSH"])
            .exec_async(&mut server)
            .await
            .unwrap();
    }
    let refused = run::<()>(&mut server, 1, &["SET", KEY, "y"])
        .await
        .unwrap_err();
    assert_eq!(stale(refused).least, Fence::claimed(2));
    let kept: String = command(&["GET", KEY])
        .query_async(&mut server)
        .await
        .unwrap();
    assert_eq!(kept, "x");
}

#[tokio::test]
async fn large_fences_are_compared_exactly() {
    let (_server, mut server) = server().await;
    // As text, 10 comes before 9. As numbers of Lua, 2^53 and 2^53 + 1 are equal.
    let ascending = [9, 10, 99, 1 << 53, (1 << 53) + 1, u64::MAX];
    for pair in ascending.windows(2) {
        run::<i64>(&mut server, pair[1], &["INCR", KEY])
            .await
            .unwrap();
        let refused = run::<i64>(&mut server, pair[0], &["INCR", KEY])
            .await
            .unwrap_err();
        assert_eq!(stale(refused).least.number(), pair[1]);
    }
    let count: i64 = run(&mut server, u64::MAX, &["INCR", KEY]).await.unwrap();
    assert_eq!(count, 6, "the fence of the fifth call is accepted again");
}

#[tokio::test]
async fn replies_and_errors_are_returned_unchanged() {
    let (_server, mut server) = server().await;
    let none: Option<String> = run(&mut server, 3, &["GET", KEY]).await.unwrap();
    assert_eq!(none, None);
    run::<()>(&mut server, 3, &["RPUSH", KEY, "a", "", "c"])
        .await
        .unwrap();
    let all: Vec<String> = run(&mut server, 3, &["LRANGE", KEY, "0", "-1"])
        .await
        .unwrap();
    assert_eq!(all, ["a", "", "c"]);
    // The error of a failed command is returned, and its fence is stored all the same.
    let failed = run::<()>(&mut server, 4, &["INCR", KEY]).await.unwrap_err();
    assert!(matches!(failed, Error::Redis(_)), "{failed}");
    let refused = run::<()>(&mut server, 3, &["DEL", KEY]).await.unwrap_err();
    assert_eq!(stale(refused).least, Fence::claimed(4));
}
