//! The signals that `exec` forwards to its command.

use std::io;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

/// The signals that ask a process to terminate.
pub(super) const STOP_REQUESTS: [Signal; 4] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// A command that is still running this long after SIGHUP is assumed to have treated the signal as
/// a request to reload rather than to stop.
pub(super) const HANGUP_WINDOW: Duration = Duration::from_secs(2);

/// Handlers for the signals that are forwarded to the command.
#[derive(Default)]
pub(super) struct Signals {
    handlers: Vec<(Signal, unix::Signal)>,
    /// The first of the [`STOP_REQUESTS`] that has arrived, other than SIGHUP.
    stop_request: Option<Signal>,
    /// When SIGHUP last arrived.
    hangup_at: Option<Instant>,
    /// When the command exited. Its descendants can keep running for some time after that.
    pub(super) command_exited_at: Option<Instant>,
}

impl Signals {
    /// Installs handlers for the forwarded signals that would otherwise terminate this process.
    ///
    /// Signals that this process already ignores remain ignored, and the command inherits that
    /// disposition. For example, `nohup` ignores SIGHUP, and a script's background jobs ignore
    /// SIGINT and SIGQUIT.
    pub(super) fn catch_fatal() -> io::Result<Self> {
        Self::default()
            .catch(&STOP_REQUESTS)?
            .catch(&[Signal::USR1, Signal::USR2])
    }

    /// Also catches the signals that stop and continue a job. Call this before the command starts.
    pub(super) fn and_job_control(self) -> io::Result<Self> {
        self.catch(&[Signal::TSTP, Signal::CONT])
    }

    fn catch(mut self, signals: &[Signal]) -> io::Result<Self> {
        let ignored = ignored_mask();
        for &signal in signals {
            // SIGCONT resumes this process even if it is ignored, so always forward it to resume
            // the command as well.
            if signal == Signal::CONT || ignored & bit(signal) == 0 {
                let stream = unix::signal(SignalKind::from_raw(signal.as_raw()))?;
                self.handlers.push((signal, stream));
            }
        }
        Ok(self)
    }

    /// Waits for the next signal. Cancellation-safe.
    pub(super) async fn next(&mut self) -> Signal {
        if self.handlers.is_empty() {
            return std::future::pending().await;
        }
        let waits = self.handlers.iter_mut().map(|(signal, stream)| {
            let signal = *signal;
            Box::pin(async move {
                stream.recv().await;
                signal
            })
        });
        let signal = futures_util::future::select_all(waits).await.0;
        if signal == Signal::HUP {
            self.hangup_at = Some(Instant::now());
        } else if STOP_REQUESTS.contains(&signal) {
            self.stop_request.get_or_insert(signal);
        }
        signal
    }

    /// Returns the signal that has asked the command to stop, if there was one. Call this after
    /// the command has exited.
    pub(super) fn stop_request(mut self) -> Option<Signal> {
        // systemd can signal all processes of a service, so the command may have exited before this
        // process has handled its own signal.
        while self.next().now_or_never().is_some() {}
        let exited_at = self.command_exited_at.unwrap_or_else(Instant::now);
        let hangup = self.hangup_at.filter(|at| exited_at <= *at + HANGUP_WINDOW);
        self.stop_request.or(hangup.map(|_| Signal::HUP))
    }
}

/// Terminates this process with a signal that it has caught, so that the parent sees the signal as
/// the cause of death.
///
/// This matters because, after Ctrl-C, bash aborts a script only if the running command died from
/// SIGINT; see <https://www.cons.org/cracauer/sigint.html>.
///
/// If this process is PID 1, as in a container, the kernel would not deliver the signal, so the
/// function just returns.
pub(super) fn die_of(signal: Signal) {
    if std::process::id() != 1 {
        let _ = signal_hook::low_level::emulate_default_handler(signal.as_raw());
    }
}

/// Returns the exit code that a shell reports for a process that died from `signal`.
pub(super) fn exit_code(signal: Signal) -> u8 {
    u8::try_from(128 + signal.as_raw()).unwrap_or(u8::MAX)
}

/// Returns the bit mask of the signals that this process ignores.
fn ignored_mask() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))
        .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or_default()
}

/// Returns the bit for `signal` in the signal masks of `/proc/self/status`.
fn bit(signal: Signal) -> u64 {
    1 << (signal.as_raw() - 1)
}
