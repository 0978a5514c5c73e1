//! The commands and programs of the guides, run as they are printed.

use std::iter;
use std::process::Stdio;

use serde_json::json;

use crate::support::{one_node, snippets, three_nodes};

const RECIPES: &str = concat!(
    include_str!("../../../docs/guides/cron-jobs.md"),
    include_str!("../../../docs/guides/deployments.md"),
    include_str!("../../../docs/guides/semaphores.md"),
    include_str!("../../../docs/concepts/checkpoints.md"),
    include_str!("../../../docs/guides/leader-election.md"),
    include_str!("../../../docs/guides/fencing-manually.md"),
    include_str!("../../../docs/guides/sharding.md"),
    include_str!("../../../docs/operations/releasing-locks.md"),
);
const RINGS: &str = include_str!("../../../docs/internals/ring-member-specification.md");

#[tokio::test]
async fn recipes_work() {
    let cluster = three_nodes().await;
    let endpoints = cluster.endpoints();
    let directory = tempfile::tempdir().unwrap();
    let output = snippets::run(snippets::blocks(RECIPES), directory.path(), &endpoints);
    for expected in [
        "creating the report",
        "migrating with fence",
        "released deploy/staging",
        "importing page 2",
        "http://10.0.0.7:8025",
        "rows written: 1",
        "worker-1 serves customer-3",
        "maintenance",
    ] {
        assert!(output.contains(expected), "no {expected:?} in {output}");
    }
    assert!(!output.contains("never printed"), "{output}");
}

/// Regression test: when only the failed jobs of a pipeline ran again, they deployed without the
/// lock.
#[tokio::test]
async fn pipeline_can_run_again_but_never_deploys_without_the_lock() {
    let cluster = three_nodes().await;
    let page = include_str!("../../../docs/guides/deployments.md");
    let jobs: Vec<_> = snippets::blocks(page).skip(1).map(|(_, job)| job).collect();
    let [first, check, last] = jobs[..] else {
        panic!("{jobs:?}")
    };
    let fails = |job: &str| format!("if (\n{job}); then exit 1; fi\n");
    let script = [
        // The whole pipeline runs again, and the first attempt's jobs run late.
        &format!("{first}old=$FENCE\n{first}new=$FENCE FENCE=$old\n"),
        &fails(check),
        &fails(last),
        &format!("FENCE=$new\n{check}"),
        // The check must also fail if `lockring` fails, even in a shell without `pipefail`.
        &fails(&format!(
            "set +o pipefail; export LOCKRING_ENDPOINTS=' '\n{check}"
        )),
        &format!(
            "lockring revoke deploy/staging --reason test\n{}{last}",
            fails(check)
        ),
        // Only the middle job runs again.
        &fails(check),
    ];
    let directory = tempfile::tempdir().unwrap();
    let blocks = script.map(|job| ("sh", job.as_str())).into_iter();
    snippets::run(blocks, directory.path(), &cluster.endpoints());
}

const FIRST_BOOT: &str = "echo 1 > boot_id";

/// The guide, with its files in the current directory.
fn reclaiming_page() -> String {
    let page = include_str!("../../../docs/guides/reclaiming.md");
    page.replace("/proc/sys/kernel/random/", "")
        .replace("/run/lock/", "")
}

#[tokio::test]
async fn host_reboots_and_editor_takes_over() {
    let cluster = three_nodes().await;
    let page = reclaiming_page().replace("http://127.0.0.1:7420", cluster.api(1).url());
    let mut blocks: Vec<_> = snippets::blocks(&page).collect();
    // The script of the previous boot runs late, while the reboot is pending.
    let reboot = "lockring locks show reboot/web --json | jq -e '.holders[0]'; echo 2 > boot_id";
    blocks.splice(1..1, [blocks[1], ("sh", reboot)]);
    // The host also boots once without the lock.
    let before = [("sh", STAND_INS), ("sh", FIRST_BOOT), blocks[1]];
    let after = [("sh", "lockring locks")];
    let directory = tempfile::tempdir().unwrap();
    let blocks = before.into_iter().chain(blocks).chain(after);
    let output = snippets::run(blocks, directory.path(), &cluster.endpoints());
    assert!(output.contains("systemctl reboot"), "{output}");

    let (_, locks) = output.rsplit_once("WAITING\n").unwrap();
    assert!(
        locks.starts_with("document-7") && locks.contains(" ben "),
        "{output}"
    );
    assert_eq!(locks.lines().count(), 1, "{output}");
}

/// Runs the script that a host runs after a boot, between two other scripts.
async fn boot_between(before: &str, after: &str) {
    let cluster = one_node().await;
    let page = reclaiming_page();
    let after_boot = snippets::blocks(&page).nth(1).unwrap();
    let blocks = [
        ("sh", FIRST_BOOT),
        ("sh", before),
        after_boot,
        ("sh", after),
    ];
    let directory = tempfile::tempdir().unwrap();
    snippets::run(blocks.into_iter(), directory.path(), &cluster.endpoints());
}

