//! Outcomes and events as the scripts write them.

use std::format;
use std::string::{String, ToString};
use std::vec::Vec;

use super::ring;
use crate::*;

/// Whether an event only repeats the outcome of its command.
pub(super) fn repeats(data: &EventData, reply: &Reply) -> bool {
    match (&reply.outcome, data) {
        (Outcome::Opened { session: of, .. }, EventData::SessionOpened { session, .. }) => {
            of == session
        }
        (Outcome::Granted(of), EventData::Granted { grant, .. }) => {
            *grant
                == Grant {
                    has_replaced: false,
                    choice: 0,
                    ..*of
                }
        }
        (Outcome::GrantedAll(all), EventData::Granted { lock, grant, .. }) => {
            let is = |row: &LeaseRow| row.lock == *lock && row.fence == grant.fence;
            all.session == grant.session && all.leases.iter().any(is)
        }
        (Outcome::ValueSet, EventData::ValueSet { .. }) => true,
        (Outcome::Released, EventData::LeaseEnded { cause, .. }) => *cause == LeaseEnd::Released,
        (Outcome::Abandoned(AbandonOutcome::Wait), EventData::WaitEnded { refusal, .. }) => {
            refusal.is_none()
        }
        _ => false,
    }
}

/// Whether an outcome that is not replayed always has an event that [`repeats`] it.
pub(super) fn needs_event(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Opened { .. }
        | Outcome::Released
        | Outcome::ValueSet
        | Outcome::Abandoned(AbandonOutcome::Wait) => true,
        // A grant has no event if the session already holds the requested locks.
        Outcome::Granted(_)
        | Outcome::GrantedAll(_)
        | Outcome::Revoking { .. }
        | Outcome::Broken { .. }
        | Outcome::Renewed(_)
        | Outcome::Closed { .. }
        | Outcome::Queued(_)
        | Outcome::Abandoned(_)
        | Outcome::Ring(_)
        | Outcome::KeysChanged
        | Outcome::CheckpointSaved { .. }
        | Outcome::CheckpointDeleted { .. }
        | Outcome::Refused(_) => false,
    }
}

pub(super) fn name_of(session: SessionId) -> String {
    // A command that opens several sessions derives their IDs from that of the first.
    match (session.to_bits() >> 112, (session.to_bits() >> 96) & 0xffff) {
        (number, 0) => format!("s{number}"),
        (number, nth) => format!("s{number}.{nth}"),
    }
}

pub(super) fn outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Opened {
            session,
            expires_at,
            ..
        } => format!("opened {} until={}", name_of(*session), expires_at.0),
        Outcome::Renewed(rows) => {
            let rows = rows.iter().map(|(id, renewal)| match renewal {
                Renewal::Until(at) => format!("{} until={}", name_of(*id), at.0),
                Renewal::Gone(gone) => format!("{} gone={}", name_of(*id), gone_text(*gone)),
            });
            format!("renewed {}", rows.collect::<Vec<_>>().join(", "))
        }
        Outcome::Closed {
            released,
            total,
            broken,
        } if released.is_empty() && *total > 0 => {
            format!("closed total={total}{}", number_text("broken", *broken))
        }
        Outcome::Closed {
            released, broken, ..
        } => {
            let rows = released
                .iter()
                .map(|(lock, fence)| format!(" {lock}={fence}"));
            format!(
                "closed{}{}",
                rows.collect::<String>(),
                number_text("broken", *broken)
            )
        }
        Outcome::Granted(grant) => format!(
            "{} {}{} fence={} until={}{}{}",
            if grant.has_replaced {
                "reclaimed"
            } else {
                "granted"
            },
            name_of(grant.session),
            lease_mode_text(grant.mode, grant.index),
            grant.fence,
            grant.expires_at.0,
            hold_text(grant.hold_until),
            match grant.choice {
                0 => String::new(),
                choice => format!(" choice={choice}"),
            }
        ),
        Outcome::GrantedAll(all) => all_text(all),
        Outcome::Queued(queued) => format!(
            "queued {} position={} ticket={} at={} until={}",
            name_of(queued.session),
            queued.position,
            queued.ticket,
            queued.attachment,
            queued.until.0
        ),
        Outcome::Abandoned(AbandonOutcome::Wait) => "abandoned".to_string(),
        Outcome::Abandoned(AbandonOutcome::Lease) => "abandoned lease".to_string(),
        Outcome::Abandoned(AbandonOutcome::Nothing) => "nothing to abandon".to_string(),
        Outcome::Released => "released".to_string(),
        Outcome::ValueSet => "value set".to_string(),
        Outcome::Revoking {
            deadline,
            leases,
            without_expiry,
        } => {
            let without_expiry = match without_expiry {
                0 => String::new(),
                leases => format!(" without_expiry={leases}"),
            };
            format!("revoking {leases} until={}{without_expiry}", deadline.0)
        }
        Outcome::Broken { leases } => format!("broken {leases}"),
        Outcome::Ring(outcome) => ring::outcome(outcome),
        Outcome::KeysChanged => "keys changed".to_string(),
        Outcome::CheckpointSaved { version } => format!("saved version={version}"),
        Outcome::CheckpointDeleted { existed } => format!("deleted existed={existed}"),
        Outcome::Refused(refusal) => refusal_text(refusal),
    }
}

