//! Checks that no fencing token is issued twice, by the responses that the clients have received.
//!
//! This rule does not use the service log, so it also applies if the cluster has lost writes.

use std::collections::HashMap;

use super::rule::{Findings, Rule};
use crate::history::{Call, History};

const UNIQUE: &str = "no fencing token is issued twice, even if acknowledged writes were lost";

pub(super) const RULE: Rule = Rule {
    name: "unique-fences",
    promises: &[UNIQUE],
    check,
};

fn check(history: &History, findings: &mut Findings) {
    let mut first_grants: HashMap<u64, &Call> = HashMap::new();
    let grants = history
        .calls()
        .iter()
        .filter(|call| call.f == "acquire" && call.is_ok());
    for call in grants {
        let Some(fence) = call.fence else { continue };
        findings.checked += 1;
        // A retry, or a session that acquires its lock again, receives the same lease.
        let first = *first_grants.entry(fence).or_insert(call);
        if (first.key(), first.session()) != (call.key(), call.session()) {
            let message = format!("two leases have the fencing token {fence}");
            findings.report_calls(UNIQUE, message, [first, call]);
        }
    }
}
