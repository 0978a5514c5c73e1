//! Clients that wait for one exclusive lock, retry their calls, renew and release.

use lockring_core::{
    Acquire, Acquirer, ApplyResult, Close, Command, EventData, LockName, Mode, Op, Outcome, Reason,
    Request, RequestId, Revoke, SessionId,
};
use stateright::{Model, Property};

use crate::cluster::{Cluster, Countdown, session};

pub(crate) const ONE_HOLDER: &str = "no two clients believe that they hold the lock";
pub(crate) const FENCES_RISE: &str = "fences rise";
pub(crate) const GRANTS_ARE_IN_FORCE: &str = "no reply grants a lease that has ended";
const QUEUE_KEEPS_ITS_ORDER: &str = "the queue keeps its order";

/// An operator revokes the lock of a client that renews it and retries its call.
pub(crate) const REVOCATION: World = World {
    clients: &[Budget::of(2, 1, 0), Budget::of(1, 1, 0)],
    ticks: 3,
    revokes: true,
    changes_of_leader: 1,
};
/// Two clients wait for a third one. All can give up.
pub(crate) const QUEUE: World = World {
    clients: &[
        Budget::of(1, 0, 1),
        Budget::of(2, 0, 1),
        Budget::of(1, 1, 0),
    ],
    ticks: 2,
    revokes: false,
    changes_of_leader: 0,
};

/// How often each thing can happen.
#[derive(Debug)]
pub(crate) struct World {
    clients: &'static [Budget],
    ticks: u64,
    revokes: bool,
    changes_of_leader: u64,
}

/// How often a client can still make each [`Call`].
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
struct Budget([u8; 3]);

