//! Tests fences with a holder that is paused until its lease has expired.
//!
//! The holder reads an account, checks that its lease is valid, and is paused. Its lease expires,
//! and the next holder gets the lock and adds 100. Then the first holder continues, and writes a
//! total that does not include the 100.
//!
//! The paused holder is a process of its own. The test starts itself again for it, with the
//! environment variable [`HOLDER`].

use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use jepsen_lite::{isolated_command, wait_for};
use lockring_client::fence::Stale;
use lockring_client::{Client, Fence};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::one_node;

/// A store with one total.
pub(crate) trait Account {
    async fn total(&mut self) -> i64;
    /// Writes without a fence.
    async fn write(&mut self, total: i64);
    /// Writes with a fence.
    async fn write_under(&mut self, fence: Fence, total: i64) -> Result<(), Stale>;
}

/// Whether writes include the fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writes {
    Fenced,
    Plain,
}

/// The amount that the next holder adds.
const NEXT_ADDS: i64 = 100;
/// How often the paused holder writes after it has continued. It has read a total of 0, and writes
/// 1, 2, 3 and so on.
const LATE_WRITES: i64 = 20;
const TTL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(60);
/// The environment variable of the paused holder. It contains three words: the endpoints of the
/// cluster, the address of the account, and a directory in which the two processes create files for
/// each other.
const HOLDER: &str = "LOCKRING_TEST_HOLDER";

/// The result of a run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// How many late writes succeeded.
    pub(crate) late_writes: i64,
    pub(crate) total: i64,
}

/// With fences, all late writes are rejected.
pub(crate) const NOTHING_LOST: Outcome = Outcome {
    late_writes: 0,
    total: NEXT_ADDS,
};

/// Without fences, the update of the next holder is lost.
pub(crate) const UPDATE_LOST: Outcome = Outcome {
    late_writes: LATE_WRITES,
    total: LATE_WRITES,
};

/// The address of the account, if this process is the paused holder. Then the test must call
/// [`hold`].
pub(crate) fn account_of_holder() -> Option<String> {
    let words = std::env::var(HOLDER).ok()?;
    Some(words.split(' ').nth(1)?.to_owned())
}

/// Runs as the paused holder: reads the account, pauses this process, and writes.
pub(crate) async fn hold(account: &mut impl Account, writes: Writes) {
    let words = std::env::var(HOLDER).unwrap();
    let words: Vec<_> = words.split(' ').collect();
    let client = Client::new(words[0].split(',')).unwrap();
    let guard = client.lock("account").ttl(TTL).await.unwrap();
    let before = account.total().await;
    assert!(guard.is_valid(), "this machine is too slow for the test");
    kill_process(rustix::process::getpid(), Signal::STOP).unwrap();
    // The signal may reach another thread first. So this thread waits until the test continues the
    // process.
    let dir = Path::new(words[2]);
    while !dir.join("awake").exists() {
        std::thread::yield_now();
    }
    let mut late = 0;
    for more in 1..=LATE_WRITES {
        match writes {
            Writes::Plain => account.write(before + more).await,
            Writes::Fenced => {
                if let Err(stale) = account.write_under(guard.fence(), before + more).await {
                    assert!(stale.least > guard.fence());
                    continue;
                }
            }
        }
        late += 1;
    }
    std::fs::write(dir.join("late"), late.to_string()).unwrap();
}

/// Runs a test. `test` is the name of the calling test, which also runs as the paused holder.
pub(crate) async fn run(
    test: &str,
    address: &str,
    account: &mut impl Account,
    writes: Writes,
) -> Outcome {
    let cluster = one_node().await;
    let endpoints = cluster.endpoints().join(",");
    let dir = tempfile::tempdir().unwrap();
    let words = format!("{endpoints} {address} {}", dir.path().display());
    let holder = isolated_command(std::env::current_exe().unwrap())
        .args([test, "--exact", "--nocapture"])
        .env(HOLDER, words)
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    let mut holder = Holder(holder);
    let pid = Pid::from_raw(holder.0.id().cast_signed()).unwrap();
    let paused = wait_for("the holder to be paused", TIMEOUT, async || {
        let state = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The state follows the name in parentheses, which may contain any character.
        state.rsplit_once(')')?.1.starts_with(" T").then_some(())
    });
    paused.await.unwrap();

    let next = Client::new(cluster.endpoints()).unwrap();
    let guard = next.lock("account").wait(TIMEOUT).await.unwrap();
    let total = account.total().await + NEXT_ADDS;
    match writes {
        Writes::Plain => account.write(total).await,
        Writes::Fenced => account.write_under(guard.fence(), total).await.unwrap(),
    }

    std::fs::write(dir.path().join("awake"), "").unwrap();
    kill_process(pid, Signal::CONT).unwrap();
    let ended = wait_for("the end of the holder", TIMEOUT, async || {
        holder.0.try_wait().transpose()
    });
    let ended = ended.await.unwrap().unwrap();
    assert!(ExitStatus::success(&ended), "the holder failed: {ended}");
    let late = std::fs::read_to_string(dir.path().join("late")).unwrap();
    guard.release().await.unwrap();
    Outcome {
        late_writes: late.parse().unwrap(),
        total: account.total().await,
    }
}

/// A process that is killed when this is dropped.
struct Holder(std::process::Child);

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
