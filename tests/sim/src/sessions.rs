//! Checks what the cluster says about sessions against the events of the replicated log.

use std::collections::BTreeMap;

use lockring_core::{
    Acquire, Acquirer, EventData, Fence, LeaseEnd, Op, Outcome, Refusal, SessionEndCause, SessionId,
};

use crate::history::Response;
use crate::world::World;

/// Returns the violations of two rules: the reply to a close reports the session's lowest broken
/// fencing token, and a session that was opened for one lease gets no other.
pub(crate) fn violations(world: &World) -> Vec<String> {
    let mut broken = BTreeMap::<SessionId, Fence>::new();
    let mut grants = BTreeMap::<SessionId, usize>::new();
    let revisions = world.shared_log.revisions.values();
    for event in revisions.flat_map(|revision| &revision.events) {
        match &event.data {
            EventData::LeaseEnded {
                session,
                fence,
                cause: LeaseEnd::Broken { .. },
                ..
            } => {
                let lowest = broken.entry(*session).or_insert(*fence);
                *lowest = (*lowest).min(*fence);
            }
            EventData::Granted { grant, .. } => *grants.entry(grant.session).or_default() += 1,
            _ => {}
        }
    }

    let violation = |op: &Op, outcome: &Outcome| match (op, outcome) {
        // The session may have been opened after this close.
        (
            _,
            Outcome::Refused(Refusal::SessionGone {
                cause: SessionEndCause::NeverExisted,
                ..
            }),
        ) => None,
        (
            Op::Close(close),
            Outcome::Closed {
                broken: reported, ..
            }
            | Outcome::Refused(Refusal::SessionGone {
                broken: reported, ..
            }),
        ) => {
            let logged = broken.get(&close.session);
            (reported.as_ref() != logged).then(|| {
                format!("close: {op:?} reports the break {reported:?} instead of {logged:?}")
            })
        }
        (
            Op::Acquire(Acquire {
                by: Acquirer::OneLease(_),
                ..
            }),
            Outcome::Granted(grant),
        ) => {
            let has_more = grants.get(&grant.session).is_some_and(|count| *count > 1);
            has_more.then(|| format!("second-lock: the session of {grant:?} has another lease"))
        }
        _ => None,
    };
    let violations = world
        .history
        .iter()
        .filter_map(|call| match &call.response {
            Response::Reply(reply) => violation(call.request.command()?.1, &reply.outcome),
            _ => None,
        });
    violations.collect()
}
