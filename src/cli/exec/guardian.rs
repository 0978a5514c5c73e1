//! The guardian: a process beside `exec` that kills the command in time even if `exec` is stopped
//! (SIGSTOP) or killed.
//!
//! The guardian starts the command. `exec` keeps sending the guardian the time until which the
//! lease is certainly valid. When that time approaches without an update, the guardian terminates
//! the command, and then kills it and everything that it started. When its channel to `exec`
//! closes, `exec` is dead and the lease is no longer renewed: the guardian terminates the command
//! at once, and kills it when the lease runs out. As soon as nothing of the command is left, it
//! reports the death of `exec` to the cluster, so that others get the lock before the lease ends.
//!
//! The guardian has a process group of its own, so it does not receive the signals that a terminal
//! sends to `exec`. It ignores the usual signals: to end the command, signal `exec`.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use lockring_client::BootTime;
use rustix::io::FdFlags;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, kill_process_group};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::channel::{self, Channel, FromGuardian, Inherited, ToGuardian};
use super::descendants;
use super::margins::{Margins, ShutdownStep};
use super::signals::Signals;
use crate::cli::options::block_on;
use crate::program::this_program;

/// How long the descendants of a command may run after it has ended by itself. bash does not wait
/// for a process substitution such as `>(gzip >out)`, which ends a moment after its script.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Runs a command and kills it before its lease ends (internal)
#[derive(Debug, Args)]
pub(in crate::cli) struct ExecGuardian {
    /// Command and arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl ExecGuardian {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        block_on(self.watch())
    }

    async fn watch(self) -> anyhow::Result<()> {
        let _ignored = Signals::catch()?;
        let child_changed = signal(SignalKind::child())?;
        // In `$(…)`, a shell ignores this signal. The command must not inherit that: its read from
        // the terminal would fail, instead of stopping it until it has the terminal.
        let _caught = signal(SignalKind::from_raw(Signal::TTIN.as_raw()))?;
        descendants::become_subreaper()?;

        // Standard input is the channel to `exec`; the command's input arrives through it.
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        let first = channel::receive_first(socket.as_fd())?;
        let Some((start, inherited)) = first else {
            return Ok(());
        };

        let channel = Channel::new(socket)?;
        let command = start_command(&self.command, inherited)?;
        channel.send(&FromGuardian::Started(command.as_raw_pid()));
        let mut watch = Watch {
            channel,
            child_changed,
            command,
            deadline: BootTime::from_nanos(start.deadline),
            margins: start.margins,
            step: ShutdownStep::Run,
            exec_is_dead: false,
            exit_code: None,
            is_aborted: false,
            has_children: true,
        };

        watch.run_while(|it| it.exit_code.is_none()).await?;
        if watch.has_grace_left() {
            watch.channel.send(&FromGuardian::Finished);
            let descendants_ended = watch.run_while(Watch::has_grace_left);
            let _ = timeout(GRACE_PERIOD, descendants_ended).await;
        }

        let exec_is_dead = watch.exec_is_dead;
        let deadline = watch.deadline;
        let is_all_dead = watch.finish();
        if exec_is_dead {
            // After the deadline, the session expires anyway.
            let left = BootTime::now().until(deadline);
            if is_all_dead {
                let client = start.endpoints.client()?;
                let _ = timeout(left, client.report_death(start.session)).await;
            } else {
                // A process of another user has survived, so keep the life file locked.
                sleep(left).await;
            }
        }
        Ok(())
    }
}

/// The state of the guardian while the command runs.
struct Watch {
    channel: Channel,
    child_changed: unix::Signal,
    command: Pid,
    /// The time until which the lease is certainly valid.
    deadline: BootTime,
    margins: Margins,
    step: ShutdownStep,
    /// Whether the channel is closed. Waiting for more messages would return at once.
    exec_is_dead: bool,
    /// The command's exit code, once it has exited.
    exit_code: Option<u8>,
    /// Whether a signal has ended the command, or was meant to end it or its descendants.
    is_aborted: bool,
    has_children: bool,
}

impl Watch {
    /// Handles messages and exits while the condition holds, and it is not time to kill.
    async fn run_while(&mut self, condition: fn(&Self) -> bool) -> io::Result<()> {
        while condition(self) {
            let next_check = self.take_due_step();
            if self.step == ShutdownStep::Kill || !condition(self) {
                break;
            }
            tokio::select! {
                message = self.channel.next(), if !self.exec_is_dead => self.handle(message?),
                _ = self.child_changed.recv() => {}
                () = sleep(next_check) => {}
            }
            // Reap even without SIGCHLD: it never arrives if the parent of `exec` has blocked it.
            self.reap();
        }
        Ok(())
    }

