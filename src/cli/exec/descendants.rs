//! Terminates, kills and reaps the command's descendants, including daemons.
//!
//! A signal to a process group misses processes that have left the group, as daemons do with
//! `setsid`. The supervisor is therefore a *subreaper* (`PR_SET_CHILD_SUBREAPER`): when a
//! descendant's parent dies, the descendant is reparented to the supervisor. The supervisor can
//! thus reach every descendant by repeatedly killing its own children until none are left. If the
//! supervisor dies, `exec` does the same. Only processes that run as another user cannot be killed.

use std::collections::HashSet;
use std::fmt::Display;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpgid, getpid, kill_process, kill_process_group, wait,
};

/// The delay between rounds of [`kill_all`], which gives the killed processes time to exit.
const ROUND_INTERVAL: Duration = Duration::from_millis(2);

/// Makes this process a subreaper: orphaned descendants become its children.
pub(super) fn become_subreaper() -> std::io::Result<()> {
    Ok(rustix::process::set_child_subreaper(Some(getpid()))?)
}

/// Kills and reaps all descendants, and calls `reaped` with the status of each. Returns `true` if
/// no descendant is left.
pub(super) fn kill_all(mut reaped: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        // Only this process can reap its children, so none of these PIDs can have been reused.
        let mut has_killed = false;
        for child in children() {
            if kill_process(child, Signal::KILL).is_ok() {
                has_killed = true;
            }
        }
        let has_children = reap(WaitOptions::empty(), &mut reaped);
        // If no child could be killed, the remaining children all run as another user.
        if !has_children || !has_killed {
            return !has_children;
        }
        std::thread::sleep(ROUND_INTERVAL);
    }
}

/// Sends SIGTERM to the process group of each child of this process, unless that group is already
/// in `terminated`.
///
/// The whole group is signaled simultaneously, so that a shell cannot go on to its next command
/// after its child has died. A group whose parent is still alive is not signaled, because the
/// parent may forward the signal, and many programs skip their cleanup if they receive SIGTERM
/// twice.
pub(super) fn terminate_orphans(terminated: &mut HashSet<Pid>) {
    // An unreaped child prevents its process group ID from being reused.
    for group in children().into_iter().flat_map(|pid| getpgid(Some(pid))) {
        if terminated.insert(group) {
            // Ignore errors: the processes may have exited, or may run as another user.
            let _ = kill_process_group(group, Signal::TERM);
            // A stopped process does not handle SIGTERM until it is continued.
            let _ = kill_process_group(group, Signal::CONT);
        }
    }
}

/// Reaps all children that have exited, without blocking, and calls `reaped` for each. With
/// `UNTRACED`, also calls it for stopped children. Returns whether any children remain.
pub(super) fn reap(options: WaitOptions, mut reaped: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match wait(options | WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => reaped(pid, status),
            Ok(None) => return true,
            Err(Errno::INTR) => {}
            // `ECHILD`: this process has no children left.
            Err(_) => return false,
        }
    }
}

/// Describes the first few children of this process, as in `nginx (pid 7), sleep (pid 9)`. Returns
/// `None` if there are no children.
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

/// Whether a child of this process is not a daemon, because it has not called `setsid`.
pub(super) fn has_child_in_own_session() -> bool {
    // `getsid` cannot represent a session that began outside this PID namespace, as in a container.
    let session_of = |process: &dyn Display| {
        let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
        // The fields after the name are the state, the parent, the process group and the session.
        let (_, fields) = stat.rsplit_once(')')?;
        fields.split_whitespace().nth(3).map(str::to_owned)
    };
    let own = session_of(&"self");
    children().iter().any(|child| session_of(child) == own)
}

/// The children of this process. Linux lists them separately for each thread.
fn children() -> Vec<Pid> {
    std::fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("children")).ok())
        .flat_map(|list| {
            list.split_whitespace()
                .filter_map(|pid| Pid::from_raw(pid.parse().ok()?))
                .collect::<Vec<_>>()
        })
        .collect()
}
