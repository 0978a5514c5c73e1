//! `jepsen-lite host` with a database, whose records must neither miss a late write nor accuse a
//! correct program. The tests write in the place of services.

#[path = "../../tests/stores/installed.rs"]
#[allow(dead_code, reason = "the other databases are for other tests")]
mod installed;
mod program;

use std::process::{Output, Stdio};
use std::time::Duration;

use installed::Server;
use jepsen_lite::wait_for;
use program::{exits_with, lockring, tool};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio_postgres::{Client, NoTls};

const CHECK: &str = include_str!("../../docs/fences/postgresql.sql");
const PROTECT: &str = "SELECT lockring.protect('invoices', 'invoices/')";
const TIMEOUT: Duration = Duration::from_secs(60);

/// A database with two invoices.
struct Database(Server);

impl Database {
    async fn start() -> Self {
        let database = Self(Server::postgres().await);
        // PostgreSQL opens the port before it accepts connections.
        let client = wait_for("the database", TIMEOUT, async || {
            database.try_connect().await.ok()
        });
        let table = "CREATE TABLE invoices (id int PRIMARY KEY, total int, fence bigint);
            INSERT INTO invoices VALUES (7, 0, 0), (8, 0, 0)";
        client.await.unwrap().batch_execute(table).await.unwrap();
        database
    }

    fn url(&self) -> String {
        format!("postgresql://postgres@127.0.0.1:{}/postgres", self.0.port)
    }