    /// Whether there are descendants that may go on after the end of the command.
    fn has_grace_left(&self) -> bool {
        self.has_children && self.step == ShutdownStep::Run && !self.is_aborted
    }

    /// Takes the step that is due, and returns the time until the next check.
    fn take_due_step(&mut self) -> Duration {
        let remaining = BootTime::now().until(self.deadline);
        let (step, next_check) = self.margins.step(remaining);
        self.advance_to(step);
        next_check
    }

    fn advance_to(&mut self, step: ShutdownStep) {
        if step <= self.step {
            return;
        }
        self.step = step;
        if step == ShutdownStep::Terminate {
            self.signal(Signal::TERM);
        }
    }

    fn handle(&mut self, message: Option<ToGuardian>) {
        match message {
            Some(ToGuardian::Deadline(nanos)) => self.deadline = BootTime::from_nanos(nanos),
            Some(ToGuardian::Signal(raw)) => {
                if let Some(signal) = Signal::from_named_raw(raw) {
                    self.signal(signal);
                }
            }
            None => {
                self.exec_is_dead = true;
                self.advance_to(ShutdownStep::Terminate);
            }
        }
    }

    fn signal(&mut self, signal: Signal) {
        if self.exit_code.is_some() {
            // The ID of the group may have been reused, so this only ends the grace period. SIGCONT
            // does not, because `exec` also sends it when it lends the terminal.
            self.is_aborted |= signal != Signal::CONT;
            return;
        }
        self.is_aborted |= signal == Signal::TERM;

        // The command has not been reaped, so no other group can have this ID. This fails if the
        // group is empty.
        let _ = kill_process_group(self.command, signal);
        if [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM].contains(&signal) {
            // A stopped process handles these only after it continues.
            let _ = kill_process_group(self.command, Signal::CONT);
        }
    }

    fn reap(&mut self) {
        self.has_children = descendants::reap(WaitOptions::UNTRACED, |pid, status| {
            if pid != self.command || self.exit_code.is_some() {
                return;
            }
            self.is_aborted |= status.signaled();
            if status.terminating_signal() == Some(Signal::INT.as_raw()) {
                self.channel.send(&FromGuardian::Interrupted);
            }
            match status.stopping_signal() {
                Some(signal) => self.channel.send(&FromGuardian::Stopped(signal)),
                None => self.exit_code = Some(exit_code_of(status)),
            }
        });
    }

    /// Kills what is left, so that nothing outlives the lease, and sends the exit code. Returns
    /// whether everything is dead.
    fn finish(mut self) -> bool {
        if self.exit_code.is_none() {
            self.signal(Signal::KILL);
        } else if let Some(children) = descendants::describe_children() {
            self.channel.send(&FromGuardian::LeftBehind(children));
        }

        let command = self.command;
        let exit_code = &mut self.exit_code;
        let is_all_dead = descendants::kill_all(|pid, status| {
            if pid == command && !status.stopped() {
                exit_code.get_or_insert(exit_code_of(status));
            }
        });
        self.channel.send(&FromGuardian::Exited {
            code: self.exit_code.unwrap_or(u8::MAX),
            lease_lost: self.step != ShutdownStep::Run,
        });
        is_all_dead
    }
}

fn start_command(command: &[OsString], inherited: Inherited) -> anyhow::Result<Pid> {
    if let Some(life_file) = inherited.life_file {
        // The guardian and the command both keep the file open until they exit.
        rustix::io::fcntl_setfd(&life_file, FdFlags::empty())?;
        let _ = life_file.into_raw_fd();
    }
    let process = this_program()
        .arg("exec-child")
        .arg(std::process::id().to_string())
        .arg("--")
        .args(command)
        .stdin(Stdio::from(inherited.input))
        .process_group(0)
        .spawn()?;
    Pid::from_raw(process.id().cast_signed()).context("a process has an ID")
}

/// The exit code, or 128 plus the number of the signal.
fn exit_code_of(status: WaitStatus) -> u8 {
    let code = status
        .exit_status()
        .or_else(|| status.terminating_signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok())
        .unwrap_or(u8::MAX)
}