fn refusal_text(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Held {
            lock,
            holders,
            queue,
        } => format!(
            "refused {lock} held by={} queue={queue}",
            holders_text(holders)
        ),
        Refusal::WaitTimeout {
            lock,
            holders,
            position,
        } => format!(
            "refused {lock} wait_timeout by={} position={position}",
            holders_text(holders)
        ),
        Refusal::ModeConflict { lock, mode } => {
            format!("refused {lock} mode_conflict mode={}", mode_word(*mode))
        }
        Refusal::Delayed { lock, until, cause } => {
            format!("refused {lock} delayed until={} by={cause:?}", until.0)
        }
        Refusal::SessionGone {
            session,
            cause,
            broken,
        } => {
            let broken = number_text("broken", *broken);
            format!(
                "refused {} gone={}{broken}",
                name_of(*session),
                gone_text(*cause)
            )
        }
        Refusal::FenceStale { highest_fence } => {
            let highest = highest_fence.map_or("none".to_string(), |f| f.to_string());
            format!("refused fence_stale highest={highest}")
        }
        Refusal::Limit { limit } => format!("refused limit {limit:?}"),
        Refusal::RequestIdReused => "refused key_reused".to_string(),
        Refusal::StaleRequest => "refused stale_request".to_string(),
        Refusal::Ring(refusal) => ring::refusal(refusal),
        Refusal::InvariantViolated { lock } => format!("refused invariant_violated {lock}"),
        Refusal::Superseded { lock } => format!("refused {lock} superseded"),
        Refusal::Overtaken => "refused overtaken".to_string(),
        Refusal::SessionExists => "refused session_exists".to_string(),
        Refusal::VersionStale { version, tag } => format!(
            "refused version_stale version={version}{}",
            number_text("tag", *tag)
        ),
        Refusal::SecondLock { first } => format!("refused second_lock first={first}"),
        Refusal::NotExclusive => "refused not_exclusive".to_string(),
        Refusal::PeriodOnPermits => "refused period_on_permits".to_string(),
        Refusal::WaitConflict { lock } => format!("refused {lock} wait_conflict"),
        Refusal::Revoked { lock } => format!("refused {lock} revoked"),
        Refusal::KeyChanged { lock } => format!("refused {lock} changed"),
        Refusal::LeaseEnded { lock, fence } => format!("refused lease_ended {lock} fence={fence}"),
    }
}

fn number_text(name: &str, number: Option<impl std::fmt::Display>) -> String {
    number.map_or_else(String::new, |number| format!(" {name}={number}"))
}

fn holders_text(holders: &[Holder]) -> String {
    let rows = holders
        .iter()
        .map(|h| format!("{}#{}", name_of(h.session), h.fence));
    rows.collect::<Vec<_>>().join(",")
}

fn all_text(all: &GrantedAll) -> String {
    let rows = all.leases.iter().map(|row| {
        let mode = lease_mode_text(row.mode, row.index);
        format!(" {}={}{mode}", row.lock, row.fence)
    });
    format!(
        "granted all {}{} until={}{}",
        name_of(all.session),
        rows.collect::<String>(),
        all.expires_at.0,
        hold_text(all.hold_until)
    )
}

/// A mode as the scripts write it: `exclusive`, `shared` or `2/5`.
fn mode_word(mode: Mode) -> String {
    match mode {
        Mode::Exclusive => "exclusive".to_string(),
        Mode::Shared => "shared".to_string(),
        Mode::Other => unreachable!("no lease has this mode"),
        Mode::Permits { permits: count, of } => format!("{count}/{of}"),
    }
}

