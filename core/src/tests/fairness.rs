//! Invariant I13 of `lib.rs`, as an observer sees it: no waiter is overtaken.
//!
//! The test applies random logs with all lock modes and at most one command per entry, and compares
//! the queues before and after each entry. When a lock is granted, no waiter that was ahead of the
//! new holder may remain in the queue. Reclaiming a lease and replacing the value of a Redis key
//! are exempt, because the lease already existed. In addition, the remaining waiters must keep
//! their order, and no queue may contain an ended session.

use std::collections::BTreeMap;
use std::format;
use std::vec::Vec;

use super::random::log::Log;
use super::random::{reproduce, seeds};
use crate::*;

/// The waiters of each lock, in order.
type Queues = BTreeMap<LockName, Vec<SessionId>>;

fn queues(machine: &Machine) -> Queues {
    let queue = |view: &LockView| view.queue.iter().map(|w| w.session).collect();
    let views = machine.locks("", None);
    views.map(|v| (v.lock.clone(), queue(&v))).collect()
}

/// Removes the waiters that left their queue without a grant. In a single entry, a waiter can time
/// out and its session can join the same queue again, at the back.
///
/// A superseded waiter is replaced instead, by the next session that is opened.
fn remove_ended_waiters(queues: &mut Queues, events: &[Event]) {
    for (at, event) in events.iter().enumerate() {
        if let EventData::WaitEnded {
            lock,
            session,
            refusal,
            ..
        } = &event.data
            && let Some(queue) = queues.get_mut(lock)
            && let Some(position) = queue.iter().position(|id| id == session)
        {
            let opened = events[at..].iter().find_map(|event| match event.data {
                EventData::SessionOpened { session, .. } => Some(session),
                _ => None,
            });
            let successor = opened.filter(|_| matches!(refusal, Some(Refusal::Superseded { .. })));
            queue.splice(position..=position, successor);
        }
    }
}

/// Returns the new grants, excluding those that replace an existing lease.
fn grants(events: &[Event]) -> Vec<(&LockName, SessionId)> {
    let mut granted = Vec::new();
    // A replacement ends the old lease, and the next grant is that of the new lease.
    let mut is_replacement = false;
    for event in events {
        match &event.data {
            EventData::LeaseEnded {
                cause: LeaseEnd::Replaced | LeaseEnd::Reclaimed,
                ..
            } => is_replacement = true,
            EventData::Granted { .. } if is_replacement => is_replacement = false,
            EventData::Granted { lock, grant, .. } => granted.push((lock, grant.session)),
            _ => {}
        }
    }
    granted
}

#[test]
fn no_waiter_is_overtaken() {
    let mut waited = 0;
    let mut beside_others = 0;
    for seed in seeds() {
        let mut log = Log::new(seed);
        let mut machine = Machine::new();
        for number in 0..600 {
            let (term, mut entry) = log.entry();
            // Some generated stamps have a different term, which would make the state machine
            // ignore the entry.
            entry.stamp.term = term;
            entry.commands.truncate(1);

            let mut before = queues(&machine);
            let applied = machine.apply(term, &entry);
            remove_ended_waiters(&mut before, &applied.events);
            log.learn(&entry, &applied);
            let after = queues(&machine);
            let context = || {
                format!(
                    "entry {number}: {entry:?}\n{}",
                    reproduce(seed, "overtaken")
                )
            };

            let granted = grants(&applied.events);
            for &(lock, holder) in &granted {
                let empty = Vec::new();
                let queue = before.get(lock).unwrap_or(&empty);
                let at = queue.iter().position(|id| *id == holder);
                if at.is_some() {
                    waited += 1;
                }

                // A holder that did not wait must not overtake any waiter.
                let ahead = &queue[..at.unwrap_or(queue.len())];
                let left = after.get(lock).unwrap_or(&empty);
                let overtaken: Vec<_> = ahead.iter().filter(|id| left.contains(id)).collect();
                assert!(
                    overtaken.is_empty(),
                    "{overtaken:?} were overtaken at {lock}; {}",
                    context()
                );

                let lock = machine.lock(lock);
                if lock.is_some_and(|view| view.holders_total > 1) {
                    beside_others += 1;
                }
            }

            for (lock, queue) in &before {
                let is_granted = |id| granted.contains(&(lock, id));
                let remaining: Vec<_> = queue
                    .iter()
                    .copied()
                    .filter(|id| !is_granted(*id))
                    .collect();
                let left = after.get(lock).map_or(&[][..], Vec::as_slice);
                assert!(
                    left.starts_with(&remaining),
                    "the queue of {lock} changed from {queue:?} to {left:?}; {}",
                    context()
                );
            }

            for id in after.values().flatten() {
                assert!(
                    machine.session(*id).is_ok(),
                    "{id:?} has ended, but still waits; {}",
                    context()
                );
            }
        }
    }

    // A run with few seeds may have few grants.
    let few = seeds().count() < 30;
    assert!(few || waited > 100, "only {waited} grants after a wait");
    assert!(
        few || beside_others > 100,
        "only {beside_others} grants beside other holders"
    );
}
