//! Simulates time, the network and faults with a queue of scheduled events.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use lockring_core::{Abandon, Close, EventData, LockName, Op, Outcome, Reason, Revoke, SessionId};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::runtime::Runtime;

use super::checker::Checker;
use super::cluster::Cluster;
use super::found::{Found, World};
use super::http::{self, Request, Wanted};
use super::program::Program;
use super::{DIALLED, NOW, RNG, Rng};
use crate::wire::ErrorCode;

/// The simulated time that passes in one step.
const STEP_MS: u64 = 3;
const PROGRAMS: usize = 3;
/// The length of a simulation.
const LASTS_MS: u64 = 6_000;
/// The interval at which the leader ends expired sessions, leases and waits.
const TICK_MS: u64 = 21;
/// How often the tasks of a runtime are polled in one step.
const POLLS: usize = 3;

/// The state of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Life {
    Runs,
    /// Stopped, while all clocks continue.
    Paused,
    /// The host is suspended, so only the boot-time clock advances.
    Suspended,
}

struct Process {
    runtime: Runtime,
    life: Life,
    /// How far the runtime's clock lags behind simulated time. After a pause, the process cannot
    /// detect a lost lease until its clock has caught up.
    behind_ms: u64,
}

/// The server side of a connection.
struct Link {
    /// The program whose process has opened the connection.
    program: usize,
    stream: Option<DuplexStream>,
    received: Vec<u8>,
    /// The session and the [`lockring_core::QueuedRequest::attachment`] of the queued request on
    /// this connection.
    waits: Option<(SessionId, u64)>,
}

/// A future event.
enum Event {
    /// A request arrives at the cluster, over this connection.
    Arrives(usize, Request),
    /// A response arrives at the client, over this connection.
    Answers(usize, String),
    /// This connection breaks.
    Cut(usize),
    /// The cluster notices that the client of this queued request has closed the connection.
    Vanished(SessionId, u64),
    Tick,
    LeaderDies,
    LeaderBegins,
    /// An operator revokes the lock.
    Revoke,
    /// A reaper reports the death of the process that used this session.
    Died(SessionId),
    /// The process of this program is killed, paused or suspended.
    Fault(usize),
    /// The process of this program continues.
    Continues(usize),
}

pub(super) struct Simulation {
    world: World,
    now: u64,
    rng: Rng,
    cluster: Cluster,
    checker: Checker,
    processes: Vec<Process>,
    links: Vec<Link>,
    /// The sessions that the current process of each program has opened.
    sessions: [Vec<SessionId>; PROGRAMS],
    /// Requests that arrived without a leader, and wait for the next one.
    held_up: Vec<(usize, Request)>,
    /// The scheduled events, ordered by time and then by the order in which they were scheduled.
    events: BTreeMap<(u64, u64), Event>,
    /// The number of events that were planned.
    planned: u64,
}

fn lock() -> LockName {
    LockName::parse("db").unwrap()
}

impl Simulation {
    pub(super) fn run(seed: u64, world: World) -> Found {
        // Give the clients a random sequence that differs from the simulation's.
        RNG.set(Some(Rng(seed ^ 0xc11e)));
        DIALLED.take();
        NOW.set(Some(0));

        let mut simulation = Self {
            world,
            now: 0,
            rng: Rng(seed),
            cluster: Cluster::new(world.clock_percent),
            checker: Checker::default(),
            processes: Vec::new(),
            links: Vec::new(),
            sessions: Default::default(),
            held_up: Vec::new(),
            events: BTreeMap::new(),
            planned: 0,
        };

        simulation.cluster.start_leader(0);
        simulation.plan(TICK_MS, Event::Tick);
        let dies = simulation.rng.between(500, 4_000);
        simulation.plan(dies, Event::LeaderDies);
        simulation.plan(dies, Event::Revoke);
        for program in 0..PROGRAMS {
            let process = simulation.start(program);
            simulation.processes.push(process);
            simulation.plan_fault(program);
        }

        while simulation.now < LASTS_MS {
            simulation.step();
        }
        let found = std::mem::take(&mut simulation.checker.known().found);

        // Drop the guards of the programs, as after a kill.
        for program in 0..PROGRAMS {
            simulation.checker.releases(program);
        }
        drop(simulation);
        NOW.set(None);
        RNG.set(None);
        found
    }

    fn plan(&mut self, after_ms: u64, event: Event) {
        self.planned += 1;
        let at = (self.now + after_ms, self.planned);
        self.events.insert(at, event);
    }

    fn plan_fault(&mut self, program: usize) {
        let after = self.rng.between(200, 4_000);
        self.plan(after, Event::Fault(program));
    }

    /// Returns a random network delay in milliseconds.
    fn delay(&mut self) -> u64 {
        match self.rng.between(0, 9) {
            0 => self.rng.between(50, 900),
            _ => self.rng.between(1, 25),
        }
    }

