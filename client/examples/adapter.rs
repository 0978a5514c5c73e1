//! The adapter through which the client scenarios test this client. It runs the commands that
//! `tests/scenarios/run.py` writes to its standard input.

use std::collections::HashMap;
use std::io::{self, BufRead, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt};
use lockring_client::{
    Client, Error, Fence, LockGuard, LockRequest, LostCause, Mode, MultiGuard, Revocation,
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
    /// The ID of the command that acquired the lock to which this command applies. `None` if this
    /// command does not refer to an earlier acquisition.
    of: Option<u64>,
    name: String,
    others: Vec<String>,
    alternatives: Vec<String>,
    text: String,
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

/// Uses a single worker thread, so that a blocking task stalls all other tasks and the timers.
#[tokio::main(worker_threads = 1)]
async fn main() -> Result<(), AnyError> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let client = Client::from_env()?;
    let mut locks = HashMap::new();
    let mut tasks = JoinSet::new();

    // Reading blocks only the main thread. The tasks run on the worker thread.
    for line in io::stdin().lock().lines() {
        let client = client.clone();
        let command = serde_json::from_str::<Command>(&line?)?;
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
            _ => {
                tokio::spawn(async move {
                    let answered = run_other(client, command).await;
                    answer(id, answered.unwrap_or_else(|error| result(Err(error))));
                });
            }
        }
    }

    drop(locks);
    tasks.join_all().await;
    // On a loaded host, closing thousands of sessions can exceed the timeout, so try twice.
    if client.close().await.is_err() {
        let _ = client.close().await;
    }
    Ok(())
}

/// Acquires and releases a lock on a separate runtime, which then shuts down.
#[tokio::main(flavor = "current_thread")]
async fn work(client: &Client, command: &Command) -> Result<(), Error> {
    Held::acquire(client, command).await?.release().await
}

/// Runs a command that leaves no lock held when it completes.
async fn run_other(client: Client, command: Command) -> Result<Value, Error> {
    match &*command.action {
        "observe" => {
            let mut leaders = client.observe(&command.name);
            while let Some(leader) = leaders.try_next().await? {
                if leader.map(|it| it.value).unwrap_or_default() == command.value {
                    break;
                }
            }
        }
        "block" => {
            for _ in 0..command.steps {
                std::thread::sleep(Duration::from_millis(command.ms));
                tokio::task::yield_now().await;
            }
        }
        "count" => {
            let inside = Arc::new(AtomicU32::new(0));
            let count = |_| count(client.clone(), command.clone(), inside.clone());
            let tasks: JoinSet<_> = (0..command.tasks).map(count).collect();
            let overlaps: Result<u32, _> = tasks.join_all().await.into_iter().sum();
            return Ok(json!({ "overlaps": overlaps? }));
        }
        _ => client.close().await?,
    }
    Ok(json!({}))
}

/// Acquires the lock repeatedly, and counts the other tasks found in the critical section.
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
        Err(error @ Error::Lost(_)) => json!({ "error": error.to_string(), "is_lost": true }),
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

/// Acquires a lock, then runs the commands that refer to that lock.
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
        Err(error) if error.is_held() => {
            let fields = json!({
                "held": true,
                "delay_cause": error.delay_cause(),
                "retry_after_ms": error.retry_after().map(|time| time.as_millis()),
            });
            return answer(id, fields);
        }
        Err(error) => return answer(id, json!({ "error": error.to_string() })),
    };

    let fence = lock.fence(&acquire.name);
    let index = lock.index(&acquire.name);
    let mut fields = lock.state(&acquire.name);
    fields["index"] = index.into();
    answer(id, fields);
    hold(lock, &acquire, &mut commands).await;

    // Releasing consumes the guard, so a released lock cannot be queried. Report it as invalid.
    while let Some(command) = commands.recv().await {
        answer(command.id, json!({ "valid": false, "fence": fence }));
    }
}

async fn hold(lock: Held, acquire: &Command, commands: &mut UnboundedReceiver<Command>) {
    let Some(command) = until_release(&lock, acquire, commands).await else {
        return;
    };
    let released = match (&*command.action, lock) {
        ("drop", _) => return answer(command.id, json!({ "destructor": true })),
        ("finish", Held::Lock(guard)) => guard.save_and_release(&command.text).await,
        ("complete", Held::Lock(guard)) => {
            guard
                .complete(Duration::from_millis(command.period_ms))
                .await
        }
        (_, lock) => lock.release().await,
    };
    answer(command.id, result(released));
}

