//! `lockring exec NAME -- COMMAND`: runs a command while holding a lock.
//!
//! If a script acquires a lock and then runs a command, nothing ties the command to the lease. When
//! the host loses its connection to the cluster, the lease expires and the next client acquires the
//! lock, but the command keeps running.
//!
//! `exec` therefore renews the lease while the command runs, and terminates the command before the
//! lease can expire. When renewals fail, the command receives SIGTERM, followed by SIGKILL shortly
//! before the lease expires.
//!
//! `exec` computes a local deadline for the lease from the time at which the last successful
//! renewal was *sent*, on a clock that keeps running while the host is suspended, and that NTP does
//! not slew. It subtracts 1% of the TTL to allow for clock drift. Cluster time never runs faster
//! than real time, so the lease expires in the cluster only after the local deadline.
//!
//! # Processes
//!
//! `exec` renews the lease. A separate *supervisor* process runs the command, and kills it unless
//! `exec` keeps extending the deadline. The command is therefore killed before the lease expires
//! even if one of the two processes is stopped or killed:
//!
//! | event | effect on the command |
//! |---|---|
//! | renewals fail | SIGTERM, time to clean up, then SIGKILL |
//! | the maximum hold time is almost reached | SIGTERM, time to clean up, then SIGKILL |
//! | `lockring revoke` | SIGTERM immediately, SIGKILL before the revocation deadline |
//! | the cluster reports that the lease has ended | SIGKILL: another client may hold the lock |
//! | `exec` is stopped (SIGSTOP, Ctrl-Z) for longer than the lease | as if renewals failed |
//! | `exec` is killed | SIGTERM immediately, SIGKILL shortly before the lease expires |
//! | the supervisor is killed | SIGKILL from the kernel and from `exec` |
//! | the supervisor is stopped | SIGKILL from `exec`, shortly before the lease expires |
//!
//! If `exec` is killed, the supervisor waits until the command is dead and then reports the death
//! to the cluster. If both processes are killed, `lockring reaper`, if it is running, reports the
//! death once the session's liveness file is unlocked. The command inherits that file and keeps it
//! locked while it runs. Either report lets other clients acquire the lock before the TTL expires.
//!
//! The command runs in its own process group. SIGTERM and forwarded signals are sent to the whole
//! group. SIGKILL is sent to every process that the command started, including processes that have
//! left the group (see [`descendants`]). Descendants that outlive the command get a limited time to
//! finish (see [`supervisor`]), and are killed before the lock is released.
//!
//! # Limitations
//!
//! The command or its descendants can outlive the lease in the following cases:
//!
//! - If `exec` and the supervisor are both stopped, for example because the whole host is paused,
//!   the command may run briefly after they resume.
//! - If both are killed, the kernel kills the command, but not the command's descendants.
//! - A process in an uninterruptible system call dies only when the call returns.
//! - Processes that run as another user (`sudo`) cannot be killed.
//!
//! To be safe in these cases, the protected resource must check the fencing token
//! (`LOCKRING_FENCE`) and reject any token lower than the highest it has seen.

mod channel;
mod child;
mod cooldown;
mod descendants;
mod ended;
mod margins;
mod signals;
mod supervised;
mod supervisor;
mod terminal;

use std::ffi::{CStr, OsString};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use clap::Args;
use lockring_client::wire::{DelayCause, ErrorCode};
use lockring_client::{
    BootTime, Client, Error, LockGuard, LockRequest, LostCause, Mode, Revocation,
};
use lockring_core::limits::{LOCK_DELAY_MS_MAX, ONCE_PER_MS_MAX};
use rustix::process::Signal;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use super::any::{AnyOptions, NONE_AVAILABLE};
use super::exit::{Exit, holder_value};
use super::hint::hint;
use super::mode::ModeOptions;
use super::options::{Endpoints, block_on};
use super::waiting::{WaitReport, held_by};
use super::{duration, print};
use channel::FromSupervisor;
pub(super) use child::ExecChild;
use cooldown::LeaseAge;
use ended::EndedRun;
use margins::{Margins, ShutdownStep};
use signals::{STOP_REQUESTS, Signals};
use supervised::SupervisedCommand;
pub(super) use supervisor::ExecSupervisor;

