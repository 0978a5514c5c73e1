//! The rules that a history must satisfy.
//!
//! They rely on the service's own log, which the tool reads after the run:
//!
//! - `legal`: each event of the log is possible after the ones before it.
//! - `answers`: each response matches the log.
//! - `holds`: no lease and no session ends before its time, or long after it.
//! - `told`: event streams are complete, and clients learn in time what others have seen.
//!
//! Together, this also proves what clients expect, for example that no two of them hold a lock at
//! the same time. Some workloads have further rules.
//!
//! A rule must find violations. The hand-written histories in `tests.rs` and the planted bugs test
//! that. It must also not raise false alarms. So it only relies on times that the calling process
//! measured itself, and draws no conclusion from a missing response.

pub(crate) mod answers;
mod holds;
mod legal;
pub(crate) mod lifetimes;
#[cfg(test)]
pub(crate) mod tests;
mod told;
mod waits;
mod watched;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::history::{Call, Event, History, Row};
use crate::workload::Workload;

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// There was nothing to check.
    Unchecked,
    /// No violation was found.
    Valid,
    /// The check could not decide, for example because there was not enough data.
    Unknown,
    /// The rule is violated.
    Invalid,
}

/// A rule for histories.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// Its name.
    pub name: &'static str,
    /// What must be true, in one sentence each.
    pub promises: &'static [&'static str],
    /// Checks a history.
    pub check: fn(&History, &mut Findings),
}

/// A broken promise.
#[derive(Clone, Debug)]
pub struct Violation {
    /// One of the promises of its rule.
    pub promise: &'static str,
    /// What has happened instead.
    pub what: String,
    /// The events that show it.
    pub events: Vec<Event>,
}

/// What a check has found.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// The number of cases that were checked.
    pub checked: u64,
    /// The violations.
    pub violations: Vec<Violation>,
    /// The reason, if the result is unknown.
    pub unsure: Option<String>,
}

impl Findings {
    /// Reports a violation, with the events of these calls.
    pub fn report_calls<'a>(
        &mut self,
        promise: &'static str,
        what: String,
        calls: impl IntoIterator<Item = &'a Call>,
    ) {
        self.report_events(
            promise,
            what,
            calls.into_iter().flat_map(|call| &call.events),
        );
    }

    /// Reports a violation, with these events from the service's own log.
    pub fn report_rows<'a>(
        &mut self,
        promise: &'static str,
        what: String,
        rows: impl IntoIterator<Item = &'a Row<'a>>,
    ) {
        self.report_events(promise, what, rows.into_iter().map(|row| row.event));
    }

    /// Reports a violation, with these events.
    pub fn report_events<'a>(
        &mut self,
        promise: &'static str,
        what: String,
        events: impl IntoIterator<Item = &'a Event>,
    ) {
        let events = events.into_iter().cloned().collect();
        self.violations.push(Violation {
            promise,
            what,
            events,
        });
    }
}

/// The result for one rule.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Property {
    /// The name of the rule.
    pub name: String,
    /// The promise that the first violation has broken. Without one, all promises of the rule.
    pub promise: String,
    /// The result.
    pub verdict: Verdict,
    /// The number of cases that were checked.
    pub checked: u64,
    /// A description of the first violation, or the reason for an unknown result.
    pub found: String,
    /// The events of the first violation.
    #[serde(default)]
    pub counterexample: Vec<Event>,
}

impl Property {
    /// A result that a run has recorded. One that cannot be read may be a violation.
    fn recorded(event: &Event) -> Self {
        let value = event.value.clone().unwrap_or_default();
        Self::deserialize(&value).unwrap_or_else(|error| Self {
            name: value["name"].as_str().unwrap_or(CHECKED).to_owned(),
            promise: String::new(),
            verdict: Verdict::Unknown,
            checked: 0,
            found: format!("the recorded result cannot be read: {error}"),
            counterexample: Vec::new(),
        })
    }

    pub(crate) fn of(name: &str, promises: &[&str], findings: Findings) -> Self {
        let mut property = Self {
            name: name.to_owned(),
            promise: promises.join("; "),
            verdict: Verdict::Valid,
            checked: findings.checked,
            found: String::new(),
            counterexample: Vec::new(),
        };

        let count = findings.violations.len();
        if let Some(first) = findings.violations.into_iter().next() {
            property.verdict = Verdict::Invalid;
            property.promise = first.promise.to_owned();
            property.found = format!("{} ({count} in total)", first.what);
            property.counterexample = first.events;
        } else if let Some(why) = findings.unsure {
            property.verdict = Verdict::Unknown;
            property.found = why;
        } else if findings.checked == 0 {
            property.verdict = Verdict::Unchecked;
        }
        property
    }

    /// The event that records a result which needs the running cluster.
    pub(crate) fn event(&self, t: u64) -> Event {
        Event::observed(t, CHECKED, serde_json::json!(self))
    }
}

/// The function name of [`Property::event`].
const CHECKED: &str = "checked";

/// The rules for all workloads.
const RULES: [Rule; 4] = [legal::RULE, answers::RULE, holds::RULE, told::RULE];

/// Checks all rules that apply to this history, and adds the results that its run has recorded.
#[must_use]
pub fn check(history: &History) -> Vec<Property> {
    let judge = |rule: &Rule, history: &History| {
        let mut findings = Findings::default();
        (rule.check)(history, &mut findings);
        Property::of(rule.name, rule.promises, findings)
    };
    let mut properties: Vec<Property> = RULES.iter().map(|rule| judge(rule, history)).collect();
    for workload in Workload::value_variants() {
        let name = workload.to_string();
        if !workload.rules().is_empty() && history.events().iter().any(|it| it.workload == name) {
            let part = history.of(&name);
            properties.extend(workload.rules().iter().map(|rule| judge(rule, &part)));
        }
    }

    properties.extend(history.observed(CHECKED).map(Property::recorded));
    properties
}

/// The responses that showed a newer revision than all before them.
pub(crate) struct Seen<'a>(Vec<&'a Call>);

impl<'a> Seen<'a> {
    fn by(calls: &'a [Call]) -> Self {
        let mut seen: Vec<&Call> = calls.iter().filter(|it| it.revision.is_some()).collect();
        seen.sort_by_key(|call| call.answered);
        let mut newest = None;
        seen.retain(|call| {
            let is_newer = call.revision > newest;
            newest = newest.max(call.revision);
            is_newer
        });
        Self(seen)
    }

    /// The first response that proves that the cluster had reached this revision.
    fn first(&self, revision: u64) -> Option<&'a Call> {
        let is_older = |call: &&Call| call.revision < Some(revision);
        self.0.get(self.0.partition_point(is_older)).copied()
    }
}
