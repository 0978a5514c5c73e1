//! Generates a plain-language explanation of why a lease ended, for the command line and the
//! dashboard.
//!
//! The event that ends a lease records the cause, the time of the last renewal and any cluster
//! outages. This information is the same on every node. The grant, any revocation and the grant to
//! the next holder are separate events, which may be missing from this node's history. In that
//! case, the explanation states that the history is incomplete.
//!
//! The recorded cause is not always the root cause. For example, a holder whose lease is revoked,
//! or that cannot renew its session, stops voluntarily. The holder then releases the lock or
//! abandons its session, and only that last step is recorded as the cause.

#[cfg(test)]
mod tests;

use std::collections::HashMap;

use lockring_client::wire::{self, Consistency, LeaseEndCause as Cause, route};
use lockring_core::{
    ClusterTime, Event, EventData, Fence, Grant, LeaseTimes, LockName, LockView, Machine, Mode,
    Outage, Owner, Reason,
};

use super::error::ApiError;
use super::error_sets;
use super::event_views::{has_owner, public_view};
use super::extract::{Path, Query, freshness};
use super::success::Success;
use crate::access::{Caller, Lane};
use crate::service::{Cursor, DELETED_BY, Filter, Gap, HistoryQuery};
use crate::{duration, timestamp};

/// The number of events that are read from the history at a time.
const PAGE_EVENTS: usize = 4096;

/// Explain why a lock was lost
///
/// Explains in a few sentences why a lease ended. The response describes the lock's most recent
/// lease that its holder lost. If no lease was lost, it describes the most recent lease that ended.
#[utoipa::path(
    get, path = route::LOCK_WHY, tag = "operate", params(wire::WhyQuery),
    responses(
        (status = 200, body = wire::Why, description = "The explanation."),
        error_sets::ReadErrors
    ),
)]
pub(super) async fn explain_loss(
    caller: Caller,
    Path(lock): Path<LockName>,
    Query(query): Query<wire::WhyQuery>,
) -> Result<Success, ApiError> {
    let service = &caller.service;
    let inspect = |machine: &Machine, time| Some((machine.lock(&lock)?, time));
    let current = service
        .read(freshness(query.consistency, None), inspect)
        .await?;
    // The history must be at least as recent as the lock state that was just read. It is enough to
    // wait until the local history reaches that revision, without contacting the leader again.
    let as_fresh = freshness(Some(Consistency::Stale), Some(current.revision));
    let history = service.history(as_fresh).await?;

    let explain = move || {
        let mut search = Search::default();
        let mut after = Some(0);
        // The loop terminates, because it ignores the events after `current.revision`.
        while let Some(revision) = after.filter(|after| *after < current.revision) {
            let page = history.body.page(&HistoryQuery {
                filter: Some(Filter::of_lock(&lock)),
                cursor: Cursor::After(revision),
                limit: PAGE_EVENTS,
            })?;
            after = page.next;
            search.gaps.extend(page.missing);
            for event in page
                .events
                .iter()
                .filter(|event| event.revision <= current.revision)
            {
                search.read(event, &query);
            }
        }
        let why = search.explain(&query, current.body.as_ref());
        Ok(Success::json(current.revision, &why))
    };
    caller.budget.compute(Lane::Reads, explain).await
}

/// The state of a scan through a lock's events, oldest first, that selects the lease to explain.
#[derive(Debug, Default)]
struct Search {
    /// The leases that have not ended yet.
    held: HashMap<Fence, EarlierEvents>,
    /// The latest matching lease that was lost or, if none was lost, the latest matching lease that
    /// ended.
    selected: Option<Lease>,
    gaps: Vec<Gap>,
}

/// The information about a lease that comes from the events before its end.
#[derive(Debug, Default)]
struct EarlierEvents {
    grant: Option<GrantEvent>,
    /// The time at which the lease reaches its maximum hold time.
    hold_until: Option<ClusterTime>,
    revocation: Option<Revocation>,
}

/// The first revocation of a lease.
#[derive(Debug)]
struct Revocation {
    at: ClusterTime,
    wall_ms: u64,
    reason: Reason,
}

/// The revision and the wall-clock time of a grant.
#[derive(Clone, Copy, Debug)]
struct GrantEvent {
    revision: u64,
    wall_ms: u64,
}