/// The hidden subcommand that runs [`ExecSupervisor`].
pub(super) const SUPERVISOR_COMMAND: &str = "exec-supervisor";

/// The name of the supervisor's process. It must not contain `lockring`, so that `pkill -9
/// lockring` leaves the supervisor alive to kill the command's descendants.
const SUPERVISOR_NAME: &CStr = c"lock-supervisor";

/// Exit code for invalid arguments.
pub(super) const USAGE: u8 = 120;
/// Default exit code if the lock is held or delayed, or `--wait` timed out.
const HELD: u8 = 121;
/// Exit code for any other error before the command starts, such as an unavailable cluster.
const FAILED: u8 = 122;
/// Exit code if the command was terminated because the lease was lost or revoked.
const LOST: u8 = 123;
/// Exit code if the supervisor was killed, which also kills the command.
const SUPERVISOR_KILLED: u8 = 124;
/// Exit codes that indicate death by a signal: 128 plus the signal number.
const SIGNAL_EXIT_CODES: RangeInclusive<u8> = 129..=192;

/// The minimum for `--max-hold`. A shorter hold time would leave no time to kill the command.
const MAX_HOLD_MIN: Duration = Duration::from_secs(1);

/// The most by which `--once-per` is shortened. It is below the resolution of a cron schedule.
const TOLERANCE_MS_MAX: u64 = 59_000;

/// Timeout for ending the session in [`abandon`]. If the request fails, the session expires after
/// its TTL.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// With `--once-per`, the delay between attempts to acquire the lock while another client holds it,
/// or after a temporary error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Run a command while holding a lock
///
/// Acquires the lock, renews it while the command runs, and releases it when the command exits.
///
/// If the lock can no longer be renewed, the command receives SIGTERM and then SIGKILL. The command
/// is killed before another client can acquire the lock, even if exec itself is stopped or killed.
///
/// The command can still outlive the lock after a pause of the whole host, after `lockring break`,
/// or if it does its work through `sudo`, `su`, `ssh` or a container. If both exec and its internal
/// process `lock-supervisor` are killed, the command dies, but processes that it has started keep
/// running.
///
/// To protect against these cases and against delayed writes, send the fencing token
/// (LOCKRING_FENCE) with every write, and have the receiver reject any token lower than the highest
/// it has seen.
///
/// exec passes the lock name, the fencing token and the session ID to the command in the
/// environment variables LOCKRING_LOCK, LOCKRING_FENCE and LOCKRING_SESSION. With --any,
/// LOCKRING_LOCK is the lock that was granted.
///
/// LOCKRING_CHECKPOINT contains the lock's checkpoint, and is unset if the lock has none. The
/// command can save a new checkpoint with `lockring checkpoint save TEXT`, which finds the
/// connection options of exec, except for --token, in LOCKRING_EXEC_CONNECTION.
///
/// With --permits 1/N, exec also sets LOCKRING_INDEX to the permit's index: a number from 0 to N-1
/// that is unique among the current holders of the semaphore. In all other modes, LOCKRING_INDEX is
/// unset.
///
/// If the command exits on its own and leaves processes running, exec holds the lock for up to 3s
/// to let them finish. It then kills them, and the run has failed. A script must therefore `wait`
/// for background processes that take longer, including process substitutions such as `>(...)`. A
/// daemon that has called `setsid` is also killed, but does not fail the run. `su -c` and `runuser
/// -c` call `setsid` too, so run exec inside of them.
///
/// SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1 and SIGUSR2 are forwarded to the command. If exec
/// ignores a signal, such as SIGHUP under `nohup`, the command ignores it too. If the command dies
/// from SIGINT, so does exec, so that Ctrl-C also aborts the calling script.
///
/// If one of these signals arrives before the command has started, exec stops waiting for the lock,
/// and releases the lock if it has just been granted.
///
/// SIGTERM is sent to the command's whole process group, whether the signal is forwarded or caused
/// by a revocation, --max-hold or failed renewals. Any other process group that the command started
/// receives SIGTERM once both the command and the group's parent process have exited.
///
/// A shell script typically dies from SIGTERM immediately, while its child processes are still
/// cleaning up. After SIGTERM, exec therefore holds the lock for up to 30s after the command has
/// exited. It kills the remaining processes when that time is up or the lease is about to end,
/// whichever comes first.
///
/// Once the command has exited, exec kills the remaining processes immediately if it receives a
/// second SIGTERM, or any other signal that it normally forwards, such as SIGINT.
///
/// If a forwarded signal or a revocation terminates a remaining process after the command has
/// exited, exec returns a nonzero exit code.
///
/// The command can use the terminal while exec is in the foreground. Ctrl-Z suspends both
/// processes, which also stops the renewals. The command is killed unless you resume it before the
/// lease runs out.
///
/// In a systemd unit, set KillMode=mixed. Otherwise, systemd also signals the command directly, and
/// the command receives SIGTERM twice.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring exec nightly-report -- ./report.sh
  lockring exec nightly-report --once-per 20h --max-hold 4h -q -E 0 -- ./report.sh
  lockring exec scheduler --wait 365d --value http://10.0.0.7:8080 -- ./scheduler
  lockring exec render --permits 1/4 --wait 1h --max-hold 30m -- ./render.sh
  lockring exec db/migrate --ttl 30s --wait 10m -- sh -c 'migrate --fence $LOCKRING_FENCE'
  lockring exec --any accounts/a,accounts/b --wait 10m -- sh -c './test.sh $LOCKRING_LOCK'

