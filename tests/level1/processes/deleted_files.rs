//! An operator deletes files from the data directory of a node.
//!
//! The node must then refuse to start, start under a new identity, or have lost nothing. The
//! cluster has only one node, because a peer could detect or repair the loss in its place.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use jepsen_lite::{Cluster, short_or_thorough, wait_for};
use lockring::storage::IdentityFile;
use lockring::storage::disk::RealDisk;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::calls::{Caller, Granted};
use crate::support::{lockring_command, one_node_with};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A stopped node, and its intact data directory.
struct StoppedNode {
    cluster: Cluster,
    intact: PathBuf,
    /// One lease that only the snapshot contains, and one for each of the three log segments.
    leases: Vec<Granted>,
}

#[derive(Debug, PartialEq)]
enum Start {
    Refused,
    NewIdentity,
    NothingLost,
}

impl StoppedNode {
    async fn new() -> Self {
        let mut cluster = one_node_with("[snapshots]\nevery_entries = 80\n").await;
        let data = cluster.data_dir(1);
        let caller = Caller::of(&cluster);
        let session = caller.open("holder").await;

        let mut leases = vec![caller.acquire(&session, "in-snapshot", 0).await];
        for filler in 0..80 {
            caller.acquire(&session, &filler.to_string(), 0).await;
        }
        let snapshot = async || with_extension(&data, "snapshot").pop();
        wait_for("a snapshot", TIMEOUT, snapshot).await.unwrap();

        for segment in 1..=3 {
            let lock = format!("in-segment-{segment}");
            leases.push(caller.acquire(&session, &lock, 0).await);
            cluster.terminate(1).await.unwrap();
            if segment < 3 {
                tear_log(&data);
                cluster.restart(1).unwrap();
            }
        }

        // Copying the 128 MiB reserve file for each case would be slow.
        fs::write(data.join("reserve"), "").unwrap();
        let intact = cluster.dir().join("intact");
        fs::rename(&data, &intact).unwrap();
        assert_eq!(with_extension(&intact, "wal").len(), 3);
        Self {
            cluster,
            intact,
            leases,
        }
    }

    /// Recreates the data directory without the `deleted` files.
    fn delete(&self, deleted: &[PathBuf]) {
        let data = self.cluster.data_dir(1);
        if data.exists() {
            fs::remove_dir_all(&data).unwrap();
        }
        for file in files(&self.intact) {
            let from = self.intact.join(&file);
            let to = data.join(&file);
            fs::create_dir_all(to.parent().unwrap()).unwrap();
            if deleted.contains(&file) {
                continue;
            }
            // The node would reject a copy of its identity file or of a log segment.
            if file == Path::new("identity") || file.starts_with("wal") {
                fs::hard_link(from, to).unwrap();
            } else {
                fs::copy(from, to).unwrap();
            }
        }
    }

    async fn start_without(&mut self, deleted: &[PathBuf]) -> Start {
        self.delete(deleted);
        self.cluster.restart(1).unwrap();
        let api = self.cluster.api(1);
        let answered = async {
            wait_for("a response", TIMEOUT, async || {
                api.get("/readyz").await.ok()
            })
            .await
        };
        tokio::select! {
            exit = self.cluster.wait_exit(1, TIMEOUT) => {
                assert_eq!(exit.unwrap().code(), Some(1), "without {deleted:?}");
                let log = self.cluster.log_tail(1);
                let error = log.lines().last().unwrap();
                let has_advice = error.contains("`lockring cluster replace 1`");
                assert!(has_advice, "without {deleted:?}: {error}");
                return Start::Refused;
            }
            answered = answered => drop(answered.unwrap()),
        }

        let incarnation = |dir: &Path| IdentityFile::read(&RealDisk, dir).unwrap().incarnation;
        let start = if incarnation(&self.cluster.data_dir(1)) == incarnation(&self.intact) {
            let held = self.held_leases().await;
            assert_eq!(held, self.leases, "without {deleted:?}");
            Start::NothingLost
        } else {
            Start::NewIdentity
        };
        self.cluster.kill(1).unwrap();
        start
    }

