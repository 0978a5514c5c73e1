//! Tracks whether the leases of an acquisition are still valid.
//!
//! Unless it is released, a lease normally lasts as long as its session. It ends earlier if it
//! reaches its maximum hold time, or if an operator revokes or breaks the lock. The client tracks
//! the maximum hold time and the revocation deadline on its own clock, as it does the session's
//! TTL. A broken lock is detected by the next renewal, or earlier if the acquisition follows
//! events. Until then, only the fencing token protects the resource.
//!
//! Revocations are safe because of two rules. First, every renewal response lists the session's
//! revoked leases, and the client records their deadlines before it extends the session's local
//! deadline. Second, the cluster never ends a revoked lease before the local deadline that the
//! client had at the time of the revocation. The client therefore either learns of the revocation,
//! or reaches that local deadline and stops using the lock.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Mutex;
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::countdown::{Allowance, BootTime, countdown_end, lifetime, sleep_until};
use crate::error::{Error, LostCause};
use crate::locked;
use crate::session::Session;
use crate::session::renewals::Registration;
use crate::wire::{GrantedLease, HeldLease, LeaseCheck, LockName, Wants};

/// An operator's request to release a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revocation {
    /// The reason that the operator gave.
    pub reason: String,
    /// When the lease will end unless it is released first.
    pub deadline: Instant,
}

/// The session of an acquisition, together with its membership in the renewal group.
#[derive(Debug)]
pub(super) struct LockSession {
    pub(super) session: Session,
    pub(super) registration: Registration,
}

/// The state of an acquisition's leases, shared between the guard and the background task.
pub(super) struct Validity {
    /// The clock is always read while this mutex is held. Once a reader has seen the lease expire,
    /// a concurrent renewal therefore sees the expiry too, and cannot make the lease valid again.
    state: Mutex<State>,
    changed: Notify,
    allowance: Allowance,
}

struct State {
    /// The local deadline of the session, which renewals extend.
    session_end: BootTime,
    /// The earliest maximum hold time or revocation deadline. Renewals do not extend this deadline.
    lease_end: BootTime,
    /// The operator's reason, if one of the leases has been revoked.
    revoked: Option<String>,
    /// The leases that were granted, and the lock that the acquisition is waiting for.
    check: LeaseCheck,
    /// The lease on the awaited lock if a renewal has reported it, and when that renewal was sent.
    reported: Option<(BootTime, Box<GrantedLease>)>,
    /// The cause of a loss that occurred before either deadline, such as a broken lock.
    lost: Option<LostCause>,
    /// Whether the application has received the guard.
    is_delivered: bool,
}

impl State {
    fn end(&self) -> BootTime {
        self.session_end.min(self.lease_end)
    }

    fn loss(&self) -> Option<LostCause> {
        if self.lost.is_some() || BootTime::now() < self.end() {
            return self.lost.clone();
        }
        Some(self.cause_of_end())
    }

    fn cause_of_end(&self) -> LostCause {
        if self.session_end < self.lease_end {
            return LostCause::Unreachable;
        }
        match self.revoked.clone() {
            Some(reason) => LostCause::Revoked { reason },
            None => LostCause::MaxHold,
        }
    }
}

impl Validity {
    pub(super) fn new(session_end: BootTime, allowance: Allowance) -> Self {
        let state = Mutex::new(State {
            session_end,
            lease_end: BootTime::NEVER,
            revoked: None,
            check: LeaseCheck::default(),
            reported: None,
            lost: None,
            is_delivered: false,
        });
        let changed = Notify::new();
        Self {
            state,
            changed,
            allowance,
        }
    }

    pub(super) fn remaining(&self) -> Duration {
        let state = locked(&self.state);
        match state.lost {
            Some(_) => Duration::ZERO,
            None => BootTime::now().until(state.end()),
        }
    }

    pub(super) fn loss(&self) -> Option<LostCause> {
        locked(&self.state).loss()
    }

    pub(super) fn cause_of_end(&self) -> LostCause {
        locked(&self.state).cause_of_end()
    }

    pub(super) async fn lost(&self) -> LostCause {
        self.wait_for_state(State::loss).await
    }

    pub(super) async fn revoked(&self) -> Revocation {
        self.wait_for_state(|state| {
            let reason = state.revoked.clone()?;
            let deadline = Instant::now() + BootTime::now().until(state.lease_end);
            Some(Revocation { reason, deadline })
        })
        .await
    }