/// A lease that has ended.
#[derive(Debug)]
struct Lease {
    end: wire::Event,
    times: LeaseTimes,
    earlier: EarlierEvents,
    /// The first grant after the lease ended that could use the same resource.
    next: Option<wire::Event>,
}

/// The likely reason behind the recorded cause of a lease's end.
#[derive(Clone, Copy, Debug)]
struct RootCause {
    /// The end of the explanation's first sentence.
    clause: &'static str,
    /// The evidence, and what remains uncertain.
    detail: &'static str,
}

impl Search {
    /// Updates the search with the next event.
    fn read(&mut self, event: &Event, query: &wire::WhyQuery) {
        match &event.data {
            EventData::Granted { grant, .. } => {
                let earlier = self.held.entry(grant.fence).or_default();
                earlier.grant = Some(GrantEvent {
                    revision: event.revision,
                    wall_ms: event.wall_ms,
                });
                earlier.hold_until = grant.hold_until;
                if let Some(selected) = &mut self.selected
                    && selected.next.is_none()
                    && is_successor(grant, selected.end.index)
                {
                    selected.next = public_view(event);
                }
            }
            EventData::RevokeRequested { fence, reason, .. } => {
                let earlier = self.held.entry(*fence).or_default();
                earlier.revocation.get_or_insert_with(|| Revocation {
                    at: event.at,
                    wall_ms: event.wall_ms,
                    reason: reason.clone(),
                });
            }
            EventData::LeaseEnded { fence, times, .. } => {
                let lease = Lease {
                    end: public_view(event).expect("events of locks are public"),
                    times: times.clone(),
                    earlier: self.held.remove(fence).unwrap_or_default(),
                    next: None,
                };

                let is_wanted = query.fence.is_none_or(|wanted| wanted == *fence)
                    && has_owner(&lease.end, query.owner.as_deref());
                if is_wanted
                    && (lease.is_lost() || !self.selected.as_ref().is_some_and(Lease::is_lost))
                {
                    self.selected = Some(lease);
                }
            }
            _ => {}
        }
    }

    /// Builds the explanation. `current` is the current state of the lock and the cluster time, or
    /// `None` if the lock is not in use.
    fn explain(
        self,
        query: &wire::WhyQuery,
        current: Option<&(LockView, ClusterTime)>,
    ) -> wire::Why {
        let mut sentences = Vec::new();
        let wanted = if query.fence.is_some() || query.owner.is_some() {
            "matching lease"
        } else {
            "lease on this lock"
        };

        // History gaps before this revision cannot affect the explanation.
        let mut matters_from = 0;
        match &self.selected {
            None => sentences.push(format!("The history contains no {wanted} that has ended.")),
            Some(lease) => {
                if lease.is_lost() || query.fence.is_some() {
                    matters_from = lease.earlier.grant.map_or(0, |grant| grant.revision);
                } else {
                    sentences.push(format!("The history contains no {wanted} that was lost."));
                }
                sentences.extend(lease.sentences());
                sentences.extend(lease.describe_successor(&self.gaps));
            }
        }

        sentences.push(
            match current.and_then(|(lock, _)| Some((lock.holders.first()?, lock.holders_total))) {
                None => "The lock is not currently held.".to_owned(),
                Some((holder, 1)) => {
                    let holder =
                        describe_holder(Some(&holder.owner), Some(&holder.session.short()));
                    format!("The lock is currently held by {holder}.")
                }
                Some((_, holders)) => format!("The lock is currently held by {holders} sessions."),
            },
        );
        if let Some(permits) = current.and_then(|(lock, _)| lock.permits) {
            sentences.push(format!("The semaphore has {permits} in use."));
        }
        if let Some((lock, time)) = current
            && let Some((until, cause)) = lock.delay
        {
            let time = timestamp::format_until(until.ms_since(*time));
            sentences.push(format!("The lock is delayed {time}: {cause}."));
        }

        if self.gaps.iter().any(|gap| gap.up_to >= matters_from) {
            sentences.push(
                "This node's history is incomplete: it has discarded or missed events that may be \
                 relevant, such as another loss or a revocation. Another node may still have those \
                 events."
                    .to_owned(),
            );
        }
        if query.consistency == Some(Consistency::Stale) {
            sentences.push("This node may not have received the latest events yet.".to_owned());
        }

        wire::Why {
            explanation: sentences,
            end: self.selected.map(|lease| lease.end),
        }
    }
}