    fn start(&mut self, number: usize) -> Process {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let program = Program {
            number,
            rng: Rng(self.rng.next()),
            checker: self.checker.clone(),
        };
        // The task ends with the runtime.
        drop(runtime.spawn(program.run()));
        Process {
            runtime,
            life: Life::Runs,
            behind_ms: 0,
        }
    }

    fn step(&mut self) {
        self.now += STEP_MS;
        NOW.set(Some(self.now * 1_000_000));

        while let Some(first) = self.events.first_entry() {
            if first.key().0 > self.now {
                break;
            }
            let event = first.remove();
            self.happen(event);
        }

        for at in 0..self.processes.len() {
            let process = &mut self.processes[at];
            match process.life {
                Life::Runs => {
                    let by = process.behind_ms + STEP_MS;
                    process.behind_ms = 0;
                    process.runtime.block_on(async {
                        tokio::time::advance(Duration::from_millis(by)).await;
                        for _ in 0..POLLS {
                            tokio::task::yield_now().await;
                        }
                    });
                }
                Life::Paused => process.behind_ms += STEP_MS,
                Life::Suspended => {}
            }
            self.accept(at);
        }

        for link in 0..self.links.len() {
            self.receive(link);
        }
    }

    /// Accepts the new connections of a program.
    fn accept(&mut self, program: usize) {
        for stream in DIALLED.take() {
            self.links.push(Link {
                program,
                stream: Some(stream),
                received: Vec::new(),
                waits: None,
            });
        }
    }

    /// Receives requests.
    fn receive(&mut self, at: usize) {
        let mut context = Context::from_waker(Waker::noop());
        let link = &mut self.links[at];
        while let Some(stream) = &mut link.stream {
            let mut bytes = [0; 4096];
            let mut read = ReadBuf::new(&mut bytes);
            match Pin::new(stream).poll_read(&mut context, &mut read) {
                Poll::Pending => break,
                Poll::Ready(Ok(())) if !read.filled().is_empty() => {
                    link.received.extend_from_slice(read.filled());
                }
                Poll::Ready(_) => link.stream = None,
            }
        }

        if link.stream.is_none()
            && let Some((session, attachment)) = link.waits.take()
        {
            let after = self.delay();
            self.plan(after, Event::Vanished(session, attachment));
        }

        while let Some((request, end)) = Request::parse(&self.links[at].received) {
            self.links[at].received.drain(..end);
            let after = self.delay();
            if self.rng.happens(3) {
                self.plan(after, Event::Cut(at));
            } else {
                self.plan(after, Event::Arrives(at, request));
            }
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Arrives(link, request) => self.arrive(link, request),
            Event::Answers(link, answer) => self.send(link, &answer),
            Event::Cut(link) => self.links[link].stream = None,
            Event::Vanished(session, attachment) => {
                if self.cluster.has_leader() {
                    let op = Op::Abandon(Abandon {
                        session,
                        lock: lock(),
                        attachment,
                        // If the lock was granted in the meantime, the client can obtain the lease
                        // by retrying with the same idempotency key.
                        keeps_lease: true,
                        any: None,
                    });
                    let (_, events) = self.cluster.apply(self.now, None, op);
                    self.follow(events);
                }
            }
            Event::Tick => {
                if self.cluster.has_leader() {
                    let events = self.cluster.tick(self.now);
                    self.follow(events);
                }
                self.plan(TICK_MS, Event::Tick);
            }
            Event::LeaderDies => {
                self.checker.known().found.failovers += 1;
                self.cluster.stop_leader();
                let gap = self.rng.between(50, 1_500);
                self.plan(gap, Event::LeaderBegins);
                for link in &mut self.links {
                    // Break a random subset of the connections, as if they led to the failed node.
                    if self.rng.happens(40) {
                        link.stream = None;
                        link.waits = None;
                    }
                }
            }
            Event::LeaderBegins => {
                self.cluster.start_leader(self.now);
                for (link, request) in std::mem::take(&mut self.held_up) {
                    self.arrive(link, request);
                }
                let dies = self.rng.between(500, 4_000);
                self.plan(dies, Event::LeaderDies);
            }
            Event::Revoke => self.revoke(),
            Event::Died(session) => self.end_session(session),
            Event::Fault(program) => self.fault(program),
            Event::Continues(program) => {
                self.processes[program].life = Life::Runs;
                self.plan_fault(program);
            }
        }
    }

    fn revoke(&mut self) {
        if self.cluster.has_leader() {
            let op = Op::Revoke(Revoke {
                lock: lock(),
                reason: Reason::parse("test").unwrap(),
                deadline_ms: self.rng.between(0, 1_000),
                fence: None,
            });
            let (reply, _) = self.cluster.apply(self.now, None, op);
            if let Outcome::Revoking { leases, .. } = reply.outcome {
                self.checker.known().found.revocations += u64::from(leases);
            }
        }
        let next = self.rng.between(200, 2_000);
        self.plan(next, Event::Revoke);
    }

