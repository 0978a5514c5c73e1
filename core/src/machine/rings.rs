//! Connects rings to the rest of the state machine: handles ring deadlines, removes members whose
//! session has ended, and provides queries.

use alloc::vec::Vec;

use super::Machine;
use crate::deadlines::DeadlineKind;
use crate::event::EventData;
use crate::name::{MemberName, RingName, SessionId};
use crate::outcome::{Refusal, SessionEndCause};
use crate::ring::{Ring, RingState};
use crate::session::State;
use crate::time::Deadline;

/// The units of an entry's cleanup budget that are charged for updating a ring after a member's
/// session has ended. Ending one lease costs one unit, and recomputing the owners of all slots
/// takes about as long as ending this many leases.
const RING_CHANGE_COST: usize = 512;

impl Machine {
    /// Handles the pending expirations that affect a ring operation: the expiration of `member`'s
    /// session, and the deadline of the ring.
    pub(crate) fn expire_due_in_ring(&mut self, name: &RingName, member: Option<&MemberName>) {
        if let Some(ring) = self.rings.get(name)
            && let Some(member) = member
            && let Some(number) = ring.number_of(member)
        {
            self.expire_if_due(ring.members[&number].session);
        }
        let next_deadline = self.rings.get(name).and_then(Ring::next_deadline);
        if next_deadline.is_some_and(|at| at <= self.clock) {
            self.handle_ring_deadline(name);
        }
    }

    /// Handles the deadline of a ring.
    pub(super) fn handle_ring_deadline(&mut self, name: &RingName) {
        self.revision += 1;
        // `change_ring` always handles the deadlines that have passed, so a no-op change is
        // sufficient.
        self.change_ring(name, |_| Ok(()))
            .expect("a ring with a deadline exists");
    }

    /// Updates every ring in which an ended session has members.
    ///
    /// If the client closed the session normally, its members leave immediately. Otherwise, the
    /// members are marked as lost, because the client may rejoin under the same member names. The
    /// client may also be unaware that the session has ended, and may keep serving its slots until
    /// the session would have expired.
    pub(super) fn update_rings_of_ended_session(
        &mut self,
        session: SessionId,
        state: &State,
        cause: SessionEndCause,
        expires_at: Deadline,
    ) {
        // A single-lease session also ends with the cause `Closed` when its lease is released. Its
        // client may still be serving slots, so that case is not a clean departure.
        let is_clean_departure = *state == State::Open && cause == SessionEndCause::Closed;
        let clock = self.clock;
        let has_process_died = cause == SessionEndCause::Died;
        // A process that is known to have died has stopped serving, so its slots can be taken
        // immediately.
        let serves_until = Some(expires_at).filter(|at| *at > clock && !has_process_died);
        for name in self.rings.rings_of(session) {
            self.effects.cleanup_budget =
                self.effects.cleanup_budget.saturating_sub(RING_CHANGE_COST);
            self.change_ring(&name, |ring| {
                if is_clean_departure {
                    ring.leave(session, clock);
                } else {
                    ring.lose(session, serves_until, clock);
                }
                Ok(())
            })
            .expect("a ring with members exists");
        }
    }

    /// Applies `change` to a ring, updates the usage and the ring's deadline, and emits an event if
    /// the ring has changed. If `change` returns an error, the ring is not modified.
    pub(crate) fn change_ring<R>(
        &mut self,
        name: &RingName,
        change: impl FnOnce(&mut Ring) -> Result<R, Refusal>,
    ) -> Result<R, Refusal> {
        let before = self.rings.rows.get(name).cloned();
        let (output, event) = self.rings.change(name, self.clock, change)?;

        let before = before.as_deref();
        let after = self.rings.get(name);
        for (token_id, used) in before.into_iter().flat_map(Ring::usage) {
            self.usage.remove(token_id, used);
        }
        for (token_id, used) in after.into_iter().flat_map(Ring::usage) {
            self.usage.add(token_id, used);
        }

        let old_deadline = before.and_then(Ring::next_deadline);
        let new_deadline = after.and_then(Ring::next_deadline);
        self.deadlines
            .replace(old_deadline, new_deadline, DeadlineKind::Ring(name.clone()));
        if let Some(event) = event {
            self.emit(EventData::Ring(event));
        }
        Ok(output)
    }

    /// Returns the current state of a ring, which may have no members. This is cheap, because the
    /// state is shared rather than copied.
    #[must_use]
    pub fn ring(&self, name: &RingName) -> RingState {
        RingState::new(self.rings.ring(name))
    }

    /// Returns the sessions that have members on a ring, ordered by ID.
    #[must_use]
    pub fn ring_sessions(&self) -> Vec<SessionId> {
        let mut sessions: Vec<_> = self.rings.sessions().collect();
        sessions.dedup();
        sessions
    }

    /// The number of stalled members in all rings.
    #[must_use]
    pub fn stalled_members(&self) -> usize {
        self.rings
            .rows
            .values()
            .flat_map(|ring| ring.members.values())
            .filter(|member| member.is_stalled())
            .count()
    }

    /// Returns the name and epoch of every ring that has members, ordered by name.
    #[must_use]
    pub fn rings(&self) -> Vec<(RingName, u64)> {
        self.rings
            .rows
            .iter()
            .map(|(name, ring)| (name.clone(), ring.epoch))
            .collect()
    }
}