Exit codes:
  exec returns the command's exit code, or 128 + N if signal N terminated the command. It also
  returns 128 + N if the command exited with code 0, but signal N then terminated its remaining
  processes, or had interrupted a run with --once-per. In the following cases, exec returns its own
  exit codes:
  120  invalid arguments
  121  the lock is held or delayed, or --wait timed out (see --conflict-exit-code)
  122  another error, such as an unavailable cluster; the command was not started
  123  the lock was lost or revoked, or --max-hold was reached; a running command was terminated
  124  the internal process that supervises the command was killed, and the command with it
  126  the command cannot be executed
  127  the command was not found")]
pub(super) struct Exec {
    /// Lock name
    #[arg(required_unless_present = "list", conflicts_with = "list")]
    name: Option<String>,
    #[command(flatten)]
    any: AnyOptions,
    #[command(flatten)]
    mode: ModeOptions,
    /// Time after which the lock expires unless it is renewed
    ///
    /// If this host fails, other clients wait up to this long for the lock.
    #[arg(long, value_parser = duration::parse, value_name = "TIME", default_value = "10s")]
    ttl: Duration,
    /// Maximum time to wait in the queue if the lock is held
    #[arg(long, value_parser = duration::parse, value_name = "TIME", default_value = "0")]
    wait: Duration,
    /// Skip the command if a successful run started less than TIME ago
    ///
    /// TIME must be between 1ms and 366d. A skipped run exits with code 0. A run that fails or
    /// loses the lock does not start a new period.
    ///
    /// Timers are not exact, so the period ends early by a tenth of TIME, and by at most 59s. TIME
    /// can therefore equal the interval of the schedule.
    ///
    /// A run also fails if exec forwards SIGTERM, SIGINT or SIGQUIT to the command, or if the
    /// command exits within 2s of a forwarded SIGHUP. This applies even if the command exits with
    /// code 0, so a job that had just finished its work can run twice. Ctrl-C in a terminal, and
    /// any other signal that is sent directly to the command, bypasses exec. In that case, only the
    /// exit code of the command counts.
    ///
    /// If the current period ends within --wait, and at most 1m from now, exec waits and runs the
    /// command instead of skipping it.
    ///
    /// With this option, --wait polls the lock instead of joining its queue, so `lockring session
    /// close` cannot cancel the wait.
    ///
    /// To force an early run, use `lockring break`, which shortens the rest of the period to at
    /// most 1m. Then run exec with --wait 2m and without this option, which would start a new
    /// period.
    ///
    /// With --any, TIME is a cooldown instead, and none of the above applies. The command is never
    /// skipped. After every run, also a failed one, the granted lock is unavailable for TIME, and
    /// --wait waits for it. If exec is killed or cannot reach the cluster, the cooldown lasts at
    /// most 1m.
    #[arg(long, value_parser = parse_period, value_name = "TIME")]
    once_per: Option<Duration>,
    /// Keep the lock unavailable for TIME if it is lost or a signal terminates the command
    ///
    /// Use this option if the command starts work that can continue in another system. For example,
    /// a database finishes the last statement of a migration that was killed. The maximum is 1m.
    #[arg(long, value_parser = duration::parse, value_name = "TIME", default_value = "0")]
    lock_delay: Duration,
    /// Hold the lock for at most TIME, even if the command hangs
    ///
    /// The command receives SIGTERM during the last tenth of TIME, and SIGKILL at most one sixth of
    /// --ttl later. The minimum is 1s.
    #[arg(long, value_parser = parse_max_hold, value_name = "TIME")]
    max_hold: Option<Duration>,
    /// Value to attach to the lease, such as the address of an elected leader
    #[arg(long)]
    value: Option<String>,
    /// Do not report that the lock is held or delayed
    ///
    /// Errors and the loss of the lock are still reported.
    #[arg(short, long)]
    quiet: bool,
    /// Exit code to return if the lock is held or delayed
    ///
    /// This option does not change the exit codes for errors or for the loss of the lock.
    #[arg(short = 'E', long, value_name = "CODE", default_value_t = HELD)]
    conflict_exit_code: u8,
    /// Owner name that other clients see [default: HOST/PID]
    #[arg(long)]
    owner: Option<String>,
    #[command(flatten)]
    endpoints: Endpoints,
    /// Command to run, and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// The cluster validates the period only when the lock is released, which is after the job has run.
fn parse_period(text: &str) -> Result<Duration, String> {
    let period = duration::parse(text)?;
    if !(1..=ONCE_PER_MS_MAX).contains(&duration::to_ms(period)) {
        let days_max = ONCE_PER_MS_MAX / 86_400_000;
        return Err(format!("expected a period between 1ms and {days_max}d"));
    }
    Ok(period)
}

/// Shortens a period, so that a run that starts slightly earlier than the last one is not skipped.
fn with_tolerance(period: Duration) -> Duration {
    let period_ms = duration::to_ms(period);
    Duration::from_millis(period_ms - (period_ms / 10).min(TOLERANCE_MS_MAX))
}

fn parse_max_hold(text: &str) -> Result<Duration, String> {
    let max_hold = duration::parse(text)?;
    if max_hold < MAX_HOLD_MIN {
        return Err(format!("expected at least {MAX_HOLD_MIN:?}"));
    }
    Ok(max_hold)
}

/// How the command ended.
#[derive(Clone, Copy)]
enum RunResult {
    /// The command exited with this code, either on its own or because of a forwarded signal.
    Exited(u8),
    /// The command exited, but its descendants had to be killed. Contains the
    /// exit code for `exec`.
    DescendantsKilled(u8),
    /// `exec` must terminate itself with this signal. Either the command died from SIGINT, Ctrl-C
    /// interrupted the grace period of its descendants, or the signal arrived before the command
    /// was started.
    Interrupted(Signal),
    /// The lease was lost or revoked before its release.
    LeaseLost,
    /// The command was killed because the supervisor was killed.
    SupervisorKilled,
}

impl RunResult {
    /// Returns the result for a command that exited with `code`.
    ///
    /// If a signal terminated the command's descendants (`cut_short_by`), their work is incomplete
    /// and the run must not count as a success. Exit code 0 is then replaced with 128 plus the
    /// signal number.
    fn new(code: u8, cut_short_by: Option<Signal>) -> Self {
        let Some(signal) = cut_short_by else {
            return Self::Exited(code);
        };
        let code = if code == 0 {
            signals::exit_code(signal)
        } else {
            code
        };
        if signal == Signal::KILL {
            Self::DescendantsKilled(code)
        } else {
            Self::Exited(code)
        }
    }
}

impl Exec {
    pub(super) fn run(self) -> anyhow::Result<()> {
        // Exit codes below 120 are reserved for the command, so map generic errors to `FAILED`.
        let result = block_on(self.acquire_and_run()).map_err(|error| {
            error.downcast::<Exit>().unwrap_or_else(|error| Exit {
                code: FAILED,
                message: format!("{error:#}"),
            })
        })?;
        let code = match result {
            RunResult::Exited(code) | RunResult::DescendantsKilled(code) => code,
            RunResult::Interrupted(signal) => {
                // This normally does not return. If it does, fall back to the exit code.
                signals::die_of(signal);
                signals::exit_code(signal)
            }
            RunResult::LeaseLost => LOST,
            RunResult::SupervisorKilled => SUPERVISOR_KILLED,
        };
        Err(Exit::silent(code).into())
    }

