//! A simulated disk that loses unsynced data, tears writes, fills up and fails.
//!
//! The disk keeps two versions of its contents: what a reader currently sees, and what would
//! survive a power failure. It also records every operation, so that a test can simulate a crash
//! after any operation.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Disk, DiskFile};

/// The sector size. A device writes each sector atomically.
const SECTOR_BYTES: usize = 512;

/// A recorded operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A file was created, or truncated to zero bytes, at `path`.
    Create { path: PathBuf, file: usize },
    /// Bytes were written.
    Write {
        file: usize,
        offset: u64,
        bytes: Vec<u8>,
    },
    /// The writes to a file were made durable.
    Sync { file: usize },
    /// A file was renamed.
    Rename { from: PathBuf, to: PathBuf },
    /// A file was deleted.
    Remove { path: PathBuf },
    /// The entries of a directory were made durable.
    SyncDir { dir: PathBuf },
    /// A marker added by a test, for example to record how many writes were acknowledged so far.
    Note(u64),
}

/// Which unsynced changes survive a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tear {
    /// No unsynced change survives.
    Nothing,
    /// All unsynced changes survive.
    Everything,
    /// A prefix of each file's unsynced writes survives, and so do all directory changes. The value
    /// is the length of the prefix in bytes.
    Prefix(usize),
    /// A random subset of the unsynced sectors survives, and so does a random prefix of the
    /// directory changes. The value is the random seed.
    Sectors(u64),
}

/// A simulated disk. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct FaultDisk(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// The state before the first operation, if this disk is the result of a crash.
    start: Option<Box<State>>,
    files: Vec<Contents>,
    /// The current directory entries. Each maps a path to an index in `files`.
    names: BTreeMap<PathBuf, usize>,
    /// The directory entries that have been fsynced.
    durable_names: BTreeMap<PathBuf, usize>,
    /// The value of `names` after each directory change that is not durable yet.
    unsynced_names: Vec<BTreeMap<PathBuf, usize>>,
    history: Vec<Operation>,
    capacity: Option<u64>,
    writes_until_failure: Option<u64>,
    syncs_until_failure: Option<u64>,
    syncs: u64,
    is_stalled: bool,
}

#[derive(Clone, Debug, Default)]
struct Contents {
    /// What a reader sees.
    current: Vec<u8>,
    /// What has been fsynced.
    durable: Vec<u8>,
    /// The offset and the bytes of each write since the last fsync.
    unsynced: Vec<(u64, Vec<u8>)>,
}

impl FaultDisk {
    /// An empty disk without faults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a copy of the disk as a power failure would leave it now.
    #[must_use]
    pub fn crash(&self, tear: Tear) -> Self {
        self.0.lock().copy().after_crash(tear)
    }

    /// Returns a copy of the disk as a power failure would have left it after the first
    /// `operations` recorded operations.
    #[must_use]
    pub fn crash_at(&self, operations: usize, tear: Tear) -> Self {
        let state = self.0.lock();
        let mut replayed = state
            .start
            .as_ref()
            .map_or_else(State::default, |start| start.copy());
        for operation in &state.history[..operations] {
            replayed.perform(operation.clone());
        }
        replayed.after_crash(tear)
    }

    /// Returns the operations recorded so far, oldest first.
    #[must_use]
    pub fn history(&self) -> Vec<Operation> {
        self.0.lock().history.clone()
    }

    /// Adds a marker to the recorded operations.
    pub fn note(&self, number: u64) {
        self.0.lock().history.push(Operation::Note(number));
    }

    /// Limits the total size of all files.
    pub fn limit_capacity(&self, bytes: Option<u64>) {
        self.0.lock().capacity = bytes;
    }

    /// Lets the next `writes` writes succeed, and makes all later writes fail.
    pub fn fail_writes_after(&self, writes: u64) {
        self.0.lock().writes_until_failure = Some(writes);
    }

    /// Lets the next `syncs` file fsyncs succeed, and makes the following one fail. Later fsyncs
    /// return `Ok` again, but as on Linux, they do not persist the writes that the failed fsync
    /// covered.
    pub fn fail_sync_after(&self, syncs: u64) {
        self.0.lock().syncs_until_failure = Some(syncs);
    }

