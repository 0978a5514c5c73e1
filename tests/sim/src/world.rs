//! The simulated world: nodes, the network between them, and clients, advanced one millisecond at a
//! time.
//!
//! In each millisecond, the network delivers what is due, then the nodes run in the order of their
//! IDs, then clients receive results and send requests. Everything runs on one thread and all
//! random choices derive from the seed, so two runs of a seed are identical. The hash of a run
//! covers every delivered byte, disk operation, fault and result, but no log lines.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockring::consensus::RaftSettings;
use lockring::service::Proposer;
use lockring_core::NodeId;

use crate::call::call;
use crate::clients::{Answers, Behaviour, Client};
use crate::history::{Call, Lease, Request, Response};
use crate::holder::{self, Holder};
use crate::hostile::{self, Hostile};
use crate::late::Late;
use crate::member::{Member, Span};
use crate::net::Net;
use crate::node::{Collected, Millis, Node, Setup, reports_damage};
use crate::panics;
use crate::pool;
use crate::rng::{Rng, Trace};
use crate::shared_log::SharedLog;
use crate::waiter::Waiter;
use crate::wall_clocks::WallClocks;
use crate::watcher::Watcher;

/// The number of clients that wait for a long time.
const WAITERS: usize = 2;
/// The number of clients that read the event stream.
const WATCHERS: usize = 2;

/// A node that lost power or stopped by itself is restarted within this time.
const DOWN_MS_MAX: u64 = 2_500;

/// How long calls may wait for a lock: shorter than some waits, so that clients have to repeat
/// their calls, or as long as usual.
const POLL_WINDOWS: [Duration; 2] = [Duration::from_millis(400), Duration::from_secs(25)];

/// The step of [`World::run_coarsely_for`]. A longer one would look like a pause to the nodes.
pub(crate) const COARSE_STEP_MS: u64 = 4;

/// How often the leader's state machine is audited.
const AUDIT_EVERY_MS: u64 = 300;

/// The client number of calls that do not belong to a client of the run, such as those of tests.
pub const NO_CLIENT: usize = usize::MAX;

/// The state of a simulation. See the [module](self).
#[derive(Debug)]
pub struct World {
    /// The seed that determines the run.
    pub seed: u64,
    /// The virtual time in milliseconds. Nodes have clocks of their own.
    pub now_ms: u64,
    /// The initial members (founders), then the nodes that may join.
    pub nodes: Vec<Node>,
    /// The network between the nodes.
    pub net: Net,
    /// The clients.
    pub clients: Vec<Client>,
    /// Clients that read the event stream.
    pub watchers: Vec<Watcher>,
    /// All calls, in the order in which they were sent.
    pub history: Vec<Call>,
    /// Which slots ring members served, and when.
    pub spans: Collected<Span>,
    /// The pauses of nodes: the node, the start and the end.
    pub pauses: Vec<(NodeId, u64, u64)>,
    /// The events of the replicated log.
    pub shared_log: SharedLog,
    /// The violations found so far. Each text begins with the property that does not hold.
    pub violations: Vec<String>,
    /// The hash of everything that happens.
    pub trace: Trace,
    /// The probability that a result is lost on its way to the client, in millionths.
    pub answer_loss_millionths: u64,
    /// Whether clients send new requests.
    pub clients_act: bool,
    /// The node whose disk was damaged, until it is a member again and has caught up.
    pub damaged_node: Option<NodeId>,
    /// How often each kind of fault was tried, and how often some effects of faults happened.
    pub counts: std::collections::BTreeMap<&'static str, u64>,
    /// How much longer things may take, under the worst conditions so far.
    pub allowance_ms: u64,
    late: Late,
    wall_clocks: WallClocks,
    setup: Setup,
    clock: Millis,
    answers: Answers,
    pub(crate) rng: Rng,
}