    async fn acquire_and_run(self) -> anyhow::Result<RunResult> {
        self.check_period()?;
        let client = match self.endpoints.client() {
            Ok(client) => client,
            Err(error) => return Err(exit_for_error(&error, &self.endpoints).await.into()),
        };
        print::show_why_waiting();

        // Catch signals before acquiring. If a signal killed this process while a grant was in
        // flight, the lock would remain held until the TTL expires.
        let mut signals = Signals::catch_fatal()?;
        let guard = tokio::select! {
            biased;
            // Returning drops the client, which closes the session and releases any such grant.
            signal = signals.next() => return Ok(RunResult::Interrupted(signal)),
            acquired = self.acquire_or_exit(&client) => acquired?,
        };
        let age = self.cooldown().map(|_| LeaseAge::of(&client, &guard));

        let mut signals = signals.and_job_control()?;
        let mut result = self.run_command(&guard, &mut signals).await?;
        if let Some((mut cooldown, age)) = self.cooldown().zip(age) {
            if !self.may_release(result) {
                cooldown = cooldown.max(self.lock_delay);
            }
            return Ok(cooldown::release(&client, guard, age, cooldown, result).await);
        }

        // Most programs exit with code 0 after a graceful shutdown, whether or not their work is
        // done. If that started a period, all other hosts would skip the unfinished job.
        if self.once_per.is_some()
            && matches!(result, RunResult::Exited(0))
            && let Some(signal) = signals.stop_request()
        {
            print::message(format_args!(
                "lockring: the command was interrupted by signal {}, so this run of {} does not \
                 count for --once-per",
                signal.as_raw(),
                guard.name()
            ));
            result = RunResult::Exited(signals::exit_code(signal));
        }
        if !self.may_release(result) {
            abandon(&client, guard, result).await;
            return Ok(result);
        }
        let run = EndedRun::new(&guard, result);
        Ok(run.after_release(match (result, self.once_per) {
            (RunResult::Exited(0), Some(period)) => guard.complete(with_tolerance(period)).await,
            _ => guard.release().await,
        }))
    }