impl Lease {
    /// Whether the lease was lost. This includes a lease that its holder released because of a
    /// revocation or because the maximum hold time was almost over.
    fn is_lost(&self) -> bool {
        !self.is_released() || self.earlier.revocation.is_some() || self.is_near_max_hold()
    }

    fn is_released(&self) -> bool {
        matches!(self.end.cause, Some(Cause::Released | Cause::Closed))
    }

    fn was_given_up(&self) -> bool {
        self.end.cause == Some(Cause::GaveUp)
    }

    /// Whether a cluster outage may have caused the loss of the lease.
    ///
    /// The outage must have lasted at least a third of the TTL. For example, with a TTL of 9 s, a
    /// client sends a renewal after 3 s, and `lockring exec` abandons the lease soon after 6 s if
    /// no renewal has succeeded. The outage must cover the 3 s in between.
    fn has_long_outage(&self) -> bool {
        self.times.outage.as_ref().is_some_and(|outage| {
            // For an abandoned lease, a renewal after the outage does not rule the outage out: the
            // renewal may have been delayed, and arrived after the holder had abandoned the lease.
            let is_affected = self.was_given_up()
                || (matches!(self.end.cause, Some(Cause::Expired | Cause::Died))
                    && self.times.renewed <= outage.ended);
            is_affected && outage.ms >= self.times.ttl.ms() / 3
        })
    }

    /// Whether the holder released or abandoned the lease in the last tenth of its maximum hold
    /// time.
    fn is_near_max_hold(&self) -> bool {
        let is_near = |until: ClusterTime| {
            self.ms_since(self.times.since) >= until.ms_since(self.times.since) / 10 * 9
        };
        (self.is_released() || self.was_given_up()) && self.earlier.hold_until.is_some_and(is_near)
    }

    /// The cluster time that elapsed between `earlier` and the end of the lease.
    const fn ms_since(&self, earlier: ClusterTime) -> u64 {
        self.end.at_ms.saturating_sub(earlier.0)
    }

    /// States the cause in one sentence, and then describes what happened before the lease ended.
    fn sentences(&self) -> impl Iterator<Item = String> {
        let revocation = self.earlier.revocation.as_ref().map(|revocation| {
            format!(
                "An operator had revoked the lease at {}: \"{}\".",
                timestamp::format(revocation.wall_ms),
                revocation.reason
            )
        });
        let detail = self.root_cause().map(|cause| cause.detail.to_owned());
        let ending = [Some(self.describe_cause()), revocation, detail];
        let before = [
            Some(self.describe_grant()),
            Some(self.describe_renewal()),
            self.describe_outage(),
        ];
        ending.into_iter().chain(before).flatten()
    }

    fn describe_cause(&self) -> String {
        let end = &self.end;
        let is_at_limit = self
            .earlier
            .hold_until
            .is_some_and(|until| until.0 <= end.at_ms);
        // If a revoked lease lasted until its maximum hold time, report that limit as the cause. A
        // revocation does not extend the maximum hold time, so the lease would have ended anyway.
        let (cause, reason) = match end.cause.unwrap_or(Cause::Other) {
            Cause::Revoked if is_at_limit => (Cause::MaxHold, None),
            cause => (cause, end.reason.as_ref()),
        };

        #[deny(clippy::wildcard_enum_match_arm)]
        let what = match cause {
            Cause::Released => "released the lock",
            Cause::Closed => "released the lock by closing its session",
            Cause::GaveUp => "considered the lock lost and abandoned it",
            Cause::Expired => "lost the lock: its session expired",
            Cause::Died => "lost the lock: its host reported that the holder's process had died",
            Cause::MaxHold => {
                "lost the lock: the lease reached the maximum hold time that the holder had set"
            }
            Cause::Revoked => {
                "lost the lock: the lease was revoked and not released by the deadline"
            }
            Cause::Broken
                if reason.is_some_and(|reason| reason.as_str().starts_with(DELETED_BY)) =>
            {
                "lost the lock: a Redis client, possibly the holder itself, deleted the key \
                 without specifying the lock value"
            }
            Cause::Broken => "lost the lock: an operator broke it",
            Cause::EndedByOperator => "lost the lock: an operator terminated its session",
            Cause::Replaced => "lost the lock: a Redis client changed the key's value",
            Cause::Reclaimed => {
                "lost the lock: a later request with the same owner reclaimed its session"
            }
            Cause::Other => "lost the lock",
            _ => unreachable!("clippy checks that all variants are listed"),
        };

        let holder = describe_holder(end.owner.as_ref(), end.session.as_ref());
        let reason = reason.map_or_else(String::new, |reason| format!(" (\"{reason}\")"));
        let root_cause = self.root_cause().map_or("", |cause| cause.clause);
        format!("{holder} {what}{reason}{root_cause}.")
    }

