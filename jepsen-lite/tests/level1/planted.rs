//! Tests that a planted bug is found with real processes. `jepsen-lite plant` tests many of them,
//! and the simulation finds most in seconds.

use crate::support::program::{exits_with, lockring, run_until, tool};

#[test]
fn releases_without_a_fence_check_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let run = |slowness| {
        let mut run = tool();
        run.args(["run", "--workload", "lock", "--nemesis", "none"]);
        run.args(["--seed", "5", "--time", &format!("{}s", 5 * slowness)]);
        run.args(["--plant", "no-fence-check", "--binary"])
            .arg(lockring());
        run.arg("--out").arg(dir.path());
        run
    };
    // Only one of eight holders tries a wrong fence, so a short run may have none.
    let output = run_until(run, |_| false);
    exits_with(&output, 1, "BROKEN  linearizability");
}