    /// Rejects a period that the cluster would reject only after the command has run.
    fn check_period(&self) -> Result<(), Exit> {
        if self.once_per.is_some()
            && matches!(self.mode.mode(), Mode::Permits { permits, of } if permits < of)
        {
            let message = "--once-per cannot be used with --permits, because the period would \
                delay all permits; to give each resource of a pool a cooldown, use --any";
            return Err(Exit {
                code: USAGE,
                message: message.to_owned(),
            });
        }
        Ok(())
    }

    /// With a list of locks, `--once-per` is a cooldown of the granted lock.
    fn cooldown(&self) -> Option<Duration> {
        self.once_per.filter(|_| self.any.is_given())
    }

    /// Returns the lock of a periodic job, whose run is skipped if it is not due.
    fn periodic_lock(&self) -> Option<&str> {
        self.name.as_deref().filter(|_| self.once_per.is_some())
    }

    /// Returns whether to release the lock normally, rather than report it as lost.
    ///
    /// A command that stops because of a signal such as SIGTERM has not lost its lock, so the lock
    /// could be released normally. However, work that the command started may continue in another
    /// system. A lock delay protects against this by keeping the next holder out for a while, but
    /// the cluster applies the delay only to a lost lock. If a lock delay is configured, `exec`
    /// therefore reports the lock as lost.
    fn may_release(&self, result: RunResult) -> bool {
        let is_stop = |code| STOP_REQUESTS.map(signals::exit_code).contains(&code);
        match result {
            RunResult::Exited(code) if is_stop(code) => self.lock_delay.is_zero(),
            RunResult::Exited(code) => !SIGNAL_EXIT_CODES.contains(&code),
            RunResult::Interrupted(_) => self.lock_delay.is_zero(),
            RunResult::DescendantsKilled(_)
            | RunResult::LeaseLost
            | RunResult::SupervisorKilled => false,
        }
    }

