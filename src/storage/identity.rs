//! The identity file of a data directory. It records which node the directory belongs to, and lets
//! the node detect that data it has acknowledged may be missing.
//!
//! A voter that has lost its vote or a part of its log must not vote: a majority could then elect a
//! second leader or lose acknowledged commands, and two clients could hold the same lock. Raft
//! cannot detect that, so the identity file has these fields:
//!
//! - `incarnation` is a random number that is generated when the directory is created. The
//!   cluster's membership records the incarnation of each node. A node that has lost its directory
//!   starts with a new directory and a different incarnation, so the other nodes do not count its
//!   votes.
//! - `log` records that the Raft log has been created. From then on, the node never creates a new
//!   log in this directory, and refuses to start if any file of the log is missing. The node also
//!   refuses to start if it finds a log or a snapshot without an identity file.
//! - `file_id` and `modified_s` describe the identity file itself. A copy of the file has a
//!   different [ID](disk::DiskFile::id), and a copy that is written over the original has a later
//!   modification time. The node may have acknowledged more data since the copy was made, so it
//!   rejects a copied directory unless the operator passes `--adopt-data`.
//! - `refused` is the reason why the directory must not be used again. It is recorded when a
//!   comparison with other nodes shows that data is missing or wrong.
//!
//! ```text
//! lockring data directory, format 2
//! {"cluster":"home","node":2,"incarnation":…,"file_id":…,"modified_s":…,"log":true}
//! sum <CRC32C of the lines above, 8 hexadecimal digits>
//! ```

use std::io;
use std::path::{Path, PathBuf};

use lockring_core::NodeId;
use serde::{Deserialize, Serialize};

use super::disk::{self, Disk};

const NAME: &str = "identity";
const UNFINISHED: &str = "identity.new";
const TITLE: &str = "lockring data directory, format 2";
/// The time that may pass between creating the file and writing it, in seconds.
const WRITTEN_WITHIN_S: u64 = 60;

/// The identity of a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityFile {
    /// The name of the cluster.
    pub cluster: String,
    /// The ID of the node.
    pub node: NodeId,
    /// A random number, generated when the directory was created.
    pub incarnation: u64,
    /// The [`disk::DiskFile::id`] of the identity file. Used to detect copies.
    file_id: u64,
    /// When the identity file was created, in seconds since the Unix epoch. Used to detect that the
    /// file was overwritten, as by `cp -rf copy/. data`.
    modified_s: u64,
    /// Whether the Raft log has been created. If so, a missing log means that data was lost.
    pub log: bool,
    /// If set, the reason why the directory must never be used again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    refused: Option<String>,
}

/// The identity of a directory in log format 5, which is recognized by its field `origin`.
#[derive(Deserialize)]
struct EarlierIdentity {
    cluster: String,
    node: NodeId,
    #[serde(rename = "origin")]
    _origin: u64,
}

/// What to do with a data directory that is a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyPolicy {
    /// Return [`IdentityError::Untrusted`].
    Reject,
    /// Use the directory, and treat it as the original from now on (`--adopt-data`).
    Adopt,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The directory belongs to a different cluster.
    #[error("data directory {} belongs to cluster {found:?}, not {expected:?}", dir.display())]
    Cluster {
        /// The data directory.
        dir: PathBuf,
        /// The cluster name in the identity file.
        found: String,
        /// The configured cluster.
        expected: String,
    },
    /// The directory belongs to a different node.
    #[error("data directory {} belongs to node {found}, not {expected}", dir.display())]
    Node {
        /// The data directory.
        dir: PathBuf,
        /// The node ID in the identity file.
        found: NodeId,
        /// The configured node.
        expected: NodeId,
    },
    /// The identity file is corrupt, or was written by an incompatible version of lockring.
    #[error(
        "identity file {} is corrupt or was written by a different version of lockring: {reason}",
        path.display()
    )]
    Corrupt {
        /// The identity file.
        path: PathBuf,
        /// What is wrong with the file.
        reason: &'static str,
    },
    /// The directory has log format 5, which only `lockring recover` can read.
    #[error(
        "data directory {dir} has the format of an earlier version of lockring. To migrate the \
         cluster, stop all nodes, and run `lockring recover` on only one of them, the one with the \
         latest data. If another node has been migrated, erase this directory instead. \
         `lockring recover --data-dir={word}` shows how recent it is, and then asks to continue; \
         see docs/operations/upgrades.md",
        dir = dir.display(),
        word = shlex::try_quote(&dir.to_string_lossy()).unwrap_or_default()
    )]
    EarlierFormat {
        /// The data directory.
        dir: PathBuf,
        /// The name of the cluster.
        cluster: String,
        /// The ID of the node.
        node: NodeId,
    },
    /// The directory may lack data that the node has acknowledged.
    #[error(
        "data directory {} cannot be trusted: {why}. If the data is lost, start the node with an \
         empty data directory, then run `lockring cluster replace {node}`. However, if the other \
         nodes cannot form a quorum, keep the directory and see `lockring recover --help`",
        dir.display()
    )]
    Untrusted {
        /// The data directory.
        dir: PathBuf,
        /// The ID of this node.
        node: NodeId,
        /// What is missing or wrong.
        why: String,
    },
    /// A disk operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The identity file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

