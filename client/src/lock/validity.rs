//! How long the leases of an acquisition are valid.
//!
//! A lease that is not released ends with its session. It can also end earlier: at its maximum hold
//! time, or because an operator revokes or breaks it. The client counts the time until the maximum
//! hold time or the end of a revocation itself, like the TTL of the session. If an operator breaks
//! the lease, the next renewal shows that. Until then, only the fence protects the resource.
//!
//! *Revocations.* Each response to a renewal lists the revoked leases, and the client notes their
//! ends before it extends the countdown of the session. The cluster does not end a revoked lease
//! before the countdown that the client had at the revocation. So either the client knows the end,
//! or it has stopped before.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Mutex;
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::countdown::{BootTime, countdown_end, sleep_until};
use crate::error::LostCause;
use crate::locked;
use crate::session::LockSession;
use crate::wire::Wants;

/// An operator's request to release a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revocation {
    /// The reason in the request.
    pub reason: String,
    /// When the lease ends if it is not released before.
    pub deadline: Instant,
}

pub(super) struct Validity {
    /// The clock is read while this is locked. So no renewal revives what a reader has seen end.
    state: Mutex<State>,
    changed: Notify,
}

struct State {
    session_end: BootTime,
    /// When a lease ends even if the session is renewed.
    lease_end: BootTime,
    /// The reason of the operator who has revoked a lease.
    revoked: Option<String>,
    /// The number of leases, and when the last grant has arrived.
    leases: usize,
    granted: BootTime,
    /// A loss before the end of the countdown.
    lost: Option<LostCause>,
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
        match self.revoked.clone() {
            _ if self.session_end < self.lease_end => LostCause::Unreachable,
            Some(reason) => LostCause::Revoked { reason },
            None => LostCause::MaxHold,
        }
    }
}

impl Validity {
    pub(super) fn new(session_end: BootTime) -> Self {
        let state = Mutex::new(State {
            session_end,
            lease_end: BootTime::NEVER,
            revoked: None,
            leases: 0,
            granted: BootTime::NEVER,
            lost: None,
        });
        let changed = Notify::new();
        Self { state, changed }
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
        self.until(State::loss).await
    }

    pub(super) async fn revoked(&self) -> Revocation {
        self.until(|state| {
            let reason = state.revoked.clone()?;
            let deadline = Instant::now() + BootTime::now().until(state.lease_end);
            Some(Revocation { reason, deadline })
        })
        .await
    }

    /// So many further leases were granted. `end` is that of their maximum hold time.
    pub(super) fn grant(&self, leases: usize, end: BootTime) {
        self.change(|state| {
            state.leases = state.leases + leases;
            state.granted = BootTime::now();
            state.lease_end = state.lease_end.min(end);
        });
    }

    /// A lease ends `in_ms` after `sent`. Of several ends, the earliest counts.
    pub(super) fn revoke(&self, reason: &str, sent: BootTime, in_ms: u64) {
        let end = countdown_end(sent, Duration::from_millis(in_ms));
        self.change(|state| {
            state.lease_end = state.lease_end.min(end);
            state.revoked = Some(reason.to_owned());
        });
    }

    pub(super) fn lose(&self, cause: LostCause) {
        self.change(|state| state.lost = Some(cause));
    }

    /// Renews the session until the acquisition is lost, and then wakes those who wait for that.
    pub(super) async fn renew(&self, session: &mut LockSession, wants: &Wants) -> LostCause {
        loop {
            let changed = self.changed.notified();
            if let Some(cause) = self.loss() {
                self.changed.notify_waiters();
                return cause;
            }
            let end = locked(&self.state).end();
            tokio::select! {
                biased;
                () = changed => {}
                () = sleep_until(end) => {}
                () = self.note_renewal(session, wants) => {}
            }
        }
    }

    /// Waits for the answer to a renewal, which an earlier acquisition may have sent.
    async fn note_renewal(&self, session: &mut LockSession, wants: &Wants) {
        let (sent, renewed) = match session.renewed().await {
            Ok(answer) => (answer.sent, answer.body),
            Err(cause) => return self.lose(cause),
        };
        for lease in &renewed.revoked {
            // The command of `lockring exec` can take other locks in the same session.
            let is_wanted = wants.iter().any(|want| want.lock == lease.lock);
            if is_wanted && Some(lease.fence) > session.released {
                self.revoke(lease.reason.as_str(), sent, lease.ends_in_ms);
            }
        }
        self.change(|state| {
            state.session_end = session.session.end;
            if state.granted < sent && state.leases > renewed.leases as usize {
                state.lost = Some(LostCause::Broken { reason: None });
            }
        });
    }

    /// What is lost stays lost, because the holder may have stopped its work.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = locked(&self.state);
        if state.loss().is_none() {
            change(&mut state);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Each poll looks again: after a pause, the program can run before the thread of the client.
    async fn until<T>(&self, look: impl Fn(&State) -> Option<T>) -> T {
        loop {
            let mut changed = pin!(self.changed.notified());
            let found = poll_fn(|context| match look(&locked(&self.state)) {
                None => changed.as_mut().poll(context).map(|()| None),
                found => Poll::Ready(found),
            });
            if let Some(found) = found.await {
                return found;
            }
        }
    }
}