    async fn acquire_or_exit(&self, client: &Client) -> Result<LockGuard, Exit> {
        match self.acquire(client).await {
            Ok(guard) => {
                // Let the runtime deliver signals that arrived together with the grant, so that the
                // caller sees them before it starts the command.
                yield_now().await;
                Ok(guard)
            }
            Err(error) if error.is_held() => Err(self.conflict(&error)),
            Err(error) => Err(exit_for_error(&error, &self.endpoints).await),
        }
    }

    async fn acquire(&self, client: &Client) -> Result<LockGuard, Error> {
        if let Some(name) = self.periodic_lock() {
            return self.acquire_by_polling(client, name).await;
        }
        let request = self.request(client).wait(self.wait);
        if self.quiet {
            return request.await;
        }
        let report = match &self.name {
            Some(name) => WaitReport::new(name),
            None => WaitReport::for_any(&self.any.names()),
        };
        report.during(client, self.wait, request).await
    }

    fn request(&self, client: &Client) -> LockRequest {
        let request = match &self.name {
            Some(name) => client.lock(name),
            None => client.lock_any(self.any.names()),
        };
        let for_cooldown = self.cooldown().map(cooldown::as_lock_delay);
        let mut request = request
            .wait(Duration::ZERO)
            .mode(self.mode.mode())
            .ttl(self.ttl)
            .lock_delay(self.lock_delay.max(for_cooldown.unwrap_or_default()))
            .without_slew_allowance()
            .follow_events();
        if let Some(owner) = &self.owner {
            request = request.owner(owner);
        }
        if let Some(max_hold) = self.max_hold {
            request = request.max_hold(max_hold);
        }
        if let Some(value) = &self.value {
            request = request.value(value);
        }
        request
    }

    /// Returns the exit code and message for a lock that is held or delayed.
    fn conflict(&self, error: &Error) -> Exit {
        let mut exit = Exit {
            code: self.conflict_exit_code,
            message: format!("{error}{}", holder_value(error)),
        };
        if let Some(name) = self.periodic_lock()
            && has_run(error)
        {
            exit.code = 0;
            exit.message = format!("too early to run {name} again: {error}");
        }
        if self.any.is_given() {
            exit.message = format!("{NONE_AVAILABLE}: {}", exit.message);
        }
        if self.quiet {
            exit.message.clear();
        }
        exit
    }