const COPIED_REASON: &str = "it is a copy and may lack data that the node acknowledged after the \
    copy was made. If the node was stopped before you copied the directory and has not run since, \
    start it once with --adopt-data. With the Helm chart, follow the instructions in the admin \
    pod's log instead";

impl IdentityFile {
    /// Reads and validates the identity of a data directory. If the directory is new, creates an
    /// identity file with the given `incarnation`.
    ///
    /// # Errors
    /// Fails if the directory belongs to a different cluster or node or may have lost data, if the
    /// identity file is corrupt, or if a disk operation fails.
    pub fn open(
        disk: &dyn Disk,
        dir: &Path,
        cluster: &str,
        node: NodeId,
        incarnation: u64,
        copy_policy: CopyPolicy,
    ) -> Result<Self, IdentityError> {
        let path = dir.join(NAME);
        let failed = |source| IdentityError::Io {
            path: path.clone(),
            source,
        };
        let untrusted = |why: String| {
            let dir = dir.to_path_buf();
            Err(IdentityError::Untrusted { dir, node, why })
        };

        disk.create_dir(dir).map_err(failed)?;
        let file = match disk.open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if has_raft_state(disk, dir).map_err(failed)? {
                    return untrusted(
                        "it contains a Raft log or a snapshot, but no identity file".into(),
                    );
                }
                let mut new = Self::new(cluster, node, incarnation);
                new.write(disk, dir).map_err(failed)?;
                return Ok(new);
            }
            Err(error) => return Err(failed(error)),
        };

        let mut stored = Self::read(disk, dir)?;
        if stored.cluster != cluster {
            return Err(IdentityError::Cluster {
                dir: dir.to_path_buf(),
                found: stored.cluster,
                expected: cluster.to_owned(),
            });
        }
        if stored.node != node {
            return Err(IdentityError::Node {
                dir: dir.to_path_buf(),
                found: stored.node,
                expected: node,
            });
        }

        if let Some(why) = stored.refused {
            return untrusted(why);
        }
        if !stored.describes(&*file).map_err(failed)? {
            if copy_policy == CopyPolicy::Reject {
                return untrusted(COPIED_REASON.to_owned());
            }
            tracing::warn!(?dir, "the data directory is a copy, adopting it");
            // Rewriting the file records its new ID.
            stored.write(disk, dir).map_err(failed)?;
        }

        Ok(stored)
    }

    /// Reads the identity file of a directory. Unlike [`Self::open`], this does not check whether
    /// the directory can be trusted.
    ///
    /// # Errors
    /// Returns an error if the identity file is missing, unreadable or corrupt.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, IdentityError> {
        let path = dir.join(NAME);
        let bytes = disk
            .open(&path)
            .and_then(|file| disk::read_all(&*file))
            .map_err(|source| IdentityError::Io {
                path: path.clone(),
                source,
            })?;
        let corrupt = |reason| IdentityError::Corrupt {
            path: path.clone(),
            reason,
        };
        let fields = verified_fields(&bytes).map_err(corrupt)?;
        serde_json::from_str(fields).map_err(|_| match serde_json::from_str(fields) {
            Ok(EarlierIdentity { cluster, node, .. }) => IdentityError::EarlierFormat {
                dir: dir.to_owned(),
                cluster,
                node,
            },
            Err(_) => corrupt("the fields are invalid"),
        })
    }

    /// Writes this identity to a directory that already has a log.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn install(mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        self.log = true;
        self.write(disk, dir)
    }

    /// Creates an identity in memory, without writing it to disk.
    #[must_use]
    pub fn new(cluster: &str, node: NodeId, incarnation: u64) -> Self {
        Self {
            cluster: cluster.to_owned(),
            node,
            incarnation,
            file_id: 0,
            modified_s: 0,
            log: false,
            refused: None,
        }
    }

    /// Durably records that the Raft log exists. Call this before the node votes or acknowledges
    /// anything.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn record_log_exists(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        if self.log {
            return Ok(());
        }
        self.log = true;
        self.write(disk, dir)
    }

    /// Durably marks the directory as unusable, so that [`Self::open`] fails with the reason `why`
    /// from now on.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn refuse(&mut self, disk: &dyn Disk, dir: &Path, why: &str) -> io::Result<()> {
        self.refused = Some(why.to_owned());
        self.write(disk, dir)
    }

    /// Writes the file again if it was deleted while the node was running. Returns whether it did.
    /// If the log was deleted as well, the directory is left empty, so that it can be used anew.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails.
    pub fn recreate_if_deleted(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
        let is_deleted = !disk.list(dir)?.iter().any(|name| name == NAME);
        if !is_deleted || !has_raft_state(disk, dir)? {
            return Ok(false);
        }
        self.write(disk, dir).map(|()| true)
    }

    /// Whether `file` is the file to which this identity was written, and not a copy.
    fn describes(&self, file: &dyn disk::DiskFile) -> io::Result<bool> {
        let is_overwritten = file.modified_s()?.abs_diff(self.modified_s) > WRITTEN_WITHIN_S;
        Ok(file.id()? == self.file_id && !is_overwritten)
    }

    /// Atomically replaces the identity file. The new file has a different inode, so this also
    /// updates `file_id`.
    fn write(&mut self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let unfinished = dir.join(UNFINISHED);
        let file = disk.create(&unfinished)?;
        self.file_id = file.id()?;
        self.modified_s = file.modified_s()?;
        file.write_at(self.encode().as_bytes(), 0)?;
        file.sync_data()?;
        disk.rename(&unfinished, &dir.join(NAME))?;
        disk.sync_dir(dir)
    }

    fn encode(&self) -> String {
        let fields = serde_json::to_string(self).expect("an identity is text and numbers");
        with_title_and_checksum(&fields)
    }
}