    /// Ends the session of a dead process.
    fn end_session(&mut self, session: SessionId) {
        if self.cluster.has_leader() {
            let op = Op::Close(Close {
                session,
                cause: lockring_core::CloseCause::Died,
            });
            let (reply, events) = self.cluster.apply(self.now, None, op);
            if matches!(reply.outcome, Outcome::Closed { .. }) {
                self.checker.known().found.deaths += 1;
            }
            self.follow(events);
        }
    }

    /// Schedules the reaper's reports of a dead process, which are delayed and sometimes
    /// duplicated.
    fn report_death(&mut self, program: usize) {
        for session in std::mem::take(&mut self.sessions[program]) {
            for _ in 0..self.rng.between(1, 2) {
                let after = self.rng.between(1, 900);
                self.plan(after, Event::Died(session));
            }
        }
    }

    fn fault(&mut self, program: usize) {
        let lasts = self.rng.between(50, 3_000);
        let kind = self.rng.between(0, 5);
        self.processes[program].life = match kind {
            0 => {
                self.checker.known().found.kills += 1;
                self.checker.releases(program);
                self.report_death(program);
                let process = self.start(program);
                // Dropping the old runtime closes its connections.
                drop(std::mem::replace(&mut self.processes[program], process));
                self.plan_fault(program);
                return;
            }
            1 => {
                self.checker.slept(program);
                Life::Suspended
            }
            _ => {
                if self.world.reports_pauses {
                    self.report_death(program);
                }
                Life::Paused
            }
        };
        self.checker.known().found.pauses += 1;
        self.plan(lasts, Event::Continues(program));
    }

    fn arrive(&mut self, link: usize, request: Request) {
        if !self.cluster.has_leader() {
            if self.rng.happens(50) {
                self.answer(link, http::problem(ErrorCode::Unready));
            } else {
                self.held_up.push((link, request));
            }
            return;
        }

        let op = match request.wanted(&mut self.rng) {
            Wanted::Op(op) => op,
            Wanted::GetLock => return self.answer(link, self.cluster.get_lock()),
            Wanted::Health => return self.answer(link, http::health()),
        };

        let opens = match &op {
            Op::Acquire(acquire) => Some(acquire.by.session()),
            _ => None,
        };
        let (reply, events) = self.cluster.apply(self.now, request.id(), op);
        self.sessions[self.links[link].program].extend(opens);
        self.follow(events);

        if let Outcome::Queued(queued) = &reply.outcome
            && !request.wants_confirmation
        {
            let session = queued.session;
            let attachment = queued.attachment;
            let is_open = self.links[link].stream.is_some();
            self.links[link].waits = is_open.then_some((session, attachment));
            if !is_open {
                self.plan(1, Event::Vanished(session, attachment));
            }
        }

        if let Some(answer) = self
            .cluster
            .answer(&request, &reply.outcome, reply.replayed)
        {
            self.answer(link, answer);
        }
    }

    /// Sends a response, which may be lost.
    fn answer(&mut self, link: usize, answer: String) {
        let after = self.delay();
        if self.rng.happens(4) {
            self.plan(after, Event::Cut(link));
        } else {
            self.plan(after, Event::Answers(link, answer));
        }
    }

    fn send(&mut self, link: usize, answer: &str) {
        let mut context = Context::from_waker(Waker::noop());
        if let Some(stream) = &mut self.links[link].stream {
            // Fails if the client has closed the connection.
            let sent = Pin::new(stream).poll_write(&mut context, answer.as_bytes());
            assert!(!sent.is_pending(), "responses are shorter than the buffer");
        }
    }

    /// Informs the checker about grants, and responds to queued requests.
    fn follow(&mut self, events: Vec<EventData>) {
        for event in events {
            match event {
                EventData::Granted { grant, .. } => {
                    let now = self.now;
                    let processes = &self.processes;
                    let mut known = self.checker.known();
                    known.found.grants += 1;
                    let runs = |program: usize| {
                        let process = &processes[program];
                        process.life == Life::Runs && process.behind_ms == 0
                    };
                    known.granted(grant.fence.number(), runs, now);
                    drop(known);
                    let answer = self.cluster.granted(&grant, false);
                    self.wake(grant.session, &answer);
                }
                EventData::WaitEnded {
                    session,
                    refusal: Some(refusal),
                    ..
                } => self.wake(session, &http::refused(&refusal)),
                _ => {}
            }
        }
    }

    /// Responds to the queued requests of a session.
    fn wake(&mut self, session: SessionId, answer: &str) {
        for link in 0..self.links.len() {
            let waits = self.links[link].waits;
            if waits.is_some_and(|(waiting, _)| waiting == session) {
                self.links[link].waits = None;
                self.answer(link, answer.to_owned());
            }
        }
    }
}
