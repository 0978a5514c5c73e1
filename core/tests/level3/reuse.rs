//! A client that uses one session for two acquisitions, one after the other.
//!
//! Its requests have no keys. That is the worst case, in which the cluster has forgotten them.

use lockring_core::{Acquire, Acquirer, Fence, Mode, Op, Outcome, Reason, Release, Revoke};
use stateright::{Model, Property};

use crate::cluster::{Cluster, Countdown, session};
use crate::locks::lock;

pub(crate) const IS_IN_FORCE: &str = "the lease of a valid handle is in force";
pub(crate) const NO_FALSE_LOSS: &str = "no handle ends because of an earlier lease";
pub(crate) const NOTHING_IS_LEFT: &str = "an idle session has no lease";

/// A client that follows the rules, or one that breaks one of them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum World {
    Correct,
    ReusesAfterARepetition,
    CountsLeasesOfAnyRenewal,
    IgnoresRevocationsInOldRenewals,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ClientStep {
    Idle,
    Acquiring,
    Holding(Fence),
    Releasing(Fence),
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Message {
    Acquire,
    Granted(Fence),
    Release(Fence),
    Released,
    /// When it was sent, and in which step.
    Renew(u64, ClientStep),
    Renewed {
        sent: (u64, ClientStep),
        left: u64,
        leases: u32,
        revoked: Option<(Fence, u64)>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    /// Begins to acquire or to release.
    Proceed,
    Repeat,
    Renew,
    Deliver(Message),
    Revoke,
    Tick,
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(crate) struct State {
    cluster: Cluster,
    /// Sorted, because they can arrive in any order.
    messages: Vec<Message>,
    step: ClientStep,
    countdown: Countdown,
    /// Revoked leases, and their ends.
    revoked: Vec<(Fence, u64)>,
    has_false_loss: bool,
    /// What has happened how often.
    acquisitions: u8,
    renewals: u8,
    has_repeated: bool,
    has_revoked: bool,
}

impl State {
    fn send_request(&mut self) {
        self.messages.push(match self.step {
            ClientStep::Releasing(fence) => Message::Release(fence),
            _ => Message::Acquire,
        });
    }

    /// The cluster receives a request.
    fn reply_to(&mut self, request: Message) -> Option<Message> {
        let session = session(0);
        let lock = lock();
        let op = match request {
            Message::Acquire => Op::Acquire(Acquire {
                by: Acquirer::Session(session),
                lock,
                mode: Mode::Exclusive,
                wait_ms: 0,
                max_hold_ms: None,
                value: String::new(),
                reclaim: false,
                arrived: None,
            }),
            Message::Release(fence) => Op::Release(Release {
                session,
                lock,
                fence,
                once_per_ms: 0,
            }),
            Message::Renew(at, step) => {
                let left = self.cluster.renew(0).1?;
                let revoked = self.cluster.machine().revoked_leases(session).next();
                return Some(Message::Renewed {
                    sent: (at, step),
                    left,
                    leases: self.cluster.machine().leases_total(session),
                    revoked: revoked.map(|it| (it.fence, self.cluster.left(it.until))),
                });
            }
            _ => return None,
        };

        match self.cluster.apply(op).replies.remove(0).outcome {
            Outcome::Granted(grant) => Some(Message::Granted(grant.fence)),
            Outcome::Released => Some(Message::Released),
            _ => None,
        }
    }

    /// The client receives a reply.
    fn receive(&mut self, reply: Message, world: World) {
        match (reply, self.step) {
            (Message::Granted(fence), ClientStep::Acquiring) => {
                self.step = ClientStep::Holding(fence)
            }
            (Message::Released, ClientStep::Releasing(_)) => {
                let reuses = !self.has_repeated || world == World::ReusesAfterARepetition;
                self.step = if reuses {
                    ClientStep::Idle
                } else {
                    ClientStep::Closed
                };
            }
            (
                Message::Renewed {
                    sent: (sent, then),
                    left,
                    leases,
                    revoked,
                },
                now,
            ) => {
                if then == now || world != World::IgnoresRevocationsInOldRenewals {
                    self.revoked
                        .extend(revoked.map(|(fence, left)| (fence, sent + left)));
                }
                self.countdown.extend(self.cluster.now, sent, left);

                let counts = then == now || world == World::CountsLeasesOfAnyRenewal;
                if let ClientStep::Holding(fence) = now
                    && counts
                    && leases == 0
                {
                    self.step = ClientStep::Closed;
                    self.has_false_loss = self.is_in_force(fence);
                }
            }
            _ => {}
        }
    }

    fn valid_handle(&self) -> Option<Fence> {
        let ClientStep::Holding(fence) = self.step else {
            return None;
        };
        let now = self.cluster.now;
        let has_ended = self.revoked.iter().any(|it| it.0 == fence && it.1 <= now);
        (self.countdown.runs(now) && !has_ended).then_some(fence)
    }

    fn is_in_force(&self, fence: Fence) -> bool {
        self.cluster.machine().is_in_force(&lock(), fence)
    }
}

impl Model for World {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            cluster: Cluster::new(1),
            messages: Vec::new(),
            step: ClientStep::Idle,
            countdown: Countdown::NEW,
            revoked: Vec::new(),
            has_false_loss: false,
            acquisitions: 0,
            renewals: 0,
            has_repeated: false,
            has_revoked: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let next = match state.step {
            _ if !state.countdown.runs(state.cluster.now) => return,
            ClientStep::Closed => return,
            ClientStep::Idle => (state.acquisitions < 2).then_some(Action::Proceed),
            ClientStep::Holding(_) => Some(Action::Proceed),
            _ => (!state.has_repeated).then_some(Action::Repeat),
        };
        actions.extend(next);
        actions.extend(state.messages.iter().copied().map(Action::Deliver));
        actions.extend((state.renewals < 2).then_some(Action::Renew));
        actions.extend((!state.has_revoked).then_some(Action::Revoke));
        actions.extend((state.cluster.ticks() < 3).then_some(Action::Tick));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::Proceed => {
                if state.step == ClientStep::Idle {
                    state.acquisitions += 1;
                }
                state.step = match state.step {
                    ClientStep::Holding(fence) => ClientStep::Releasing(fence),
                    _ => ClientStep::Acquiring,
                };
                state.send_request();
            }
            Action::Repeat => {
                state.has_repeated = true;
                state.send_request();
            }
            Action::Renew => {
                state.renewals += 1;
                state
                    .messages
                    .push(Message::Renew(state.cluster.now, state.step));
            }
            Action::Deliver(message) => {
                let at = state.messages.binary_search(&message).ok()?;
                state.messages.remove(at);
                let reply = state.reply_to(message);
                state.messages.extend(reply);
                state.receive(message, *self);
            }
            Action::Revoke => {
                state.has_revoked = true;
                let reason = Reason::parse("why").unwrap();
                state.cluster.apply(Op::Revoke(Revoke {
                    lock: lock(),
                    reason,
                    deadline_ms: 0,
                    fence: None,
                }));
            }
            Action::Tick => state.cluster.tick(),
        }

        state.messages.sort_unstable();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(NOTHING_IS_LEFT, |_, it| {
                it.step != ClientStep::Idle || it.cluster.machine().leases_total(session(0)) == 0
            }),
            Property::<Self>::always(IS_IN_FORCE, |_, it| {
                it.valid_handle().is_none_or(|fence| it.is_in_force(fence))
            }),
            Property::<Self>::always(NO_FALSE_LOSS, |_, it| !it.has_false_loss),
            Property::<Self>::sometimes("the session is reused", |_, it| {
                it.acquisitions == 2 && it.valid_handle().is_some()
            }),
        ]
    }
}
