//! Runs one node: starts its components, and shuts them down gracefully.
//!
//! A node reloads its access tokens and certificates when they change, and on SIGHUP.
//!
//! A node exits in one of three ways:
//! - **Graceful shutdown** on a signal, or when the parent process exits. Clients that are waiting
//!   for a lock receive a response, so that they can continue on another node. After a signal, the
//!   node transfers leadership, and gives Redis clients time to switch to the new leader. In-flight
//!   requests are completed, the Raft log is closed, and the exit code is 0. A second signal
//!   terminates the process immediately.
//! - **Startup failure.** The node logs the reason in one ERROR line, and exits with code 1.
//! - **Fatal error,** such as a failed disk write. The in-memory state may be ahead of the disk, so
//!   the node logs one ERROR line and exits immediately, without a graceful shutdown. The next
//!   start recovers the durable state from the disk.

mod traces;
mod telemetry;
mod shutdown;
mod generation;
pub mod data;
mod availability;
mod expiry;
mod listeners;
mod reload;
mod assembly;

pub use reload::ConfigReader;
pub use shutdown::{Shutdown, ShutdownReason, Signals};
pub use telemetry::{LogFormat, Logging, LoggingError, start_logging};
pub use traces::traces_url;

use std::io;
use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::config::{Config, Limits};
use assembly::Node;
use reload::ReloadableConfig;

/// The file descriptors that a node needs in addition to client connections: for the Raft log,
/// snapshots, the event history, and connections to other nodes.
const FILES_RESERVED: usize = 256;

/// The node failed to start, hit a fatal error, or received a second signal during shutdown. The
/// reason has already been logged.
#[derive(Debug)]
pub struct Failed;

/// Runs a node until it is shut down. If `adopt_data` is set, the node accepts a data directory
/// that has been copied.
///
/// # Errors
/// Returns [`Failed`] if the node cannot start or does not shut down gracefully.
pub fn run(
    mut config: Config,
    adopt_data: bool,
    shutdown: Shutdown,
    read_config: ConfigReader,
) -> Result<(), Failed> {
    raise_open_file_limit();
    limit_connections(&mut config.node.limits);
    let runtime = runtime(config.node.workers).map_err(|error| {
        error!(%error, "cannot start worker threads");
        Failed
    })?;
    let result = runtime.block_on(run_node(config, adopt_data, shutdown, read_config));
    // Do not wait for blocking tasks. After a failure, a thread may be stuck in disk I/O.
    runtime.shutdown_background();
    result
}

/// Builds a tokio runtime with `workers` threads. 0 selects the default: half of the cores, but at
/// least 1 and at most 8.
///
/// # Errors
/// Fails if the operating system cannot start the threads.
pub fn runtime(workers: usize) -> io::Result<tokio::runtime::Runtime> {
    let workers = match workers {
        0 => default_workers(std::thread::available_parallelism().map_or(1, usize::from)),
        workers => workers,
    };
    let mut builder = match workers {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    builder
        .enable_all()
        .thread_name("lockring")
        .worker_threads(workers)
        .build()
}

/// Uses half of the cores, and leaves the rest for the kernel and for the thread that writes the
/// Raft log.
fn default_workers(cores: usize) -> usize {
    // Each thread uses memory, and a container without a CPU limit sees all cores of its host.
    const WORKERS_MAX: usize = 8;
    (cores / 2).clamp(1, WORKERS_MAX)
}

/// Starts the node, applies configuration changes until a shutdown is requested or a fatal error
/// occurs, and stops the node.
async fn run_node(
    config: Config,
    adopt_data: bool,
    shutdown: Shutdown,
    read_config: ConfigReader,
) -> Result<(), Failed> {
    let id = config.node.id;
    let mut hangup = signal(SignalKind::hangup()).expect("the runtime can handle this signal");
    let loaded = ReloadableConfig::read(&config);
    let (changed, mut changes) = mpsc::channel(1);
    tokio::spawn(reload::watch(loaded, Arc::clone(&read_config), changed));

    let requested = shutdown.requested();
    tokio::pin!(requested);
    let node = tokio::select! {
        // Replaying a long Raft log at startup must not delay a shutdown.
        _ = &mut requested => return Ok(()),
        node = Node::start(config, adopt_data) => node.map_err(|error| {
            error!(node = id, %error, "cannot start");
            Failed
        })?,
    };

    // The last configuration that failed to reload. It is retried periodically, because the
    // validity period of its certificate may not have started yet.
    let mut rejected: Option<Config> = None;
    let (reason, mut signals) = loop {
        let config = tokio::select! {
            requested = &mut requested => break requested,
            error = node.failed() => {
                error!(node = id, error, "stopped after a fatal error");
                // Skip the destructors, which could block on a stalled disk. The process is about
                // to exit anyway.
                std::mem::forget(node);
                return Err(Failed);
            }
            _ = hangup.recv() => read_config(),
            Some(config) = changes.recv() => config,
            () = sleep(reload::RETRY_INTERVAL), if rejected.is_some() => {
                if let Some(config) = &rejected
                    && node.reload(config).is_ok()
                {
                    rejected = None;
                }
                continue;
            }
        };

        let reloaded = match &config {
            Ok(config) => node.reload(config).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        match reloaded {
            Ok(()) => rejected = None,
            Err(error) => {
                error!(
                    error,
                    "cannot reload the configuration, keeping the current one"
                );
                rejected = config.ok();
            }
        }
    };

    info!(?reason, "shutting down");
    tokio::select! {
        () = node.stop(reason) => {
            info!("stopped");
            Ok(())
        }
        () = signals.next() => {
            warn!("received a second signal, stopping immediately");
            Err(Failed)
        }
    }
}

/// Raises the soft limit of open files to the hard limit. The usual 1024 are too few for thousands
/// of connections.
pub fn raise_open_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return;
    }
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        warn!(%error, ?current, ?maximum, "cannot raise the open file limit");
    }
}

/// Lowers the client connection limits to fit within the process's open file limit.
///
/// Otherwise, clients could exhaust the file descriptors. The node would then fail to create the
/// next segment of its Raft log, which is a fatal error.
fn limit_connections(limits: &mut Limits) {
    let files = getrlimit(Resource::Nofile)
        .current
        .and_then(|files| usize::try_from(files).ok());
    let available = files.unwrap_or(usize::MAX).saturating_sub(FILES_RESERVED);
    if limits.connections_max > available {
        limits.connections_max = available.max(1);
        limits.connections_per_address_max = limits
            .connections_per_address_max
            .min(limits.connections_max);
        warn!(
            connections_max = limits.connections_max,
            files, "lowered `connections_max` because the open file limit is too low"
        );
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn large_machine_gets_at_most_eight_workers() {
        assert_eq!([1, 2, 8, 192].map(super::default_workers), [1, 1, 4, 8]);
    }
}
