//! Network faults: partitions, degraded links, and an isolated leader that later becomes the leader
//! again.
//!
//! Only a few partition topologies are covered here. The simulation runs the same inter-node code
//! and covers more topologies.

use std::time::Duration;

use anyhow::ensure;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Injector, Target, format_nodes};
use crate::link::{Conditions, Connections, End, Flow};
use crate::random::ms;
use crate::wait::wait_for;

/// Extends some partitions beyond the 5 s delivery deadline, so that the `event-delivery` rule can
/// detect a partitioned node that leaves its clients waiting.
const LONG_PARTITION_EXTRA: Duration = Duration::from_secs(8);
/// How long to keep trying to transfer leadership back to the previously isolated leader. Also the
/// timeout of each request.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often one `comeback` fault isolates and reinstates the leader.
const COMEBACK_ROUNDS: usize = 3;

/// Applies `flow` to all data that the nodes in `from` send to the nodes in `to`.
fn set_flows(target: &Target, from: &[u64], to: &[u64], flow: Flow) {
    let cluster = target.cluster();
    for from in from {
        for to in to {
            let from = End::Node(*from);
            let to = End::Node(*to);
            cluster.mesh().set_flow(from, to, flow);
        }
    }
}

impl Injector<'_> {
    /// Partitions the network between nodes, in one or both directions.
    ///
    /// Either a minority is isolated from the remaining nodes, or only two nodes are disconnected
    /// from each other and the remaining nodes form a bridge. Clients can still reach all nodes.
    pub(super) async fn partition(&mut self, duration: Duration) -> anyhow::Result<String> {
        let target = self.target;
        let rng = &mut self.rng;
        let mut nodes = target.victims(rng).await;
        // Keep a minority in `nodes`. In a quarter of the cases, disconnect only two nodes.
        let mut others = nodes.split_off(rng.random_range(1..=(nodes.len() - 1) / 2));
        if rng.random_ratio(1, 4) {
            nodes.truncate(1);
            others.truncate(1);
        }

        // Cut one random direction, or both directions.
        let mut cuts = vec![(&nodes, &others), (&others, &nodes)];
        cuts.shuffle(rng);
        cuts.truncate(rng.random_range(1..=2));
        let flows = [Flow::Dropped, Flow::Stalled];
        let flow = flows[rng.random_range(0..2)];
        let duration = if rng.random_ratio(1, 3) {
            duration + LONG_PARTITION_EXTRA
        } else {
            duration
        };

        let before = target.cluster().mesh().affected();
        for (from, to) in &cuts {
            set_flows(target, from, to, flow);
        }
        sleep(duration).await;
        for (from, to) in &cuts {
            set_flows(target, from, to, Flow::Normal);
        }
        let is_affected = target.cluster().mesh().affected() > before;
        ensure!(is_affected, "no traffic on the partitioned links");

        let cut = if let [(from, to)] = cuts[..] {
            format!(
                "{} could not send to {}",
                format_nodes(from),
                format_nodes(to)
            )
        } else {
            let were = if nodes.len() == 1 { "was" } else { "were" };
            format!(
                "{} {were} partitioned from {}",
                format_nodes(&nodes),
                format_nodes(&others)
            )
        };
        Ok(format!("{cut}; data was {flow}"))
    }

    /// Degrades a few random links, each with its own random conditions. Links between nodes are
    /// preferred, because faults have the most impact there.
    pub(super) async fn degrade(&mut self, duration: Duration) -> anyhow::Result<String> {
        let target = self.target;
        let rng = &mut self.rng;
        let is_peer_link = |(from, _): &(End, End)| matches!(from, End::Node(_));
        let links = target.cluster().mesh().ends().into_iter();
        let (mut degraded, mut client_links): (Vec<_>, Vec<_>) = links.partition(is_peer_link);
        degraded.shuffle(rng);
        client_links.shuffle(rng);
        degraded.truncate(rng.random_range(1..=3));
        degraded.extend(client_links.into_iter().take(rng.random_range(0..3)));

        let before = target.cluster().mesh().affected();
        let mut descriptions = Vec::new();
        for (from, to) in &degraded {
            let conditions = random_conditions(rng);
            target.cluster().mesh().set(*from, *to, conditions);
            descriptions.push(format!("from {from} to {to}, {conditions}"));
        }
        sleep(duration).await;
        for (from, to) in degraded {
            target.cluster().mesh().set(from, to, Conditions::default());
        }

        let is_affected = target.cluster().mesh().affected() > before;
        ensure!(is_affected, "no traffic on the degraded links");
        Ok(descriptions.join("; "))
    }

    /// Isolates the leader until another node is elected, and makes the old leader the leader again
    /// as soon as the links are restored. Does this three times.
    ///
    /// For a while, two nodes act as the leader. If the old leader still serves reads, it may
    /// return stale data. Entries that it creates during this period must be ignored when it
    /// becomes the leader again, because their timestamps are wrong: the old leader's clock kept
    /// running, whereas cluster time stops while there is no leader.
    ///
    /// In half of the cases, all links between nodes are stalled first. The cluster then has no
    /// leader for longer, which increases the difference between the two clocks. Clients cannot
    /// reach the old leader in this variant, so jepsen-lite itself sends requests to the old leader
    /// just before the links are restored.
    pub(super) async fn comeback(&mut self, duration: Duration) -> anyhow::Result<String> {
        let target = self.target;
        let mut reelections = Vec::new();
        for _ in 0..COMEBACK_ROUNDS {
            let (leader, others) = target.leader_and_others(&mut self.rng).await?;
            if self.rng.random() {
                let stalled = Conditions {
                    upstream: Flow::Stalled,
                    downstream: Flow::Stalled,
                    connections: Connections::Open,
                };
                let links = target.cluster().mesh().ends();
                for (from, to) in links {
                    if matches!(from, End::Node(_)) || to == End::Node(leader) {
                        target.cluster().mesh().set(from, to, stalled);
                    }
                }
                sleep(ms(&mut self.rng, 1_200..=2_200)).await;
                set_flows(target, &others, &others, Flow::Normal);
            } else {
                set_flows(target, &[leader], &others, Flow::Stalled);
                set_flows(target, &others, &[leader], Flow::Stalled);
            }

            let next = target.leader_among(&others).await?;
            // Keep the old leader isolated for a while after the election.
            sleep((duration / 4).max(Duration::from_millis(700))).await;
            let late_requests = send_late_requests(target, leader).await;
            target.cluster().mesh().heal();

            // Ask the new leader to transfer leadership back, retrying until the timeout.
            let api = target.api(next);
            let transferred = wait_for("the leader", TRANSFER_TIMEOUT, async || {
                let transfer = api.post("/v1/cluster/transfer", json!({"to": leader}));
                let response = timeout(TRANSFER_TIMEOUT, transfer).await;
                (response.ok()?.ok()?.status == 200).then_some(())
            })
            .await;
            if transferred.is_ok() {
                reelections.push(format!("node {leader} was re-elected after node {next}"));
            }

            drop(late_requests);
            target.recover().await?;
        }

        ensure!(!reelections.is_empty(), "no former leader was re-elected");
        Ok(reelections.join("; "))
    }
}