    /// Returns the leases that are still held according to the running node.
    async fn held_leases(&self) -> Vec<Granted> {
        let caller = Caller::of(&self.cluster);
        let mut held = Vec::new();
        for lease in &self.leases {
            if caller.held_fence(&lease.lock).await == Some(lease.fence) {
                held.push(lease.clone());
            }
        }
        held
    }
}

/// The files in and below `dir`, sorted, and relative to `dir`.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            found.extend(files(&entry.path()).iter().map(|file| name.join(file)));
        } else {
            found.push(name);
        }
    }
    found.sort();
    found
}

fn with_extension(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = files(dir);
    found.retain(|file| file.extension().is_some_and(|it| it == extension));
    found
}

fn recover(data: &Path) -> Output {
    lockring_command()
        .args(["recover", "--yes", "--data-dir"])
        .arg(data)
        .output()
        .unwrap()
}

/// Appends a torn write to the log, so that the next start rolls over to a new segment.
fn tear_log(data: &Path) {
    let newest = data.join(with_extension(data, "wal").pop().unwrap());
    let mut segment = fs::File::options().append(true).open(newest).unwrap();
    segment.write_all(&[1; 5]).unwrap();
}

#[tokio::test]
async fn node_never_keeps_its_identity_after_losing_acknowledged_data() {
    let mut node = StoppedNode::new().await;
    let all = files(&node.intact);

    for file in &all {
        let start = node.start_without(std::slice::from_ref(file)).await;
        let is_required = file.starts_with("wal") || file == Path::new("identity");
        if is_required {
            assert_eq!(start, Start::Refused, "without {file:?}");
        } else if !file.starts_with("snapshots") {
            assert_eq!(start, Start::NothingLost, "without {file:?}");
        }
    }

    let segments = with_extension(&node.intact, "wal");
    assert_eq!(node.start_without(&segments).await, Start::Refused);
    assert_eq!(node.start_without(&all).await, Start::NewIdentity);

    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..short_or_thorough(5, 30) {
        let share = rng.random_range(0.1..0.9);
        let mut deleted = all.clone();
        deleted.retain(|_| rng.random_bool(share));
        node.start_without(&deleted).await;
    }
}

#[tokio::test]
async fn recover_continues_without_some_log_files_and_warns() {
    let mut node = StoppedNode::new().await;
    let segments = with_extension(&node.intact, "wal");
    let mut whole_log = files(&node.intact);
    whole_log.retain(|file| file.starts_with("wal"));
    // The deleted files, and the number of segments that remain usable.
    for (deleted, kept) in [
        (&segments[2..], 2),
        (&segments[1..2], 1),
        (&segments[..1], 0),
        (&segments[..], 0),
        (&whole_log[..], 0),
    ] {
        node.delete(deleted);
        let recovered = recover(&node.cluster.data_dir(1));
        assert!(recovered.status.success(), "{recovered:?}");
        let warning = String::from_utf8(recovered.stderr).unwrap();
        assert!(
            warning.starts_with("warning: ") && warning.contains("missing"),
            "{warning}"
        );

        node.cluster.restart(1).unwrap();
        assert_eq!(node.held_leases().await, node.leases[..=kept]);
        node.cluster.kill(1).unwrap();
    }
}

#[tokio::test]
async fn recover_changes_nothing_if_the_log_is_on_a_volume_that_is_not_mounted() {
    let node = StoppedNode::new().await;
    node.delete(&[]);
    let data = node.cluster.data_dir(1);
    fs::remove_dir_all(data.join("wal")).unwrap();
    std::os::unix::fs::symlink("/not/mounted", data.join("wal")).unwrap();
    let before = files(&data);

    let recovered = recover(&data);
    assert!(!recovered.status.success(), "{recovered:?}");
    assert_eq!(files(&data), before);
}
