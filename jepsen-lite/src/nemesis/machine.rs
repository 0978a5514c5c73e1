//! Host-level faults: slow and failing disks, exhausted file descriptors, hostile clients and
//! skewed wall clocks.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use rand::RngExt;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::json;
use tokio::time::sleep;

use super::target::StorageFault;
use super::{Injector, Target};
use crate::history::Event;
use crate::hostile::Attack;
use crate::wait::wait_for;

/// The delay added to each `fdatasync` while a disk is slow.
const FSYNC_DELAY: Duration = Duration::from_millis(400);
/// How long a node may take to exit after its writes start to fail.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of connections in an attack. The limit is low, because the attacker shares
/// the host with the workloads and the other faults.
const HOSTILE_CONNECTIONS: usize = 24;
/// The maximum offset of a node's wall clock, in either direction.
const CLOCK_SKEW_HOURS_MAX: i64 = 48;

impl Injector<'_> {
    /// Slows down fsync on all nodes, or makes the writes of one node fail.
    pub(super) async fn slow_or_broken_disk(
        &mut self,
        duration: Duration,
    ) -> anyhow::Result<String> {
        let target = self.target;
        // With a configured fsync delay, the nodes already run under strace. A process can have
        // only one tracer, so the slow-disk fault is then unavailable.
        let is_traced = !target.cluster().infrastructure().fsync_delay.is_zero();
        if self.rng.random_ratio(2, 3) && !is_traced {
            return slow_disk(target, duration).await;
        }
        let id = target.victims(&mut self.rng).await[0];
        let description = format!("the disk of node {id} is full");
        target.cluster().fill_disk(id)?;
        check_exit(target, id, description.clone(), EXIT_TIMEOUT).await;
        Ok(description)
    }

    /// Runs a random attack by a hostile client.
    pub(super) async fn attack(&mut self, duration: Duration) -> anyhow::Result<String> {
        let attacks = Attack::all();
        let attack = attacks[self.rng.random_range(0..attacks.len())];
        let attacking = attack.start(&self.target.cluster(), HOSTILE_CONNECTIONS);
        sleep(duration).await;
        drop(attacking);
        let name = attack.to_possible_value().unwrap_or_default();
        Ok(format!("a client ran the attack {}", name.get_name()))
    }

    /// Lowers a node's limit on open files to just above the number that it currently uses.
    pub(super) async fn exhaust_descriptors(
        &mut self,
        duration: Duration,
    ) -> anyhow::Result<String> {
        let id = self.target.victims(&mut self.rng).await[0];
        let pid = self.target.cluster().pid(id)?;
        let files_max = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64 + 2;
        let pid = Pid::from_raw(pid.cast_signed()).context("pid 0")?;
        let lowered = Rlimit {
            current: Some(files_max),
            // Keep the hard limit, which the node inherited from this process. Raising a hard limit
            // again would require privileges.
            maximum: getrlimit(Resource::Nofile).maximum,
        };
        let before = prlimit(Some(pid), Resource::Nofile, lowered)?;
        sleep(duration).await;
        // This fails if the node has exited, which is harmless because its next process starts with
        // the normal limit.
        let _ = prlimit(Some(pid), Resource::Nofile, before);
        Ok(format!("node {id} was limited to {files_max} open files"))
    }

    /// Skews each node's wall clock by a random offset of up to two days. The fault must have no
    /// effect, because nodes must not depend on their wall clocks.
    pub(super) async fn change_clocks(&mut self, duration: Duration) -> anyhow::Result<String> {
        let is_installed = clock_environment().is_some();
        ensure!(is_installed, "libfaketime is not installed");
        let mut offsets = Vec::new();
        let ids: Vec<u64> = self.target.cluster().ids().collect();
        for id in &ids {
            let offset = self
                .rng
                .random_range(-CLOCK_SKEW_HOURS_MAX..=CLOCK_SKEW_HOURS_MAX);
            set_clock(self.target, *id, offset)?;
            offsets.push(format!("{offset} h"));
        }
        sleep(duration).await;
        for id in ids {
            set_clock(self.target, id, 0)?;
        }
        Ok(format!("wall clocks differed by {}", offsets.join(", ")))
    }
}

