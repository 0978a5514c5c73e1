//! The [`Disk`] implementation that uses the operating system's file system.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{fstatfs, statvfs};

use super::{Disk, DiskFile};

/// The operating system's file system, as used in production.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl RealDisk {
    /// Opens a file read-only. Use this for files such as backups, for which the process may lack
    /// write permission.
    ///
    /// # Errors
    /// Returns an error if the file does not exist, or cannot be read.
    pub fn open_for_reading(path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(RealFile(File::open(path)?)))
    }

    /// Whether `path` is a mount point. Bind mounts are detected too.
    ///
    /// # Errors
    /// Returns an error if the path does not exist, or cannot be read.
    #[cfg(target_os = "linux")]
    pub fn is_mount_point(path: &Path) -> io::Result<bool> {
        use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
        let metadata = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())?;
        Ok(metadata
            .stx_attributes
            .contains(StatxAttributes::MOUNT_ROOT))
    }

    /// Whether `path` is a mount point, which is detected by comparing its device with its
    /// parent's.
    ///
    /// # Errors
    /// Returns an error if the path does not exist, or cannot be read.
    #[cfg(not(target_os = "linux"))]
    pub fn is_mount_point(path: &Path) -> io::Result<bool> {
        let parent = path.join("..").metadata()?;
        Ok(path.metadata()?.dev() != parent.dev())
    }
}

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        if let Some(parent) = parent {
            self.create_dir(parent)?;
        }
        match fs::create_dir(dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        self.sync_dir(parent.unwrap_or(Path::new(".")))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.push(entry.file_name().to_string_lossy().into_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        Ok(Arc::new(RealFile(options.open(path)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(Arc::new(RealFile(file)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let disk = statvfs(dir)?;
        Ok(disk.f_bavail * disk.f_frsize)
    }
}

#[derive(Debug)]
struct RealFile(File);

/// The `statfs` types of ext4, XFS and overlayfs, which is nearly always on top of the other two.
///
/// These file systems reuse the inode number of a deleted file right away, so only the creation
/// time reveals a file that was deleted and restored. They also keep that time after a power
/// failure. Others need not: until Linux 6.17, btrfs lost the creation time of a file that it
/// recovered from its fsync log, and every node would have mistaken its own files for copies.
const KEEPS_CREATION_TIME: [u64; 3] = [0xEF53, 0x5846_5342, 0x794C_7630];

/// Computes [`DiskFile::id`]. `file_system` is a type that `statfs` reports.
fn file_id(file_system: u64, inode: u64, created: Duration) -> u64 {
    let id = inode.rotate_left(32);
    if KEEPS_CREATION_TIME.contains(&file_system) {
        id ^ created.as_nanos() as u64
    } else {
        id
    }
}

impl DiskFile for RealFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self
                .0
                .read_at(&mut buffer[filled..], offset + filled as u64)
            {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn id(&self) -> io::Result<u64> {
        let metadata = self.0.metadata()?;
        let created = metadata.created().map_or(Duration::ZERO, since_epoch);
        let file_system = fstatfs(&self.0)?.f_type as u64;
        Ok(file_id(file_system, metadata.ino(), created))
    }

    fn modified_s(&self) -> io::Result<u64> {
        Ok(since_epoch(self.0.metadata()?.modified()?).as_secs())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_recognized() {
        let dir = tempfile::tempdir().unwrap();
        assert!(RealDisk::is_mount_point(Path::new("/proc")).unwrap());
        assert!(!RealDisk::is_mount_point(dir.path()).unwrap());
    }

    #[test]
    fn file_that_is_restored_to_the_same_inode_on_ext4_is_a_copy() {
        let id = |created_s| file_id(0xEF53, 12, Duration::from_secs(created_s));
        assert_ne!(id(1_000), id(2_000));
    }

    #[test]
    fn file_that_loses_its_creation_time_on_btrfs_is_not_a_copy() {
        let id = |inode, created| file_id(0x9123_683E, inode, created);
        let created = Duration::from_secs(1_000);
        for after_a_power_failure in [Duration::ZERO, Duration::MAX] {
            assert_eq!(id(12, after_a_power_failure), id(12, created));
        }
        assert_ne!(id(13, created), id(12, created));
    }

    #[test]
    fn file_without_write_permission_is_opened_only_for_reading() {
        // Not even root can open this file for writing.
        let path = Path::new("/sys/kernel/uevent_seqnum");
        assert!(RealDisk::open_for_reading(path).is_ok());
        assert!(RealDisk.open(path).is_err());
    }
}
