//! The HTTP API of the simulated cluster.

use lockring_core::{
    Acquire, Acquirer, Close, LockName, Mode, NewSession, Op, Outcome, Owner, Refusal, Release,
    Renew, Renewal, RequestId, SessionId, TokenId, Ttl,
};

use super::Rng;
use super::cluster::Cluster;
use crate::wire::{self, ErrorCode, LockState, Problem};

/// An HTTP request.
#[derive(Clone, Debug)]
pub(super) struct Request {
    /// Method and path.
    pub(super) line: String,
    pub(super) host: String,
    key: Option<String>,
    /// Whether the node confirms early that the request is queued.
    pub(super) wants_confirmation: bool,
    pub(super) body: String,
}

/// What a request does.
pub(super) enum Wanted {
    Op(Op),
    /// Reads the lock.
    GetLock,
    /// Checks that the server runs.
    Health,
}

impl Request {
    /// Parses the first request, if it is complete. Also returns its length.
    pub(super) fn parse(bytes: &[u8]) -> Option<(Self, usize)> {
        let head_end = bytes.windows(4).position(|four| four == b"\r\n\r\n")? + 4;
        let head = std::str::from_utf8(&bytes[..head_end]).unwrap();
        let (line, rest) = head.split_once(" HTTP/1.1\r\n").unwrap();
        let header = |name: &str| {
            let mut lines = rest.lines().filter_map(|line| line.split_once(": "));
            let (_, value) = lines.find(|(found, _)| *found == name)?;
            Some(value.to_owned())
        };
        let length = header("content-length").map_or(0, |length| length.parse().unwrap());
        let body = bytes.get(head_end..head_end + length)?;
        let request = Self {
            line: line.to_owned(),
            host: header("host").unwrap(),
            key: header("idempotency-key"),
            wants_confirmation: header("prefer").is_some_and(|it| it.contains("wait=")),
            body: String::from_utf8(body.to_vec()).unwrap(),
        };
        Some((request, head_end + length))
    }

    /// Returns the individual requests if this request is a batch.
    pub(super) fn entries(&self) -> Option<Vec<Self>> {
        if !self.line.ends_with(wire::route::BATCH) {
            return None;
        }

        let entry = |entry: wire::BatchRequest| Self {
            line: format!(
                "{} {}",
                entry.method.as_deref().unwrap_or("POST"),
                entry.path
            ),
            host: self.host.clone(),
            key: entry.idempotency_key,
            wants_confirmation: true,
            body: entry.body.unwrap_or_default().get().to_owned(),
        };
        let batch: wire::Batch = self.body();
        Some(batch.requests.into_iter().map(entry).collect())
    }

    pub(super) fn id(&self) -> Option<RequestId> {
        let key = self.key.as_deref()?;
        Some(RequestId::of_key(key).unwrap())
    }

    fn body<'a, T: serde::Deserialize<'a>>(&'a self) -> T {
        serde_json::from_str(&self.body).unwrap()
    }

    pub(super) fn wanted(&self, rng: &mut Rng) -> Wanted {
        let (method, path) = self.line.split_once(' ').unwrap();
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let parts: Vec<&str> = path.trim_start_matches("/v1/").split('/').collect();
        let session = |text: &str| SessionId::parse(text).unwrap();
        let name = |text: &str| LockName::parse(text).unwrap();

        Wanted::Op(match (method, &*parts) {
            ("POST", ["sessions"]) => {
                let id = u128::from(rng.next()) << 64 | u128::from(rng.next());
                Op::Open(new_session(SessionId::from_bits(id), &self.body()))
            }
            ("POST", ["sessions", id, "renew"]) => Op::Renew(Renew {
                sessions: vec![session(id)],
            }),
            ("POST", ["sessions", "renew"]) => Op::Renew(Renew {
                sessions: self.body::<wire::RenewSessions>().sessions,
            }),
            ("DELETE", ["sessions", id]) => Op::Close(Close {
                session: session(id),
                cause: match query {
                    "died=true" => lockring_core::CloseCause::Died,
                    "gave_up=true" => lockring_core::CloseCause::GaveUp,
                    _ => lockring_core::CloseCause::Done,
                },
            }),
            ("POST", ["locks", lock, "acquire"]) => {
                let acquire: wire::Acquire = self.body();
                let id = acquire.session.unwrap();
                let new = acquire.open.map(|open| new_session(id, &open));
                Op::Acquire(Acquire {
                    by: new.map_or(Acquirer::Session(id), Acquirer::Opening),
                    lock: name(lock),
                    mode: Mode::Exclusive,
                    wait_ms: acquire.wait_ms.unwrap(),
                    max_hold_ms: acquire.max_hold_ms,
                    value: String::new(),
                    reclaim: false,
                    arrived: None,
                    any: None,
                })
            }
            ("POST", ["locks", lock, "release"]) => {
                let release: wire::Release = self.body();
                Op::Release(Release {
                    session: release.session.unwrap(),
                    lock: name(lock),
                    fence: release.fence.unwrap(),
                    once_per_ms: release.once_per_ms.unwrap_or(0),
                    checkpoint: None,
                })
            }
            ("GET", ["", "healthz"]) => return Wanted::Health,
            ("GET", ["locks", _]) => return Wanted::GetLock,
            other => panic!("unexpected request: {other:?}"),
        })
    }
}

