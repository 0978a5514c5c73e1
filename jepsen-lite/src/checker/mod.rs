//! The rules that a history must satisfy.
//!
//! The rules rely on the service log, the cluster's own record of events, which jepsen-lite reads
//! after the run:
//!
//! - `mutual_exclusion`: each event in the log is legal, given the events before it.
//! - `linearizability`: each response is consistent with the log.
//! - `lease_duration`: no lease or session expires early, or much too late.
//! - `event_delivery`: event streams are complete, and clients promptly learn about revisions that
//!   other clients have seen.
//! - `takeover`: a break, a revocation or a reclaim affects only the lease that it names.
//!
//! Together, these rules imply the guarantees that clients rely on, for example that two clients
//! never hold an exclusive lock at the same time. Some workloads have additional rules.
//!
//! A rule must detect real violations, which is tested with the handwritten histories in `tests.rs`
//! and with planted bugs (mutation testing). A rule must also avoid false positives, so it relies
//! only on times that the calling process measured itself, and draws no conclusions from a missing
//! response.

mod event_delivery;
mod event_streams;
mod lease_duration;
pub(crate) mod lifetimes;
pub(crate) mod linearizability;
mod mutual_exclusion;
pub(crate) mod rule;
mod takeover;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod unique_fences;
mod waits;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::history::{Call, Event, History};
use crate::nemesis::{Fault, Nemesis};
use crate::workload::Workload;
pub use rule::{Findings, Rule, Violation};

/// The result of checking a rule, ordered by increasing severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// There was nothing to check.
    Unchecked,
    /// No violation was found.
    Valid,
    /// The check was inconclusive, for example because there was not enough data.
    Unknown,
    /// The rule is violated.
    Invalid,
}

/// The result for one rule.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Property {
    /// The name of the rule.
    pub name: String,
    /// The guarantee that the first violation broke, or all of the rule's guarantees if there was
    /// no violation.
    pub promise: String,
    /// The result.
    pub verdict: Verdict,
    /// The number of cases that were checked.
    pub checked: u64,
    /// A description of the first violation, or the reason for an unknown result.
    #[serde(rename = "found")]
    pub details: String,
    /// The events of the first violation.
    #[serde(default)]
    pub counterexample: Vec<Event>,
}

impl Property {
    /// Parses a result that was recorded during the run. An unreadable result might have been a
    /// violation, so it is reported as inconclusive instead of being skipped.
    fn recorded(event: &Event) -> Self {
        let value = event.value.clone().unwrap_or_default();
        Self::deserialize(&value).unwrap_or_else(|error| Self {
            name: value["name"].as_str().unwrap_or(RECORDED_RESULT).to_owned(),
            promise: String::new(),
            verdict: Verdict::Unknown,
            checked: 0,
            details: format!("the recorded result cannot be read: {error}"),
            counterexample: Vec::new(),
        })
    }

    /// Summarizes a rule's findings. Only the first violation is described in the result.
    pub(crate) fn from_findings(name: &str, promises: &[&str], findings: Findings) -> Self {
        let mut property = Self {
            name: name.to_owned(),
            promise: promises.join("; "),
            verdict: Verdict::Valid,
            checked: findings.checked,
            details: String::new(),
            counterexample: Vec::new(),
        };

        let count = findings.violations.len();
        if let Some(first) = findings.violations.into_iter().next() {
            property.verdict = Verdict::Invalid;
            property.promise = first.promise.to_owned();
            property.details = format!("{} ({count} in total)", first.message);
            property.counterexample = first.events;
        } else if let Some(reason) = findings.inconclusive {
            property.verdict = Verdict::Unknown;
            property.details = reason;
        } else if findings.checked == 0 {
            property.verdict = Verdict::Unchecked;
        }
        property
    }

    /// Converts the result to a history event. Used for rules that need the running cluster and
    /// therefore cannot be checked again from the history.
    pub(crate) fn event(&self, t: u64) -> Event {
        Event::observed(t, RECORDED_RESULT, serde_json::json!(self))
    }
}

/// The function name of the events that [`Property::event`] creates.
const RECORDED_RESULT: &str = "checked";

/// The rules for all workloads.
const RULES: [Rule; 5] = [
    mutual_exclusion::RULE,
    linearizability::RULE,
    lease_duration::RULE,
    event_delivery::RULE,
    takeover::RULE,
];

/// Checks all rules that apply to the history. The returned list also includes the results that
/// were recorded during the run.
#[must_use]
pub fn check(history: &History) -> Vec<Property> {
    let check_rule = |rule: &Rule, history: &History| {
        let mut findings = Findings::default();
        (rule.check)(history, &mut findings);
        Property::from_findings(rule.name, rule.promises, findings)
    };
    let recorded = history.observed(RECORDED_RESULT).map(Property::recorded);
    let mut faults = history.observed("fault").filter_map(Fault::from_event);
    if faults.any(|fault| fault.kind == Nemesis::Rollback.to_string()) {
        let unique = check_rule(&unique_fences::RULE, history);
        return std::iter::once(unique).chain(recorded).collect();
    }

    let mut properties: Vec<Property> =
        RULES.iter().map(|rule| check_rule(rule, history)).collect();
    for workload in Workload::value_variants() {
        let name = workload.to_string();
        if !workload.rules().is_empty()
            && history.events().iter().any(|event| event.workload == name)
        {
            let workload_history = history.for_workload(&name);
            properties.extend(
                workload
                    .rules()
                    .iter()
                    .map(|rule| check_rule(rule, &workload_history)),
            );
        }
    }

    properties.extend(recorded);
    properties
}

/// The calls whose response had a higher revision than every earlier response, in order of
/// completion.
pub(crate) struct ObservedRevisions<'a>(Vec<&'a Call>);

impl<'a> ObservedRevisions<'a> {
    fn new(calls: &'a [Call]) -> Self {
        let mut responses: Vec<&Call> = calls
            .iter()
            .filter(|call| call.revision.is_some())
            .collect();
        responses.sort_by_key(|call| call.completed_at);
        let mut latest = None;
        responses.retain(|call| {
            let is_newer = call.revision > latest;
            latest = latest.max(call.revision);
            is_newer
        });
        Self(responses)
    }

    /// Returns the first call whose response proves that the cluster had reached `revision`.
    fn first_response(&self, revision: u64) -> Option<&'a Call> {
        let is_older = |call: &&Call| call.revision < Some(revision);
        self.0.get(self.0.partition_point(is_older)).copied()
    }
}
