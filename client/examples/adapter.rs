//! Runs the commands that `tests/scenarios/run.py` writes to standard input.

use std::collections::HashMap;
use std::io::{self, BufRead, Write};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, Instant};

use lockring_client::wire::ErrorCode;
use lockring_client::{
    Client, ClientBuilder, Error, Leadership, LockGuard, LostCause, Mode, MultiGuard,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::task::JoinSet;

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Command {
    id: u64,
    #[serde(rename = "do")]
    action: String,
    /// The id of the command that has acquired the lock. `None` if this one acquires it.
    of: Option<u64>,
    name: String,
    others: Vec<String>,
    value: String,
    ttl_ms: Option<u64>,
    wait_ms: Option<u64>,
    lock_delay_ms: u64,
    max_hold_ms: Option<u64>,
    period_ms: u64,
    shared: bool,
    permits: Option<(u32, u32)>,
    ms: u64,
    steps: u32,
    tasks: u32,
    rounds: u32,
}

type AnyError = Box<dyn std::error::Error>;

#[tokio::main]
async fn main() -> Result<(), AnyError> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let client = connect()?;
    let mut locks = HashMap::new();
    let mut tasks = JoinSet::new();
    // This blocks only the main thread. The tasks run in others.
    for line in io::stdin().lock().lines() {
        let (client, command) = (client.clone(), serde_json::from_str::<Command>(&line?)?);
        let id = command.id;
        match (&*command.action, command.of) {
            (_, Some(of)) => {
                let lock: &mpsc::UnboundedSender<Command> = &locks[&of];
                if lock.send(command).is_err() {
                    answer(id, json!({ "error": "there is no such lock" }));
                }
            }
            ("lock" | "campaign", _) => {
                let (sender, commands) = mpsc::unbounded_channel();
                locks.insert(id, sender);
                tasks.spawn(run(client, command, commands));
            }
            ("worker", _) => {
                std::thread::spawn(move || answer(id, result(work(&client, &command))));
            }
            ("block", _) => {
                std::thread::sleep(Duration::from_millis(command.ms) * command.steps);
                answer(id, json!({}));
            }
            _ => drop(tokio::spawn(async move {
                let answered = run_other(client, command).await;
                answer(id, answered.unwrap_or_else(|error| result(Err(error))));
            })),
        }
    }
    drop(locks);
    tasks.join_all().await;
    client.close().await;
    Ok(())
}

fn connect() -> Result<Client, AnyError> {
    let endpoints = std::env::var("LOCKRING_ENDPOINTS")?;
    let mut builder = endpoints
        .split(',')
        .fold(Client::builder(), ClientBuilder::endpoint);
    if let Some(path) = std::env::var_os("LOCKRING_TOKEN_FILE") {
        builder = builder.token_file(path);
    }
    #[cfg(feature = "tls")]
    if let [Some(authority), Some(certificate), Some(key)] = ["AUTHORITY", "CERTIFICATE", "KEY"]
        .map(|name| std::env::var_os(format!("LOCKRING_{name}")).map(std::fs::read))
    {
        let tls = lockring_client::Tls::mutual(&authority?, &certificate?, &key?);
        builder = builder.tls(tls?);
    }
    Ok(builder.build()?)
}

/// Acquires and releases a lock in a runtime of its own, which then ends.
#[tokio::main(flavor = "current_thread")]
async fn work(client: &Client, command: &Command) -> Result<(), Error> {
    Held::acquire(client, command).await?.release().await
}

/// Runs a command that leaves no lock behind.
async fn run_other(client: Client, command: Command) -> Result<Value, Error> {
    match &*command.action {
        "observe" => {
            let mut leaders = client.observe(&command.name);
            while leaders.next().await?.map(|it| it.value).unwrap_or_default() != command.value {}
        }
        "count" => {
            let inside = Arc::new(AtomicU32::new(0));
            let count = |_| count(client.clone(), command.clone(), inside.clone());
            let tasks: JoinSet<_> = (0..command.tasks).map(count).collect();
            let overlaps: Result<u32, _> = tasks.join_all().await.into_iter().sum();
            return Ok(json!({ "overlaps": overlaps? }));
        }
        _ => client.close().await,
    }
    Ok(json!({}))
}