    /// Acquires the lock of a periodic job (`--once-per`).
    ///
    /// This method polls instead of joining the lock's queue. If another client ran the job
    /// successfully in the meantime, a queued request would keep waiting until the next run is due,
    /// and would never learn that the job has already run.
    async fn acquire_by_polling(&self, client: &Client, name: &str) -> Result<LockGuard, Error> {
        let deadline = Instant::now() + self.wait;
        let mut report = WaitReport::new(name);
        loop {
            let error = match self.request(client).await {
                Ok(guard) => return Ok(guard),
                Err(error) => error,
            };
            let wait = deadline.saturating_duration_since(Instant::now());
            let wait_ms = duration::to_ms(wait).min(LOCK_DELAY_MS_MAX);
            let problem = error
                .problem()
                .filter(|problem| problem.code == ErrorCode::Delayed);
            let delay = match problem.and_then(|problem| problem.retry_after_ms) {
                // The lock is delayed, but the delay ends soon enough to wait for it.
                Some(ms) if ms <= wait_ms => Duration::from_millis(ms),
                // The lock is not delayed. Poll while it is held or the error is temporary, until
                // `--wait` runs out.
                None if error.is_held() && !wait.is_zero() => RETRY_DELAY.min(wait),
                None if error.is_temporary() && RETRY_DELAY < wait => RETRY_DELAY,
                _ => return Err(error),
            };
            if !(self.quiet && error.is_held()) {
                let holder = error
                    .problem()
                    .and_then(|problem| problem.holders.as_ref()?.first());
                report.show(&holder.map_or_else(|| error.to_string(), held_by));
            }
            sleep(delay).await;
        }
    }

