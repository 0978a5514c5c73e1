//! Starts the supervisor process, which runs the command, and exchanges messages with it.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Stdio;

use lockring_client::{BootTime, LockGuard};
use rustix::process::{Signal, getpid, kill_process};

use super::channel::{self, Channel, FromSupervisor, InheritedFds, Start, ToSupervisor};
use super::margins::Margins;
use super::terminal::{Terminal, has_job_control};
use super::{SUPERVISOR_COMMAND, SUPERVISOR_NAME};
use crate::cli::options::Endpoints;
use crate::program::this_program;

/// The handle through which `exec` controls the command: the supervisor process and the channel to
/// it.
pub(super) struct SupervisedCommand {
    supervisor: tokio::process::Child,
    channel: Channel,
    terminal: Option<Terminal>,
}

impl SupervisedCommand {
    pub(super) fn start(
        command: &[OsString],
        margins: Margins,
        guard: &LockGuard,
        endpoints: &Endpoints,
    ) -> anyhow::Result<Self> {
        let command = channel::write_command(command)?;
        let (ours, theirs) = channel::pair()?;
        let channel = Channel::new(ours)?;

        let mut program = this_program();
        program.arg0(OsStr::from_bytes(SUPERVISOR_NAME.to_bytes()));
        // Remove inherited values, because they belong to the lease of an enclosing `exec`, not to
        // the lock in `LOCKRING_LOCK`.
        for (variable, value) in [
            ("LOCKRING_INDEX", guard.index().map(|it| it.to_string())),
            ("LOCKRING_CHECKPOINT", guard.checkpoint()),
        ] {
            match value {
                Some(value) => program.env(variable, value),
                None => program.env_remove(variable),
            };
        }
        program.envs([endpoints.to_variable()?]);
        let supervisor = tokio::process::Command::from(program)
            .arg(SUPERVISOR_COMMAND)
            .env("LOCKRING_LOCK", guard.name())
            .env("LOCKRING_FENCE", guard.fence().to_string())
            .env("LOCKRING_SESSION", guard.session().to_string())
            .process_group(0)
            .stdin(Stdio::from(theirs))
            .spawn()?;

        let input = io::stdin();
        // Read the clock before the remaining time, so that a delay between the two reads shortens
        // the deadline instead of extending it.
        let now = BootTime::now();
        let start = Start {
            deadline: now.plus(guard.remaining()).nanos(),
            margins,
            session: guard.session(),
            endpoints: endpoints.for_supervisor(),
        };

        // Sending this message starts the command, so nothing after it may fail. On an error, the
        // caller would release the lock while the command is running.
        let inherited = InheritedFds {
            command: command.as_fd(),
            input: input.as_fd(),
            liveness_file: guard.liveness_file(),
        };
        channel.send_first(&start, &inherited)?;
        Ok(Self {
            supervisor,
            channel,
            terminal: None,
        })
    }

    /// Sends the supervisor a new deadline: the time until which the lease is guaranteed to be
    /// valid.
    pub(super) fn set_deadline(&self, deadline: BootTime) {
        self.channel.send(&ToSupervisor::Deadline(deadline.nanos()));
    }

    /// Terminates the command because its lease was revoked.
    pub(super) fn revoke(&self) {
        self.channel.send(&ToSupervisor::Revoked);
    }

    /// Forwards a signal to the command. For SIGTSTP (Ctrl-Z), also stops this process.
    pub(super) fn forward(&self, mut signal: Signal) {
        if signal == Signal::TSTP && !has_job_control() {
            // Without job control, no shell would resume a stopped command. The terminal may
            // already have stopped it, so send SIGCONT instead.
            signal = Signal::CONT;
        }
        if let (Signal::CONT, Some(terminal)) = (signal, &self.terminal) {
            terminal.lend();
        }
        self.channel.send(&ToSupervisor::Signal(signal.as_raw()));
        if signal == Signal::TSTP {
            // The shell is waiting for this process to stop. The supervisor keeps running and
            // enforces the deadline. When the job is resumed, SIGCONT is forwarded as usual.
            let _ = kill_process(getpid(), Signal::STOP);
        }
    }

    /// Returns the supervisor's next message, or `None` if the supervisor is dead or the channel
    /// has failed. This method is cancellation-safe.
    pub(super) async fn next(&mut self) -> Option<FromSupervisor> {
        // Both an error and a closed channel return `None`.
        let message = self.channel.next().await.ok()??;
        let signal = match (&message, &mut self.terminal) {
            (FromSupervisor::Started(group), terminal) => {
                *terminal = Terminal::open(*group);
                // The command may already have been stopped for using the terminal from the
                // background, so continue it.
                let is_lent = terminal.as_ref().is_some_and(Terminal::lend);
                is_lent.then_some(Signal::CONT)
            }
            (FromSupervisor::Stopped(signal), Some(terminal)) => terminal.handle_stop(*signal),
            (FromSupervisor::Interrupted, Some(terminal)) => {
                terminal.handle_interrupt();
                None
            }
            (FromSupervisor::Finished, terminal) => {
                // Take the terminal back, so that Ctrl-C reaches this process again and can abort
                // the grace period.
                *terminal = None;
                None
            }
            _ => None,
        };
        if let Some(signal) = signal {
            self.forward(signal);
        }
        Some(message)
    }

    /// Kills the supervisor. Its descendants are reparented to this process.
    pub(super) fn kill_supervisor(&mut self) {
        // This fails if the supervisor is already dead.
        let _ = self.supervisor.start_kill();
    }

    /// Waits for the supervisor to exit after its last message.
    pub(super) async fn wait(mut self) {
        // If SIGCHLD is ignored, this fails after the supervisor has exited.
        let _ = self.supervisor.wait().await;
    }
}
