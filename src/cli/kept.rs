//! Lists the long-lived leases and waiters that a restore has kept.
//!
//! A backup can contain a lease that was released long ago. Such a lease blocks its lock until its
//! TTL has passed, or for as long as the client renews the session for the sake of other locks.

use std::collections::BTreeSet;

use lockring_core::{LockName, Machine, SessionView};

use super::{duration, print};

/// A session is listed if its TTL is longer than this, if it has no expiry, or if it is reusable.
const LONG_TTL_MS: u64 = 60_000;
const REASON: &str = "--reason 'ended before the restore'";

/// Returns shell commands that end the long-lived waiters and leases.
///
/// The waiters come first, because a waiter would otherwise be granted the lock that a command has
/// freed. A waiter can be ended only together with its session, which also ends the session's
/// leases.
pub(super) fn commands(machine: &Machine) -> Vec<String> {
    let mut sessions = machine.sessions(None, None, usize::MAX);
    sessions.retain(|it| it.ttl.ms() > LONG_TTL_MS || machine.is_reusable(it.session));

    let mut waiters = Vec::new();
    let mut leases = BTreeSet::new();
    for session in &sessions {
        let id = session.session;
        if session.waits_total > 0 {
            waiters.push(close_command(machine, session));
            continue;
        }
        for lock in machine.locks_held_by(id) {
            leases.extend(machine.lease(id, lock).map(|lease| {
                let command = break_command(lock, lease.fence.number());
                (lock, format!("{command}  # {}", describe(session)))
            }));
        }
    }
    let leases = leases.into_iter().map(|(_, command)| command);
    waiters.into_iter().chain(leases).collect()
}

fn close_command(machine: &Machine, session: &SessionView) -> String {
    let id = session.session;
    let word = |lock: &LockName| print::shell_word(lock.as_str()).to_string();
    let awaited: Vec<_> = machine.locks_awaited_by(id).map(word).collect();
    let held: Vec<_> = machine.locks_held_by(id).map(word).collect();

    let mut comment = format!("{}, waits for {}", describe(session), awaited.join(" "));
    if !held.is_empty() {
        comment = format!("{comment}, holds {}", held.join(" "));
    }
    format!(
        "lockring session close {} {REASON}  # {comment}",
        id.short()
    )
}

fn break_command(lock: &LockName, fence: u64) -> String {
    let name = print::shell_word(lock.as_str());
    format!("lockring break --fence {fence} {REASON} -- {name}")
}

fn describe(session: &SessionView) -> String {
    let owner = print::shell_word(session.owner.as_str());
    match session.ttl.limited() {
        Some(ms) => format!("owner {owner}, TTL {}", duration::format(ms)),
        None => format!("owner {owner}, no expiry"),
    }
}