/// Returns how often this task has found another one inside the lock.
async fn count(client: Client, command: Command, inside: Arc<AtomicU32>) -> Result<u32, Error> {
    let mut overlaps = 0;
    for _ in 0..command.rounds {
        let lock = Held::acquire(&client, &command).await?;
        overlaps += inside.fetch_add(1, SeqCst);
        tokio::time::sleep(Duration::from_millis(5)).await;
        inside.fetch_sub(1, SeqCst);
        lock.release().await?;
    }
    Ok(overlaps)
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
        Err(error) if error.is_held() || error.code() == Some(ErrorCode::Delayed) => {
            return answer(id, json!({ "held": true }));
        }
        Err(error) => return answer(id, json!({ "error": error.to_string() })),
    };
    answer(id, json!({ "fence": lock.fence() }));
    let (mut is_lost, mut is_revoked) = (false, false);
    loop {
        let command = tokio::select! {
            cause = lock.lost(), if !is_lost => {
                is_lost = true;
                write(&json!({ "lost": id, "why": cause.to_string() }));
                continue;
            }
            revocation = lock.revoke_requested(), if !is_revoked => {
                is_revoked = true;
                write(&json!({ "revoked": id, "reason": revocation.reason }));
                continue;
            }
            command = commands.recv() => command,
        };
        let Some(command) = command else { return };
        match &*command.action {
            "state" => answer(command.id, json!({ "valid": lock.is_valid() })),
            "drop" => return answer(command.id, json!({})),
            "release" => return answer(command.id, result(lock.release().await)),
            "complete" => {
                let Held::Lock(guard) = lock else { return };
                let period = Duration::from_millis(command.period_ms);
                return answer(command.id, result(guard.complete(period).await));
            }
            // It is too late to cancel the wait.
            _ => answer(command.id, json!({})),
        }
    }
}

enum Held {
    Lock(LockGuard),
    Locks(MultiGuard, String),
    Leadership(Leadership),
}

impl Deref for Held {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        match self {
            Self::Lock(guard) => guard,
            Self::Locks(guards, name) => guards.get(name).expect("it was requested"),
            Self::Leadership(leadership) => leadership,
        }
    }
}

impl Held {
    /// Acquires a lock with a session of its own. If that is lost during the wait, opens another.
    async fn acquire(client: &Client, command: &Command) -> Result<Self, Error> {
        let wait = command.wait_ms.map_or(Duration::MAX, Duration::from_millis);
        let started = Instant::now();
        loop {
            let left = wait.saturating_sub(started.elapsed());
            match Self::attempt(client, command, left).await {
                Err(error) if error.is_temporary_with_new_session() && !left.is_zero() => {}
                acquired => return acquired,
            }
        }
    }

    async fn attempt(client: &Client, command: &Command, wait: Duration) -> Result<Self, Error> {
        let mode = match command.permits {
            Some((permits, of)) => Mode::Permits { permits, of },
            None if command.shared => Mode::Shared,
            None => Mode::Exclusive,
        };
        let ttl = Duration::from_millis(command.ttl_ms.unwrap_or(10_000));
        let delay = Duration::from_millis(command.lock_delay_ms);
        let session = client.session().ttl(ttl).lock_delay(delay).open().await?;
        let name = &command.name;
        if command.action == "campaign" {
            let election = session.election(name);
            let campaign = election.campaign_for(&command.value, wait);
            return campaign.await.map(Self::Leadership);
        }
        if !command.others.is_empty() {
            let locks = command.others.iter().chain([name]).map(|it| (it, mode));
            let guards = session.locks(locks).acquire_for(wait).await?;
            return Ok(Self::Locks(guards, name.clone()));
        }
        let mut request = session.lock(name).mode(mode);
        if let Some(max_hold) = command.max_hold_ms {
            request = request.max_hold(Duration::from_millis(max_hold));
        }
        request.acquire_for(wait).await.map(Self::Lock)
    }

    async fn lost(&self) -> LostCause {
        match self {
            Self::Locks(guards, _) => guards.lost().await,
            _ => LockGuard::lost(self).await,
        }
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Locks(guards, _) => guards.is_valid(),
            _ => LockGuard::is_valid(self),
        }
    }

    async fn release(self) -> Result<(), Error> {
        match self {
            Self::Lock(guard) => guard.release().await,
            Self::Locks(guards, _) => guards.release().await,
            Self::Leadership(leadership) => leadership.resign().await,
        }
    }
}
