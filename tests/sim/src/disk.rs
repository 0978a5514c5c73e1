//! A node's disk, with faults: power cuts between any two operations, no free space, failed
//! flushes, and bit flips.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use lockring::storage::Poison;
use lockring::storage::disk::{Disk, DiskFile, FaultDisk, Tear};
use lockring::storage::wal::{self, Maintenance, RecoveredLog, Wal, WalError, WriteMode};
use parking_lot::Mutex;

use crate::rng::{Rng, Trace};

/// The disk of a node from one start to the next stop. Clones are the same disk.
#[derive(Clone)]
pub struct NodeDisk(Arc<Mutex<DiskState>>);

struct DiskState {
    disk: FaultDisk,
    node: u64,
    trace: Trace,
    /// A planned power cut: after how many more operations it happens, and what it does to unsynced
    /// writes.
    power_cut: Option<(u64, Tear)>,
    /// The disk as the next process will find it. `None` until the power fails or this process is
    /// killed.
    for_next_process: Option<FaultDisk>,
}

impl fmt::Debug for NodeDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeDisk")
    }
}

impl NodeDisk {
    /// The disk for a node that starts.
    #[must_use]
    pub fn new(disk: FaultDisk, node: u64, trace: Trace) -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            disk,
            node,
            trace,
            power_cut: None,
            for_next_process: None,
        })))
    }

    /// Cuts the power after this many more operations.
    pub fn cut_power_after(&self, operations: u64, tear: Tear) {
        self.0.lock().power_cut = Some((operations, tear));
    }

    /// Cuts the power now. Returns the disk as the next process will find it.
    #[must_use]
    pub fn cut_power(&self, tear: Tear) -> FaultDisk {
        let mut state = self.0.lock();
        let disk = state.disk.crash(tear);
        state.for_next_process.get_or_insert(disk).clone()
    }

    /// Whether the process can no longer use the disk, because the power has failed or the process
    /// was killed.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.0.lock().for_next_process.is_some()
    }

    /// Ends all access by a killed process. Returns the disk with all its writes, because they are
    /// still in the page cache.
    #[must_use]
    pub fn detach(&self) -> FaultDisk {
        let mut state = self.0.lock();
        let disk = state.disk.clone();
        state.for_next_process.get_or_insert(disk).clone()
    }

    /// Lets a flush fail after this many more successful ones.
    pub fn fail_sync_after(&self, syncs: u64) {
        self.0.lock().disk.fail_sync_after(syncs);
    }

    /// Limits the disk's capacity so that this many bytes are free.
    pub fn leave_free(&self, bytes: u64) {
        let state = self.0.lock();
        let used = state.disk.used_bytes();
        state.disk.limit_capacity(Some(used + bytes));
    }

    /// Ends a lack of free space.
    pub fn make_space(&self) {
        self.0.lock().disk.limit_capacity(None);
    }

    /// Runs one operation, unless the power has failed or fails now.
    fn operate<T>(
        &self,
        what: &str,
        offset: u64,
        bytes: &[u8],
        act: impl FnOnce(&FaultDisk) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.0.lock();
        let power_failure = || Err(io::Error::other("simulated power failure"));
        if state.for_next_process.is_some() {
            return power_failure();
        }
        if let Some((operations, tear)) = state.power_cut {
            if operations == 0 {
                state.for_next_process = Some(state.disk.crash(tear));
                return power_failure();
            }
            state.power_cut = Some((operations - 1, tear));
        }
        state.trace.note(what, &[state.node, offset], bytes);
        act(&state.disk)
    }
}

impl Disk for NodeDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.operate("create_dir", 0, &[], |disk| disk.create_dir(dir))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.operate("list", 0, &[], |disk| disk.list(dir))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.operate("create", 0, &[], |disk| disk.create(path))
            .map(|file| self.file(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.operate("open", 0, &[], |disk| disk.open(path))
            .map(|file| self.file(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.operate("rename", 0, &[], |disk| disk.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.operate("remove", 0, &[], |disk| disk.remove(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.operate("sync_dir", 0, &[], |disk| disk.sync_dir(dir))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.operate("free_bytes", 0, &[], |disk| disk.free_bytes(dir))
    }
}

impl NodeDisk {
    fn file(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let disk = self.clone();
        Arc::new(NodeFile { disk, file })
    }
}

#[derive(Debug)]
struct NodeFile {
    disk: NodeDisk,
    file: Arc<dyn DiskFile>,
}

impl DiskFile for NodeFile {
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.operate("write", offset, bytes, |_| {
            self.file.write_at(bytes, offset)
        })
    }

    fn id(&self) -> io::Result<u64> {
        self.file.id()
    }

    fn modified_s(&self) -> io::Result<u64> {
        self.file.modified_s()
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.operate("sync", 0, &[], |_| self.file.sync_data())
    }
}

/// The effect of a flipped bit in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlipEffect {
    /// No bit was flipped, because the log was empty or could not be read.
    Nothing,
    /// The log refuses to open.
    Refused,
    /// The log's contents are unchanged.
    Harmless,
    /// The log opens with different contents. This is a bug: acknowledged entries are silently lost
    /// or changed.
    Undetected(String),
}

/// Durably flips one bit in the newest file of a log, and opens the log to see the effect.
pub fn flip_bit(disk: &FaultDisk, dir: &Path, rng: &mut Rng) -> FlipEffect {
    let Ok(before) = read_log(disk, dir) else {
        return FlipEffect::Nothing;
    };
    let names = disk.list(dir).unwrap_or_default();
    let Some(newest) = names.iter().rfind(|name| name.ends_with(".wal")) else {
        return FlipEffect::Nothing;
    };
    let mut flipped = false;
    disk.corrupt(&dir.join(newest), |bytes| {
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
        if end > 0 {
            let at = rng.between(0, end as u64 - 1) as usize;
            bytes[at] ^= 1 << rng.between(0, 7);
            flipped = true;
        }
    });
    match read_log(disk, dir) {
        _ if !flipped => FlipEffect::Nothing,
        Err(_) => FlipEffect::Refused,
        Ok(after) if after == before => FlipEffect::Harmless,
        Ok(after) => {
            FlipEffect::Undetected(format!("{:?} became {:?}", before.entries, after.entries))
        }
    }
}

/// Reads the log on a copy of the disk.
fn read_log(disk: &FaultDisk, dir: &Path) -> Result<RecoveredLog, WalError> {
    let (_, recovered) = open_log(disk.crash(Tear::Everything), dir)?;
    Ok(recovered)
}

fn open_log(disk: FaultDisk, dir: &Path) -> Result<(Wal, RecoveredLog), WalError> {
    let options = wal::Options {
        files: Maintenance::Inline,
        write_mode: WriteMode::Manual,
        ..wal::Options::default()
    };
    Wal::open(Arc::new(disk), dir, options, Poison::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_header_of_a_log_file_is_refused() {
        let disk = FaultDisk::new();
        let dir = Path::new("log");
        // The file of a new log has only a header.
        drop(open_log(disk.clone(), dir).unwrap());
        for seed in 0..20 {
            let damaged = disk.crash(Tear::Everything);
            let effect = flip_bit(&damaged, dir, &mut Rng::of(seed, "disk"));
            assert_eq!(effect, FlipEffect::Refused, "seed {seed}");
        }
    }
}