    /// Stalls or resumes the disk. While the disk is stalled, all file fsyncs block.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.0.lock().is_stalled = is_stalled;
    }

    /// How many file fsyncs were requested.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.0.lock().syncs
    }

    /// The total size of all files.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.0.lock().used_bytes()
    }

    /// Changes the contents of a file, to simulate corruption.
    ///
    /// # Panics
    /// Panics if the file does not exist.
    pub fn corrupt(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.0.lock();
        let file = state.names[path];
        let contents = &mut state.files[file];
        change(&mut contents.current);
        contents.durable = contents.current.clone();
    }

    fn handle(&self, file: usize) -> Arc<dyn DiskFile> {
        Arc::new(FaultFile {
            disk: self.clone(),
            file,
        })
    }
}

impl State {
    /// Copies the files and their names, but not the injected faults or the operation history.
    fn copy(&self) -> Self {
        Self {
            files: self.files.clone(),
            names: self.names.clone(),
            durable_names: self.durable_names.clone(),
            unsynced_names: self.unsynced_names.clone(),
            ..Self::default()
        }
    }

    fn perform(&mut self, operation: Operation) {
        match &operation {
            Operation::Create { path, file } => {
                assert_eq!(
                    *file,
                    self.files.len(),
                    "files are numbered in the order of their creation"
                );
                self.files.push(Contents::default());
                self.names.insert(path.clone(), *file);
                self.unsynced_names.push(self.names.clone());
            }
            Operation::Write {
                file,
                offset,
                bytes,
            } => {
                let contents = &mut self.files[*file];
                overwrite(&mut contents.current, *offset, bytes);
                contents.unsynced.push((*offset, bytes.clone()));
            }
            Operation::Sync { file } => {
                let contents = &mut self.files[*file];
                for (offset, bytes) in contents.unsynced.drain(..) {
                    overwrite(&mut contents.durable, offset, &bytes);
                }
            }
            Operation::Rename { from, to } => {
                let file = self.names.remove(from).expect("the caller looked it up");
                self.names.insert(to.clone(), file);
                self.unsynced_names.push(self.names.clone());
            }
            Operation::Remove { path } => {
                self.names.remove(path);
                self.unsynced_names.push(self.names.clone());
            }
            Operation::SyncDir { dir } => {
                // Only the entries of `dir` become durable. Changes in other directories remain
                // unsynced.
                let is_inside = |path: &Path| path.parent() == Some(dir.as_path());
                let states = self.unsynced_names.iter_mut();
                for names in states.chain([&mut self.durable_names]) {
                    names.retain(|path, _| !is_inside(path));
                    let inside = self.names.iter().filter(|(path, _)| is_inside(path));
                    names.extend(inside.map(|(path, file)| (path.clone(), *file)));
                }
                self.unsynced_names.dedup();
                self.unsynced_names
                    .retain(|names| *names != self.durable_names);
            }
            Operation::Note(_) => {}
        }

        self.history.push(operation);
    }

    fn after_crash(mut self, tear: Tear) -> FaultDisk {
        self.crash(tear);
        self.start = Some(Box::new(self.copy()));
        FaultDisk(Arc::new(Mutex::new(self)))
    }

    fn crash(&mut self, tear: Tear) {
        let mut rng = Rng(0);
        match tear {
            Tear::Nothing => self.names = self.durable_names.clone(),
            Tear::Everything | Tear::Prefix(_) => {}
            Tear::Sectors(seed) => {
                rng = Rng(seed);
                let keep = rng.next() as usize % (self.unsynced_names.len() + 1);
                self.names = match keep.checked_sub(1) {
                    None => self.durable_names.clone(),
                    Some(last) => self.unsynced_names.swap_remove(last),
                };
            }
        }
        self.durable_names = self.names.clone();
        self.unsynced_names.clear();
        for contents in &mut self.files {
            contents.crash(tear, &mut rng);
        }
        self.history.clear();
    }

    fn used_bytes(&self) -> u64 {
        self.names
            .values()
            .map(|file| self.files[*file].current.len() as u64)
            .sum()
    }

