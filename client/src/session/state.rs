//! The state of a session, and how long sessions and leases are valid.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use lockring_core::SessionId;
use tokio::sync::{Notify, Semaphore, watch};

use super::leases::Leases;
use crate::client::Client;
use crate::countdown::{BootTime, CHECK_INTERVAL, countdown_end};
use crate::error::LostCause;
use crate::life::Life;
use crate::wire::OpenSession;

/// The state of a session or a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The last renewal succeeded.
    Healthy,
    /// The last renewal failed. The session is lost at this time, unless a renewal succeeds before.
    AtRisk(std::time::Instant),
    /// The lease is lost, or the session with all its leases. This state is final.
    Lost(LostCause),
}

/// How long a session or a lease is valid: until its countdown ends, or until it is lost for
/// another reason.
#[derive(Debug)]
pub(super) struct Validity {
    /// The end of the countdown: [`BootTime`] in nanoseconds. 0 after a loss.
    end: AtomicU64,
    pub(super) state: watch::Sender<State>,
    /// The cause of the loss when the countdown ends.
    expiry: Mutex<LostCause>,
}

impl Validity {
    pub(super) fn new(end: BootTime, expiry: LostCause) -> Self {
        Self {
            end: AtomicU64::new(end.nanos()),
            state: watch::Sender::new(State::Healthy),
            expiry: Mutex::new(expiry),
        }
    }

    /// The remaining time.
    pub(super) fn remaining(&self, now: BootTime) -> Duration {
        now.until(BootTime::from_nanos(self.end.load(Ordering::Acquire)))
    }

    /// Extends the countdown after a renewal that was sent at `sent`. An old renewal does not
    /// shorten it. Returns `false` if the countdown has already ended. It cannot start again,
    /// because the holder may have stopped its work.
    pub(super) fn extend(&self, sent: BootTime, ttl: Duration, now: BootTime) -> bool {
        let new = countdown_end(sent, ttl).nanos();
        let extend = |end| (now.nanos() < end).then_some(new.max(end));
        let extended = (self.end).fetch_update(Ordering::AcqRel, Ordering::Acquire, extend);
        extended.is_ok()
    }

    /// Ends the countdown at `end` unless it ends earlier, and with another cause.
    pub(super) fn shorten(&self, end: BootTime, cause: LostCause) {
        *self.expiry.lock().expect("no panic while locked") = cause;
        self.end.fetch_min(end.nanos(), Ordering::AcqRel);
        // Wakes the tasks in `lost`, because their timers end too late.
        self.state.send_modify(|_| {});
    }

    /// Sets the state, unless it is already lost.
    pub(super) fn set(&self, new: State) {
        self.state.send_if_modified(|state| {
            if matches!(state, State::Lost(_)) || *state == new {
                return false;
            }
            if matches!(new, State::Lost(_)) {
                // `send_if_modified` blocks readers of the state. So a `get` that already reads
                // this 0 waits, and then returns the new state instead of an expiry.
                self.end.store(0, Ordering::Release);
            }
            *state = new;
            true
        });
    }

    /// The current state. Checks the clock, because a task that reports the expiry could be late.
    pub(super) fn get(&self) -> State {
        if self.remaining(BootTime::now()).is_zero() {
            let cause = self.expiry.lock().expect("no panic while locked").clone();
            self.set(State::Lost(cause));
        }
        self.state.borrow().clone()
    }

    /// Waits until the state is lost.
    pub(super) async fn lost(&self) -> LostCause {
        let mut states = self.state.subscribe();
        loop {
            if let State::Lost(cause) = self.get() {
                return cause;
            }
            tokio::select! {
                biased;
                changed = states.changed() => changed.expect("the sender is in self"),
                () = self.run_out() => {}
            }
        }
    }

