//! Progress messages and signal handling for commands that wait for a lock.
//!
//! [`WaitReport`] tells the user why the command is waiting. It only reads the lock's state, so it
//! cannot affect what the command acquires, or when.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use indicatif::ProgressBar;
use lockring_client::Client;
use lockring_client::wire::{ErrorCode, Holder, Lock, Mode};
use nix::unistd::{getpgrp, tcgetpgrp};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use super::exit::Exit;
use super::{print, timestamp};

/// The delay before the lock's state is first read. A free lock is usually granted within this
/// time, which saves the read.
const FIRST_READ_AFTER: Duration = Duration::from_millis(200);
/// The time after which a read of the lock's state is reported as unanswered.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the status line on a terminal is updated.
const TERMINAL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a message is printed if there is no status line, as when standard error is a log file.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// The exit codes that shells report after these signals: 128 plus the signal number.
const EXIT_SIGINT: u8 = 130;
const EXIT_SIGTERM: u8 = 143;

/// Runs `wait`, and lets SIGINT and SIGTERM cancel it even if this process is PID 1 in a container.
///
/// The kernel discards signals for which PID 1 has no handler. Without handlers, the process would
/// keep waiting and acquire the lock after it was told to stop.
pub(super) async fn interruptible<T>(wait: impl Future<Output = T>) -> anyhow::Result<T> {
    if std::process::id() != 1 {
        return Ok(wait.await);
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        biased;
        _ = interrupt.recv() => Err(Exit::silent(EXIT_SIGINT).into()),
        _ = terminate.recv() => Err(Exit::silent(EXIT_SIGTERM).into()),
        output = wait => Ok(output),
    }
}

/// Reports on standard error why a request is waiting for a lock. Dropping the report clears its
/// status line on a terminal.
pub(super) struct WaitReport<'a> {
    name: &'a str,
    /// The number of other locks that the request would also accept.
    others: usize,
    line: Option<ProgressBar>,
    next_message_at: Instant,
}

impl<'a> WaitReport<'a> {
    pub(super) fn new(name: &'a str) -> Self {
        Self {
            name,
            others: 0,
            line: None,
            next_message_at: Instant::now(),
        }
    }

    /// Creates the report for any one of `names`, which shows the state of the first lock.
    pub(super) fn for_any(names: &[&'a str]) -> Self {
        Self {
            others: names.len() - 1,
            ..Self::new(names[0])
        }
    }

    /// Runs `request`, which may wait in the lock's queue for up to `wait`, and reports the state
    /// of the lock in the meantime.
    pub(super) async fn during<R: IntoFuture>(
        mut self,
        client: &Client,
        wait: Duration,
        request: R,
    ) -> R::Output {
        tokio::select! {
            biased;
            output = request => output,
            never = self.poll_lock_state(client), if !wait.is_zero() => match never {},
        }
    }

    /// Periodically reads the lock's state and shows it. Never returns.
    async fn poll_lock_state(&mut self, client: &Client) -> Infallible {
        loop {
            self.wait_until_due().await;
            let Ok(read) = timeout(READ_TIMEOUT, client.get_lock(self.name)).await else {
                self.show("the cluster is not responding");
                continue;
            };
            match read {
                // The request has not reached the queue yet, or its grant is in flight.
                Ok(lock) if lock.queue_total == 0 => {}
                Ok(lock) => self.show(&describe(&lock)),
                // Stop reading, because every subsequent read would also be denied and recorded in
                // the audit log.
                Err(error) if error.code() == Some(ErrorCode::Forbidden) => break,
                Err(error) => self.show(&error.to_string()),
            }
        }
        loop {
            self.show("cannot show the holder: the access token lacks the `read` permission");
            self.wait_until_due().await;
        }
    }

    async fn wait_until_due(&self) {
        let remaining = self
            .next_message_at
            .saturating_duration_since(Instant::now());
        sleep(remaining.max(FIRST_READ_AFTER)).await;
    }

    /// Shows why the request is waiting. Does nothing if the previous message was shown too
    /// recently.
    pub(super) fn show(&mut self, reason: &str) {
        if Instant::now() < self.next_message_at {
            return;
        }
        let name = self.name;
        let text = print::printable(&match self.others {
            0 => format!("waiting for {name}: {reason}"),
            others => format!("waiting for any of {} locks; {name}: {reason}", others + 1),
        });
        if let Some(line) = self.line() {
            line.set_message(text);
            self.next_message_at = Instant::now() + TERMINAL_INTERVAL;
        } else {
            print::message(format_args!("lockring: {text}"));
            self.next_message_at = Instant::now() + LOG_INTERVAL;
        }
    }

    /// Returns the status line, or `None` if standard error is not a terminal that supports one.
    /// Also returns `None` for a background job, whose updates would overwrite the shell prompt.
    fn line(&mut self) -> Option<&ProgressBar> {
        if tcgetpgrp(io::stderr()) != Ok(getpgrp()) {
            self.line = None;
            return None;
        }
        let line = self.line.get_or_insert_with(|| print::progress(""));
        (!line.is_hidden()).then_some(line)
    }
}

fn describe(lock: &Lock) -> String {
    let mut facts = Vec::from_iter(lock.holders.first().map(held_by));
    if let Some(permits) = lock.permits {
        facts.push(format!("{permits} in use"));
    } else if lock.holders_total > 1 {
        facts.push(format!("{} holders", lock.holders_total));
    }
    if let Some((ms, cause)) = lock.delayed_for_ms.zip(lock.delay_cause) {
        facts.push(format!("delayed {}: {cause}", timestamp::format_until(ms)));
    }
    facts.push(format!("{} waiting", lock.queue_total));
    // Each request for a semaphore specifies the total number of permits (`of`). If the first
    // waiter specified a lower total than the holders did, that waiter can block the queue even
    // though permits appear to be free.
    if let Some(next) = lock.queue.first()
        && let Mode::Permits { of, .. } = next.mode
        && lock.permits.is_some_and(|permits| of < permits.total)
    {
        facts.push(format!("the first waiter specified a total of only {of}"));
    }
    facts.join("; ")
}

/// Describes who holds a lock, and since when.
pub(super) fn held_by(holder: &Holder) -> String {
    let who = match holder.owner.as_str() {
        "" => format!("session {}", holder.session),
        owner => owner.to_owned(),
    };
    format!("held by {who} {}", timestamp::format_since(holder.held_ms))
}