fn new_session(session: SessionId, open: &wire::OpenSession) -> NewSession {
    NewSession {
        session,
        ttl: Ttl::parse(open.ttl_ms.unwrap_or(10_000)).unwrap(),
        owner: Owner::parse("").unwrap(),
        token_id: TokenId::default(),
        lock_delay_ms: 0,
    }
}

pub(super) fn response(status: u16, body: &impl serde::Serialize) -> String {
    let body = serde_json::to_string(body).unwrap();
    let length = body.len();
    let revision = "lockring-revision: 1";
    format!("HTTP/1.1 {status} X\r\n{revision}\r\ncontent-length: {length}\r\n\r\n{body}")
}

/// Builds a batch response from the responses to the batch's entries.
pub(super) fn batch(responses: impl Iterator<Item = String>) -> String {
    let entry = |response: String| {
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        wire::BatchResponse {
            status: head.split(' ').nth(1).unwrap().parse().unwrap(),
            revision: 1,
            body: serde_json::from_str(body).unwrap(),
        }
    };
    let responses = responses.map(entry).collect();
    response(200, &wire::BatchResponses { responses })
}

pub(super) fn problem(code: ErrorCode) -> String {
    response(code.status(), &Problem::new(code, "test"))
}

fn gone(cause: lockring_core::SessionEndCause, broken: Option<wire::Fence>) -> String {
    let mut problem = Problem::new(ErrorCode::SessionGone, "gone");
    problem.cause = Some(cause);
    problem.broken_fence = broken;
    response(problem.status, &problem)
}

pub(super) fn health() -> String {
    response(200, &"ok")
}

impl Cluster {
    /// The response for an outcome, or `None` for a queued request.
    pub(super) fn answer(
        &self,
        request: &Request,
        outcome: &Outcome,
        replayed: bool,
    ) -> Option<String> {
        let clock = self.machine.clock();
        Some(match outcome {
            Outcome::Opened {
                session,
                ttl,
                expires_at,
            } => response(
                201,
                &wire::Opened {
                    session: *session,
                    ttl_ms: ttl.limited(),
                    expires_in_ms: expires_at.ms_left(clock),
                    replayed,
                },
            ),
            Outcome::Renewed(rows) if rows.len() > 1 => {
                let checks = request.body::<wire::RenewSessions>().checks;
                let rows = rows.iter().zip(checks);
                let mut sessions: Vec<_> =
                    rows.map(|(row, check)| self.renewal(*row, check)).collect();
                let count = sessions.len();
                sessions.retain(|it| {
                    let has_news = it.cause.is_some() || it.granted.is_some();
                    has_news || !it.missing.is_empty() || !it.revoked.is_empty()
                });
                let omitted = Some(count - sessions.len());
                response(200, &wire::SessionsRenewed { sessions, omitted })
            }
            Outcome::Renewed(rows) => match rows[0].1 {
                // The response for one session consists of the same fields as a row of a batch.
                Renewal::Until(_) => response(200, &self.renewal(rows[0], request.body())),
                Renewal::Gone(cause) => gone(cause, None),
            },
            Outcome::Closed {
                released,
                total,
                broken,
            } => {
                let lease = |(lock, fence)| wire::ClosedLease { lock, fence };
                let released = released.iter().cloned().map(lease).collect();
                let closed = wire::Closed {
                    released,
                    released_total: *total,
                    broken_fence: *broken,
                    replayed,
                };
                response(200, &closed)
            }
            Outcome::Granted(grant) => self.granted(grant, replayed),
            Outcome::Queued(queued) if request.wants_confirmation => self.queued(queued.session),
            Outcome::Queued(_) => return None,
            Outcome::Released => response(
                200,
                &wire::Released {
                    released: true,
                    replayed,
                },
            ),
            Outcome::Refused(refusal) => refused(refusal),
            other => panic!("unexpected outcome: {other:?}"),
        })
    }

    /// The response that makes the client poll a queued request again immediately.
    pub(super) fn queued(&self, session: SessionId) -> String {
        let queued = wire::Queued {
            ticket: 0,
            position: 0,
            retry_after_ms: 0,
            opened: self.term(session),
        };
        response(202, &queued)
    }

