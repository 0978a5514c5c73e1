//! Deletes or corrupts a node's data while the node is stopped.
//!
//! A node that has lost its data directory must not rejoin as the same voter. A node whose log or
//! snapshot has a flipped bit or is truncated must not start with the remaining data. In either
//! case, the cluster could otherwise lose acknowledged writes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::timeout;

use super::Injector;
use super::target::StorageFault;
use crate::wait::wait_for;

/// How long to watch a corrupted node to verify that it does not become ready.
const OBSERVATION_TIME: Duration = Duration::from_secs(10);
/// The timeout for the cluster to accept the replacement node.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(20);

impl Injector<'_> {
    /// Corrupts a follower's data, records whether the follower still becomes ready, and then
    /// replaces it with an empty node.
    pub(super) async fn corrupt(&mut self) -> anyhow::Result<String> {
        let target = self.target;
        let (leader, followers) = target.leader_and_others(&mut self.rng).await?;
        let id = followers[0];
        let dir = target.cluster().data_dir(id);

        target.cluster().kill(id)?;
        let description = format!("node {id}: {}", corrupt_data(&dir, &mut self.rng)?);
        target.cluster().restart(id)?;

        let api = target.api(id);
        // The node passes if it exits, or if it is still not ready when the observation time ends.
        let kept_serving = wait_for("an answer", OBSERVATION_TIME, async || {
            if !target.cluster().is_up(id).unwrap_or(false) {
                return Some(false);
            }
            let response = timeout(Duration::from_secs(1), api.get("/readyz")).await;
            (response.ok()?.ok()?.status == 200).then_some(true)
        })
        .await
        .unwrap_or(false);
        target.storage_faults.lock().push(StorageFault {
            description: description.clone(),
            kept_serving,
        });

        if target.cluster().is_up(id)? {
            target.cluster().kill(id)?;
        }
        // Ignore errors: if the fault deleted the data directory, the node may not have created a
        // new one.
        let _ = target.cluster().wipe(id);
        target.cluster().restart(id)?;

        wait_for("a node to be replaced", REPLACE_TIMEOUT, async || {
            target.join(leader, id).await.ok()
        })
        .await?;
        Ok(description)
    }
}

/// The minimum amount of data in a log file that is corrupted. In a shorter file, the corruption
/// could hit the last batch, which the node could treat as a torn write and discard.
const LOG_BYTES_MIN: usize = 16_384;
/// A log file that ends in at least this many zero bytes is considered preallocated. Only such
/// files are truncated, because a node cannot detect the truncation of a file that is still
/// growing.
const PREALLOCATED_BYTES_MIN: usize = 1 << 20;
/// The minimum index of a snapshot that is corrupted. By this index, the first log entries have
/// been purged, so the node cannot start without the snapshot.
const SNAPSHOT_INDEX_MIN: u64 = 1_000;

/// Deletes or corrupts a data directory in a way that the node must detect. Returns a description
/// of the damage.
fn corrupt_data(dir: &Path, rng: &mut StdRng) -> anyhow::Result<String> {
    // Choose the file to corrupt: a suitable snapshot with a probability of 50%, and otherwise the
    // log. With a probability of 20%, or if neither file is suitable, delete the whole directory
    // instead.
    let snapshot = only_snapshot(dir).ok().filter(|_| rng.random());
    let file = snapshot.or_else(|| latest_log(dir).ok());
    let Some(DataFile {
        path,
        mut bytes,
        used,
        can_be_truncated,
    }) = file.filter(|_| rng.random_ratio(4, 5))
    else {
        fs::remove_dir_all(dir)?;
        return Ok("lost its data".to_owned());
    };

    // Choose an offset near the middle of the data, away from the last batch of a log.
    let offset = used * rng.random_range(40..=70) / 100;
    let description = if can_be_truncated && rng.random() {
        bytes.truncate(offset);
        "was truncated"
    } else {
        bytes[offset] ^= 0x10;
        "has a flipped bit"
    };

    fs::write(&path, &bytes)?;
    let name = path.file_name().unwrap_or_default().display();
    Ok(format!("{name} {description} at {offset}"))
}

/// A file in a data directory.
struct DataFile {
    path: PathBuf,
    bytes: Vec<u8>,
    /// The offset at which the file's data ends, excluding preallocated space.
    used: usize,
    /// Whether the node is required to detect a truncation of this file.
    can_be_truncated: bool,
}

/// Returns the latest log file that contains at least [`LOG_BYTES_MIN`] bytes of data.
fn latest_log(dir: &Path) -> anyhow::Result<DataFile> {
    for path in sorted_files(&dir.join("wal"))?.into_iter().rev() {
        let bytes = fs::read(&path)?;
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        if used >= LOG_BYTES_MIN {
            let is_preallocated = bytes.len() >= used + PREALLOCATED_BYTES_MIN;
            return Ok(DataFile {
                path,
                bytes,
                used,
                can_be_truncated: is_preallocated,
            });
        }
    }
    bail!("the log is too short to corrupt in the middle")
}

/// Returns the node's snapshot, provided that there is exactly one and the node cannot start
/// without it.
fn only_snapshot(dir: &Path) -> anyhow::Result<DataFile> {
    let mut files = sorted_files(&dir.join("snapshots"))?;
    files.retain(|path| path.extension().is_some_and(|end| end == "snapshot"));
    let [path] = &files[..] else {
        bail!("there are {} snapshots", files.len());
    };

    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    let index: u64 = name.split('-').next().unwrap_or_default().parse()?;
    ensure!(
        index >= SNAPSHOT_INDEX_MIN,
        "the log may begin with the first entry"
    );

    let bytes = fs::read(path)?;
    Ok(DataFile {
        path: path.clone(),
        used: bytes.len(),
        bytes,
        can_be_truncated: true,
    })
}

/// The files in a directory, sorted by name.
fn sorted_files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = fs::read_dir(dir)
        .with_context(|| format!("no {}", dir.display()))?
        .map(|file| Ok(file?.path()))
        .collect::<anyhow::Result<Vec<PathBuf>>>()?;
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a data directory. Each file is specified as its path, the number of data bytes, and
    /// the number of zero bytes that follow the data.
    fn data_dir(files: &[(&str, usize, usize)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (path, written, zeros) in files {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let bytes = [vec![7; *written], vec![0; *zeros]].concat();
            fs::write(path, bytes).unwrap();
        }
        dir
    }

    #[test]
    fn only_damage_that_a_node_can_notice_is_done() {
        let grows = data_dir(&[("wal/1.wal", 20_000, 0), ("wal/2.wal", 100, 2 << 20)]);
        let file = latest_log(grows.path()).unwrap();
        assert!(file.path.ends_with("1.wal"));
        assert_eq!((file.used, file.can_be_truncated), (19_999, false));
        let preallocated = data_dir(&[("wal/1.wal", 20_000, 2 << 20)]);
        assert!(latest_log(preallocated.path()).unwrap().can_be_truncated);
        let early = "snapshots/0999-a.snapshot";
        let late = "snapshots/1000-b.snapshot";
        assert!(only_snapshot(data_dir(&[(late, 9, 0)]).path()).is_ok());
        for files in [&[(early, 9, 0)][..], &[(early, 9, 0), (late, 9, 0)]] {
            assert!(only_snapshot(data_dir(files).path()).is_err());
        }
    }
}