/// Delays every fsync on every node, and records the period in the history. The `linearizability`
/// rule then verifies that no write was acknowledged faster than an fsync.
async fn slow_disk(target: &Target, duration: Duration) -> anyhow::Result<String> {
    let mut tracers = Vec::new();
    let ids: Vec<u64> = target.cluster().ids().collect();
    for id in ids {
        let pid = target.cluster().pid(id)?;
        tracers.push(Tracer::attach(pid, "fdatasync").await?);
    }
    let from = target.now();
    // Keep the fault active for several fsyncs.
    sleep(duration.max(FSYNC_DELAY * 6)).await;
    let delay_ns = u64::try_from(FSYNC_DELAY.as_nanos())?;
    let value = json!({"delay_ns": delay_ns, "until": target.now()});
    let observed = Event::observed(from, "slow-sync", value);
    target.observations.lock().push(observed);
    Ok(format!("each fdatasync of each node took {FSYNC_DELAY:?}"))
}

/// Records whether a node that cannot write exits within `timeout`.
async fn check_exit(target: &Target, id: u64, description: String, timeout: Duration) {
    let kept_serving = wait_for("a node to exit", timeout, async || {
        (!target.cluster().is_up(id).ok()?).then_some(())
    })
    .await
    .is_err();
    target.storage_faults.lock().push(StorageFault {
        description,
        kept_serving,
    });
}

/// An strace process that delays selected system calls of a node. Attaching requires no root
/// privileges if the system allows a user's processes to trace each other.
pub(crate) struct Tracer(Child);

impl Tracer {
    /// Attaches to the process `pid` and delays `calls`, a comma-separated list of system calls.
    pub(crate) async fn attach(pid: u32, calls: &str) -> anyhow::Result<Self> {
        let inject = format!("inject={calls}:delay_enter={}", FSYNC_DELAY.as_micros());
        let process = Command::new("strace")
            .args(["-f", "-q", "-e", &format!("trace={calls}"), "-e", &inject])
            .args(["-o", "/dev/null", "-p", &pid.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("strace is not installed")?;
        let tracer = Self(process);

        wait_for("strace to attach", Duration::from_secs(2), async || {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            let tracer_pid = status
                .lines()
                .find_map(|line| line.strip_prefix("TracerPid:"))?;
            (tracer_pid.trim() != "0").then_some(())
        })
        .await?;
        Ok(tracer)
    }
}

impl Drop for Tracer {
    /// Kills strace and waits for it to exit. This can leave the traced node stopped, in which case
    /// [`Target::recover`] resumes the node.
    fn drop(&mut self) {
        // Ignore errors, because strace may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Paths of libfaketime in different distributions.
const FAKETIME_PATHS: [&str; 4] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
    "/usr/lib64/faketime/libfaketimeMT.so.1",
];

/// Returns the environment variables that load libfaketime into a node, or `None` if the library is
/// not installed.
///
/// libfaketime reads the node's clock offset from a file. It is configured to leave the monotonic
/// clock unchanged, because nodes may rely on that clock. The placeholders `{dir}` and `{node}` are
/// replaced for each node.
pub(crate) fn clock_environment() -> Option<Vec<(String, String)>> {
    let library = FAKETIME_PATHS
        .into_iter()
        .find(|path| Path::new(path).exists())?;
    let pairs = [
        ("LD_PRELOAD", library),
        ("FAKETIME_TIMESTAMP_FILE", "{dir}/node-{node}.clock"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DISABLE_SHM", "1"),
    ];
    let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
    Some(pairs.to_vec())
}

/// Sets the offset of a node's wall clock, by writing the file that libfaketime reads.
fn set_clock(target: &Target, id: u64, hours: i64) -> anyhow::Result<()> {
    let path = target.cluster().dir().join(format!("node-{id}.clock"));
    Ok(fs::write(path, format!("{hours:+}h\n"))?)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::{Cluster, Options};

    #[tokio::test]
    async fn node_that_keeps_running_without_its_disk_is_a_violation() {
        let dir = tempfile::tempdir().unwrap();
        let binary = dir.path().join("node");
        fs::write(&binary, "#!/bin/sh\nexec sleep 60\n").unwrap();
        fs::set_permissions(&binary, Permissions::from_mode(0o755)).unwrap();
        let options = Options {
            nodes: 0,
            ..Options::new(&binary)
        };
        let mut cluster = Cluster::start(options).await.unwrap();
        let id = cluster.start_another().unwrap();
        cluster.fill_disk(id).unwrap();
        let target = Target::new(cluster, Vec::new(), Duration::ZERO, 0);
        check_exit(&target, id, "full".to_owned(), Duration::ZERO).await;
        let expected = StorageFault {
            description: "full".to_owned(),
            kept_serving: true,
        };
        assert_eq!(target.storage_faults.lock()[..], [expected]);
    }
}
