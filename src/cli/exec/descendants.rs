//! Kills everything that the command started, daemons included.
//!
//! A signal to a process group misses processes that have left the group, as daemons do with
//! `setsid`. But the guardian is a *subreaper*: when the parent of a descendant dies, the
//! descendant becomes a child of the guardian. So the guardian reaches every descendant by killing
//! all its children, again and again until there are none. If the guardian is dead, `exec` does the
//! same. Only processes of another user cannot be killed.

use std::collections::HashSet;
use std::fmt::Display;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpgid, getpid, kill_process, wait};

/// Time between two rounds, in which the killed processes exit.
const ROUND: Duration = Duration::from_millis(2);

/// The maximum number of processes that [`terminate_all`] visits. Descendants that keep forking
/// must not keep the guardian from its deadline.
const TERMINATED_MAX: usize = 1024;

/// Makes this process a subreaper: orphaned descendants become its children.
pub(super) fn become_subreaper() -> std::io::Result<()> {
    Ok(rustix::process::set_child_subreaper(Some(getpid()))?)
}

/// Kills all descendants and waits for them. Calls `reaped` with the status of each child. Returns
/// whether none is left.
pub(super) fn kill_all(mut reaped: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        // Only this process reaps its children, so none of these IDs can have been reused.
        let mut has_killed = false;
        for child in children() {
            if kill_process(child, Signal::KILL).is_ok() {
                has_killed = true;
            }
        }
        let has_children = reap(WaitOptions::empty(), &mut reaped);
        // If no child could be killed, all that are left belong to another user.
        if !has_children || !has_killed {
            return !has_children;
        }
        std::thread::sleep(ROUND);
    }
}

/// Sends SIGTERM to all descendants, except those in the process group `spared`.
pub(super) fn terminate_all(spared: Option<Pid>) {
    // The list is complete before the first signal, because a process that exits passes its
    // children on to this process, where the search has already been.
    let mut descendants = HashSet::new();
    let mut unvisited = children();
    while let Some(pid) = unvisited.pop() {
        if descendants.insert(pid) {
            unvisited.extend(children_of(pid));
        }
        if unvisited.is_empty() {
            // Processes may have been orphaned during the search.
            unvisited.extend(
                children()
                    .into_iter()
                    .filter(|it| !descendants.contains(it)),
            );
        }
        if descendants.len() == TERMINATED_MAX {
            break;
        }
    }

    for pid in descendants {
        if getpgid(Some(pid)).is_ok_and(|group| Some(group) != spared) {
            let _ = kill_process(pid, Signal::TERM);
            // A stopped process handles SIGTERM only after it continues.
            let _ = kill_process(pid, Signal::CONT);
        }
    }
}

/// Reaps the children that have exited, and with `UNTRACED` reports those that were stopped.
/// Returns whether there are children left.
pub(super) fn reap(options: WaitOptions, mut reaped: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match wait(options | WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => reaped(pid, status),
            Ok(None) => return true,
            Err(Errno::INTR) => {}
            Err(_) => return false,
        }
    }
}

/// Names the first children of this process, as in `nginx (pid 7), sleep (pid 9)`. `None` if there
/// are none.
pub(super) fn describe_children() -> Option<String> {
    const NAMED_MAX: usize = 3;
    let children = children();
    if children.is_empty() {
        return None;
    }

    let mut names = Vec::new();
    for pid in children.iter().take(NAMED_MAX) {
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        names.push(format!("{} (pid {pid})", name.trim_end()));
    }
    if children.len() > NAMED_MAX {
        names.push(format!("and {} more", children.len() - NAMED_MAX));
    }
    Some(names.join(", "))
}

/// The children of this process.
fn children() -> Vec<Pid> {
    children_of("self")
}

/// The children of the process with this directory in `/proc`.
fn children_of(process: impl Display) -> Vec<Pid> {
    let threads = std::fs::read_dir(format!("/proc/{process}/task"))
        .into_iter()
        .flatten();
    let lists = threads
        .filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("children")).ok());
    let pids = lists.flat_map(|list| {
        let pids = list.split_whitespace().map(str::parse);
        pids.filter_map(|pid| Pid::from_raw(pid.ok()?))
            .collect::<Vec<_>>()
    });
    pids.collect()
}
