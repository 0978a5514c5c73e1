//! The supervisor: a child process of `exec` that kills the command before the lease expires, even
//! if `exec` is stopped (SIGSTOP) or killed.
//!
//! The supervisor starts the command. `exec` regularly sends it the local deadline, which is the
//! time until which the lease is guaranteed to be valid. If the deadline approaches without being
//! extended, the supervisor sends SIGTERM to the command, and later kills the command and all its
//! descendants.
//!
//! If the channel to `exec` closes, `exec` has died and the lease is no longer being renewed. The
//! supervisor then sends SIGTERM immediately, and SIGKILL shortly before the deadline. Once the
//! command and all its descendants are dead, it reports the death of `exec` to the cluster, so that
//! other clients do not have to wait for the lease to expire.
//!
//! Descendants can outlive the command. In particular, a shell script dies from SIGTERM
//! immediately, while the process that it started is still running its signal handler. The
//! supervisor therefore gives descendants time to finish before it kills them; see
//! [`Supervisor::wait_for_descendants`].
//!
//! The supervisor runs in its own process group, so it does not receive the signals that a terminal
//! sends to `exec`. It also ignores the signals that `exec` forwards. To terminate the command,
//! send the signal to `exec`.

use std::collections::HashSet;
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
use tokio::time::{Instant, sleep, timeout};

use super::channel::{self, Channel, FromSupervisor, InheritedFds, ToSupervisor};
use super::descendants;
use super::margins::{Margins, ShutdownStep};
use super::signals::{HANGUP_WINDOW, STOP_REQUESTS, Signals};
use crate::cli::options::block_on;
use crate::program::this_program;

/// How long descendants may keep running after the command has exited on its own.
///
/// For example, bash does not wait for a process substitution such as `>(gzip >out)`, which exits
/// shortly after the script.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// How long descendants may take to clean up after SIGTERM, once the command has exited.
const CLEANUP_PERIOD: Duration = Duration::from_secs(30);

/// A SIGTERM within this time of the first is treated as a duplicate, not as a request to abort the
/// cleanup.
///
/// For example, `timeout` signals its child and then the child's process group, so `exec` receives
/// the signal twice.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(250);

/// Run a command and kill it before its lease ends (internal)
#[derive(Debug, Args)]
pub(in crate::cli) struct ExecSupervisor {}

impl ExecSupervisor {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        rustix::thread::set_name(super::SUPERVISOR_NAME)?;
        block_on(self.supervise())
    }

    async fn supervise(self) -> anyhow::Result<()> {
        // Install handlers only so that these signals have no effect on the supervisor. Ignoring
        // the signals would do that too, but the command would then inherit the setting and ignore
        // them as well. Handlers are not inherited.
        let _signal_handlers = Signals::catch_fatal()?.and_job_control()?;
        let child_changed = signal(SignalKind::child())?;
        // In a command substitution (`$(…)`), the shell ignores SIGTTIN. Install a handler so that
        // the command does not inherit that disposition. With SIGTTIN ignored, reading from the
        // terminal would fail instead of stopping the command until it is in the foreground.
        let _caught = signal(SignalKind::from_raw(Signal::TTIN.as_raw()))?;
        descendants::become_subreaper()?;

        // The supervisor's standard input is the channel to `exec`. The command's standard input is
        // passed as a file descriptor in the first message.
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        let Some((start, inherited)) = channel::receive_first(socket.as_fd())? else {
            return Ok(());
        };

        let channel = Channel::new(socket)?;
        let command = start_command(inherited)?;
        channel.send(&FromSupervisor::Started(command.as_raw_pid()));
        let mut supervisor = Supervisor {
            channel,
            child_changed,
            command,
            deadline: BootTime::from_nanos(start.deadline),
            margins: start.margins,
            step: ShutdownStep::Run,
            exec_is_dead: false,
            status: None,
            terminated_groups: None,
            term_forwarded_at: None,
            stop_expected_until: None,
            is_aborted: false,
            cut_short_by: None,
            has_children: true,
        };

        supervisor.run_while(|this| this.status.is_none()).await?;
        supervisor.wait_for_descendants().await;

        let exec_is_dead = supervisor.exec_is_dead;
        let deadline = supervisor.deadline;
        let is_all_dead = supervisor.finish();
        if exec_is_dead {
            // There is no point in waiting beyond the deadline, when the session expires anyway.
            let remaining = BootTime::now().until(deadline);
            if is_all_dead {
                let client = start.endpoints.client()?;
                // If the report fails, the session expires after its TTL.
                let _ = timeout(remaining, client.report_death(start.session)).await;
            } else {
                // A descendant that runs as another user could not be killed. Stay alive to keep
                // the liveness file locked, so that a reaper does not free the lock early.
                sleep(remaining).await;
            }
        }
        Ok(())
    }
}