/// A mode to append to another text, with a space before it. Empty for the default mode.
fn mode_text(mode: Mode) -> String {
    match mode {
        Mode::Exclusive => String::new(),
        other => format!(" {}", mode_word(other)),
    }
}

/// As [`mode_text`], followed by the index of the lease if it has one.
fn lease_mode_text(mode: Mode, index: Option<u32>) -> String {
    mode_text(mode) + &index.map_or(String::new(), |index| format!("[{index}]"))
}

fn hold_text(hold_until: Option<Deadline>) -> String {
    hold_until.map_or(String::new(), |until| format!(" hold={}", until.0))
}

fn end_text(cause: &LeaseEnd) -> String {
    match cause {
        LeaseEnd::Released => "release".to_string(),
        LeaseEnd::Session(gone) => gone_text(*gone).to_string(),
        LeaseEnd::EndedByOperator { reason } => format!("operator({reason})"),
        LeaseEnd::MaxHold => "max_hold".to_string(),
        LeaseEnd::Broken { reason } => format!("break({reason})"),
        LeaseEnd::Revoked { reason } => format!("revoke({reason})"),
        LeaseEnd::Replaced => "replaced".to_string(),
        LeaseEnd::Reclaimed => "reclaim".to_string(),
    }
}

fn gone_text(gone: SessionEndCause) -> &'static str {
    match gone {
        SessionEndCause::NeverExisted => "never",
        SessionEndCause::Closed => "closed",
        SessionEndCause::Expired => "expired",
        SessionEndCause::GaveUp => "gave_up",
        SessionEndCause::Died => "died",
        SessionEndCause::EndedByOperator => "operator",
        SessionEndCause::Reclaimed => "reclaimed",
    }
}

pub(super) fn event(data: &EventData) -> String {
    match data {
        EventData::SessionOpened { session, .. } => format!("opened {}", name_of(*session)),
        EventData::SessionEnded {
            session,
            cause,
            reason,
        } => {
            let reason = reason.as_ref().map_or(String::new(), |r| format!("({r})"));
            format!("ended {} {}{reason}", name_of(*session), gone_text(*cause))
        }
        EventData::Granted { lock, grant, .. } => format!(
            "granted {} {lock}{} fence={}{}",
            name_of(grant.session),
            lease_mode_text(grant.mode, grant.index),
            grant.fence,
            hold_text(grant.hold_until)
        ),
        EventData::LeaseEnded {
            lock,
            session,
            fence,
            cause,
            ..
        } => {
            let cause = end_text(cause);
            format!("lost {} {lock} fence={fence} by={cause}", name_of(*session))
        }
        EventData::WaitEnded {
            lock,
            session,
            ticket,
            refusal,
            ..
        } => {
            let why = why_text(refusal.as_ref());
            format!(
                "unqueued {} {lock} ticket={ticket} {why}",
                name_of(*session)
            )
        }
        EventData::RevokeRequested { .. } | EventData::ValueSet { .. } => held_lease_text(data),
        EventData::Ring(event) => ring::event(event),
    }
}

/// An event of a lease that is still held.
fn held_lease_text(data: &EventData) -> String {
    match data {
        EventData::RevokeRequested {
            lock,
            session,
            fence,
            reason,
            deadline,
            ..
        } => format!(
            "asked {} {lock} fence={fence} until={} ({reason})",
            name_of(*session),
            deadline.0
        ),
        EventData::ValueSet {
            lock,
            session,
            fence,
            value,
            ..
        } => format!(
            "value {} {lock} fence={fence} {:?}",
            name_of(*session),
            value.as_deref().unwrap_or_default()
        ),
        other => unreachable!("only called for events of a held lease: {other:?}"),
    }
}

fn why_text(refusal: Option<&Refusal>) -> String {
    refusal.map_or("given up".to_string(), refusal_text)
}

