//! Identifies the process that wrote a liveness file. A process that closes its descriptors unlocks
//! its file, but is still alive.
//!
//! A process ID alone is not enough, because IDs are reused, and differ between PID namespaces. The
//! file therefore also contains the start time and the namespace. See `proc_pid_stat(5)`.
//!
//! The kernel shifts a start time by the offset of its reader's time namespace, so the writer and
//! the reader of a file each subtract their own offset.

use std::fs;
use std::path::{Path, PathBuf};

/// The kernel sets this flag of a thread before it closes the thread's files.
const PF_EXITING: u64 = 0x4;
/// The unit of a start time is `USER_HZ`.
const TICKS_PER_SECOND: i128 = 100;
/// The kernel adds the offset in unsigned 64-bit nanoseconds, so a negative sum wraps by this much.
const WRAP_TICKS: i128 = (1 << 64) * TICKS_PER_SECOND / 1_000_000_000 + 1;

/// Returns the line that identifies this process, or `None` if `/proc` is not available.
pub(super) fn own_line() -> Option<String> {
    let pid = std::process::id();
    let started = Stat::read(Path::new("/proc/self"))?.started - own_offset();
    Some(format!("process {pid} {started} {}\n", own_namespace()?))
}

/// Whether `line` identifies a process that can be seen alive.
pub(super) fn is_alive(line: &str) -> bool {
    let ["process", pid, started, namespace] = line.split(' ').collect::<Vec<_>>()[..] else {
        return false;
    };
    let Ok(started) = started.parse::<i64>() else {
        return false;
    };
    let started = i128::from(started) + own_offset();
    let is_alive = |process: &Path| {
        // The offsets are rounded.
        Stat::read(process).is_some_and(|stat| stat.started.abs_diff(started) <= 1)
            // The main thread can exit before the other threads.
            && list(&process.join("task"))
                .any(|thread| Stat::read(&thread).is_some_and(|stat| stat.is_running))
    };

    let processes = Path::new("/proc");
    if own_namespace().is_some_and(|own| own == namespace) {
        return is_alive(&processes.join(pid));
    }
    list(processes).any(|process| is_alive(&process) && has_nested_id(&process, pid))
}

/// Whether the process is in a nested PID namespace, in which its ID is `pid`.
fn has_nested_id(process: &Path, pid: &str) -> bool {
    read(&process.join("status"))
        .lines()
        .filter_map(|line| line.strip_prefix("NSpid:"))
        .any(|ids| ids.split_whitespace().skip(1).last() == Some(pid))
}

/// The status of a process or thread.
struct Stat {
    started: i128,
    is_running: bool,
}

impl Stat {
    fn read(directory: &Path) -> Option<Self> {
        let text = read(&directory.join("stat"));
        // These fields follow the command name, which can contain any text.
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
        let state = *fields.first()?;
        let flags: u64 = fields.get(6)?.parse().ok()?;
        let started: i128 = fields.get(19)?.parse().ok()?;
        Some(Self {
            started: (started + WRAP_TICKS / 2) % WRAP_TICKS - WRAP_TICKS / 2,
            is_running: !matches!(state, "Z" | "X") && flags & PF_EXITING == 0,
        })
    }
}

/// Returns the offset of the boot-time clock in this time namespace, in ticks.
fn own_offset() -> i128 {
    let offset = |line: &str| {
        let ["boottime", seconds, nanos] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let fraction = nanos.parse::<i128>().ok()? * TICKS_PER_SECOND / 1_000_000_000;
        Some(seconds.parse::<i128>().ok()? * TICKS_PER_SECOND + fraction)
    };
    let offsets = read(Path::new("/proc/self/timens_offsets"));
    offsets.lines().find_map(offset).unwrap_or(0)
}

fn own_namespace() -> Option<String> {
    let link = fs::read_link("/proc/self/ns/pid").ok()?;
    link.into_os_string().into_string().ok()
}

fn list(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

/// Returns the contents of a file, which are empty if its process is gone.
fn read(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}