impl Budget {
    const fn of(acquires: u8, renewals: u8, closes: u8) -> Self {
        Self([acquires, renewals, closes])
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Call {
    Acquire,
    Renew,
    Close,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Content {
    Request(Call),
    Granted,
    /// The remaining time of the session, and that of its lease if that is revoked.
    Renewed(u64, Option<u64>),
}

/// A request or its reply. Replies that would not change the client are left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Message {
    client: usize,
    /// When the request was sent. 0 if the client does not need to know that.
    sent: u64,
    content: Content,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    Send(usize, Call),
    Deliver(Message),
    Tick,
    Revoke,
    ChangeLeader,
}

#[derive(Clone, Debug, PartialEq, Hash)]
struct Client {
    budget: Budget,
    countdown: Countdown,
    /// The end of a revoked lease. It can be known before the grant.
    revoked_at: u64,
    has_grant: bool,
    has_closed: bool,
}

impl Client {
    const fn goes_on(&self, now: u64) -> bool {
        self.countdown.runs(now) && !self.has_closed
    }

    const fn holds(&self, now: u64) -> bool {
        self.has_grant && self.goes_on(now) && now < self.revoked_at
    }
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(crate) struct State {
    cluster: Cluster,
    clients: Vec<Client>,
    /// Sorted, because they can arrive in any order.
    messages: Vec<Message>,
    can_revoke: bool,
    /// What an observer of the replies and events knows.
    queue: Vec<SessionId>,
    fence: u64,
    broken: Option<&'static str>,
}

pub(crate) fn lock() -> LockName {
    LockName::parse("a").unwrap()
}

impl State {
    fn send(&mut self, client: usize, sent: u64, content: Content) {
        self.messages.push(Message {
            client,
            sent,
            content,
        });
    }

    fn deliver(&mut self, message: Message) {
        let Message { client, sent, .. } = message;
        let now = self.cluster.now;
        let own = &mut self.clients[client];
        match message.content {
            Content::Request(Call::Acquire) => self.acquire(client),
            Content::Request(Call::Renew) => self.renew(client, sent),
            Content::Request(Call::Close) => {
                self.apply(Op::Close(Close::done(session(client))));
            }
            Content::Granted => own.has_grant = true,
            Content::Renewed(left, revoked) => {
                own.countdown.extend(now, sent, left);
                own.revoked_at = own.revoked_at.min(revoked.map_or(u64::MAX, |it| sent + it));
            }
        }
    }

    fn acquire(&mut self, client: usize) {
        let request = Request {
            id: RequestId::from_bits(0),
            seen: 0,
            // Each retry is another call of the client.
            call: self.cluster.machine().revision(),
        };
        let op = Op::Acquire(Acquire {
            by: Acquirer::Session(session(client)),
            lock: lock(),
            mode: Mode::Exclusive,
            wait_ms: 60_000,
            max_hold_ms: None,
            value: String::new(),
            reclaim: false,
            arrived: None,
            any: None,
        });

        let request = Some(request);
        let reply = self
            .apply(Command {
                request,
                ..op.into()
            })
            .replies
            .remove(0);

        match reply.outcome {
            Outcome::Queued(_) if !reply.replayed => self.queue.push(session(client)),
            // The event of a new grant has sent its reply.
            Outcome::Granted(grant) if reply.replayed => {
                let is_in_force = self.cluster.machine().is_in_force(&lock(), grant.fence);
                self.expect(is_in_force, GRANTS_ARE_IN_FORCE);
                self.send(client, 0, Content::Granted);
            }
            _ => {}
        }
    }

    fn renew(&mut self, client: usize, sent: u64) {
        let (applied, left) = self.cluster.renew(client);
        self.observe(&applied);
        let revoked = self
            .cluster
            .machine()
            .revoked_leases(session(client))
            .next();
        let revoked = revoked.map(|lease| self.cluster.left(lease.until));
        if let Some(left) = left {
            self.send(client, sent, Content::Renewed(left, revoked));
        }
    }

    fn apply(&mut self, command: impl Into<Command>) -> ApplyResult {
        let applied = self.cluster.apply(command);
        self.observe(&applied);
        applied
    }

    fn observe(&mut self, applied: &ApplyResult) {
        for event in &applied.events {
            match &event.data {
                EventData::Granted { grant, .. } => {
                    let is_first = self.queue.first().is_none_or(|it| *it == grant.session);
                    self.expect(is_first, QUEUE_KEEPS_ITS_ORDER);
                    self.expect(grant.fence.number() > self.fence, FENCES_RISE);
                    self.fence = grant.fence.number();
                    self.queue.retain(|it| *it != grant.session);
                    let client = (0..).find(|client| session(*client) == grant.session);
                    self.send(client.unwrap(), 0, Content::Granted);
                }
                EventData::WaitEnded { session, .. } => self.queue.retain(|it| it != session),
                _ => {}
            }
        }
    }

    fn expect(&mut self, holds: bool, guarantee: &'static str) {
        self.broken = self.broken.or((!holds).then_some(guarantee));
    }

    fn holders(&self) -> usize {
        let holds = |client: &&Client| client.holds(self.cluster.now);
        self.clients.iter().filter(holds).count()
    }
}

impl Model for World {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let client = |&budget| Client {
            budget,
            countdown: Countdown::NEW,
            revoked_at: u64::MAX,
            has_grant: false,
            has_closed: false,
        };
        vec![State {
            cluster: Cluster::new(self.clients.len()),
            clients: self.clients.iter().map(client).collect(),
            messages: Vec::new(),
            can_revoke: self.revokes,
            queue: Vec::new(),
            fence: 0,
            broken: None,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let cluster = &state.cluster;
        for (nth, client) in state.clients.iter().enumerate() {
            let is_possible = |call: &Call| {
                let is_needed = *call != Call::Acquire || !client.has_grant;
                client.goes_on(cluster.now) && client.budget.0[*call as usize] > 0 && is_needed
            };
            let calls = [Call::Acquire, Call::Renew, Call::Close].into_iter();
            actions.extend(calls.filter(is_possible).map(|it| Action::Send(nth, it)));
        }
        actions.extend(state.messages.iter().copied().map(Action::Deliver));
        actions.extend((cluster.ticks() < self.ticks).then_some(Action::Tick));
        actions.extend((state.can_revoke && state.fence > 0).then_some(Action::Revoke));
        let can_change = cluster.changes_of_leader() < self.changes_of_leader;
        actions.extend(can_change.then_some(Action::ChangeLeader));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::Send(nth, call) => {
                let client = &mut state.clients[nth];
                client.budget.0[call as usize] -= 1;
                client.has_closed = call == Call::Close;
                let sent = if call == Call::Renew {
                    state.cluster.now
                } else {
                    0
                };
                state.send(nth, sent, Content::Request(call));
            }
            Action::Deliver(message) => {
                let at = state.messages.binary_search(&message).ok()?;
                state.messages.remove(at);
                state.deliver(message);
            }
            Action::Tick => state.cluster.tick(),
            Action::Revoke => {
                state.can_revoke = false;
                state.apply(Op::Revoke(Revoke {
                    lock: lock(),
                    reason: Reason::parse("why").unwrap(),
                    deadline_ms: 0,
                    fence: None,
                }));
            }
            Action::ChangeLeader => state.cluster.change_leader(),
        }

        // A client that has stopped ignores its replies.
        let clients = &state.clients;
        let now = state.cluster.now;
        let is_request = |it: &Message| matches!(it.content, Content::Request(_));
        (state.messages).retain(|it| is_request(it) || clients[it.client].goes_on(now));
        state.messages.sort_unstable();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ONE_HOLDER, |_, it| it.holders() <= 1),
            Property::<Self>::always(FENCES_RISE, |_, it| it.broken != Some(FENCES_RISE)),
            Property::<Self>::always(GRANTS_ARE_IN_FORCE, |_, it| {
                it.broken != Some(GRANTS_ARE_IN_FORCE)
            }),
            Property::<Self>::always(QUEUE_KEEPS_ITS_ORDER, |_, it| {
                it.broken != Some(QUEUE_KEEPS_ITS_ORDER)
            }),
            Property::<Self>::sometimes("all but one wait", |world, it| {
                it.queue.len() + 1 == world.clients.len()
            }),
            Property::<Self>::sometimes("a successor holds the lock", |_, it| {
                it.holders() == 1 && it.clients.iter().filter(|it| it.has_grant).count() > 1
            }),
        ]
    }
}
