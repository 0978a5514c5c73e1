//! Runs each alerting rule with `promtool`. Prometheus scrapes and evaluates once per minute by
//! default, so the series have one sample per minute.

use jepsen_lite::isolated_command;
use serde_json::{Value, json};

const RULES: &str = include_str!("../../cluster/chart/alerts.yaml");

/// Series of one node, and their values in the notation of `promtool`.
type Series = &'static [(&'static str, &'static str)];

/// For each case, the only alert that fires after 30 minutes, or "" for none. None fires after 9.
const CASES: &[(&str, Series)] = &[
    ("NodeDown", &[("up", "1x9 0x30")]),
    // All targets have vanished.
    ("NodeMissing", &[("up", "1x9 stale")]),
    // One pod stays Pending.
    ("NodeMissing", &[("lockring_members", "1x9 2x30")]),
    ("NodeMissing", &[(r#"up{instance="b"}"#, "1x9 stale")]),
    // A node was removed.
    (
        "",
        &[
            (r#"up{instance="b"}"#, "1x9 stale"),
            ("lockring_members", "2x9 1x30"),
        ],
    ),
    ("NodeNotReady", &[("lockring_ready", "1x9 0x30")]),
    ("NoLeader", &[("lockring_is_leader", "1x9 0x30")]),
    (
        "StatesDiffer",
        &[("lockring_diverged_replicas", "0x9 1x30")],
    ),
    (
        "InvariantViolated",
        &[("lockring_invariant_violations_total", "0x9 1x30")],
    ),
    (
        "DiskAlmostFull",
        &[("lockring_disk_free_bytes", "2000000000x9 900000000x30")],
    ),
    (
        "DiskHangs",
        &[("lockring_disk_stalled_seconds", "0x9 5x30")],
    ),
    (
        "ClockWrong",
        &[("lockring_clock_offset_seconds", "1.5x9 -3600x30")],
    ),
    (
        "DiskSlow",
        &[
            (
                r#"lockring_wal_fsync_duration_seconds_bucket{le="0.1"}"#,
                "0+9x9 81x30",
            ),
            (
                r#"lockring_wal_fsync_duration_seconds_bucket{le="1"}"#,
                "0+9x40",
            ),
            (
                r#"lockring_wal_fsync_duration_seconds_bucket{le="+Inf"}"#,
                "0+9x40",
            ),
        ],
    ),
    ("HistoryStopped", &[("lockring_history_up", "1x9 0x30")]),
    // All elections are between two scrapes.
    ("ManyElections", &[("lockring_term", "1x25 9x9")]),
    // A node was replaced, and has caught up.
    ("", &[("lockring_term", "50x25 0 50x9")]),
    (
        "StateAlmostFull",
        &[
            ("lockring_stored_bytes", "70x9 90x30"),
            ("lockring_stored_limit_bytes", "100x40"),
        ],
    ),
    (
        "TokenStateAlmostFull",
        &[
            ("lockring_token_stored_bytes", "70x9 90x30"),
            ("lockring_token_stored_limit_bytes", "100x40"),
        ],
    ),
    (
        "TokenAtLimit",
        &[
            // A single refusal raises no alert.
            ("lockring_token_refusals_total", "0 0 1x20 2+1x20"),
            ("lockring_token_closed_connections_total", "0x40"),
        ],
    ),
    (
        "RedisScriptRefused",
        &[("lockring_redis_refused_scripts_total", "0x27 1x9")],
    ),
    (
        "RingMemberStalled",
        &[
            ("lockring_stalled_members", "0x27 1 0x9"),
            ("lockring_is_leader", "1x40"),
        ],
    ),
    (
        "CertificateExpires",
        &[("lockring_certificate_remaining_seconds", "1210500-60x40")],
    ),
];

fn input(name: &str, values: &str) -> Value {
    let series = match name.split_once('{') {
        Some((name, labels)) => format!(r#"{name}{{job="lockring",{labels}"#),
        None => format!(r#"{name}{{job="lockring"}}"#),
    };
    json!({ "series": series, "values": values })
}

fn test_of(alert: &str, series: Series) -> Value {
    let mut inputs: Vec<_> = series
        .iter()
        .map(|(name, values)| input(name, values))
        .collect();
    if series.iter().all(|(name, _)| *name != "up") {
        inputs.push(input("up", "1x40"));
    }
    let firing = r#"group by (alertname) (ALERTS{alertstate="firing"})"#;
    let sample = json!({ "labels": format!(r#"{{alertname="Lockring{alert}"}}"#), "value": 1 });
    let expected = if alert.is_empty() {
        vec![]
    } else {
        vec![sample]
    };
    json!({
        "name": format!("{alert} {series:?}"),
        "interval": "1m",
        "input_series": inputs,
        "promql_expr_test": [
            { "expr": firing, "eval_time": "9m", "exp_samples": [] },
            { "expr": firing, "eval_time": "30m", "exp_samples": expected },
        ],
    })
}

#[test]
fn every_alert_fires_when_it_should() {
    for rule in RULES.split("- alert: Lockring").skip(1) {
        let name = rule.lines().next().unwrap();
        assert!(CASES.iter().any(|(alert, _)| *alert == name), "{name}");
    }
    // Before version 3, Prometheus includes a sample at the very start of a range. A real scrape
    // never has that time, so a range of one minute contains too few samples for a rate.
    assert!(!RULES.contains("[1m]"));

    let tests: Vec<_> = CASES
        .iter()
        .map(|(alert, series)| test_of(alert, series))
        .collect();
    let tests = json!({ "rule_files": ["alerts.yaml"], "tests": tests });
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("alerts.yaml"), RULES).unwrap();
    std::fs::write(directory.path().join("test.yaml"), tests.to_string()).unwrap();
    let tested = isolated_command("promtool")
        .args(["test", "rules", "test.yaml"])
        .current_dir(&directory)
        .output()
        .unwrap();
    assert!(tested.status.success(), "{tested:?}");
}