/// Runs commands until one of them consumes the guard, and returns that command. Saves borrow the
/// guard, so they are completed first.
async fn until_release(
    lock: &Held,
    acquire: &Command,
    commands: &mut UnboundedReceiver<Command>,
) -> Option<Command> {
    let id = acquire.id;
    let mut is_lost = false;
    let mut is_revoked = false;
    let mut saves = FuturesUnordered::new();

    let release = loop {
        let command = tokio::select! {
            biased;
            Some(()) = saves.next() => continue,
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
        let Some(command) = command else { break None };

        match &*command.action {
            "state" => answer(command.id, lock.state(&acquire.name)),
            "save" | "clear" => saves.push(async move {
                answer(
                    command.id,
                    result(lock.write(&acquire.name, &command).await),
                );
            }),
            "finish" | "drop" | "release" | "complete" => break Some(command),
            // The command is `cancel`, which has no effect once the lock has been acquired.
            _ => answer(command.id, json!({})),
        }
    };
    saves.collect::<()>().await;
    release
}

fn with_options<G>(request: LockRequest<G>, command: &Command) -> LockRequest<G> {
    let ms = Duration::from_millis;
    let request = request
        .wait(command.wait_ms.map_or(Duration::MAX, ms))
        .ttl(ms(command.ttl_ms.unwrap_or(10_000)))
        .lock_delay(ms(command.lock_delay_ms));
    match command.max_hold_ms {
        Some(max_hold) => request.max_hold(ms(max_hold)),
        None => request,
    }
}

enum Held {
    Lock(LockGuard),
    Locks(MultiGuard),
}

impl Held {
    async fn acquire(client: &Client, command: &Command) -> Result<Self, Error> {
        let mode = match command.permits {
            Some((permits, of)) => Mode::Permits { permits, of },
            None if command.shared => Mode::Shared,
            None => Mode::Exclusive,
        };
        let name = &command.name;
        if !command.others.is_empty() {
            let locks = command.others.iter().chain([name]).map(|it| (it, mode));
            return with_options(client.lock_all(locks), command)
                .await
                .map(Self::Locks);
        }
        let request = match &*command.action {
            "campaign" => client.campaign(name, &command.value),
            _ if !command.alternatives.is_empty() => {
                client.lock_any([name].into_iter().chain(&command.alternatives))
            }
            _ => client.lock(name).mode(mode),
        };
        with_options(request, command).await.map(Self::Lock)
    }

    fn fence(&self, name: &str) -> Option<Fence> {
        match self {
            Self::Lock(guard) => Some(guard.fence()),
            Self::Locks(guard) => guard.fence(name),
        }
    }

    fn index(&self, name: &str) -> Option<u32> {
        match self {
            Self::Lock(guard) => guard.index(),
            Self::Locks(guard) => guard.index(name),
        }
    }

    fn state(&self, name: &str) -> Value {
        let (lock, valid, checkpoint) = match self {
            Self::Lock(guard) => (guard.name(), guard.is_valid(), guard.checkpoint()),
            Self::Locks(guard) => (name, guard.is_valid(), guard.checkpoint(name)),
        };
        let fence = self.fence(name);
        json!({ "lock": lock, "fence": fence, "valid": valid, "checkpoint": checkpoint })
    }

    async fn write(&self, name: &str, command: &Command) -> Result<(), Error> {
        match (self, &*command.action) {
            (Self::Lock(guard), "save") => guard.save(&command.text).await,
            (Self::Locks(guard), "save") => guard.save(name, &command.text).await,
            (Self::Lock(guard), _) => guard.clear_checkpoint().await,
            (Self::Locks(guard), _) => guard.clear_checkpoint(name).await,
        }
    }

    async fn lost(&self) -> LostCause {
        match self {
            Self::Lock(guard) => guard.lost().await,
            Self::Locks(guard) => guard.lost().await,
        }
    }

    async fn revoke_requested(&self) -> Revocation {
        match self {
            Self::Lock(guard) => guard.revoke_requested().await,
            Self::Locks(guard) => guard.revoke_requested().await,
        }
    }

    async fn release(self) -> Result<(), Error> {
        match self {
            Self::Lock(guard) => guard.release().await,
            Self::Locks(guard) => guard.release().await,
        }
    }
}