fn with_title_and_checksum(fields: &str) -> String {
    let lines = format!("{TITLE}\n{fields}\n");
    let sum = crc32c::crc32c(lines.as_bytes());
    format!("{lines}sum {sum:08x}\n")
}

/// Verifies the title and the checksum of an identity file, and returns the line between them.
fn verified_fields(bytes: &[u8]) -> Result<&str, &'static str> {
    let text = std::str::from_utf8(bytes).map_err(|_| "the file is not valid UTF-8")?;
    let mut lines = text.lines();
    if lines.next() != Some(TITLE) {
        return Err("the first line does not identify format 2");
    }
    let fields = lines.next().unwrap_or_default();
    if with_title_and_checksum(fields) != text {
        return Err("checksum mismatch");
    }
    Ok(fields)
}

/// Whether a data directory contains any WAL or snapshot files.
///
/// # Errors
/// Returns an error if a disk operation fails.
pub fn has_raft_state(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    for part in [super::WAL_DIR, super::SNAPSHOTS_DIR] {
        match disk.list(&dir.join(part)) {
            Ok(names) if !names.is_empty() => return Ok(true),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::disk::{FaultDisk, RealDisk, Tear};

    const DIR: &str = "data";

    fn open(disk: &dyn Disk, cluster: &str, node: NodeId) -> Result<IdentityFile, IdentityError> {
        IdentityFile::open(
            disk,
            Path::new(DIR),
            cluster,
            node,
            0xABC,
            CopyPolicy::Reject,
        )
    }

    #[test]
    fn identity_is_created_once_and_survives_a_crash() {
        let disk = FaultDisk::new();
        let made = open(&disk, "home", 2).unwrap();
        assert_eq!(made.incarnation, 0xABC);
        let crashed = disk.crash(Tear::Nothing);
        // The incarnation argument, 7, is ignored because the directory already has an identity.
        let again =
            IdentityFile::open(&crashed, Path::new(DIR), "home", 2, 7, CopyPolicy::Reject).unwrap();
        assert_eq!(again, made);
    }

    #[test]
    fn identity_is_stored_in_a_new_directory() {
        let dir = tempfile::tempdir().unwrap();
        let inside = dir.path().join("a/b");
        let made =
            IdentityFile::open(&RealDisk, &inside, "home", 1, 5, CopyPolicy::Reject).unwrap();
        assert_eq!(
            IdentityFile::open(&RealDisk, &inside, "home", 1, 6, CopyPolicy::Reject).unwrap(),
            made
        );
    }

    #[test]
    fn crash_at_any_byte_leaves_a_complete_identity_or_none() {
        let disk = FaultDisk::new();
        open(&disk, "home", 2).unwrap();
        let history = disk.history();
        for nth in 0..=history.len() {
            for tear in (0..120).map(Tear::Prefix).chain((0..20).map(Tear::Sectors)) {
                let crashed = disk.crash_at(nth, tear);
                IdentityFile::open(&crashed, Path::new(DIR), "home", 2, 7, CopyPolicy::Reject)
                    .unwrap();
            }
        }
    }

    #[test]
    fn directory_of_another_cluster_or_node_is_refused() {
        let disk = FaultDisk::new();
        open(&disk, "home", 2).unwrap();
        let error = open(&disk, "work", 2).unwrap_err().to_string();
        assert_eq!(
            error,
            r#"data directory data belongs to cluster "home", not "work""#
        );
        let error = open(&disk, "home", 3).unwrap_err().to_string();
        assert_eq!(error, "data directory data belongs to node 2, not 3");
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let disk = FaultDisk::new();
        open(&disk, "home", 2).unwrap();
        let path = Path::new(DIR).join(NAME);
        let bits = disk.open(&path).unwrap().length().unwrap() as usize * 8;
        for bit in 0..bits {
            let damaged = disk.crash(Tear::Everything);
            damaged.corrupt(&path, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
            let error = open(&damaged, "home", 2).unwrap_err();
            assert!(
                matches!(error, IdentityError::Corrupt { .. }),
                "bit {bit}: {error}"
            );
        }
    }

    fn refusal(opened: Result<IdentityFile, IdentityError>) -> String {
        let error = opened.unwrap_err();
        assert!(matches!(error, IdentityError::Untrusted { .. }), "{error}");
        error.to_string()
    }

    #[test]
    fn log_or_snapshot_without_an_identity_is_refused() {
        for file in ["wal/1.wal", "snapshots/1-a.snapshot"] {
            let disk = FaultDisk::new();
            disk.create(&Path::new(DIR).join(file)).unwrap();
            assert!(refusal(open(&disk, "home", 2)).contains("no identity file"));
        }
    }

    #[test]
    fn required_log_survives_a_crash() {
        let disk = FaultDisk::new();
        let mut identity = open(&disk, "home", 2).unwrap();
        assert!(!identity.log);
        identity.record_log_exists(&disk, Path::new(DIR)).unwrap();
        assert!(open(&disk.crash(Tear::Nothing), "home", 2).unwrap().log);
    }

    #[test]
    fn copied_directory_is_refused_until_it_is_adopted() {
        let root = tempfile::tempdir().unwrap();
        let original = root.path().join("original");
        let copy = root.path().join("copy");
        let open = |dir: &Path, policy| IdentityFile::open(&RealDisk, dir, "home", 1, 5, policy);
        let identity = open(&original, CopyPolicy::Reject).unwrap();
        std::fs::create_dir(&copy).unwrap();
        std::fs::copy(original.join(NAME), copy.join(NAME)).unwrap();
        assert!(refusal(open(&copy, CopyPolicy::Reject)).contains("--adopt-data"));
        let adopted = open(&copy, CopyPolicy::Adopt).unwrap();
        assert_eq!(adopted.incarnation, identity.incarnation);
        open(&copy, CopyPolicy::Reject).unwrap();
        let moved = root.path().join("moved");
        std::fs::rename(&original, &moved).unwrap();
        open(&moved, CopyPolicy::Reject).expect("a renamed directory is not a copy");
    }

    #[test]
    fn refused_directory_stays_refused() {
        let disk = FaultDisk::new();
        let mut identity = open(&disk, "home", 2).unwrap();
        let dir = Path::new(DIR);
        identity.refuse(&disk, dir, "its state differs").unwrap();
        assert!(
            refusal(IdentityFile::open(
                &disk,
                dir,
                "home",
                2,
                7,
                CopyPolicy::Adopt
            ))
            .contains("state differs")
        );
    }
}
