//! When a server shuts down: on a signal, or when its parent process exits.

use std::io::Read;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::watch::WaitUntil;

/// Waits for the reason to shut down.
#[derive(Debug)]
pub struct Shutdown {
    parent_exited: Option<watch::Receiver<bool>>,
}

/// Why the server shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownReason {
    /// SIGTERM or SIGINT.
    Signal,
    /// The process that started this one has exited, or is about to. Other nodes that it has
    /// started stop at the same time.
    ParentExited,
}

impl Shutdown {
    /// Shuts down on SIGTERM and SIGINT; if `with_parent` is set, also when standard input closes.
    ///
    /// For that, standard input must be a pipe from the parent process. The system closes the pipe
    /// when the parent exits, even after a SIGKILL.
    #[must_use]
    pub fn new(with_parent: bool) -> Self {
        let parent_exited = if with_parent {
            Some(watch_stdin())
        } else {
            None
        };
        Self { parent_exited }
    }

    /// Waits for a reason to shut down. Also returns the signals, to wait for a second one.
    ///
    /// # Panics
    /// Outside a runtime.
    pub async fn requested(mut self) -> (ShutdownReason, Signals) {
        let mut signals = Signals::listen();
        let parent_exited = async {
            match &mut self.parent_exited {
                Some(exited) => {
                    let _ = exited.wait_until(|exited| *exited).await;
                }
                None => std::future::pending().await,
            }
        };
        let reason = tokio::select! {
            () = signals.next() => ShutdownReason::Signal,
            () = parent_exited => ShutdownReason::ParentExited,
        };
        (reason, signals)
    }
}

fn watch_stdin() -> watch::Receiver<bool> {
    let (exited, receiver) = watch::channel(false);
    // The thread is not joined: it blocks in `read` and ends with the process.
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lock();
        let mut ignored = [0; 64];
        while input.read(&mut ignored).is_ok_and(|bytes| bytes > 0) {}
        exited.send_replace(true);
    });
    receiver
}

/// SIGTERM and SIGINT.
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Catches the signals, which then no longer end the process.
    ///
    /// # Panics
    /// Outside a runtime.
    #[must_use]
    pub fn listen() -> Self {
        let listen = |kind| signal(kind).expect("the runtime can handle this signal");
        Self {
            terminate: listen(SignalKind::terminate()),
            interrupt: listen(SignalKind::interrupt()),
        }
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