    /// Runs the command, and terminates it if the lease is lost or revoked.
    async fn run_command(
        &self,
        guard: &LockGuard,
        signals: &mut Signals,
    ) -> anyhow::Result<RunResult> {
        // If the supervisor dies, its descendants are reparented to this process, which can then
        // kill them.
        descendants::become_subreaper()?;

        let margins = match self.max_hold {
            Some(max_hold) => Margins::with_max_hold(self.ttl, max_hold),
            None => Margins::of(self.ttl),
        };
        let mut command = SupervisedCommand::start(&self.command, margins, guard, &self.endpoints)?;

        // From here on, this function must not return an error, because the caller would drop the
        // guard and release the lock while the command is still running.
        let mut step = ShutdownStep::Run;
        let mut revoked = false;
        let mut interrupted = false;
        // Whether the command exited on its own before any shutdown step was due. If the lease is
        // lost after that, only the command's descendants are affected.
        let mut finished_with_lock = false;
        loop {
            // Read the clock before the remaining time, so that a delay between the two reads
            // shortens the deadline instead of extending it.
            let now = BootTime::now();
            let remaining = guard.remaining();
            command.set_deadline(now.plus(remaining));

            let (due, next_check) = margins.step(remaining);
            if due > step {
                step = due;
                report_step(step, guard);
            }

            tokio::select! {
                // Poll the supervisor's messages before signals: if it reported that the command
                // stopped before a SIGCONT arrived, the stop must be handled first.
                biased;
                message = command.next() => match message {
                    Some(FromSupervisor::Exited { code, lease_lost, cut_short_by }) => {
                        command.wait().await;
                        if finished_with_lock && !interrupted && cut_short_by.is_none() {
                            return Ok(RunResult::Exited(code));
                        }
                        if step != ShutdownStep::Run {
                            return Ok(RunResult::LeaseLost);
                        }
                        if lease_lost {
                            // The supervisor detected the approaching deadline before this process
                            // did, so the user has not been told yet.
                            report_step(ShutdownStep::Terminate, guard);
                            return Ok(RunResult::LeaseLost);
                        }
                        if interrupted {
                            return Ok(RunResult::Interrupted(Signal::INT));
                        }
                        let signal = cut_short_by.and_then(Signal::from_named_raw);
                        return Ok(RunResult::new(code, signal));
                    }
                    Some(FromSupervisor::Finished) => {
                        finished_with_lock = step == ShutdownStep::Run;
                        signals.command_exited_at = Some(std::time::Instant::now());
                    }
                    Some(FromSupervisor::Interrupted) => interrupted = true,
                    Some(FromSupervisor::LeftBehind(processes)) => report_killed(guard, &processes),
                    Some(_) => {}
                    // The supervisor was killed.
                    None => {
                        descendants::kill_all(|_, _| {});
                        if step != ShutdownStep::Run || !guard.is_valid() {
                            return Ok(RunResult::LeaseLost);
                        }
                        return Ok(RunResult::SupervisorKilled);
                    }
                },
                signal = signals.next() => {
                    // The command has already exited, so it cannot die from this SIGINT. Ctrl-C
                    // must still abort the calling script, so `exec` has to die from the signal.
                    if finished_with_lock && signal == Signal::INT {
                        interrupted = terminal::is_in_foreground();
                    }
                    command.forward(signal);
                }
                () = sleep(next_check), if step != ShutdownStep::Kill => {}
                revocation = guard.revoke_requested(), if !revoked => {
                    terminate(&command, guard, &revocation);
                    step = step.max(ShutdownStep::Terminate);
                    revoked = true;
                }
                // The lease has ended, so another client may already hold the lock. The next
                // iteration sees no remaining time and has the command killed.
                _ = guard.lost(), if step != ShutdownStep::Kill => {}
                // The supervisor should have killed the command by now, so it must be stopped or
                // hung. Kill it, which also kills the command.
                () = sleep(margins.supervisor_timeout()), if step == ShutdownStep::Kill => {
                    command.kill_supervisor();
                }
            }
        }
    }
}

/// Sends SIGTERM to the command after a revocation. If the command is still running shortly
/// before the revocation deadline, it is killed.
fn terminate(command: &SupervisedCommand, guard: &LockGuard, revocation: &Revocation) {
    print::message(format_args!(
        "lockring: lock {} was revoked ({}), terminating the command",
        guard.name(),
        revocation.reason
    ));
    command.revoke();
}

fn report_killed(guard: &LockGuard, processes: &str) {
    print::message(format_args!(
        "lockring: killing the processes that the command left running, because they must not \
         outlive lock {}: {}. Make the script `wait` for its background processes, and start \
         daemons through a service manager such as systemd",
        guard.name(),
        print::printable(processes)
    ));
}

fn report_step(step: ShutdownStep, guard: &LockGuard) {
    let name = guard.name();
    match step {
        ShutdownStep::Run => {}
        ShutdownStep::Terminate if guard.cause_of_end() == LostCause::MaxHold => {
            print::message(format_args!(
                "lockring: lock {name} is about to reach --max-hold, terminating the command"
            ))
        }
        ShutdownStep::Terminate => print::message(format_args!(
            "lockring: cannot renew lock {name}, terminating the command"
        )),
        ShutdownStep::Kill => print::message(format_args!(
            "lockring: lost lock {name}, killing the command"
        )),
    }
}

/// Returns whether the lock is delayed because its job has already succeeded in the current period.
fn has_run(error: &Error) -> bool {
    error.problem().and_then(|problem| problem.delay_cause) == Some(DelayCause::OncePer)
}

/// Ends the session after the command was killed, so that the cluster treats the lock as lost.
/// Other clients can acquire the lock immediately, or after the lock delay if there is one.
async fn abandon(client: &Client, guard: LockGuard, result: RunResult) {
    // Ignore errors, because the session then expires after its TTL.
    if matches!(result, RunResult::LeaseLost) {
        let _ = timeout(CLOSE_TIMEOUT, client.give_up_session(guard.session())).await;
    } else {
        let _ = timeout(CLOSE_TIMEOUT, client.report_death(guard.session())).await;
    }
    // Leak the guard. If the request failed, dropping the guard would release the lock normally and
    // bypass the lock delay.
    std::mem::forget(guard);
}

/// Returns the exit code and message for a failed call to the cluster.
async fn exit_for_error(error: &Error, endpoints: &Endpoints) -> Exit {
    let code = match (error, error.code()) {
        (Error::Invalid { .. }, _) | (_, Some(ErrorCode::Invalid)) => USAGE,
        _ => FAILED,
    };
    let message = match hint(error, endpoints).await {
        Some(hint) => format!("{error}\n{hint}"),
        None => error.to_string(),
    };
    Exit { code, message }
}
