//! `lockring bench`

use std::time::Duration;

use anyhow::Context;
use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use lockring_load::{DirectClient, Figures, Work};
use tokio::task::LocalSet;

use super::options::CallOptions;
use super::print;

/// Measure throughput and latency
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lockring bench --workers 64 --seconds 10
  lockring bench --workload hot --workers 16 --json

Each worker opens its own connection to the leader and sends one request at a time. Each acquire,
release or read counts as one operation.")]
pub(super) struct Bench {
    /// Workload to run
    #[arg(long, value_enum, default_value = "distinct")]
    workload: Workload,
    /// Number of concurrent workers
    #[arg(long, default_value_t = 64, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    workers: u32,
    /// Duration in seconds
    #[arg(long, default_value_t = 10, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Also report the CPU time and memory usage of these local server processes
    #[arg(long, value_delimiter = ',', value_name = "PID,...")]
    pids: Vec<u32>,
    #[command(flatten)]
    options: CallOptions,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Workload {
    /// Each worker acquires and releases its own lock
    Distinct,
    /// All workers contend for the same lock
    Hot,
    /// Each worker reads the holder of a lock
    Read,
}

/// The sessions are not renewed, so their TTL is the duration of the benchmark plus this margin.
const TTL_MARGIN: Duration = Duration::from_secs(60);
/// How many sessions are opened or closed concurrently. Each open or close waits for a Raft commit.
const SESSION_CONCURRENCY: usize = 64;

impl Bench {
    pub(super) fn run(self) -> anyhow::Result<()> {
        // One thread is enough for the workers, and leaves the other CPUs to the servers.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let figures = LocalSet::new().block_on(&runtime, self.measure())?;
        self.options.print(&figures, |figures| print::line(figures))
    }

    async fn measure(&self) -> anyhow::Result<Figures> {
        let options = &self.options.endpoints;
        // Building a client checks that the access token may be sent to these endpoints.
        let nodes = options.client()?.endpoints();
        let token = options.token()?;

        let duration = Duration::from_secs(self.seconds);
        let _progress = print::progress(format_args!("measuring for {duration:?}"));
        let open = async |_| {
            let connection = lockring_load::connect(&nodes, token.as_deref()).await?;
            DirectClient::open(connection, duration + TTL_MARGIN).await
        };
        let workers: Vec<_> = stream::iter(0..self.workers)
            .map(open)
            .buffered(SESSION_CONCURRENCY)
            .try_collect()
            .await?;
        let sessions: Vec<_> = workers.iter().map(DirectClient::session).collect();

        let work = match self.workload {
            Workload::Distinct => Work::OwnLocks,
            Workload::Hot => Work::HotLock,
            Workload::Read => Work::Reads,
        };
        let prefix = format!("bench/{}/", std::process::id());
        let figures = lockring_load::measure(workers, work, &prefix, &self.pids, duration).await;

        // Close the sessions even if the measurement has failed.
        let client = self.options.client()?;
        let close = async |session| client.close_session(session).await.map(drop);
        stream::iter(sessions)
            .map(close)
            .buffered(SESSION_CONCURRENCY)
            .try_collect::<()>()
            .await
            .context("cannot close the sessions")?;
        figures
    }
}