    fn free_bytes(&self) -> u64 {
        let capacity = self.capacity.unwrap_or(u64::MAX);
        capacity.saturating_sub(self.used_bytes())
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        self.names.get(path).copied().ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("no file {}", path.display()),
            )
        })
    }

    fn write(&mut self, file: usize, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(left) = &mut self.writes_until_failure {
            if *left == 0 {
                return Err(io::Error::other("injected: the write failed"));
            }
            *left -= 1;
        }
        // On a full disk, the part that fits is written before the write fails.
        let length = self.files[file].current.len() as u64;
        let growth = (offset + bytes.len() as u64).saturating_sub(length);
        let excess = growth.saturating_sub(self.free_bytes());
        let fits = (bytes.len() as u64).saturating_sub(excess) as usize;
        if fits > 0 {
            let bytes = bytes[..fits].to_vec();
            self.perform(Operation::Write {
                file,
                offset,
                bytes,
            });
        }
        if fits < bytes.len() {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "injected: the disk is full",
            ));
        }
        Ok(())
    }

    fn sync(&mut self, file: usize) -> io::Result<()> {
        self.syncs += 1;
        if let Some(left) = &mut self.syncs_until_failure {
            if *left == 0 {
                self.syncs_until_failure = None;
                self.files[file].unsynced.clear();
                return Err(io::Error::other("injected: the sync failed"));
            }
            *left -= 1;
        }
        self.perform(Operation::Sync { file });
        Ok(())
    }
}

impl Contents {
    fn crash(&mut self, tear: Tear, rng: &mut Rng) {
        let mut left = match tear {
            Tear::Nothing => 0,
            Tear::Prefix(bytes) => bytes,
            Tear::Everything | Tear::Sectors(_) => usize::MAX,
        };
        for (offset, bytes) in std::mem::take(&mut self.unsynced) {
            if !matches!(tear, Tear::Sectors(_)) {
                let kept = left.min(bytes.len());
                overwrite(&mut self.durable, offset, &bytes[..kept]);
                left -= kept;
                continue;
            }
            let mut at = 0;
            while at < bytes.len() {
                let in_sector = (offset as usize + at) % SECTOR_BYTES;
                let end = bytes.len().min(at + SECTOR_BYTES - in_sector);
                // Each sector survives with a probability of one half.
                if rng.next().is_multiple_of(2) {
                    overwrite(&mut self.durable, offset + at as u64, &bytes[at..end]);
                }
                at = end;
            }
        }
        self.current = self.durable.clone();
    }
}

fn overwrite(contents: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }
    let start = usize::try_from(offset).expect("a test's file fits in memory");
    let end = start + bytes.len();
    if contents.len() < end {
        contents.resize(end, 0);
    }
    contents[start..end].copy_from_slice(bytes);
}

/// A seeded pseudorandom generator (splitmix64), which makes crashes reproducible.
#[derive(Debug)]
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }
}

impl Disk for FaultDisk {
    fn create_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.0.lock();
        Ok(state
            .names
            .keys()
            .filter(|path| path.parent() == Some(dir))
            .filter_map(|path| path.file_name())
            .map(|name| name.to_string_lossy().into_owned())
            .collect())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.0.lock();
        let file = state.files.len();
        state.perform(Operation::Create {
            path: path.to_path_buf(),
            file,
        });
        drop(state);
        Ok(self.handle(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.0.lock().find(path)?;
        Ok(self.handle(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.find(from)?;
        state.perform(Operation::Rename {
            from: from.to_path_buf(),
            to: to.to_path_buf(),
        });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.find(path)?;
        state.perform(Operation::Remove {
            path: path.to_path_buf(),
        });
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.lock().perform(Operation::SyncDir {
            dir: dir.to_path_buf(),
        });
        Ok(())
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(self.0.lock().free_bytes())
    }
}

#[derive(Debug)]
struct FaultFile {
    disk: FaultDisk,
    file: usize,
}

impl DiskFile for FaultFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.disk.0.lock().files[self.file].current.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.disk.0.lock();
        let contents = &state.files[self.file].current;
        let start = contents.len().min(offset as usize);
        let length = buffer.len().min(contents.len() - start);
        buffer[..length].copy_from_slice(&contents[start..start + length]);
        Ok(length)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.0.lock().write(self.file, offset, bytes)
    }

    fn id(&self) -> io::Result<u64> {
        Ok(self.file as u64)
    }

    fn modified_s(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn sync_data(&self) -> io::Result<()> {
        while self.disk.0.lock().is_stalled {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        self.disk.0.lock().sync(self.file)
    }
}