    /// Returns the likely root cause behind the recorded cause, if there is a plausible candidate.
    fn root_cause(&self) -> Option<RootCause> {
        let ttl_ms = self.times.ttl.ms();
        // Clients renew after each third of the TTL.
        let two_renewals_ms = ttl_ms / 3 * 2;
        let is_overdue = self.ms_since(self.times.renewed) > two_renewals_ms;
        // Operators also revoke the leases of holders that have already stopped renewing.
        let revocation = self.earlier.revocation.as_ref();
        let is_revoked_while_alive = revocation.is_some_and(|it| {
            self.is_released() || it.at.ms_since(self.times.renewed) <= ttl_ms / 2
        });
        let cause = self.end.cause?;
        let has_stopped = self.is_released() || self.was_given_up() || cause == Cause::Died;

        Some(match cause {
            _ if has_stopped && is_revoked_while_alive => RootCause {
                clause: " after a revocation",
                detail: "A holder stops when its lease is revoked, so the revocation is the likely \
                         reason.",
            },
            _ if self.has_long_outage() => RootCause {
                clause: " after a cluster outage",
                detail: "The holder could not renew its session during the outage. The cluster \
                         cannot tell whether the holder gave up because of the outage or had also \
                         failed.",
            },
            _ if self.is_near_max_hold() => RootCause {
                clause: " shortly before its maximum hold time",
                detail: "A holder stops ahead of that limit, but its work may also have been done.",
            },
            Cause::Expired | Cause::GaveUp | Cause::Died if revocation.is_some() => RootCause {
                clause: if is_revoked_while_alive {
                    " after a revocation"
                } else {
                    " after a gap in renewals and a revocation"
                },
                detail: "A Redis client cannot extend a revoked lock. Any other kind of holder had \
                         either stopped because of the revocation or stopped renewing for another \
                         reason.",
            },
            // The holder has not renewed since the grant, so nothing points to late responses.
            Cause::GaveUp if !is_overdue && self.times.renewed <= self.times.since => return None,
            Cause::GaveUp if !is_overdue => RootCause {
                clause: ", although its renewals reached the cluster",
                detail: "The responses must have arrived too late, unless the holder had lost \
                         another lock. Check for slow disks on the nodes and for network problems.",
            },
            // The TTL is so short that a stall too brief to be recorded as an outage can make the
            // holder miss two renewals.
            Cause::Expired | Cause::GaveUp if two_renewals_ms <= Outage::gap_ms_max(ttl_ms) => {
                RootCause {
                    clause: " after no renewal had arrived in time",
                    detail: "With such a short TTL, the cluster cannot tell whether the holder had \
                             stopped renewing or the cluster itself had stalled briefly.",
                }
            }
            Cause::Expired | Cause::GaveUp => RootCause {
                clause: " after the holder had stopped renewing",
                detail: "The cluster cannot tell whether the holder was paused, partitioned from \
                         the cluster, dead with no reaper to report it, rejected by a quota, or \
                         not trying to renew.",
            },
            Cause::Died if is_overdue => RootCause {
                clause: " after the holder had stopped renewing",
                detail: "The cluster cannot tell whether the holder was dead by then, or was \
                         paused or partitioned and was killed for that reason.",
            },
            _ => return None,
        })
    }