    async fn try_connect(&self) -> Result<Client, tokio_postgres::Error> {
        let (client, connection) = tokio_postgres::connect(&self.url(), NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// A connection in a transaction that has entered the lock.
    async fn holder(&self, fence: u64) -> Client {
        let client = self.try_connect().await.unwrap();
        enter(&client, fence).await.unwrap();
        client
    }

    /// Starts `host` without a program, and waits until it records writes.
    async fn host(&self) -> Host {
        let mut tool = tool();
        tool.args(["host", "--base-port", "0", "--nemesis", "none", "--binary"]);
        // The container image sets this for a single node.
        tool.env("LOCKRING_API_LISTEN", "0.0.0.0:7420");
        tool.arg(lockring())
            .args(["--postgres", &self.url(), "--table", "invoices"]);
        let mut tool = Command::from(tool);
        tool.stdout(Stdio::piped()).kill_on_drop(true);
        let mut host = tool.spawn().unwrap();
        let mut lines = BufReader::new(host.stdout.as_mut().unwrap()).lines();
        while let Some(line) = lines.next_line().await.unwrap() {
            if line.starts_with("Press Ctrl-C") {
                return Host(host);
            }
        }
        panic!("`host` has ended");
    }

    /// What `host` adds to a database.
    async fn additions(&self) -> i64 {
        let client = self.try_connect().await.unwrap();
        let count = "SELECT (SELECT count(*) FROM pg_trigger WHERE tgname LIKE 'jepsen%')
            + (SELECT count(*) FROM pg_namespace WHERE nspname IN ('jepsen_lite', 'lockring'))";
        client.query_one(count, &[]).await.unwrap().get(0)
    }
}

struct Host(Child);

impl Host {
    async fn interrupt(self) -> Output {
        let pid = Pid::from_raw(self.0.id().unwrap().cast_signed()).unwrap();
        kill_process(pid, Signal::INT).unwrap();
        self.0.wait_with_output().await.unwrap()
    }
}

async fn enter(client: &Client, fence: u64) -> Result<(), tokio_postgres::Error> {
    let enter = format!("BEGIN; SELECT lockring.enter('invoices/7', {fence})");
    client.batch_execute(&enter).await
}

async fn run(client: &Client, sql: &str) {
    client.batch_execute(sql).await.unwrap();
}

#[tokio::test]
async fn write_after_that_of_a_later_holder_is_found() {
    let database = Database::start().await;
    let host = database.host().await;
    let paused = database.holder(33).await;
    let later = database.holder(34).await;
    run(
        &later,
        "UPDATE invoices SET total = 100 WHERE id = 7; COMMIT",
    )
    .await;
    run(
        &paused,
        "UPDATE invoices SET total = 1 WHERE id = 7; COMMIT",
    )
    .await;
    let found = "invoices/7: a write with fence 33 was accepted after one with fence 34";
    exits_with(&host.interrupt().await, 1, found);
    assert_eq!(database.additions().await, 0);
}

/// The program compares the fences itself, and one of its holders is paused after each step. Its
/// writes are reported late, but were in time.
#[tokio::test]
async fn program_with_its_own_check_is_not_accused() {
    let database = Database::start().await;
    let host = database.host().await;
    let claim = |fence| {
        format!("UPDATE invoices SET fence = {fence} WHERE id = 7 AND fence <= {fence}; COMMIT")
    };
    let write = |fence| {
        format!("UPDATE invoices SET total = total + 1 WHERE id = 7 AND fence = {fence}; COMMIT")
    };
    let paused = database.holder(33).await;
    run(&paused, &claim(33)).await;
    enter(&paused, 33).await.unwrap();
    run(&paused, &write(33)).await;
    enter(&paused, 33).await.unwrap();
    let later = database.holder(34).await;
    run(&later, &claim(34)).await;
    // Changes no row.
    run(&paused, &write(33)).await;
    enter(&later, 34).await.unwrap();
    run(&later, &write(34)).await;
    exits_with(&host.interrupt().await, 0, "accepted: 0, stopped: 1");
}

#[tokio::test]
async fn check_of_fences_stops_late_holders_or_lets_later_ones_wait() {
    let database = Database::start().await;
    let client = database.try_connect().await.unwrap();
    run(&client, CHECK).await;
    run(&client, PROTECT).await;
    let host = database.host().await;
    let write = "UPDATE invoices SET total = 1 WHERE id = 7; COMMIT";
    run(&database.holder(33).await, write).await;
    let paused = database.holder(33).await;
    let later = tokio::spawn({
        let client = database.try_connect().await.unwrap();
        async move {
            enter(&client, 34).await.unwrap();
            client
        }
    });
    let waits = "SELECT FROM pg_locks WHERE NOT granted";
    let waits = async || client.query_opt(waits, &[]).await.unwrap();
    wait_for("the later holder to wait", TIMEOUT, waits)
        .await
        .unwrap();
    run(&paused, write).await;
    run(&later.await.unwrap(), write).await;
    assert!(enter(&paused, 33).await.is_err());
    exits_with(&host.interrupt().await, 0, "accepted: 0, stopped: 2");
    // The schema with the check is still there.
    assert_eq!(database.additions().await, 1);
    run(&paused, "ROLLBACK").await;
    assert!(enter(&paused, 33).await.is_err());
}

#[tokio::test]
async fn adapter_of_a_client_can_be_the_program() {
    let database = Database::start().await;
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let url = database.url();
    let mut tool = tool();
    tool.args([
        "host",
        "--base-port",
        "0",
        "--nemesis",
        "holder",
        "--binary",
    ])
    .arg(lockring())
    .args(["--postgres", &url, "--table", "invoices", "--ttl", "2s"])
    .args(["--time", "25s", "--"])
    .args([&format!("{root}/tests/scenarios/counter.py"), &url])
    .args([
        "python3",
        "-B",
        &format!("{root}/client/python/tests/adapter.py"),
    ])
    .env("PYTHONPATH", format!("{root}/client/python/src"));
    // A run is inconclusive if no copy was paused while it had the lock.
    let mut runs = (0..4).map(|_| tool.output().unwrap());
    let ran = runs.find(|ran| ran.status.code() != Some(2)).unwrap();
    exits_with(&ran, 1, "VIOLATED");
}

#[tokio::test]
async fn runs_that_prove_nothing_are_inconclusive() {
    let database = Database::start().await;
    exits_with(
        &database.host().await.interrupt().await,
        2,
        "no transaction has entered a lock",
    );

    // A killed run leaves its triggers, and the next one removes them.
    let mut killed = database.host().await;
    killed.0.kill().await.unwrap();
    assert!(database.additions().await > 0);
    let host = database.host().await;
    let write = "UPDATE invoices SET total = 1; COMMIT";
    run(&database.holder(33).await, write).await;
    exits_with(
        &host.interrupt().await,
        2,
        "no holder has tried to write after it had lost its lock",
    );
    assert_eq!(database.additions().await, 0);

    let host = database.host().await;
    run(&database.holder(33).await, write).await;
    run(
        &database.try_connect().await.unwrap(),
        "UPDATE invoices SET total = 2",
    )
    .await;
    exits_with(
        &host.interrupt().await,
        2,
        "some transactions wrote without a lock",
    );
}

#[tokio::test]
async fn wrong_arguments_are_explained_and_leave_nothing_in_the_database() {
    let database = Database::start().await;
    let run = |url: &str, table: &str, program: &str| {
        let mut tool = tool();
        tool.args(["host", "--base-port", "0", "--binary"])
            .arg(lockring());
        tool.args(["--postgres", url, "--table", table]);
        if !program.is_empty() {
            tool.args(["--", "sh", "-c", program]);
        }
        tool.output().unwrap()
    };
    let url = database.url();
    exits_with(
        &run(&url, "invioces", ""),
        3,
        "relation \"invioces\" does not exist",
    );
    exits_with(
        &run(&url, "invoices", "exit 9"),
        3,
        "has failed (exit status: 9)",
    );
    assert_eq!(database.additions().await, 0);
    let closed = "postgresql://postgres@127.0.0.1:1/postgres";
    exits_with(
        &run(closed, "invoices", ""),
        3,
        "cannot connect to the database",
    );
}
