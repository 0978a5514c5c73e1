//! Runs a client's call on a node, either directly on the replica or through the service.

use std::time::Duration;

use lockring::consensus::{ProposeError, Replica};
use lockring::service::{
    AcquireOutcome, Consistency, Freshness, IdempotencyKey, Polling, Proposer, Service,
    ServiceError, ServiceResponse,
};
use lockring_core::{
    Acquire, Command, EndSession, LockName, Machine, Op, Outcome, Renew, Reply, RequestId,
    SessionId, TokenId,
};
use tokio::time::timeout;

use crate::history::{Fresh, Request, Response, Table};

/// The client's timeout on a fast network.
const TIMEOUT: Duration = Duration::from_millis(1_500);

/// Runs a call. Dropping the future disconnects the client.
pub async fn call(
    replica: &Replica,
    service: &Service,
    proposer: Proposer,
    request: Request,
) -> Response {
    let within = TIMEOUT + replica.timeout_margin();
    match request {
        // Only the service knows which leases of the session are revoked.
        Request::Command(_, Op::Renew(Renew { sessions }))
        | Request::ServiceCall(_, Op::Renew(Renew { sessions })) => {
            let response = timeout(within, renew(service, proposer.token_id, sessions)).await;
            response.unwrap_or(Response::Unknown)
        }
        Request::Command(request, op) => propose(replica, proposer, request, op).await,
        Request::ServiceCall(request, op) => {
            let within = patience(&op) + replica.timeout_margin();
            let called = call_service(replica, service, proposer, request, op);
            let response = timeout(within, called).await;
            response.unwrap_or(Response::Unknown)
        }
        Request::Read(lock) => match replica.read_barrier(TIMEOUT).await {
            Ok(_) => holders(replica, &lock),
            Err(_) => Response::NoEffect,
        },
        Request::Checkpoint(lock) => match replica.read_barrier(TIMEOUT).await {
            Ok(_) => replica.view(|machine| {
                Response::Checkpoint(machine.revision(), machine.checkpoint(&lock).cloned())
            }),
            Err(_) => Response::NoEffect,
        },
        Request::Table(ring, fresh) => {
            let consistency = match fresh {
                Fresh::Linearizable => Consistency::Linearizable,
                Fresh::Stale => Consistency::Stale,
            };
            let fresh = Freshness {
                consistency,
                min_revision: None,
            };
            match timeout(within, service.ring(&ring, fresh)).await {
                Ok(Ok(answer)) => Response::Table(answer.revision, Table(answer.body)),
                Ok(Err(_)) | Err(_) => Response::NoEffect,
            }
        }
    }
}

/// How long the client waits for the response. Some clients wait for a lock for a long time. The
/// others disconnect while they are in the queue.
fn patience(op: &Op) -> Duration {
    match op {
        Op::Acquire(Acquire { wait_ms, .. }) if *wait_ms > 10_000 => {
            TIMEOUT + Duration::from_millis(*wait_ms)
        }
        _ => TIMEOUT,
    }
}

/// The holders of a lock on this replica, and the replica's revision.
pub fn holders(replica: &Replica, lock: &LockName) -> Response {
    replica.view(|machine| {
        let holders = machine.lock(lock).map(|view| view.holders);
        Response::Holders(machine.revision(), holders.unwrap_or_default())
    })
}

async fn propose(replica: &Replica, proposer: Proposer, request: RequestId, op: Op) -> Response {
    let request = Some(lockring_core::Request {
        id: request,
        seen: replica.view(Machine::revision),
        call: lockring::random::draw(),
    });
    let command = Command {
        request,
        quotas: proposer.quotas,
        op,
    };
    match replica.propose(proposer.token_id, command, TIMEOUT).await {
        Ok(reply) => Response::Reply(reply),
        Err(ProposeError::Unready { .. } | ProposeError::UpgradeIncomplete { .. }) => {
            Response::NoEffect
        }
        Err(ProposeError::Indeterminate | ProposeError::Stopped) => Response::Unknown,
    }
}

async fn renew(service: &Service, token_id: TokenId, sessions: Vec<SessionId>) -> Response {
    let mut revoked = Vec::new();
    let answer = service.renew(token_id, &sessions).await.map(|answer| {
        let now = service.now();
        answer.map(|renewed| {
            let rows = sessions.into_iter().zip(renewed).map(|(session, renewed)| {
                let leases = renewed.revoked.iter();
                revoked.extend(leases.map(|lease| (lease.fence, lease.until.ms_since(now))));
                (session, renewed.renewal)
            });
            Outcome::Renewed(rows.collect())
        })
    });
    match to_response(answer) {
        Response::Reply(reply) => Response::Renewed(reply, revoked),
        failed => failed,
    }
}

async fn call_service(
    replica: &Replica,
    service: &Service,
    proposer: Proposer,
    request: RequestId,
    op: Op,
) -> Response {
    let key = IdempotencyKey::Client {
        id: request,
        seen: None,
    };
    match op {
        Op::Acquire(acquire) => {
            match service.acquire(proposer, key, acquire, Polling::Long).await {
                Ok(ServiceResponse {
                    body: AcquireOutcome::Queued(_),
                    ..
                }) => Response::Queued,
                answer => to_response(answer.map(|answer| {
                    answer.map(|acquired| match acquired {
                        AcquireOutcome::Granted(grant) => Outcome::Granted(grant),
                        AcquireOutcome::Queued(_) => unreachable!("handled above"),
                    })
                })),
            }
        }
        Op::EndSession(EndSession { session, reason }) => {
            // Operators name a session by its first eight digits.
            let first = u32::from_str_radix(&session.short(), 16).expect("eight digits");
            match service.session_with_prefix(first).await {
                Ok(session) => {
                    let op = Op::EndSession(EndSession { session, reason });
                    to_response(service.commit(&proposer, key, op, Ok).await)
                }
                Err(error) => to_response(Err(error)),
            }
        }
        Op::Ring(_) => to_response(
            service
                .commit(&proposer, IdempotencyKey::Absent, op, Ok)
                .await,
        ),
        Op::Open(_)
        | Op::AcquireAll(_)
        | Op::Close(_)
        | Op::Release(_)
        | Op::ReleaseByOwner(_)
        | Op::SaveCheckpoint(_)
        | Op::Revoke(_)
        | Op::Break(_) => to_response(service.commit(&proposer, key, op, Ok).await),
        // The service issues these commands itself, or has no method for them.
        op => propose(replica, proposer, request, op).await,
    }
}

/// Converts a response of the service.
fn to_response(answer: Result<ServiceResponse<Outcome>, ServiceError>) -> Response {
    match answer {
        Ok(answer) => Response::Reply(Reply {
            revision: answer.revision,
            replayed: answer.replayed,
            outcome: answer.body,
        }),
        Err(ServiceError::Refused { revision, refusal }) => Response::Reply(Reply {
            revision,
            replayed: false,
            outcome: Outcome::Refused(refusal),
        }),
        Err(ServiceError::Indeterminate) => Response::Unknown,
        Err(_) => Response::NoEffect,
    }
}
