//! A planted bug of the cache is found with real processes.

use crate::support::program::{exits_with, lockring, run_until, tool};

#[test]
fn late_writes_in_the_cache_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let run = |slowness| {
        let mut run = tool();
        run.args(["run", "--workload", "cache", "--nemesis", "cache-link"]);
        run.args(["--time", &format!("{}s", 15 * slowness)]);
        run.args(["--plant", "late-cache-write", "--binary"]);
        run.arg(lockring()).arg("--out").arg(dir.path());
        run
    };
    exits_with(&run_until(run, |_| false), 1, "BROKEN  no-stale-reads");
}
