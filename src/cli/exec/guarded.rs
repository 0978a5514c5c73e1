//! Starts the guardian process, which runs the command, and exchanges messages with it.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::process::Stdio;
use std::time::Duration;

use lockring_client::{BootTime, LockGuard};
use rustix::process::Signal;

use super::channel::{self, Channel, FromGuardian, Inherited, Start, ToGuardian};
use crate::cli::options::Endpoints;
use crate::program::this_program;

/// The guardian, which runs the command, and the channel to it.
pub(super) struct GuardedCommand {
    guardian: tokio::process::Child,
    channel: Channel,
}

impl GuardedCommand {
    pub(super) fn start(
        command: &[OsString],
        ttl: Duration,
        guard: &LockGuard,
        endpoints: &Endpoints,
    ) -> anyhow::Result<Self> {
        let (ours, theirs) = channel::pair()?;
        let channel = Channel::new(ours)?;
        let guardian = tokio::process::Command::from(this_program())
            .arg("exec-guardian")
            .arg(ttl.as_millis().to_string())
            .arg("--")
            .args(command)
            .env("LOCKRING_LOCK", guard.name())
            .env("LOCKRING_FENCE", guard.fence().to_string())
            .env("LOCKRING_SESSION", guard.session().to_string())
            .process_group(0)
            .stdin(Stdio::from(theirs))
            .spawn()?;
        let input = io::stdin();
        // The clock is read before the remaining time: a delay between the two must shorten the
        // deadline, not extend it.
        let now = BootTime::now();
        let start = Start {
            deadline: now.plus(guard.remaining()).nanos(),
            session: guard.session(),
            endpoints: endpoints.clone(),
        };
        // This starts the command, so nothing after it may fail: the caller would release the lock
        // while the command runs.
        let inherited = Inherited {
            input: input.as_fd(),
            life_file: guard.life_file(),
        };
        channel.send_first(&start, &inherited)?;
        Ok(Self { guardian, channel })
    }

    /// Updates the time until which the lease is certainly valid.
    pub(super) fn set_deadline(&self, deadline: BootTime) {
        self.channel.send(&ToGuardian::Deadline(deadline.nanos()));
    }

    pub(super) fn forward(&self, signal: Signal) {
        self.channel.send(&ToGuardian::Signal(signal.as_raw()));
    }

    /// The next message of the guardian, or `None` if it is dead or cannot be reached.
    /// Cancellation-safe.
    pub(super) async fn next(&self) -> Option<FromGuardian> {
        self.channel.next().await.ok().flatten()
    }

    /// Kills the guardian. Its processes become children of this process.
    pub(super) fn kill_guardian(&mut self) {
        // This fails if the guardian is dead already.
        let _ = self.guardian.start_kill();
    }

    /// Waits for the guardian to exit after its last message.
    pub(super) async fn wait(mut self) {
        // If SIGCHLD is ignored, this fails after the guardian has exited.
        let _ = self.guardian.wait().await;
    }
}
