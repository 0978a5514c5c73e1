//! Rolls a node back to a snapshot of its disk, so that the cluster loses acknowledged writes.
//!
//! The node cannot detect this, and the loss breaks most guarantees. Only
//! [unique fencing tokens](crate::checker::unique_fences) are checked in a run with this fault.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use tokio::process::Command;
use tokio::time::sleep;

use super::Injector;
use crate::wait::wait_for;

/// The timeout for the cluster to accept a replacement node.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(20);

/// Overwrites the files in place, because a node would recognize new files as a copy. Then deletes
/// the files that are newer than the snapshot.
const RESTORE: &str = r#"cp -a "$2/." "$1" &&
    (cd "$1" && find . -type f) | while read -r file; do [ -e "$2/$file" ] || rm "$1/$file"; done &&
    rm -r "$2""#;

impl Injector<'_> {
    /// Lets a bare majority commit writes for `duration`. Then rolls one of its nodes back, and
    /// lets that node form a majority with the nodes that have missed the writes.
    pub(super) async fn roll_back(&mut self, duration: Duration) -> anyhow::Result<String> {
        let target = self.target;
        let (leader, followers) = target.leader_and_others(&mut self.rng).await?;
        ensure!(followers.len() >= 2, "the cluster has fewer than 3 nodes");
        let (behind, current) = followers.split_at(followers.len() / 2);
        let victim = current[0];
        let dir = target.cluster().data_dir(victim);
        let snapshot = dir.with_extension("snapshot");

        for id in behind {
            target.cluster().kill(*id)?;
        }
        target.cluster().kill(victim)?;
        run(r#"cp -a "$1" "$2""#, &dir, &snapshot).await?;
        target.cluster().restart(victim)?;
        sleep(duration).await;

        let lost: Vec<_> = current[1..].iter().copied().chain([leader]).collect();
        for id in lost.iter().chain([&victim]) {
            target.cluster().kill(*id)?;
        }
        run(RESTORE, &dir, &snapshot).await?;
        let survivors: Vec<_> = behind.iter().copied().chain([victim]).collect();
        for id in &survivors {
            target.cluster().restart(*id)?;
        }

        // The other nodes have applied entries that no longer exist, so they must be replaced.
        let new_leader = target.leader_among(&survivors).await?;
        for id in lost {
            target.cluster().wipe(id)?;
            target.cluster().restart(id)?;
            wait_for("a node to be replaced", REPLACE_TIMEOUT, async || {
                target.join(new_leader, id).await.ok()
            })
            .await?;
        }
        Ok(format!("node {victim} was rolled back"))
    }
}

/// Runs a shell script with a data directory and its snapshot as the arguments.
async fn run(script: &str, dir: &Path, snapshot: &Path) -> anyhow::Result<()> {
    let mut shell = Command::new("sh");
    let output = shell
        .args(["-c", script, "sh"])
        .arg(dir)
        .arg(snapshot)
        .output()
        .await?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "cannot copy the data: {error}");
    Ok(())
}
