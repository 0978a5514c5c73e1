//! A lock's guard is no longer valid by the time the next holder acquires the lock, even if the
//! previous holder's process is paused or the cluster is killed.
//!
//! Each holder is a separate process, so that it can be paused. The holder checks its guard every
//! two milliseconds, and records when the guard was last valid. All times are read from the host's
//! boot-time clock. `client/src/tests/` contains simulations of the same rule, which are faster and
//! cover more interleavings.

use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use jepsen_lite::{Cluster, isolated_command, wait_for};
use lockring_client::Client;
use rustix::process::{Pid, Signal, kill_process};
use rustix::time::{ClockId, clock_gettime};

use crate::support::calls::LONG;
use crate::support::one_node;

/// If this environment variable is set, the process acts as a holder. The value contains the
/// endpoints, the lock name, and the path of the report file.
const HOLDER: &str = "LOCKRING_TEST_HOLDER";
/// The test that a holder process runs.
const TEST: &str = "processes::lease_loss::holder_detects_the_loss_before_the_next_grant";
const TTL: Duration = Duration::from_millis(1_000);
const HOLDERS: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(60);

fn boot_nanos() -> u64 {
    let at = clock_gettime(ClockId::Boottime);
    let seconds = at.tv_sec.unsigned_abs();
    let nanos = at.tv_nsec.unsigned_abs();
    seconds * 1_000_000_000 + nanos
}

#[tokio::test]
async fn holder_detects_the_loss_before_the_next_grant() {
    if let Ok(arguments) = std::env::var(HOLDER) {
        return hold(&arguments).await;
    }
    let mut cluster = one_node().await;
    for round in 0..3 {
        pause_holders(&cluster, round).await;
    }
    for round in 3..5 {
        kill_cluster(&mut cluster, round).await;
    }
}

/// The main function of a holder process.
async fn hold(arguments: &str) {
    let [endpoints, lock, report]: [&str; 3] =
        arguments.split(' ').collect::<Vec<_>>().try_into().unwrap();
    let client = Client::new(endpoints.split(',')).unwrap();
    let guard = client.lock(lock).ttl(TTL).owner(lock).await.unwrap();
    let report = Path::new(report);
    std::fs::write(report.with_extension("held"), "").unwrap();
    let mut last_valid = 0;
    loop {
        tokio::select! {
            biased;
            _ = guard.lost() => break,
            () = tokio::time::sleep(Duration::from_millis(2)) => {
                // Read the clock before the check. In the opposite order, a pause between the two
                // steps would make the recorded time too late.
                let now = boot_nanos();
                if guard.is_valid() {
                    last_valid = now;
                }
            }
        }
    }
    let new = report.with_extension("new");
    std::fs::write(&new, last_valid.to_string()).unwrap();
    std::fs::rename(new, report).unwrap();
}

/// A holder process.
struct Holder {
    lock: String,
    process: Child,
    report: PathBuf,
}

impl Drop for Holder {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Holder {
    fn start(cluster: &Cluster, directory: &Path, lock: String) -> Self {
        let report = directory.join(&lock);
        let arguments = format!(
            "{} {lock} {}",
            cluster.endpoints().join(","),
            report.display()
        );
        let process = isolated_command(std::env::current_exe().unwrap())
            .args(["--exact", TEST])
            .env(HOLDER, arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Self {
            lock,
            process,
            report,
        }
    }

    async fn wait_held(&self) {
        let held = self.report.with_extension("held");
        let wait_held = wait_for("the holder's lock", TIMEOUT, async || {
            held.exists().then_some(())
        });
        wait_held.await.unwrap();
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.process.id().cast_signed()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    /// Waits until the guard has reported the loss, and returns the time at which the guard was
    /// last valid.
    async fn last_valid(&self) -> u64 {
        let text = wait_for("a holder's report", TIMEOUT, async || {
            std::fs::read_to_string(&self.report).ok()
        });
        text.await.unwrap().parse().unwrap()
    }
}

/// Starts several holders with one lock each, and a client that will acquire these locks.
async fn begin(cluster: &Cluster, directory: &Path, round: usize) -> (Vec<Holder>, Client) {
    let start = |at| Holder::start(cluster, directory, format!("job-{round}-{at}"));
    let holders: Vec<Holder> = (0..HOLDERS).map(start).collect();
    for holder in &holders {
        holder.wait_held().await;
    }
    (holders, Client::new(cluster.endpoints()).unwrap())
}

/// Acquires a holder's lock, and returns an upper bound for the time of the grant.
async fn acquire_next(next: &Client, lock: &str) -> u64 {
    let guard = next.lock(lock).ttl(LONG).wait(TIMEOUT).await.unwrap();
    let granted = boot_nanos();
    guard.release().await.unwrap();
    granted
}

/// Pauses each holder until another session acquires its lock. The holder's guard must not be valid
/// after that.
async fn pause_holders(cluster: &Cluster, round: usize) {
    let directory = tempfile::tempdir().unwrap();
    let (holders, next) = begin(cluster, directory.path(), round).await;
    let runs = holders.iter().enumerate().map(async |(at, holder)| {
        // Pause each holder at a different point between two renewals, which are 333 ms apart.
        let after = (round * HOLDERS + at) as u64 * 37 % 333;
        tokio::time::sleep(Duration::from_millis(after)).await;
        holder.signal(Signal::STOP);
        let granted = acquire_next(&next, &holder.lock).await;
        holder.signal(Signal::CONT);
        let last_valid = holder.last_valid().await;
        assert!(
            last_valid < granted,
            "{}: {last_valid} {granted}",
            holder.lock
        );
    });
    futures_util::future::join_all(runs).await;
    next.close().await.unwrap();
}

/// Kills all nodes. The guards must not be valid for longer than one TTL after that.
async fn kill_cluster(cluster: &mut Cluster, round: usize) {
    let directory = tempfile::tempdir().unwrap();
    let (holders, next) = begin(cluster, directory.path(), round).await;
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    // No holder can renew, so each detects the loss with its own clock.
    let end = boot_nanos() + TTL.as_nanos() as u64;
    for holder in &holders {
        let last_valid = holder.last_valid().await;
        assert!(last_valid < end, "{}: {last_valid} {end}", holder.lock);
    }
    for id in cluster.ids() {
        cluster.restart(id).unwrap();
    }
    for holder in &holders {
        acquire_next(&next, &holder.lock).await;
    }
    next.close().await.unwrap();
}
