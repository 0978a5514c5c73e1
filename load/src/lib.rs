//! A load generator that measures the throughput, latency and resource usage of a lock service.
//!
//! `lockring bench` uses this crate to benchmark a cluster, and `bench/` uses it to compare
//! lockring with other systems. All clients run on one thread, which leaves the remaining CPUs to
//! the servers. The load is closed-loop: each client starts an operation when its previous
//! operation completes.

mod direct;
mod process;
mod tally;

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub use direct::{DirectClient, connect};
pub use process::{cpu_seconds, memory_mib};
pub use tally::{Figures, Tally};

/// The warm-up period before the measurement, which gives each client time to complete an
/// operation.
const WARM_UP: Duration = Duration::from_millis(500);

/// A client of a lock service.
#[allow(async_fn_in_trait, reason = "all clients run on one thread")]
pub trait Client: 'static {
    /// Acquires a free lock.
    async fn acquire(&mut self, lock: &str) -> Result<()>;

    /// Waits for a lock and acquires it.
    async fn wait(&mut self, lock: &str) -> Result<()>;

    /// Releases the most recently acquired lock.
    async fn release(&mut self) -> Result<()>;

    /// Reads the holder of a lock. The read must not return stale data.
    async fn read(&mut self, lock: &str) -> Result<()>;

    /// Stores `text` durably, if the client still holds `lock`, which it has acquired last.
    async fn save(&mut self, lock: &str, text: &str) -> Result<()> {
        anyhow::bail!("this client cannot save {text:?} for {lock}")
    }
}

/// The workload that the clients run in a loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Each client acquires and releases its own lock.
    OwnLocks,
    /// All clients contend for the same lock.
    HotLock,
    /// Each client acquires its own lock once, and then repeatedly reads the lock's holder.
    Reads,
    /// Each client acquires its own lock once, and then repeatedly saves a checkpoint.
    Saves,
}

/// Runs a workload for `duration` after a warm-up, and returns the results.
///
/// `prefix` is prepended to the lock names. `pids` lists the server processes whose CPU time and
/// memory are measured, and is empty if the servers run on other hosts. If no operation succeeds
/// within `duration`, the measurement is extended until one does. This function must run inside a
/// tokio `LocalSet`.
///
/// # Errors
/// Returns the first error of any client, or an error if a process in `pids` does not exist.
pub async fn measure(
    clients: Vec<impl Client>,
    work: Work,
    prefix: &str,
    pids: &[u32],
    duration: Duration,
) -> Result<Figures> {
    let tally = Rc::new(Tally::new(pids)?);
    let mut tasks = JoinSet::new();
    for (index, client) in clients.into_iter().enumerate() {
        let lock = match work {
            Work::HotLock => format!("{prefix}hot"),
            Work::OwnLocks | Work::Reads | Work::Saves => format!("{prefix}{index}"),
        };
        tasks.spawn_local(repeat(client, work, lock, Rc::clone(&tally)));
    }

    sleep(WARM_UP.min(duration)).await;
    tally.restart(pids)?;
    sleep(duration).await;
    // A slow server may need longer than `duration` to complete the first operation.
    while tally.operations() == 0 && !tasks.is_empty() {
        if let Ok(Some(failed)) = timeout(duration, tasks.join_next()).await {
            failed??;
        }
    }

    let figures = tally.figures(pids);
    tally.finish();
    // If a client has failed, its error is returned instead of the figures.
    while let Some(client) = tasks.join_next().await {
        client??;
    }
    figures
}

async fn repeat(mut client: impl Client, work: Work, lock: String, tally: Rc<Tally>) -> Result<()> {
    let keeps_lock = matches!(work, Work::Reads | Work::Saves);
    if keeps_lock {
        client.acquire(&lock).await?;
    }
    while !tally.is_over() {
        let started = Instant::now();
        match work {
            Work::Reads => client.read(&lock).await?,
            Work::Saves => client.save(&lock, &tally.operations().to_string()).await?,
            Work::HotLock => client.wait(&lock).await?,
            Work::OwnLocks => client.acquire(&lock).await?,
        }
        tally.record(started);
        if !keeps_lock {
            client.release().await?;
            tally.count();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client whose operations take much longer than the measurement period.
    struct Slow {
        fails: bool,
    }

    impl Client for Slow {
        async fn acquire(&mut self, _: &str) -> Result<()> {
            sleep(Duration::from_millis(100)).await;
            anyhow::ensure!(!self.fails, "refused");
            Ok(())
        }

        async fn wait(&mut self, lock: &str) -> Result<()> {
            self.acquire(lock).await
        }

        async fn release(&mut self) -> Result<()> {
            Ok(())
        }

        async fn read(&mut self, _: &str) -> Result<()> {
            Ok(())
        }
    }

    #[test]
    fn measurement_lasts_until_an_operation_has_ended() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        let run = |fails| {
            let time = Duration::from_millis(1);
            let measured = measure(vec![Slow { fails }], Work::OwnLocks, "", &[], time);
            tokio::task::LocalSet::new().block_on(&runtime, measured)
        };
        assert!(run(false).unwrap().ops_per_s > 0.0);
        assert_eq!(run(true).unwrap_err().to_string(), "refused");
    }
}
