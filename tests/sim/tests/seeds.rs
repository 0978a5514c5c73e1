//! Runs a few seeds for each commit, and checks that runs are deterministic.

use std::process::Command;
use std::time::{Duration, Instant};

use lockring_sim::operations::operate;
use lockring_sim::panics::on_simulation_thread;
use lockring_sim::run::run;

/// How many seeds are run, if there is enough time.
const SEEDS: u64 = 12;
/// After this time, no further seed is started.
const TIMEOUT: Duration = Duration::from_secs(60);

/// If this fails, failures cannot be reproduced: some part of the cluster uses its own random
/// numbers, a real clock or another thread.
#[test]
fn runs_of_the_same_seed_are_identical() {
    on_simulation_thread(|| {
        for seed in [1, 5] {
            let (one, other) = (run(seed), run(seed));
            assert_eq!(one.trace, other.trace, "two runs of seed {seed} differ");
            assert_eq!(one.answered, other.answered);
            assert!(one.answered > 100, "seed {seed} has too few answered calls");
        }
        assert_ne!(run(2).trace, run(3).trace);
    });
}

/// The seeds derive from the commit. Each commit runs other seeds, and a failure can be reproduced
/// on its commit.
#[test]
fn seeds_of_this_commit_have_no_violations() {
    let first = commit() % 1_000_000;
    on_simulation_thread(move || {
        let began = Instant::now();
        for seed in first..first + SEEDS {
            let verdict = run(seed);
            assert!(
                verdict.is_valid(),
                "seed {seed}, with these faults: {}: {:#?}\n{}",
                verdict.faults(),
                verdict.violations,
                verdict.reproduce(None)
            );
            if began.elapsed() > TIMEOUT {
                break;
            }
        }
    });
}

#[test]
fn fences_rise_whatever_operators_do() {
    let first = commit() % 1_000_000;
    on_simulation_thread(move || {
        let began = Instant::now();
        for seed in first..first + SEEDS {
            let operated = operate(seed);
            assert!(operated.violations.is_empty(), "seed {seed}: {operated:#?}");
            if began.elapsed() > TIMEOUT {
                break;
            }
        }
    });
}

/// A number derived from the current commit, or 0 outside of a repository.
fn commit() -> u64 {
    let response = Command::new("git").args(["rev-parse", "HEAD"]).output();
    let response = response.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    let digits = response.unwrap_or_default();
    u64::from_str_radix(digits.get(..12).unwrap_or("0"), 16).unwrap_or(0)
}