    /// Waits until the end of the countdown, but for at most [`CHECK_INTERVAL`], because timers
    /// stop while the machine is suspended. So each poll also checks the boot-time clock.
    async fn run_out(&self) {
        let wait = self.remaining(BootTime::now()).min(CHECK_INTERVAL);
        let mut timer = pin!(tokio::time::sleep(wait));
        poll_fn(|context| match self.remaining(BootTime::now()) {
            Duration::ZERO => Poll::Ready(()),
            _ => timer.as_mut().poll(context),
        })
        .await;
    }
}

/// What the task, the handles and the guards of a session share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) client: Client,
    pub(super) id: SessionId,
    pub(super) ttl: Duration,
    /// The settings with which the session was opened.
    pub(super) settings: OpenSession,
    pub(super) validity: Arc<Validity>,
    pub(super) leases: watch::Sender<Leases>,
    /// Limits how many tasks of `cleanup` search for leases without a guard at the same time.
    pub(super) searches: Semaphore,
    /// Notified when a renewal has shown fewer leases than the session knows.
    pub(super) lease_missing: Notify,
    pub(super) life: Option<Life>,
}

impl Shared {
    /// The first digits of the id. Only these are logged, because the complete id is a credential.
    pub(super) fn digits(&self) -> String {
        self.id.short()
    }

    /// Changes the leases, and notifies `cleanup`.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Leases) -> T) -> T {
        let mut result = None;
        let update = |leases: &mut Leases| result = Some(change(leases));
        self.leases.send_modify(update);
        result.expect("the closure was called")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::NOW;

    const fn at(ms: u64) -> BootTime {
        BootTime::from_nanos(ms * 1_000_000)
    }

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn from(sent: BootTime, ttl: Duration) -> Validity {
        Validity::new(countdown_end(sent, ttl), LostCause::Unreachable)
    }

    #[test]
    fn countdown_is_one_percent_shorter_than_the_ttl() {
        let validity = from(at(1_000), ms(10_000));
        assert_eq!(validity.remaining(at(1_000)), ms(9_900));
        assert_eq!(validity.remaining(at(10_899)), ms(1));
        assert_eq!(validity.remaining(at(10_900)), ms(0));
        assert_eq!(validity.remaining(at(99_000)), ms(0));
    }

    #[test]
    fn late_renewal_does_not_extend_the_countdown() {
        let validity = from(at(0), ms(1_000));
        assert!(validity.extend(at(500), ms(1_000), at(600)));
        assert_eq!(validity.remaining(at(600)), ms(890));
        assert!(!validity.extend(at(1_400), ms(1_000), at(1_490)));
        assert_eq!(validity.remaining(at(1_490)), ms(0));
    }

    #[test]
    fn old_renewal_does_not_shorten_the_countdown() {
        let validity = from(at(0), ms(1_000));
        assert!(validity.extend(at(500), ms(1_000), at(510)));
        assert!(validity.extend(at(100), ms(1_000), at(520)));
        assert_eq!(validity.remaining(at(520)), ms(970));
    }

    #[test]
    fn lost_session_cannot_be_extended() {
        let validity = from(at(0), ms(1_000));
        validity.set(State::Lost(LostCause::Closed));
        assert_eq!(validity.remaining(at(1)), ms(0));
        assert!(!validity.extend(at(1), ms(1_000), at(2)));
        assert_eq!(validity.get(), State::Lost(LostCause::Closed));
    }

    /// Regression test: after the machine was suspended, `lost` completed late for a lease that had
    /// reached its maximum hold time.
    #[tokio::test(start_paused = true)]
    async fn loss_is_noticed_soon_after_the_machine_was_suspended() {
        NOW.set(Some(0));
        let validity = Validity::new(at(3_600_000), LostCause::MaxHold);
        let lost = tokio::spawn(async move { validity.lost().await });
        tokio::time::sleep(ms(1_000)).await;
        // Only the boot-time clock has continued.
        NOW.set(Some(at(3_600_000).nanos()));
        let lost = tokio::time::timeout(ms(10_000), lost).await;
        NOW.set(None);
        let cause = lost.expect("it completes within seconds").unwrap();
        assert_eq!(cause, LostCause::MaxHold);
    }
}
