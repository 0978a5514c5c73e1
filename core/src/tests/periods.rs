//! Plays the once-per-period recipes of the documentation for a simulated day, with timers that are
//! out of step.

use std::format;
use std::string::String;
use std::vec::Vec;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{acquire_one_lease, entry, lock, session};
use crate::*;

const HOUR_MS: u64 = 3_600_000;

/// Starts an hourly job on three hosts, whose timers fire up to a minute early or late. `name`
/// returns the lock name for a scheduled hour. Returns the hours in which the job has run.
fn runs(name: fn(u64) -> String, once_per_ms: u64) -> Vec<u64> {
    let mut rng = StdRng::seed_from_u64(1);
    let mut machine = Machine::new();
    let mut runs = Vec::new();
    for hour in 1..=24 {
        let mut starts = [0; 3].map(|_| hour * HOUR_MS - 60_000 + rng.random_range(0..120_000));
        starts.sort_unstable();
        for at in starts {
            let session = session(machine.revision().into());
            let acquire = entry(at, [acquire_one_lease(session, &name(hour), 0)]);
            if let Outcome::Granted(grant) = &machine.apply(1, &acquire).replies[0].outcome {
                runs.push(hour);
                let complete = Release {
                    session,
                    lock: lock(&name(hour)),
                    fence: grant.fence,
                    once_per_ms,
                    checkpoint: None,
                };
                machine.apply(1, &entry(at, [Op::Release(complete)]));
            }
        }
    }
    runs
}

#[test]
fn job_runs_exactly_once_in_each_interval() {
    let every_hour = Vec::from_iter(1..=24);
    let fixed = |_| String::from("report");
    assert_eq!(
        runs(|hour| format!("report/{hour}"), 2 * HOUR_MS),
        every_hour
    );
    assert_eq!(runs(fixed, HOUR_MS / 6 * 5), every_hour);
    // The control: a period that equals the interval skips runs.
    assert_ne!(runs(fixed, HOUR_MS), every_hour);
}
