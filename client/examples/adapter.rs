//! Runs the commands that `tests/scenarios/run.py` writes to standard input.

use std::collections::HashMap;
use std::io::{self, BufRead, Write};
use std::ops::Deref;
use std::time::{Duration, Instant};

use lockring_client::{Client, Error, Leadership, LockGuard, Mode};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::task::JoinSet;

#[derive(Deserialize)]
struct Command {
    id: u64,
    #[serde(rename = "do")]
    action: String,
    /// The id of the command that has acquired the lock. `None` if this one acquires it.
    of: Option<u64>,
    #[serde(default)]
    name: String,
    ttl_ms: Option<u64>,
    wait_ms: Option<u64>,
    #[serde(default)]
    shared: bool,
    permits: Option<(u32, u32)>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("LOCKRING_ENDPOINTS")?;
    let client = Client::new(endpoints.split(','))?;
    let mut locks = HashMap::new();
    let mut tasks = JoinSet::new();
    // This blocks only the main thread. The tasks run in others.
    for line in io::stdin().lock().lines() {
        let command: Command = serde_json::from_str(&line?)?;
        if command.action == "worker" {
            let client = client.clone();
            std::thread::spawn(move || answer(command.id, result(work(&client, &command))));
            continue;
        }
        let Some(of) = command.of else {
            let (sender, commands) = mpsc::unbounded_channel();
            locks.insert(command.id, sender);
            tasks.spawn(run(client.clone(), command, commands));
            continue;
        };
        if let Err(unused) = locks[&of].send(command) {
            answer(unused.0.id, json!({ "error": "there is no such lock" }));
        }
    }
    drop(locks);
    tasks.join_all().await;
    client.settled().await;
    Ok(())
}

/// Acquires and releases a lock in a runtime of its own, which then ends.
#[tokio::main(flavor = "current_thread")]
async fn work(client: &Client, command: &Command) -> Result<(), Error> {
    Held::acquire(client, command).await?.release().await
}

fn result(result: Result<(), Error>) -> Value {
    match result {
        Ok(()) => json!({}),
        Err(error) => json!({ "error": error.to_string() }),
    }
}

fn answer(id: u64, mut answer: Value) {
    answer["id"] = id.into();
    write(&answer);
}

fn write(line: &Value) {
    writeln!(io::stdout(), "{line}").expect("the tests read all answers");
}

/// Acquires a lock, and runs the commands for it until it is released.
async fn run(client: Client, acquire: Command, mut commands: UnboundedReceiver<Command>) {
    let id = acquire.id;
    let acquired = tokio::select! {
        acquired = Held::acquire(&client, &acquire) => acquired,
        // Until the lock is acquired, the only command is `cancel`.
        cancel = commands.recv() => {
            if let Some(cancel) = cancel {
                answer(cancel.id, json!({}));
            }
            return answer(id, json!({ "cancelled": true }));
        }
    };
    let lock = match acquired {
        Ok(lock) => lock,
        Err(error) if error.is_held() => return answer(id, json!({ "held": true })),
        Err(error) => return answer(id, json!({ "error": error.to_string() })),
    };
    answer(id, json!({ "fence": lock.fence() }));
    let mut is_lost = false;
    loop {
        let command = tokio::select! {
            cause = lock.lost(), if !is_lost => {
                is_lost = true;
                write(&json!({ "lost": id, "why": cause.to_string() }));
                continue;
            }
            command = commands.recv() => command,
        };
        let Some(command) = command else { return };
        match &*command.action {
            "state" => answer(command.id, json!({ "valid": lock.is_valid() })),
            "drop" => return answer(command.id, json!({})),
            "release" => return answer(command.id, result(lock.release().await)),
            // It is too late to cancel the wait.
            _ => answer(command.id, json!({})),
        }
    }
}

enum Held {
    Lock(LockGuard),
    Leadership(Leadership),
}

impl Deref for Held {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        match self {
            Self::Lock(guard) => guard,
            Self::Leadership(leadership) => leadership,
        }
    }
}

impl Held {
    /// Acquires a lock with a session of its own. If that is lost during the wait, opens another.
    async fn acquire(client: &Client, command: &Command) -> Result<Self, Error> {
        let mode = match command.permits {
            Some((permits, of)) => Mode::Permits { permits, of },
            None if command.shared => Mode::Shared,
            None => Mode::Exclusive,
        };
        let ttl = Duration::from_millis(command.ttl_ms.unwrap_or(10_000));
        let wait = command.wait_ms.map_or(Duration::MAX, Duration::from_millis);
        let started = Instant::now();
        loop {
            let left = wait.saturating_sub(started.elapsed());
            let attempt = async {
                let session = client.session().ttl(ttl).open().await?;
                if command.action == "campaign" {
                    let campaign = session.election(&command.name).campaign_for("", left).await;
                    return campaign.map(Self::Leadership);
                }
                let request = session.lock(&command.name).mode(mode);
                request.acquire_for(left).await.map(Self::Lock)
            };
            match attempt.await {
                Err(error) if error.is_temporary_with_new_session() && !left.is_zero() => {}
                acquired => return acquired,
            }
        }
    }

    async fn release(self) -> Result<(), Error> {
        match self {
            Self::Lock(guard) => guard.release().await,
            Self::Leadership(leadership) => leadership.resign().await,
        }
    }
}