impl World {
    /// Creates a cluster of `founders` nodes and `spare` nodes that may join later. No node is
    /// started yet, and there are no clients.
    #[must_use]
    pub fn new(seed: u64, founders: u64, spare: u64, raft_settings: RaftSettings) -> Self {
        lockring::random::set_seed(seed);
        panics::forget();

        let trace = Trace::default();
        let clock = Arc::new(AtomicU64::new(0));
        let net = Net::new(Rng::of(seed, "net"), trace.clone());
        let mut rng = Rng::of(seed, "world");
        let mut nodes: Vec<Node> = (1..=founders + spare)
            .map(|id| Node::new(id, &mut rng, &net, &trace, &clock))
            .collect();
        for spare in nodes.iter_mut().filter(|node| node.id > founders) {
            spare.back_at_ms = None;
        }

        Self {
            seed,
            now_ms: 0,
            nodes,
            net,
            clients: Vec::new(),
            watchers: Vec::new(),
            spans: Collected::default(),
            history: Vec::new(),
            pauses: Vec::new(),
            shared_log: SharedLog::default(),
            violations: Vec::new(),
            trace,
            answer_loss_millionths: 0,
            clients_act: true,
            damaged_node: None,
            counts: std::collections::BTreeMap::new(),
            allowance_ms: 0,
            late: Late::default(),
            wall_clocks: WallClocks::default(),
            setup: Setup {
                founders: (1..=founders).collect(),
                raft_settings,
                poll_window: *Rng::of(seed, "poll window").pick(&POLL_WINDOWS),
            },
            clock,
            answers: Answers::default(),
            rng,
        }
    }

    /// Adds clients that compete for locks, ring members, and hostile clients. Other clients wait
    /// for a lock for a long time, or read the event stream.
    pub fn add_clients(&mut self, holders: usize, members: usize, hostile: usize) {
        let honest = holders + members + WAITERS;
        for number in 0..honest + hostile {
            let mut rng = Rng::of(self.seed, &format!("client {number}"));
            let behaviour: Box<dyn Behaviour> = if number < holders {
                Box::new(Holder::new(&mut rng))
            } else if number < holders + members {
                Box::new(Member::new(number - holders, Arc::clone(&self.spans)))
            } else if number < honest {
                Box::new(Waiter::default())
            } else {
                Box::new(Hostile::default())
            };
            self.clients.push(Client::new(number, rng, behaviour));
        }
        for number in 0..WATCHERS {
            let rng = Rng::of(self.seed, &format!("watcher {number}"));
            self.watchers.push(Watcher::new(rng));
        }
    }

    /// Adds the workers of a pool of locks.
    pub fn add_pool(&mut self) {
        for _ in 0..pool::WORKERS {
            let number = self.clients.len();
            let rng = Rng::of(self.seed, &format!("client {number}"));
            let worker = Box::new(pool::Worker::default());
            self.clients.push(Client::new(number, rng, worker));
        }
    }

