//! Clients. Each has one call at a time, at a random node, and may lose the result.
//!
//! This module sends the calls. What a client does is determined by its [`Behaviour`]: it competes
//! for locks (`holder`), waits for one (`waiter`), takes any lock of a list (`pool`), is a member
//! of a ring (`member`), or takes as much as it can (`hostile`).

use std::fmt::Debug;

use lockring::service::Proposer;
use lockring_core::{TokenId, Usage};

use crate::call::call;
use crate::history::{Call, Lease, Request, Response};
use crate::node::{Collected, Node};
use crate::rng::Rng;

/// The clients that share an access token.
#[derive(Debug)]
pub struct Tenant {
    /// The name of the token.
    pub(crate) name: &'static str,
    /// What they may use together.
    pub(crate) quotas: Usage,
    /// The name of an audit that finds one of the quotas used up, in the counters of a run.
    pub(crate) used_up: &'static str,
}

impl Tenant {
    pub(crate) fn token_id(&self) -> TokenId {
        TokenId::named(self.name)
    }
}

/// The behaviour of a client.
pub trait Behaviour: Debug {
    /// Returns the next request, if any. `others` are the leases of another client.
    fn next(&mut self, now_ms: u64, rng: &mut Rng, others: &[Lease]) -> Option<Request>;

    /// Handles the result of a call. Returns how long to wait before the next one, in milliseconds.
    fn receive(&mut self, call: &Call, response: &Response, now_ms: u64, rng: &mut Rng) -> u64;

    /// The leases that the client holds as far as it knows.
    fn leases(&self) -> &[Lease] {
        &[]
    }

    /// Its access token, if it has one.
    fn tenant(&self) -> Option<Tenant> {
        None
    }

    /// Called at the end of the run.
    fn end(&mut self, _now_ms: u64) {}
}

/// A client.
#[derive(Debug)]
pub struct Client {
    number: usize,
    rng: Rng,
    /// The current call, as its index in the history.
    busy: Option<usize>,
    /// No request is sent before this time.
    rests_until_ms: u64,
    behaviour: Box<dyn Behaviour>,
}

/// Results of calls, by the call's index in the history.
pub type Answers = Collected<(usize, Response)>;

impl Client {
    /// Creates a client with this behaviour.
    #[must_use]
    pub fn new(number: usize, rng: Rng, behaviour: Box<dyn Behaviour>) -> Self {
        Self {
            number,
            rng,
            busy: None,
            rests_until_ms: 0,
            behaviour,
        }
    }

    /// Sends the next request, if the client is idle and has one.
    pub fn act(
        &mut self,
        now_ms: u64,
        nodes: &[Node],
        others: &[Lease],
        history: &mut Vec<Call>,
        answers: &Answers,
    ) {
        if self.busy.is_some() || now_ms < self.rests_until_ms {
            return;
        }
        let up: Vec<&Node> = nodes.iter().filter(|node| node.process.is_some()).collect();
        if up.is_empty() {
            return;
        }
        let Some(request) = self.behaviour.next(now_ms, &mut self.rng, others) else {
            return;
        };

        let node = *self.rng.pick(&up);
        let at = history.len();
        self.busy = Some(at);
        history.push(Call {
            client: self.number,
            node: node.id,
            sent_ms: now_ms,
            answered_ms: None,
            request: request.clone(),
            response: Response::Unknown,
        });

        let process = node.process.as_ref().expect("the node is up");
        let replica = process.replica.clone();
        let service = process.service.clone();
        let answers = answers.clone();
        let tenant = self.behaviour.tenant();
        let proposer = Proposer {
            token_id: tenant.as_ref().map(Tenant::token_id).unwrap_or_default(),
            quotas: tenant.map(|tenant| tenant.quotas),
            budget: None,
        };
        process.runtime.spawn(async move {
            let response = call(&replica, &service, proposer, request).await;
            answers.lock().push((at, response));
        });
    }

    /// Handles the result of the current call, which is lost if `loses` is true. Returns the result
    /// as the client sees it.
    pub fn receive(
        &mut self,
        call: &Call,
        response: Response,
        now_ms: u64,
        loses: bool,
    ) -> Response {
        self.busy = None;
        let response = if loses { Response::Unknown } else { response };
        let rests_ms = self
            .behaviour
            .receive(call, &response, now_ms, &mut self.rng);
        self.rests_until_ms = now_ms + rests_ms;
        response
    }

    /// Handles the death of the node that was called.
    pub fn lose(&mut self, call: &Call, now_ms: u64) {
        let _ = self.receive(call, Response::Unknown, now_ms, true);
    }

    /// The current call, as its index in the history.
    #[must_use]
    pub fn call(&self) -> Option<usize> {
        self.busy
    }

    /// The leases that the client holds as far as it knows.
    #[must_use]
    pub fn leases(&self) -> &[Lease] {
        self.behaviour.leases()
    }

    /// Ends the run for this client.
    pub fn end(&mut self, now_ms: u64) {
        self.behaviour.end(now_ms);
    }
}