    fn term(&self, session: SessionId) -> Option<wire::SessionTerm> {
        let until = self.machine.unrevoked_until(session);
        Some(wire::SessionTerm {
            ttl_ms: self.machine.session(session).ok()?.ttl.limited(),
            expires_in_ms: until.ms_left(self.machine.clock()),
        })
    }

    pub(super) fn granted(&self, grant: &lockring_core::Grant, replayed: bool) -> String {
        let clock = self.machine.clock();
        // The client uses a session for one lock at a time.
        let lock = self.machine.locks_held_by(grant.session).next().cloned();
        response(
            200,
            &wire::Granted {
                lock: lock.unwrap_or_else(|| LockName::parse("db").unwrap()),
                session: grant.session,
                mode: wire::Mode::Exclusive,
                index: None,
                fence: grant.fence,
                expires_in_ms: grant.expires_at.ms_left(clock),
                hold_ends_in_ms: grant.hold_until.map(|until| until.ms_since(clock)),
                opened: self.term(grant.session),
                replayed,
                checkpoint: None,
                checkpoint_version: None,
            },
        )
    }

    fn renewal(
        &self,
        (session, renewal): (SessionId, Renewal),
        check: wire::LeaseCheck,
    ) -> wire::SessionRenewal {
        let fence_of = |lock| Some(self.machine.lease(session, lock)?.fence);
        let missing = check
            .held
            .iter()
            .filter(|it| fence_of(&it.lock) != Some(it.fence));
        let granted = check.awaited.and_then(|lock| {
            let grant = self.machine.lease(session, &lock)?;
            Some(wire::GrantedLease {
                lock,
                mode: grant.mode,
                index: grant.index,
                fence: grant.fence,
                hold_ends_in_ms: grant
                    .hold_until
                    .map(|end| end.ms_since(self.machine.clock())),
                held_ms: None,
                checkpoint: None,
                checkpoint_version: None,
            })
        });
        let (expires_in_ms, cause) = match renewal {
            Renewal::Until(until) => (until.ms_left(self.machine.clock()), None),
            Renewal::Gone(cause) => (None, Some(cause)),
        };
        wire::SessionRenewal {
            session,
            expires_in_ms,
            leases: self.machine.leases_total(session),
            missing: missing.map(|it| it.fence).collect(),
            granted,
            revoked: self.revoked(session),
            cause,
            error: None,
        }
    }

    fn revoked(&self, session: SessionId) -> Vec<wire::RevokedLease> {
        let leases = self.machine.revoked_leases(session);
        let leases = leases.map(|lease| wire::RevokedLease {
            lock: lease.lock,
            fence: lease.fence,
            reason: lease.reason,
            ends_in_ms: lease.until.ms_since(self.machine.clock()),
        });
        leases.collect()
    }

    /// Builds the response to a request that reads the lock.
    pub(super) fn get_lock(&self) -> String {
        let view = self.machine.lock(&LockName::parse("db").unwrap());
        let holders = view.iter().flat_map(|view| &view.holders);
        let queue = view.iter().flat_map(|view| &view.queue);

        // The client reads only the sessions, the fencing tokens and the totals.
        let lock = wire::Lock {
            lock: LockName::parse("db").unwrap(),
            state: view.as_ref().map_or(LockState::Free, |_| LockState::Held),
            holders: holders
                .map(|holder| wire::Holder {
                    session: holder.session.short(),
                    owner: Owner::default(),
                    mode: wire::Mode::Exclusive,
                    index: None,
                    fence: holder.fence,
                    held_ms: 0,
                    expires_in_ms: Some(0),
                    hold_ends_in_ms: None,
                    revoked: None,
                    value: None,
                })
                .collect(),
            queue: queue
                .map(|waiter| wire::Waiter {
                    session: waiter.session.short(),
                    owner: Owner::default(),
                    mode: wire::Mode::Exclusive,
                    ticket: waiter.ticket,
                    waited_ms: 0,
                    ends_in_ms: 0,
                })
                .collect(),
            queue_total: view.as_ref().map_or(0, |view| view.queue_total),
            highest_fence: None,
            holders_total: view.as_ref().map_or(0, |view| view.holders_total),
            permits: None,
            delayed_for_ms: None,
            delay_cause: None,
        };
        response(200, &lock)
    }
}

/// The response for a refusal.
pub(super) fn refused(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Held { .. } => problem(ErrorCode::Held),
        Refusal::WaitTimeout { .. } => problem(ErrorCode::WaitTimeout),
        Refusal::FenceStale { .. } => problem(ErrorCode::FenceStale),
        Refusal::LeaseEnded { .. } => problem(ErrorCode::LeaseEnded),
        Refusal::SessionGone { cause, broken, .. } => gone(*cause, *broken),
        other => panic!("unexpected refusal: {other:?}"),
    }
}