pub(super) fn view(view: &LockView) -> String {
    let holders = view.holders.iter().map(|h| {
        let value = h.value.as_ref().map_or(String::new(), |v| format!("{v:?}"));
        let mode = lease_mode_text(h.mode, h.index);
        let hold = hold_text(h.hold_until);
        let revoked = h.revoked.as_ref();
        let revoked = revoked.map_or(String::new(), |reason| format!("({reason})"));
        format!(
            "{}#{}{mode}{value}{hold}{revoked}",
            name_of(h.session),
            h.fence
        )
    });
    let queue = view.queue.iter().map(|w| {
        let mode = mode_text(w.mode);
        format!("{}{mode}", name_of(w.session))
    });
    let delay = view.delay.map(|(at, _)| format!(" delayed={}", at.0));
    format!(
        "held by={} queue=[{}]{}",
        holders.collect::<Vec<_>>().join(","),
        queue.collect::<Vec<_>>().join(","),
        delay.unwrap_or_default()
    )
}

pub(super) fn revoked(lease: &RevokedLease) -> String {
    let lock = &lease.lock;
    let fence = lease.fence;
    let until = lease.until.0;
    format!("{lock}#{fence} until={until} ({})", lease.reason)
}

/// The kind of an outcome, without its details.
pub(in crate::tests) fn kind_of(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Opened { .. } => "opened".to_string(),
        Outcome::Renewed(_) => "renewed".to_string(),
        Outcome::Closed { .. } => "closed".to_string(),
        Outcome::Granted(grant) if grant.has_replaced => "reclaimed".to_string(),
        Outcome::Granted(grant) if grant.choice > 0 => "granted another".to_string(),
        Outcome::Granted(_) => "granted".to_string(),
        Outcome::GrantedAll(_) => "granted all".to_string(),
        Outcome::Queued(_) => "queued".to_string(),
        Outcome::Released => "released".to_string(),
        Outcome::Abandoned(AbandonOutcome::Wait) => "abandoned wait".to_string(),
        Outcome::Abandoned(AbandonOutcome::Lease) => "abandoned lease".to_string(),
        Outcome::Abandoned(AbandonOutcome::Nothing) => "abandoned nothing".to_string(),
        Outcome::ValueSet => "value set".to_string(),
        Outcome::Revoking { .. } => "revoking".to_string(),
        Outcome::Broken { .. } => "broken".to_string(),
        Outcome::Refused(Refusal::Held { .. }) => "held".to_string(),
        Outcome::Refused(Refusal::WaitTimeout { .. }) => "wait_timeout".to_string(),
        Outcome::Refused(Refusal::ModeConflict { .. }) => "mode_conflict".to_string(),
        Outcome::Refused(Refusal::Delayed { .. }) => "delayed".to_string(),
        Outcome::Refused(Refusal::SessionGone { .. }) => "session_gone".to_string(),
        Outcome::Refused(Refusal::FenceStale { .. }) => "fence_stale".to_string(),
        Outcome::Refused(Refusal::Limit { limit }) => format!("limit {limit:?}"),
        Outcome::Refused(Refusal::RequestIdReused) => "key_reused".to_string(),
        Outcome::Refused(Refusal::StaleRequest) => "stale_request".to_string(),
        Outcome::Refused(Refusal::LeaseEnded { .. }) => "lease_ended".to_string(),
        Outcome::Refused(Refusal::Superseded { .. }) => "superseded".to_string(),
        Outcome::Refused(Refusal::Revoked { .. }) => "revoked".to_string(),
        Outcome::Refused(Refusal::SessionExists) => "session_exists".to_string(),
        Outcome::Refused(Refusal::Overtaken) => "overtaken".to_string(),
        Outcome::CheckpointSaved { .. } => "checkpoint saved".to_string(),
        Outcome::CheckpointDeleted { .. } => "checkpoint deleted".to_string(),
        Outcome::Refused(Refusal::VersionStale { .. }) => "version_stale".to_string(),
        Outcome::Refused(Refusal::NotExclusive) => "not_exclusive".to_string(),
        Outcome::Refused(Refusal::PeriodOnPermits) => "period_on_permits".to_string(),
        Outcome::Refused(Refusal::WaitConflict { .. }) => "wait_conflict".to_string(),
        Outcome::Refused(Refusal::SecondLock { .. }) => "second_lock".to_string(),
        Outcome::Ring(_) => "ring".to_string(),
        Outcome::KeysChanged => "keys changed".to_string(),
        Outcome::Refused(Refusal::InvariantViolated { .. }) => "invariant_violated".to_string(),
        Outcome::Refused(Refusal::KeyChanged { .. }) => "key_changed".to_string(),
        Outcome::Refused(Refusal::Ring(refusal)) => ring::refusal(refusal),
    }
}
