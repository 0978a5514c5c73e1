//! What a rule is, and how it reports violations.

use crate::history::{Call, Event, History, Row};

/// A property that a history must satisfy, and the function that checks it.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// The rule's name in reports.
    pub name: &'static str,
    /// The guarantees that the rule checks, each stated in one sentence.
    pub promises: &'static [&'static str],
    /// Checks a history and adds the results to the findings.
    pub check: fn(&History, &mut Findings),
}

/// A violation of one of a rule's guarantees.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The violated guarantee, which is one of [`Rule::promises`].
    pub promise: &'static str,
    /// A description of what happened instead.
    pub message: String,
    /// The events that form the counterexample.
    pub events: Vec<Event>,
}

/// The results that a rule collects while it checks a history.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// The number of cases that were checked.
    pub checked: u64,
    /// The violations.
    pub violations: Vec<Violation>,
    /// Why the check was inconclusive, if it was.
    pub inconclusive: Option<String>,
}

impl Findings {
    /// Reports a violation, with the events of `calls` as the counterexample.
    pub fn report_calls<'a>(
        &mut self,
        promise: &'static str,
        message: String,
        calls: impl IntoIterator<Item = &'a Call>,
    ) {
        self.report_events(
            promise,
            message,
            calls.into_iter().flat_map(|call| &call.events),
        );
    }

    /// Reports a violation, with `rows` from the service log as the counterexample.
    pub fn report_rows<'a>(
        &mut self,
        promise: &'static str,
        message: String,
        rows: impl IntoIterator<Item = &'a Row<'a>>,
    ) {
        self.report_events(promise, message, rows.into_iter().map(|row| row.event));
    }

    /// Reports a violation, with `events` as the counterexample.
    pub fn report_events<'a>(
        &mut self,
        promise: &'static str,
        message: String,
        events: impl IntoIterator<Item = &'a Event>,
    ) {
        let events = events.into_iter().cloned().collect();
        self.violations.push(Violation {
            promise,
            message,
            events,
        });
    }
}