    /// Counts a fault, or an effect of one.
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
        self.trace.note(what, &[self.now_ms], &[]);
    }

    /// Advances the world by one millisecond.
    pub fn tick(&mut self) {
        self.advance(1);
    }

    fn advance(&mut self, ms: u64) {
        self.now_ms += ms;
        self.clock.store(self.now_ms, Ordering::Relaxed);
        self.net.deliver(self.now_ms);
        for at in 0..self.nodes.len() {
            self.nodes[at].step(self.now_ms);
            self.record_pause(at);
            self.record_applied(at);
            self.restart_if_due(at);
        }
        self.check_deadlines();
        self.deliver_answers();
        if self.clients_act {
            self.act();
        }
        for watcher in &mut self.watchers {
            let count = watcher.act(self.now_ms, &self.nodes) as u64;
            if count > 0 {
                self.trace.note("watch", &[self.now_ms, count], &[]);
            }
        }
        if self.now_ms.is_multiple_of(AUDIT_EVERY_MS) {
            self.audit();
        }
        self.violations.extend(panics::take());
    }

    fn check_deadlines(&mut self) {
        let mut late = std::mem::take(&mut self.late);
        match late.observe(self) {
            Ok(happened) => happened.into_iter().for_each(|what| self.count(what)),
            Err(why) => self.violations.push(why),
        }
        self.late = late;

        let mut wall_clocks = std::mem::take(&mut self.wall_clocks);
        self.violations.extend(wall_clocks.observe(self).err());
        self.wall_clocks = wall_clocks;
    }

    /// Runs the consistency audit of the leader's state machine, and checks the quotas.
    fn audit(&mut self) {
        let Some(at) = self.leader() else { return };
        let process = self.nodes[at].process.as_ref().expect("the leader is up");
        let replica = process.replica.clone();
        if let Err(why) = replica.view(lockring_core::Machine::audit) {
            self.violations.push(format!("the audit passes: {why}"));
        }
        for tenant in [holder::TENANT, hostile::TENANT] {
            let used = replica.view(|machine| machine.usage(tenant.token_id()));
            let pairs = [
                (used.sessions, tenant.quotas.sessions),
                (used.leases, tenant.quotas.leases),
                (used.waits, tenant.quotas.waits),
            ];
            if pairs.iter().any(|(used, most)| used > most) {
                let name = tenant.name;
                let why = format!("quotas hold: {name}: {used:?}");
                self.violations.push(why);
            }
            if pairs.iter().any(|(used, most)| used == most) {
                self.count(tenant.used_up);
            }
        }
    }

    /// Advances the world by this many milliseconds.
    pub fn run_for(&mut self, ms: u64) {
        for _ in 0..ms {
            self.tick();
        }
    }

    /// Advances the world by about this many milliseconds, in larger steps. This is faster, but
    /// messages and timers are up to a step late.
    pub fn run_coarsely_for(&mut self, ms: u64) {
        for _ in 0..ms / COARSE_STEP_MS {
            self.advance(COARSE_STEP_MS);
        }
    }

    /// Advances the world until `reached` is true, for at most `within_ms`. Returns whether it
    /// became true.
    pub fn until(&mut self, within_ms: u64, mut reached: impl FnMut(&mut Self) -> bool) -> bool {
        for _ in 0..within_ms {
            if reached(self) {
                return true;
            }
            self.tick();
        }
        reached(self)
    }

    fn record_pause(&mut self, at: usize) {
        let id = self.nodes[at].id;
        let now_ms = self.now_ms;
        if self.nodes[at].paused_until_ms <= now_ms {
            return;
        }
        let mut pauses = self.pauses.iter_mut().rev();
        match pauses.find(|(node, ..)| *node == id) {
            Some((.., until_ms)) if *until_ms + 1 == now_ms => *until_ms = now_ms,
            _ => self.pauses.push((id, now_ms, now_ms)),
        }
    }

    /// Adds the events that a node has applied to the shared log.
    fn record_applied(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let Some(process) = &mut node.process else {
            return;
        };
        for applied in process.take_applied() {
            if let Err(why) = self.shared_log.receive(node.id, self.now_ms, &applied) {
                self.violations.push(format!("replicas agree: {why}"));
            }
        }
        let revision = process.replica.view(|machine| machine.revision());
        self.shared_log.newest = self.shared_log.newest.max(revision);
    }

    /// Handles a node that has lost power or stopped, and restarts a node when it is due.
    fn restart_if_due(&mut self, at: usize) {
        let now_ms = self.now_ms;
        let node = &mut self.nodes[at];
        if let Some(process) = &node.process {
            if process.disk.is_detached() {
                // The planned power cut has already decided which unsynced writes are lost.
                // `Tear::Nothing` does not change that.
                node.cut_power(lockring::storage::disk::Tear::Nothing);
                node.back_at_ms = Some(now_ms + self.rng.between(50, DOWN_MS_MAX));
                self.lose_calls(at);
                self.count("power cut");
            } else if let Some(why) = process.fatal() {
                if !node.disk_fault || panics::is_invariant_violation(&why) {
                    let id = node.id;
                    self.violations.push(format!(
                        "a node stops only because of its disk: node {id}: {why}"
                    ));
                }

                let node = &mut self.nodes[at];
                // After a failed flush, the contents of the page cache cannot be trusted. So the
                // machine loses power, too, and all unsynced writes are lost.
                node.cut_power(lockring::storage::disk::Tear::Nothing);
                node.back_at_ms = Some(now_ms + self.rng.between(50, DOWN_MS_MAX));
                self.lose_calls(at);
                self.count("stopped by its disk");
            }
            return;
        }

        if node.back_at_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            self.start(at);
        }
    }

    /// Starts a node. A node with a damaged disk must refuse to start; its disk is then replaced.
    pub fn start(&mut self, at: usize) {
        let setup = self.setup.clone();
        let node = &mut self.nodes[at];
        let Err(why) = node.start(&setup) else { return };
        let id = node.id;
        node.back_at_ms = None;
        if self.damaged_node == Some(id) && reports_damage(&why) {
            self.count("damage refused");
            let node = &mut self.nodes[at];
            node.wipe(&mut self.rng);
            node.back_at_ms = Some(self.now_ms + self.rng.between(50, 500));
        } else {
            self.violations.push(format!(
                "a node restarts on an undamaged disk: node {id}: {why}"
            ));
        }
    }

    /// Kills a node, and restarts it after `down_ms`.
    pub fn kill(&mut self, at: usize, down_ms: u64) {
        self.nodes[at].kill();
        self.nodes[at].back_at_ms = Some(self.now_ms + down_ms);
        self.lose_calls(at);
    }

    /// Ends the open calls at a node that died. Their result is unknown.
    fn lose_calls(&mut self, at: usize) {
        let id = self.nodes[at].id;
        for client in &mut self.clients {
            if let Some(call) = client.call()
                && self.history[call].node == id
            {
                client.lose(&self.history[call], self.now_ms);
                self.history[call].answered_ms = Some(self.now_ms);
            }
        }
    }

    fn deliver_answers(&mut self) {
        let answers = std::mem::take(&mut *self.answers.lock());
        for (at, response) in answers {
            let call = &mut self.history[at];
            if call.client == NO_CLIENT {
                call.answered_ms = Some(self.now_ms);
                call.response = response;
                continue;
            }
            let client = &mut self.clients[call.client];
            if client.call() != Some(at) {
                continue;
            }
            let loss = self.answer_loss_millionths;
            let loses = loss > 0 && self.rng.happens_per_million(loss);
            let response = client.receive(call, response, self.now_ms, loses);
            let words = format!("{response:?}");
            self.trace
                .note("answer", &[self.now_ms, at as u64], words.as_bytes());
            call.answered_ms = Some(self.now_ms);
            call.response = response;
        }
    }

    fn act(&mut self) {
        let leases: Vec<Vec<Lease>> = self.clients.iter().map(|it| it.leases().to_vec()).collect();
        for (number, client) in self.clients.iter_mut().enumerate() {
            // A client also sends requests about the leases of the next client.
            let others = &leases[(number + 1) % leases.len()];
            let nodes = &self.nodes;
            let history = &mut self.history;
            client.act(self.now_ms, nodes, others, history, &self.answers);
        }
    }

    /// Sends a request to a node, independently of the clients. Returns the call's index in the
    /// history.
    ///
    /// # Panics
    /// If the node is down.
    pub fn request(&mut self, at: usize, request: Request) -> usize {
        let node = &self.nodes[at];
        let process = node.process.as_ref().expect("the node is up");
        let number = self.history.len();
        self.history.push(Call {
            client: NO_CLIENT,
            node: node.id,
            sent_ms: self.now_ms,
            answered_ms: None,
            request: request.clone(),
            response: Response::Unknown,
        });
        let replica = process.replica.clone();
        let service = process.service.clone();
        let answers = self.answers.clone();
        process.runtime.spawn(async move {
            let response = call(&replica, &service, Proposer::default(), request).await;
            answers.lock().push((number, response));
        });
        number
    }

    /// The index of the node that considers itself the leader, with the highest term if there are
    /// several.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let leading = (0..self.nodes.len()).filter_map(|at| {
            let process = self.nodes[at].process.as_ref()?;
            let role = process.replica.role().borrow().clone();
            role.has_applied_own_term.then_some((role.term, at))
        });
        leading.max().map(|(_, at)| at)
    }

    /// The indexes of the founders.
    #[must_use]
    pub fn founders(&self) -> std::ops::Range<usize> {
        0..self.setup.founders.len()
    }
}
