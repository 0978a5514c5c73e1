//! Lists the long-lived leases and waiters that a restore has kept.
//!
//! A backup can contain a lease that was released long ago. If nobody renews such a lease, it
//! blocks its lock until its TTL has passed, or forever.

use std::collections::BTreeSet;

use lockring_core::{LockName, Machine, SessionView};

use super::{duration, print};

/// A session is listed if its TTL is longer than this, or if it has no expiry.
const LONG_TTL_MS: u64 = 60_000;
const REASON: &str = "--reason 'ended before the restore'";

/// Returns a shell script with one command for each long-lived waiter and lease. The script is
/// empty if there are none.
///
/// The waiters come first, because a waiter would otherwise be granted the lock that a command has
/// freed. A waiter can be ended only together with its session, which also ends the session's
/// leases.
pub(super) fn commands(machine: &Machine) -> Vec<String> {
    let mut sessions = machine.sessions(None, None, usize::MAX);
    sessions.retain(|session| session.ttl.ms() > LONG_TTL_MS);

    let mut waiters = BTreeSet::new();
    let mut leases = BTreeSet::new();
    for session in &sessions {
        let id = session.session;
        for lock in machine.locks_awaited_by(id) {
            let short = id.short();
            let awaited = print::shell_word(lock.as_str());
            waiters.insert(format!(
                "lockring session close {short} {REASON}  # {}, waits for {awaited}",
                describe(session)
            ));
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
