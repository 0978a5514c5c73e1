//! Checks that the simulation finds planted bugs within a few seeds.
//!
//! A planted bug affects a whole process, so each test starts its own. `seeds.rs` checks that there
//! are no violations without a planted bug.

use jepsen_lite::isolated_command;

/// How many seeds are tried. Each test starts with a seed that has found its bug before, so most
/// tests need only one or two.
const SEEDS: u32 = 30;

/// Runs seeds, beginning with `first`, until one has violations. Returns the output.
fn found(plant: &str, first: u32) -> String {
    let seeds = format!("{first}..{}", first + SEEDS);
    let ran = isolated_command(env!("CARGO_BIN_EXE_lockring-sim"))
        .args(["sim", "--first", "--seeds", &seeds])
        .env("LOCKRING_PLANT", plant)
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&ran.stdout).into_owned();
    assert_eq!(
        ran.status.code(),
        Some(1),
        "{plant} was not found: {output}"
    );
    let again = format!("REPRODUCE LOCKRING_PLANT={plant} cargo run -p lockring-sim");
    assert!(output.contains(&again), "{output}");
    output
}

/// Checks that a planted bug is found, and violates one of these rules.
fn finds(plant: &str, first: u32, rules: &[&str]) {
    let output = found(plant, first);
    let named = rules.iter().any(|rule| output.contains(rule));
    assert!(named, "{plant} violates none of {rules:?}: {output}");
}

#[test]
fn finds_a_release_that_ignores_the_fence() {
    finds("no-fence-check", 0, &["linearizability"]);
}

#[test]
fn finds_a_release_that_ignores_the_owner() {
    let rules = ["linearizability", "mutual-exclusion"];
    finds("no-owner-check", 0, &rules);
}

#[test]
fn finds_a_break_that_ignores_the_fence() {
    finds("operator-ignores-fence", 0, &["takeover"]);
}

#[test]
fn finds_a_reclaim_that_ignores_the_owner() {
    finds("reclaim-ignores-owner", 0, &["takeover"]);
}

#[test]
fn finds_fences_from_the_wall_clock() {
    let rules = [
        "mutual-exclusion",
        "the audit passes",
        "fencing tokens never repeat",
    ];
    finds("wall-clock-fence", 0, &rules);
}

#[test]
fn finds_an_index_that_is_in_use() {
    finds("index-from-holder-count", 1, &["mutual-exclusion"]);
}

#[test]
fn finds_a_checkpoint_that_ignores_the_fence() {
    finds("unfenced-checkpoint", 1, &["no-lost-increments"]);
}

#[test]
fn finds_a_granted_request_that_stays_in_another_queue() {
    finds("stays-in-other-queue", 1, &["one-of-list"]);
}

#[test]
fn reported_invariant_violation_fails_the_run() {
    let output = found("admits-everyone", 0);
    assert!(output.contains("invariants hold"), "{output}");
    assert!(!output.contains("mutual-exclusion"), "{output}");
}

#[test]
fn finds_snapshots_without_the_deduplication_table() {
    let rules = ["linearizability", "replicas agree"];
    finds("replays-not-in-snapshot", 7, &rules);
}

#[test]
fn finds_a_clock_anchor_kept_from_an_earlier_term() {
    let rules = [
        "lease-duration",
        "mutual-exclusion",
        "nothing ends too late",
    ];
    finds("kept-anchor", 7, &rules);
}

#[test]
fn finds_an_acknowledgement_before_the_sync() {
    let rules = [
        "mutual-exclusion",
        "replicas agree",
        "no panic",
        "linearizability",
        // The leader rejects a node that has lost entries that it had confirmed.
        "a healthy majority serves",
    ];
    finds("ack-before-sync", 0, &rules);
}

#[test]
fn finds_corruption_treated_as_a_torn_write() {
    finds("corrupt-suffix-cut", 0, &["damage is refused"]);
}

#[test]
fn finds_a_grant_to_an_expired_waiter() {
    let rules = ["mutual-exclusion", "linearizability"];
    finds("grant-to-expired", 16, &rules);
}

#[test]
fn finds_a_node_that_keeps_its_clients_without_a_majority() {
    finds("keeps-clients", 37, &["event-delivery"]);
}

#[test]
fn finds_reads_served_by_a_deposed_leader() {
    finds("stale-leader-read", 11, &["linearizability"]);
}

#[test]
fn finds_a_changed_ring_table_with_the_same_epoch() {
    let rules = ["monotonic-epochs"];
    finds("ring-epoch-not-bumped", 2, &rules);
}

#[test]
fn finds_two_owners_of_a_moving_slot() {
    let rules = ["single-ownership", "the audit passes"];
    finds("two-owners-in-a-move", 2, &rules);
}

#[test]
fn finds_a_revoked_lease_that_ends_before_its_holder_stops() {
    finds("revoked-too-early", 2, &["lease-duration"]);
}

#[test]
fn finds_renewals_that_extend_a_revoked_lease() {
    finds("renewals-move-revocations", 1, &["mutual-exclusion"]);
}

#[test]
fn finds_quotas_that_are_not_checked() {
    finds("no-quota-check", 1, &["quotas hold"]);
}

#[test]
fn finds_renewals_that_do_not_list_revoked_leases() {
    finds("hidden-revocations", 0, &["lease-duration"]);
}

#[test]
fn finds_a_leader_that_loses_quiet_time() {
    finds("idle-time-lost", 10, &["nothing ends too late"]);
}

#[test]
fn finds_a_second_cluster_of_a_node_without_data() {
    finds_with("operate", "found-again", &["fences rise"]);
}

#[test]
fn finds_a_voter_that_has_lost_its_disk() {
    // openraft notices that a log has become shorter.
    finds_with("operate", "forgetful-voter", &["no panic"]);
}

#[test]
fn finds_two_processes_that_vote_with_one_id() {
    // openraft can be the first to notice that a committed entry is missing.
    finds_with("operate", "twin-votes", &["fences rise", "no panic"]);
}

#[test]
fn finds_a_replacement_that_the_next_leader_does_not_finish() {
    finds_with("operate", "forgets-rejoining", &["members come back"]);
}

#[test]
fn finds_a_removed_node_that_is_taken_back() {
    finds_with("operate", "removed-rejoins", &["removed nodes stay out"]);
}

#[test]
fn finds_a_leader_that_only_answers_pings() {
    finds_with(
        "live",
        "trusts-pings",
        &["a healthy majority grants a lock"],
    );
}

#[test]
fn finds_a_slow_sync_that_counts_for_ever() {
    finds_with(
        "live",
        "keeps-slow-sync",
        &["a healthy majority grants a lock"],
    );
}

fn finds_with(command: &str, plant: &str, rules: &[&str]) {
    let ran = isolated_command(env!("CARGO_BIN_EXE_lockring-sim"))
        .args([command, "--seeds", "0..300"])
        .env("LOCKRING_PLANT", plant)
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&ran.stdout);
    let is_violated = |rule| output.contains(&format!("violated: {rule}"));
    assert!(rules.iter().any(is_violated), "{output}");
}

#[test]
fn rejects_an_unknown_bug() {
    let ran = isolated_command(env!("CARGO_BIN_EXE_lockring-sim"))
        .args(["sim", "--seeds", "0..1"])
        .env("LOCKRING_PLANT", "off-by-one")
        .output()
        .unwrap();
    assert_eq!(ran.status.code(), Some(2));
}
