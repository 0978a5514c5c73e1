//! `jepsen-lite host` finds the mistakes of the service in `mistakes.py`.

use crate::support::database::{CHECK_DATA, Database, INVARIANT};
use crate::support::program::exits_with;

/// A service with each of five mistakes, and without one, under the usual faults.
#[tokio::test]
async fn all_mistakes_of_a_service_are_found_if_they_lose_an_update() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    for mistake in [
        "none",
        "reads-first",
        "enters-late",
        "repeats",
        "other-lock",
        "releases-first",
    ] {
        let database = Database::start().await;
        if mistake != "releases-first" {
            database.protect().await;
        }

        // The mistake `repeats` only shows if a holder is paused between two certain steps. The
        // others can take many faults, and the run ends when they are found.
        let must_show = !matches!(mistake, "none" | "repeats");
        let time = if must_show { "5m" } else { "40s" };
        let mut tool = database.tool();
        tool.args(CHECK_DATA)
            .args(["--ttl", "2s", "--time", time, "--"])
            .arg(format!("{root}/target/tools/python/bin/python"))
            .args([
                "-B",
                &format!("{root}/jepsen-lite/tests/level3/mistakes.py"),
            ])
            .args([&database.url(), mistake])
            .env("PYTHONPATH", format!("{root}/client/python/src"));
        let output = tool.output().unwrap();

        let lost = database
            .connect()
            .await
            .query(INVARIANT, &[])
            .await
            .unwrap();
        if mistake != "repeats" {
            assert_eq!(!lost.is_empty(), must_show, "{mistake}: {output:?}");
        }
        if lost.is_empty() {
            exits_with(&output, 0, "no violation found")
        } else {
            exits_with(&output, 1, r#"the invariant returned [{"id": 7"#)
        }
    }
}
