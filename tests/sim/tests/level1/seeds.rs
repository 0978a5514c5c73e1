//! Runs a few fixed seeds, and checks that runs are deterministic. `tests/run --all` searches with
//! new seeds.

use jepsen_lite::short_or_thorough;
use lockring_sim::operations::operate;
use lockring_sim::panics::on_simulation_thread;
use lockring_sim::run::{Verdict, run};

/// Seeds with which `run` has found a bug.
const REGRESSIONS: [u64; 3] = [
    // A pause during a sync made an election count again that was over.
    1_798_502_768,
    // The check took a majority for healthy while planned disk faults stopped both of its nodes.
    1_798_748_118,
    // The leader queued hundreds of leadership transfers, which continued after the fault.
    1_798_974_135,
];

fn run_without_violations(seed: u64) -> Verdict {
    let verdict = run(seed);
    assert!(
        verdict.is_valid(),
        "seed {seed}, with these faults: {}: {:#?}\n{}",
        verdict.faults(),
        verdict.violations,
        verdict.reproduce(None)
    );
    verdict
}

/// If this fails, failures cannot be reproduced: some part of the cluster uses its own random
/// numbers, a real clock or another thread.
#[test]
fn runs_of_the_same_seed_are_identical() {
    on_simulation_thread(|| {
        let mut traces = Vec::new();
        for seed in short_or_thorough(vec![0], vec![1, 5]) {
            let one = run_without_violations(seed);
            let other = run(seed);
            assert_eq!(one.trace, other.trace, "two runs of seed {seed} differ");
            assert_eq!(one.answered, other.answered);
            assert!(one.answered > 50, "seed {seed} has too few answered calls");

            assert!(!traces.contains(&one.trace), "seed {seed} has no effect");
            traces.push(one.trace);
        }
    });
}

#[test]
fn fixed_seeds_have_no_violations() {
    on_simulation_thread(|| {
        let seeds = [0, 2, 3, 4, 6].into_iter().chain(REGRESSIONS);
        for seed in seeds.take(short_or_thorough(1, usize::MAX)) {
            run_without_violations(seed);
        }
    });
}

#[test]
fn fences_rise_whatever_operators_do() {
    on_simulation_thread(|| {
        for seed in 0..short_or_thorough(1, 4) {
            let operated = operate(seed);
            assert!(operated.violations.is_empty(), "seed {seed}: {operated:#?}");
        }
    });
}
