//! The commands of `docs/operations`, run as they are printed, and the alert rules.

use std::path::Path;

use jepsen_lite::isolated_command;

use crate::support::{metrics, three_nodes};

/// The procedures share one cluster, so each starts from the state that the previous one left.
const RUNBOOK: &str = concat!(
    include_str!("../../../docs/operations/deployment.md"),
    include_str!("../../../docs/operations/monitoring.md"),
    include_str!("../../../docs/security/rotation.md"),
    include_str!("../../../docs/operations/upgrades.md"),
    include_str!("../../../docs/operations/backup.md"),
    include_str!("../../../docs/operations/membership.md"),
    include_str!("../../../docs/operations/disaster-recovery.md"),
    include_str!("../../../docs/operations/troubleshooting.md"),
);
/// Replaces `ssh` and similar commands, so that the runbook works without other machines.
const MACHINES: &str = include_str!("runbook.sh");
const ALERTS: &str = include_str!("../../../cluster/chart/alerts.yaml");

#[test]
fn commands_of_the_runbook_work() {
    let blocks = RUNBOOK.split("```").skip(1).step_by(2);
    let commands: Vec<&str> = blocks
        .filter_map(|block| block.strip_prefix("sh\n"))
        .collect();
    assert!(commands.len() > 10);
    // All addresses in 127.0.0.0/8 belong to this machine. Random ones do not conflict with other
    // tests.
    let [second, third] = rand::random::<[u8; 2]>();
    let script = format!("{MACHINES}\nset -x\n{}", commands.join("\n"));
    let script = script.replace("10.0.0.", &format!("127.{}.{third}.", second.max(1)));

    let directory = tempfile::tempdir().unwrap();
    let binary = Path::new(env!("CARGO_BIN_EXE_lockring")).parent().unwrap();
    let path = format!("{}:{}", binary.display(), std::env::var("PATH").unwrap());
    let ran = isolated_command("bash")
        .args(["-c", &script])
        .current_dir(&directory)
        .env("PATH", path)
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&ran.stdout);
    let errors = String::from_utf8_lossy(&ran.stderr);
    let logs = (1..=4).map(|machine| {
        let log = directory.path().join(format!("{machine}/log"));
        std::fs::read_to_string(log).unwrap_or_default()
    });
    let logs: Vec<String> = logs.collect();
    assert!(
        ran.status.success(),
        "{output}\n{errors}\n{}",
        logs.join("\n---\n")
    );
    assert!(output.contains("lockring_is_leader"), "{output}");
    assert!(output.contains("restored revision"), "{output}");
}

#[tokio::test]
async fn alerts_use_metrics_that_exist() {
    let checked = isolated_command("promtool")
        .args(["check", "rules", "cluster/chart/alerts.yaml"])
        .output()
        .unwrap();
    assert!(checked.status.success(), "{checked:?}");
    let cluster = three_nodes().await;
    let metrics = metrics(cluster.api(1).url()).await;
    let names = ALERTS.split(|c: char| !c.is_ascii_lowercase() && c != '_');
    let names: Vec<&str> = names.filter(|name| name.starts_with("lockring_")).collect();
    assert!(names.len() >= 4, "{names:?}");
    for name in names {
        // Only check the help text, because some metrics have no value without TLS.
        let family = name.trim_end_matches("_bucket");
        let help = format!("# HELP {family} ");
        assert!(metrics.contains(&help), "{name}: {metrics}");
    }
}