    /// Makes renewals look up the `awaited` locks, and waits until one of them reports that such a
    /// lock was granted. Returns when that renewal was sent, and the lease.
    pub(super) async fn granted_by_renewal(
        &self,
        awaited: &[LockName],
    ) -> (BootTime, GrantedLease) {
        self.update(|state| match awaited {
            [lock] => state.check.awaited = Some(lock.clone()),
            _ => state.check.awaits_any = Some(true),
        });
        self.wait_for_state(|state| {
            let (sent, lease) = state.reported.as_ref()?;
            awaited
                .contains(&lease.lock)
                .then(|| (*sent, (**lease).clone()))
        })
        .await
    }

    /// Records that `leases` were granted, with a maximum hold time of `hold` after `sent`.
    pub(super) fn grant(&self, leases: &[GrantedLease], sent: BootTime, hold: Option<Duration>) {
        let end = hold.map_or(BootTime::NEVER, |hold| {
            self.allowance.countdown_end(sent, hold)
        });
        self.update(|state| {
            state.check.awaited = None;
            state.check.awaits_any = None;
            state
                .check
                .held
                .extend(leases.iter().map(|lease| HeldLease {
                    lock: lease.lock.clone(),
                    fence: lease.fence,
                }));
            state.lease_end = state.lease_end.min(end);
        });
    }

    /// Records a revocation whose deadline is `in_ms` after `sent`. The earliest deadline applies.
    pub(super) fn revoke(&self, reason: &str, sent: BootTime, in_ms: u64) {
        let end = self
            .allowance
            .countdown_end(sent, Duration::from_millis(in_ms));
        self.update(|state| {
            state.lease_end = state.lease_end.min(end);
            state.revoked = Some(reason.to_owned());
        });
    }

    /// Records that the application receives the guard, unless the client was closed first.
    pub(super) fn deliver(&self) -> Result<(), Error> {
        let mut state = locked(&self.state);
        if state.lost == Some(LostCause::Closed) {
            return Err(Error::Closed);
        }
        state.is_delivered = true;
        Ok(())
    }

    pub(super) fn is_delivered(&self) -> bool {
        locked(&self.state).is_delivered
    }

    pub(super) fn lose(&self, cause: LostCause) {
        self.update(|state| state.lost = Some(cause));
    }

    /// Renews the session until the leases are lost, then wakes the tasks waiting in [`Self::lost`]
    /// and returns the cause.
    pub(super) async fn renew(&self, session: &mut LockSession, wants: &Wants) -> LostCause {
        loop {
            let changed = self.changed.notified();
            if let Some(cause) = self.loss() {
                self.changed.notify_waiters();
                return cause;
            }
            let (end, check) = {
                let state = locked(&self.state);
                (state.end(), state.check.clone())
            };
            session.registration.set_check(check);
            tokio::select! {
                biased;
                () = changed => {}
                () = sleep_until(end) => {}
                () = self.apply_next_renewal(session, wants) => {}
            }
        }
    }

    /// Waits for the next renewal response and applies it.
    async fn apply_next_renewal(&self, session: &mut LockSession, wants: &Wants) {
        let (sent, renewed) = match session.registration.next().await {
            Ok(response) => (response.sent, response.body),
            Err(error) => {
                if let Some(cause) = error.session_lost() {
                    self.lose(cause);
                }
                return;
            }
        };
        let left = lifetime(renewed.expires_in_ms);
        session.session.end = session.session.end.max(countdown_end(sent, left));

        for lease in &renewed.revoked {
            // Ignore revocations of other leases. The command that `lockring exec` runs can acquire
            // additional locks in this session.
            if wants.iter().any(|want| want.lock == lease.lock) {
                self.revoke(lease.reason.as_str(), sent, lease.ends_in_ms);
            }
        }
        self.update(|state| {
            let end = self.allowance.countdown_end(sent, left);
            state.session_end = state.session_end.max(end);
            let held = &state.check.held;
            if held.iter().any(|it| renewed.missing.contains(&it.fence)) {
                state.lost = Some(LostCause::Broken { reason: None });
            }
            if let Some(lease) = renewed.granted {
                state.reported = Some((sent, Box::new(lease)));
            }
        });
    }

    /// Updates the state, unless the leases are already lost. A loss is final, because the holder
    /// may have stopped working in response to it.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = locked(&self.state);
        if state.loss().is_none() {
            change(&mut state);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Waits until `check` returns a value.
    ///
    /// `check` runs on every poll, even without a notification. After a process pause, the
    /// application can resume before the background thread has had a chance to signal that the
    /// lease expired.
    async fn wait_for_state<T>(&self, check: impl Fn(&State) -> Option<T>) -> T {
        loop {
            let mut changed = pin!(self.changed.notified());
            let checked = poll_fn(|context| match check(&locked(&self.state)) {
                None => changed.as_mut().poll(context).map(|()| None),
                value => Poll::Ready(value),
            });
            if let Some(value) = checked.await {
                return value;
            }
        }
    }
}
