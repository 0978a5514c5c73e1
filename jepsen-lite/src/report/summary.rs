//! Summarizes the effect of the faults on the clients: the call counts by outcome, and the longest
//! outage.

use std::ops::Range;

use crate::history::{Call, CallStatus, History, STOP};
use crate::nemesis::Fault;

/// The error codes that a healthy cluster returns in normal operation.
const REFUSALS: [&str; 10] = [
    "held",
    "delayed",
    "wait_timeout",
    "mode_conflict",
    "fence_stale",
    "version_stale",
    "session_gone",
    "lease_ended",
    "stale_request",
    "not_found",
];

/// The functions that require the cluster to commit a write.
const WRITES: [&str; 11] = [
    "open",
    "renew",
    "renew-both",
    "close",
    "acquire",
    "acquire-all",
    "acquire-any",
    "save",
    "release",
    "join",
    "drain",
];

/// What a call's result indicates about the health of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The call succeeded, or was rejected for a normal reason such as a held lock.
    Ok,
    Failed,
    Unknown,
}

impl Outcome {
    pub(super) fn from_call(call: &Call) -> Self {
        match call.status {
            CallStatus::Ok => Self::Ok,
            _ if is_refused(call) => Self::Ok,
            CallStatus::Fail => Self::Failed,
            CallStatus::Info => Self::Unknown,
        }
    }
}

/// Whether the call was rejected for a reason that also occurs in a healthy cluster.
fn is_refused(call: &Call) -> bool {
    // An `add` call fails only if the external set rejects a stale fencing token.
    if call.f == "add" {
        return call.status == CallStatus::Fail;
    }

    // Error messages from the client crate end with the error code in square brackets.
    let error = call.error.as_deref().unwrap_or_default();
    let code = error.rsplit('[').next().unwrap_or_default();
    REFUSALS.contains(&code.trim_end_matches(']'))
}

/// The call counts by outcome, and the longest outage of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    succeeded: usize,
    refused: usize,
    failed: usize,
    unknown: usize,
    /// The longest period without a successful write, or `None` if no write was attempted.
    outage: Option<Range<u64>>,
    /// The faults that overlapped the outage.
    causes: Vec<String>,
}

impl Summary {
    pub(crate) fn new(history: &History, faults: &[Fault]) -> Self {
        let mut summary = Self::default();
        for call in history.calls() {
            match Outcome::from_call(call) {
                Outcome::Ok if call.is_ok() => summary.succeeded += 1,
                Outcome::Ok => summary.refused += 1,
                Outcome::Failed => summary.failed += 1,
                Outcome::Unknown => summary.unknown += 1,
            }
        }

        // Use cache writes only if there are no cluster writes. The cache keeps accepting writes
        // for a while without the cluster, which would hide the cluster's outage.
        summary.outage =
            longest_outage(history, &WRITES).or_else(|| longest_outage(history, &["set"]));
        for fault in faults {
            if let (Some(outage), Ok(description)) = (&summary.outage, &fault.outcome)
                && fault.from < outage.end
                && fault.until > outage.start
            {
                summary
                    .causes
                    .push(format!("{} ({description})", fault.kind));
            }
        }
        summary
    }

    pub(crate) const fn calls(&self) -> usize {
        self.succeeded + self.refused + self.failed + self.unknown
    }

    pub(crate) fn sentences(&self) -> Vec<String> {
        let Self {
            succeeded,
            refused,
            failed,
            unknown,
            ..
        } = self;
        let mut sentences = vec![format!(
            "Calls: {succeeded} ok, {refused} rejected (such as a held lock), {failed} failed, \
             {unknown} with an unknown outcome."
        )];

        if let Some(outage) = &self.outage {
            let during = match &self.causes[..] {
                [] => "no fault".to_owned(),
                causes => causes.join(" and "),
            };
            sentences.push(format!(
                "Longest time without a successful write: {:.2} s, from {:.2} s, during {during}.",
                seconds(outage.end - outage.start),
                seconds(outage.start),
            ));
        }
        sentences
    }
}

pub(super) fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

/// Returns the longest period in which no call to any of `functions` succeeded.
///
/// The search starts with the first such call. It ends with the last such call, or when the clients
/// were told to stop if that is earlier.
fn longest_outage(history: &History, functions: &[&str]) -> Option<Range<u64>> {
    let calls = history
        .calls()
        .iter()
        .filter(|call| functions.contains(&call.f.as_str()));
    let first = calls.clone().map(|call| call.start).min()?;
    let last = calls.clone().map(|call| call.completed_at).max()?;

    let stop = history.observed(STOP).next();
    let end = last.min(stop.map_or(history.end(), |event| event.t));

    let mut times = vec![first, end];
    times.extend(calls.filter(|call| call.is_ok()).map(|call| call.stop));
    times.retain(|time| *time <= end);
    times.sort_unstable();

    times
        .windows(2)
        .map(|pair| pair[0]..pair[1])
        .max_by_key(|gap| gap.end - gap.start)
}