/// The state of the supervisor while the command runs.
struct Supervisor {
    channel: Channel,
    child_changed: unix::Signal,
    command: Pid,
    /// The time until which the lease is guaranteed to be valid.
    deadline: BootTime,
    margins: Margins,
    step: ShutdownStep,
    /// Whether the channel has closed. A closed channel is always ready, so it must not be polled
    /// again.
    exec_is_dead: bool,
    /// The command's exit status, once it has exited.
    status: Option<WaitStatus>,
    /// The process groups that have received SIGTERM. `None` until the supervisor first sends it.
    terminated_groups: Option<HashSet<Pid>>,
    /// When `exec` first forwarded SIGTERM.
    term_forwarded_at: Option<Instant>,
    /// If the command exits before this time, its exit is attributed to a forwarded stop request.
    stop_expected_until: Option<Instant>,
    /// Whether a forwarded signal has aborted the wait for the descendants.
    is_aborted: bool,
    /// See [`FromSupervisor::Exited`].
    cut_short_by: Option<Signal>,
    has_children: bool,
}

impl Supervisor {
    /// Handles messages from `exec` and reaps children, until `condition` becomes false or it is
    /// time to kill the command.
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
            // Reap on every iteration, because SIGCHLD never arrives if the parent of `exec` has
            // blocked it.
            self.reap();
            self.terminate_orphans();
        }
        Ok(())
    }

    /// Gives the descendants time to finish after the command has exited. How much time depends on
    /// the situation:
    ///
    /// | situation | time for the descendants |
    /// |---|---|
    /// | the supervisor has sent SIGTERM, before or during the grace period | [`CLEANUP_PERIOD`] |
    /// | the command exited, or died from one of the [`STOP_REQUESTS`] | [`GRACE_PERIOD`] |
    /// | the command crashed or was killed | none |
    ///
    /// The wait ends early if the lease is about to expire, or if `exec` forwards another signal.
    async fn wait_for_descendants(&mut self) {
        let Some(status) = self.status.filter(|_| self.may_wait()) else {
            return;
        };

        if !self.is_terminating() {
            match status.terminating_signal() {
                None => self.channel.send(&FromSupervisor::Finished),
                Some(raw) if STOP_REQUESTS.iter().any(|stop| stop.as_raw() == raw) => {}
                Some(_) => return,
            }
            let grace = self.run_while(|this| this.may_wait() && !this.is_terminating());
            let _ = timeout(GRACE_PERIOD, grace).await;
        }

        if self.is_terminating() {
            let _ = timeout(CLEANUP_PERIOD, self.run_while(Self::may_wait)).await;
        }
    }

    /// Returns whether descendants remain and may keep running after the command has exited.
    fn may_wait(&self) -> bool {
        self.has_children && self.step != ShutdownStep::Kill && !self.is_aborted
    }

    const fn is_terminating(&self) -> bool {
        self.terminated_groups.is_some()
    }

    /// Returns whether the command has been asked to stop, by SIGTERM or another stop request.
    const fn is_stopping(&self) -> bool {
        self.is_terminating() || self.stop_expected_until.is_some()
    }

    /// Advances to the shutdown step that is due, and returns the time until the next check.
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
            self.terminate();
        }
    }

    fn handle(&mut self, message: Option<ToSupervisor>) {
        match message {
            Some(ToSupervisor::Deadline(nanos)) => self.deadline = BootTime::from_nanos(nanos),
            Some(ToSupervisor::Signal(raw)) => {
                if let Some(signal) = Signal::from_named_raw(raw) {
                    self.forward(signal);
                }
            }
            Some(ToSupervisor::Revoked) => self.terminate(),
            None => {
                self.exec_is_dead = true;
                self.advance_to(ShutdownStep::Terminate);
            }
        }
    }

    /// Handles a signal that `exec` has received.
    fn forward(&mut self, signal: Signal) {
        if signal == Signal::HUP {
            self.stop_expected_until = Some(Instant::now() + HANGUP_WINDOW);
        } else if STOP_REQUESTS.contains(&signal) {
            self.stop_expected_until = Some(Instant::now() + CLEANUP_PERIOD);
        }

        // A duplicate within `DUPLICATE_WINDOW` is treated like the first SIGTERM.
        let is_first_term = signal == Signal::TERM
            && self
                .term_forwarded_at
                .get_or_insert_with(Instant::now)
                .elapsed()
                <= DUPLICATE_WINDOW;
        if is_first_term {
            self.terminate();
        } else if self.status.is_none() {
            self.signal_group(signal);
        } else if signal != Signal::CONT {
            // The command has exited, so abort the wait for its descendants. SIGCONT is excluded
            // because `exec` also sends it when it lends the terminal to the command.
            self.is_aborted = true;
        }
    }

    /// Sends SIGTERM to the command's process group, or to its descendants if the command has
    /// exited. Descendants that are already cleaning up after an earlier SIGTERM are not signaled
    /// again.
    fn terminate(&mut self) {
        if self.status.is_none() {
            self.signal_group(Signal::TERM);
            self.terminated_groups = Some(HashSet::from([self.command]));
        } else if !self.is_terminating() {
            self.terminated_groups = Some(HashSet::new());
            self.cut_short_by = Some(Signal::TERM);
            self.terminate_orphans();
        }
    }

    /// Sends SIGTERM to orphaned descendants, if termination has started and the command has
    /// exited.
    fn terminate_orphans(&mut self) {
        if let Some(terminated) = &mut self.terminated_groups
            && self.status.is_some()
        {
            descendants::terminate_orphans(terminated);
        }
    }

    /// Sends a signal to the process group of the command, which must not have been reaped.
    fn signal_group(&self, signal: Signal) {
        // The command has not been reaped, so its process group ID cannot have been reused. The
        // call fails if the group is empty.
        let _ = kill_process_group(self.command, signal);
        if STOP_REQUESTS.contains(&signal) {
            // A stopped process does not handle the signal until it is continued.
            let _ = kill_process_group(self.command, Signal::CONT);
        }
    }

    fn reap(&mut self) {
        let has_exited = self.status.is_some();
        if !has_exited {
            self.stop_expected_until.take_if(|at| *at < Instant::now());
        }

        // Record in `cut_short_by` if a stop signal terminates a descendant after the command has
        // exited. A descendant that dies earlier does not count, because the command was still
        // running and could handle that death.
        //
        // The `reap` call below may collect both the command and a descendant that died before it.
        // `has_exited` was read before that call and is still false in this case, so the descendant
        // is not counted by mistake.
        let is_cleanup = has_exited && self.is_stopping();
        self.has_children = descendants::reap(WaitOptions::UNTRACED, |pid, status| {
            if pid == self.command && self.status.is_none() {
                match status.stopping_signal() {
                    Some(signal) => self.channel.send(&FromSupervisor::Stopped(signal)),
                    None => self.status = Some(status),
                }
            } else if is_cleanup {
                let is_cause = |stop: &Signal| status.terminating_signal() == Some(stop.as_raw());
                let cause = STOP_REQUESTS.into_iter().find(is_cause);
                self.cut_short_by = self.cut_short_by.or(cause);
            }
        });
    }

    /// Kills all remaining processes, so that none outlives the lease, and sends the exit code to
    /// `exec`. Returns whether all processes are dead.
    fn finish(mut self) -> bool {
        // Reap first, so that a descendant that has just exited is not reported as killed.
        self.reap();
        if let Some(status) = self.status
            && let Some(children) = descendants::describe_children()
        {
            self.channel.send(&FromSupervisor::LeftBehind(children));
            // Killing the descendants makes the run a failure, except if the command exited on its
            // own and only daemons have exceeded the grace period.
            if status.signaled()
                || self.is_stopping()
                || !self.may_wait()
                || descendants::has_child_in_own_session()
            {
                self.cut_short_by = Some(Signal::KILL);
            }
        } else if self.status.is_none() {
            self.signal_group(Signal::KILL);
        }

        let is_all_dead = descendants::kill_all(|pid, status| {
            if pid == self.command && !status.stopped() {
                self.status.get_or_insert(status);
            }
        });
        // Report that the command died from SIGINT only now, after the grace period of its
        // descendants. When `exec` receives `Interrupted`, it may send SIGINT to its own process
        // group. `exec` then catches that signal and forwards it to the supervisor. During the
        // grace period, the supervisor would treat the signal as a request to kill the descendants
        // immediately.
        if self.status.and_then(WaitStatus::terminating_signal) == Some(Signal::INT.as_raw()) {
            self.channel.send(&FromSupervisor::Interrupted);
        }
        self.channel.send(&FromSupervisor::Exited {
            code: self.status.map_or(u8::MAX, exit_code_of),
            lease_lost: self.step != ShutdownStep::Run,
            cut_short_by: self.cut_short_by.map(Signal::as_raw),
        });
        is_all_dead
    }
}

fn start_command(inherited: InheritedFds) -> anyhow::Result<Pid> {
    if let Some(liveness_file) = inherited.liveness_file {
        // Clear close-on-exec and leak the descriptor, so that both the supervisor and the command
        // keep the file open until they exit.
        rustix::io::fcntl_setfd(&liveness_file, FdFlags::empty())?;
        let _ = liveness_file.into_raw_fd();
    }
    let process = this_program()
        .arg("exec-child")
        .arg(std::process::id().to_string())
        .arg("--")
        .args(channel::read_command(inherited.command)?)
        .stdin(Stdio::from(inherited.input))
        .process_group(0)
        .spawn()?;
    Pid::from_raw(process.id().cast_signed()).context("a process has an ID")
}

/// Returns the process's exit code, or 128 plus the signal number if a signal terminated it.
fn exit_code_of(status: WaitStatus) -> u8 {
    status
        .exit_status()
        .or_else(|| status.terminating_signal().map(|signal| 128 + signal))
        .and_then(|code| u8::try_from(code).ok())
        .unwrap_or(u8::MAX)
}