/// Returns random conditions for a degraded link.
fn random_conditions(rng: &mut StdRng) -> Conditions {
    let (flow, connections) = match rng.random_range(0..6) {
        0 => (Flow::Delayed(ms(rng, 5..=200)), Connections::Open),
        // Longer than an election, so that responses arrive in a later term.
        1 => (Flow::Delayed(ms(rng, 700..=1_500)), Connections::Open),
        2 => (Flow::Stalled, Connections::Open),
        3 => (Flow::Dropped, Connections::Open),
        4 => (Flow::Normal, Connections::HalfOpen),
        _ => (Flow::Normal, Connections::Reset),
    };
    let (upstream, downstream) = match rng.random_range(0..3) {
        0 => (flow, Flow::Normal),
        1 => (Flow::Normal, flow),
        _ => (flow, flow),
    };
    Conditions {
        upstream,
        downstream,
        connections,
    }
}

/// Sends requests directly to the old leader, without waiting for the responses.
async fn send_late_requests(target: &Target, leader: u64) -> JoinSet<()> {
    let mut calls = JoinSet::new();
    for _ in 0..2 {
        let api = target.api(leader);
        calls.spawn(async move {
            let body = json!({"ttl_ms": 500, "owner": "comeback"});
            // The old leader may reject the request, or forward it to the new one. Both are
            // correct.
            let _ = timeout(TRANSFER_TIMEOUT, api.post("/v1/sessions", body)).await;
        });
        sleep(Duration::from_millis(15)).await;
    }
    calls
}