#[tokio::test]
async fn host_that_was_waiting_does_not_block_reboots() {
    let still_waiting = r#"lockring acquire reboot/web --owner other --reclaim --no-expiry
lockring acquire reboot/web --owner "$(hostname)" --reclaim --no-expiry --wait 1m &
until lockring locks show reboot/web --json | jq -e '.queue[0]'; do sleep 0.1; done"#;
    let next_host = "lockring break reboot/web --reason done
lockring exec reboot/web --wait 0 -- true";
    boot_between(still_waiting, next_host).await;
}

#[tokio::test]
async fn late_requests_do_not_free_the_lock_during_the_next_reboot() {
    let record_requests = r#"lockring() { echo "${*@Q}" >> sent; command lockring "$@"; }"#;
    let send_them_again = r#"unset -f lockring
lockring acquire reboot/web --owner "$(hostname)" --reclaim --no-expiry
while read -r arguments; do eval "lockring $arguments" || true; done < sent
lockring locks show reboot/web --json | jq -e '.holders[0]'"#;
    boot_between(record_requests, send_them_again).await;
}

#[tokio::test]
async fn pool_recipes_are_safe_despite_pauses_and_clock_skew() {
    let cluster = three_nodes().await;
    let page = include_str!("../../../docs/guides/semaphores.md");
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("pools.md"), page).unwrap();
    let blocks = snippets::blocks(page).chain([("python", include_str!("pools.py"))]);
    snippets::run(blocks, directory.path(), &cluster.endpoints());
}

#[tokio::test]
async fn short_recipes_keep_their_promises() {
    let cluster = three_nodes().await;
    let page = include_str!("../../../docs/guides/recipes.md");
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("recipes.md"), page).unwrap();
    let blocks = iter::once(("python", include_str!("short_recipes.py")));
    snippets::run(blocks, directory.path(), &cluster.endpoints());
}

/// Programs that print their names and arguments, in place of the tools.
const STAND_INS: &str = r#"mkdir tools
for tool in liquibase celery systemctl; do
    printf '#!/bin/sh\necho "%s $*"\n' $tool > tools/$tool
done
chmod +x tools/*
export PATH="$PWD/tools:$PATH"
"#;

#[tokio::test]
async fn recipes_for_tools_start_them() {
    let cluster = three_nodes().await;
    for (page, expected) in [
        (
            include_str!("../../../docs/guides/integrations/liquibase.md"),
            "liquibase release-locks\nliquibase update\n",
        ),
        (
            include_str!("../../../docs/guides/integrations/celery.md"),
            "celery --app proj beat\n",
        ),
    ] {
        let blocks = iter::once(("sh", STAND_INS)).chain(snippets::blocks(page));
        let directory = tempfile::tempdir().unwrap();
        let output = snippets::run(blocks, directory.path(), &cluster.endpoints());
        assert!(output.ends_with(expected), "{output}");
    }
}

#[tokio::test]
async fn only_one_coding_agent_can_edit_a_file() {
    let cluster = three_nodes().await;
    let page = include_str!("../../../docs/guides/integrations/coding-agents.md");
    let (_, script) = snippets::blocks(page).next().unwrap();
    let script = script.replace("--wait 20s", "--wait 0s");
    let directory = tempfile::tempdir().unwrap();
    let edit = |agent: &str, file: &str| {
        let call = json!({"session_id": agent, "tool_input": {"file_path": file}});
        let mut command = snippets::command(&cluster.endpoints());
        let mut hook = command
            .args(["-c", &script])
            .env("XDG_RUNTIME_DIR", directory.path())
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let input = hook.stdin.take().unwrap();
        serde_json::to_writer(input, &call).unwrap();
        hook.wait().unwrap().code()
    };
    assert_eq!(edit("a", "/src/x.rs"), Some(0));
    assert_eq!(edit("b", "/src/x.rs"), Some(2));
    assert_eq!(edit("b", "/src/y.rs"), Some(0));
    assert_eq!(edit("a", "/src/x.rs"), Some(0));
}

#[tokio::test]
async fn ring_moves_to_a_second_member_as_documented() {
    let cluster = three_nodes().await;
    let page = RINGS.replace("http://127.0.0.1:7420", cluster.api(1).url());
    let directory = tempfile::tempdir().unwrap();
    let blocks = snippets::blocks(&page);
    snippets::run(blocks, directory.path(), &cluster.endpoints());
}

/// Regression test: a command that read from the terminal was stopped, and kept the lock.
#[tokio::test]
async fn command_can_ask_at_the_terminal() {
    let cluster = three_nodes().await;
    let directory = tempfile::tempdir().unwrap();
    let blocks = iter::once(("python", include_str!("terminal.py")));
    snippets::run(blocks, directory.path(), &cluster.endpoints());
}
