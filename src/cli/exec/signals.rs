//! The signals that `exec` forwards to its command.

use std::io;

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

/// The signals that are forwarded.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Starts to catch the signals. Call this before the command starts. Otherwise, an early signal
    /// would end this process instead of being forwarded.
    ///
    /// Signals that this process ignores are still ignored, and the command inherits that. For
    /// example, `nohup` makes a program ignore SIGHUP, and a script makes its background jobs
    /// ignore SIGINT and SIGQUIT.
    pub(super) fn catch() -> io::Result<Self> {
        let ignored = ignored();
        let forwarded = [
            (Signal::HUP, SignalKind::hangup()),
            (Signal::INT, SignalKind::interrupt()),
            (Signal::QUIT, SignalKind::quit()),
            (Signal::TERM, SignalKind::terminate()),
            (Signal::USR1, SignalKind::user_defined1()),
            (Signal::USR2, SignalKind::user_defined2()),
            (Signal::TSTP, SignalKind::from_raw(Signal::TSTP.as_raw())),
            (Signal::CONT, SignalKind::from_raw(Signal::CONT.as_raw())),
        ];
        let caught = forwarded
            .into_iter()
            // Even if SIGCONT is ignored, it continues this process. The command must continue too.
            .filter(|(signal, _)| *signal == Signal::CONT || ignored & bit(*signal) == 0)
            .map(|(signal, kind)| Ok((signal, unix::signal(kind)?)));
        Ok(Self(caught.collect::<io::Result<_>>()?))
    }

    /// Waits for the next signal. Cancellation-safe.
    pub(super) async fn next(&mut self) -> Signal {
        let waits = self.0.iter_mut().map(|(signal, arrivals)| {
            let signal = *signal;
            Box::pin(async move {
                arrivals.recv().await;
                signal
            })
        });
        futures_util::future::select_all(waits).await.0
    }
}

/// Ends this process with SIGINT. After Ctrl-C, bash ends a script only if its command has died of
/// that signal: see <https://www.cons.org/cracauer/sigint.html>.
///
/// Returns in process 1, as in a container, which the kernel protects from the signal.
pub(super) fn die_of_sigint() {
    if std::process::id() != 1 {
        let _ = signal_hook::low_level::emulate_default_handler(Signal::INT.as_raw());
    }
}

/// The signals that this process ignores.
fn ignored() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or_default()
}

/// The bit of a signal in the masks in `/proc`.
fn bit(signal: Signal) -> u64 {
    1 << (signal.as_raw() - 1)
}