    fn describe_grant(&self) -> String {
        let end = timestamp::format(self.end.wall_ms);
        let time = match self.earlier.grant {
            Some(GrantEvent { wall_ms, .. }) => {
                let length = duration::format(self.end.wall_ms.saturating_sub(wall_ms));
                format!("for {length}, from {} to {end}", timestamp::format(wall_ms))
            }
            None => format!(
                "for at least {}, until {end}",
                duration::format(self.ms_since(self.times.since))
            ),
        };
        let fence = self.end.fence.expect("a lease has a fence");
        format!(
            "The holder held {} with fencing token {fence} {time}.",
            describe_item(self.end.index)
        )
    }

    fn describe_renewal(&self) -> String {
        let times = &self.times;
        let Some(ttl) = times.ttl.limited().map(duration::format) else {
            return "The session did not require renewals.".to_owned();
        };
        if times.renewed == times.since {
            return format!("The session's TTL was {ttl}, and no renewal arrived after the grant.");
        }
        let since_renewal_ms = self.ms_since(times.renewed);
        let when = match &times.outage {
            // The wall-clock time of the renewal is normally the wall-clock time of the lease's end
            // minus `since_renewal_ms`. That duration is in cluster time, which can stand still
            // during a leader change. If there was an outage after the renewal, the subtraction
            // could give a wrong time, so no time is shown.
            Some(outage) if times.renewed <= outage.ended => {
                "plus the duration of any leader change".to_owned()
            }
            _ => format!(
                "at {}",
                timestamp::format(self.end.wall_ms.saturating_sub(since_renewal_ms))
            ),
        };
        let since_renewal = duration::format(since_renewal_ms);
        // A grant does not restart the TTL of an existing session.
        if times.renewed < times.since {
            return format!(
                "The session's TTL was {ttl}. The session was opened or last renewed before the \
                 grant, and {since_renewal} before the lease ended, {when}."
            );
        }
        format!(
            "The session's TTL was {ttl}, and its last renewal arrived {since_renewal} before the \
             lease ended, {when}."
        )
    }

    fn describe_outage(&self) -> Option<String> {
        let pause = duration::format(Outage::gap_ms_max(self.times.ttl.limited()?));
        Some(match &self.times.outage {
            None => format!(
                "From then until the lease ended, the cluster had no leader change and never \
                 stalled for more than {pause}."
            ),
            Some(outage) => format!(
                "Between {} and {}, the cluster had no working leader for up to {}.",
                timestamp::format(outage.began_wall_ms),
                timestamp::format(outage.ended_wall_ms),
                duration::format(outage.ms),
            ),
        })
    }

    /// Describes who acquired the lock next. Returns `None` if a gap in the history makes that
    /// uncertain.
    fn describe_successor(&self, gaps: &[Gap]) -> Option<String> {
        let until = self.next.as_ref().map_or(u64::MAX, |next| next.revision);
        if gaps
            .iter()
            .any(|gap| gap.up_to >= self.end.revision && gap.after < until)
        {
            return None;
        }
        let Some(next) = &self.next else {
            return Some(match self.end.index {
                Some(index) => format!("Index {index} was not acquired again."),
                None => "The lock was not acquired again.".to_owned(),
            });
        };
        let holder = describe_holder(next.owner.as_ref(), next.session.as_ref());
        let time = timestamp::format(next.wall_ms);
        Some(format!(
            "Next, {holder} acquired {} at {time}, with fencing token {}.",
            describe_item(next.index),
            next.fence?
        ))
    }
}

/// Whether `grant` could use the resource of an earlier lease that had this permit index.
///
/// A lease with several permits uses no particular resource of a pool, unless it has all permits.
fn is_successor(grant: &Grant, index: Option<u32>) -> bool {
    match grant.mode {
        Mode::Permits { permits, of } if permits < of => index.is_none() || index == grant.index,
        _ => true,
    }
}

/// Describes what a lease holds: the lock, or one of its permit indexes.
fn describe_item(index: Option<u32>) -> String {
    match index {
        Some(index) => format!("index {index} of the lock"),
        None => "the lock".to_owned(),
    }
}

fn describe_holder(owner: Option<&Owner>, session: Option<&String>) -> String {
    let session = format!("session {}", session.map_or("", String::as_str));
    match owner.filter(|owner| !owner.as_str().is_empty()) {
        Some(owner) => format!("{owner} ({session})"),
        None => session,
    }
}
