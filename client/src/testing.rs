//! A temporary cluster for testing your service.
//!
//! This module requires the Cargo feature `testing`. Enable it in `[dev-dependencies]`.
//!
//! ```no_run
//! use lockring_client::testing::TestCluster;
//!
//! #[tokio::test]
//! async fn invoice_is_charged_once() {
//!     let cluster = TestCluster::start().expect("the program `lockring` is installed");
//!     let client = cluster.client();
//!     // … start your service with cluster.endpoint() or the client …
//! }
//! ```

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::client::Client;

/// The environment variable that specifies the path of the `lockring` binary.
const PROGRAM_VARIABLE: &str = "LOCKRING_PROGRAM";
/// How long to wait for the cluster to stop before killing its process.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether the process has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A single-node cluster for tests. Dropping it stops the node and deletes its data.
///
/// Each instance runs `lockring dev` on free ports, so concurrent tests can each have their own
/// cluster. The cluster also stops if the test process is killed.
#[derive(Debug)]
pub struct TestCluster {
    process: Child,
    /// Kept open, because `lockring dev` fails if it cannot write to its standard output.
    output: BufReader<ChildStdout>,
    endpoint: String,
}

/// The first line of `lockring dev --json`.
#[derive(Deserialize)]
struct DevOutput {
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    api: String,
}

impl TestCluster {
    /// Starts a cluster and waits until it is ready.
    ///
    /// This function runs the binary specified by the `LOCKRING_PROGRAM` environment variable, or
    /// `lockring` from the `PATH` if the variable is unset.
    ///
    /// # Errors
    /// Returns an error if the binary cannot be started, or if it exits before the cluster is
    /// ready. In the latter case, the binary prints the reason to standard error.
    pub fn start() -> io::Result<Self> {
        let program = crate::text::variable(PROGRAM_VARIABLE);
        Self::start_program(program.unwrap_or_else(|| "lockring".into()))
    }

    /// Like [`Self::start`], but runs the binary at the given path.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn start_program(program: impl AsRef<OsStr>) -> io::Result<Self> {
        let program = program.as_ref();
        let explain = |error: io::Error| {
            let why = format!(
                "cannot start {program:?}: {error}; install it, or set {PROGRAM_VARIABLE} to its \
                 path"
            );
            io::Error::new(error.kind(), why)
        };
        let mut process = Command::new(program)
            .args(["dev", "--nodes", "1", "--base-port", "0"])
            .args(["--ephemeral", "--json", "--exit-with-parent"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(explain)?;
        let output = process.stdout.take().expect("it is a pipe");
        let mut cluster = Self {
            process,
            output: BufReader::new(output),
            endpoint: String::new(),
        };

        let mut line = String::new();
        cluster.output.read_line(&mut line)?;
        let ready: DevOutput = serde_json::from_str(&line)
            .map_err(|_| io::Error::other(format!("{program:?} did not report a ready cluster")))?;
        cluster.endpoint = ready.nodes.into_iter().next().expect("it has one node").api;
        Ok(cluster)
    }

    /// Returns the node's URL, such as `http://127.0.0.1:17420`.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Creates a client for this cluster.
    #[must_use]
    pub fn client(&self) -> Client {
        Client::new([&*self.endpoint]).expect("the endpoint is valid")
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // With `--exit-with-parent`, the process exits when its standard input is closed.
        drop(self.process.stdin.take());
        let deadline = Instant::now() + STOP_TIMEOUT;
        while let Ok(None) = self.process.try_wait() {
            if Instant::now() > deadline {
                // Errors are ignored, because `drop` cannot report them.
                let _ = self.process.kill();
                let _ = self.process.wait();
                return;
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }
}
