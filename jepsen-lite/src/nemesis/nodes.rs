//! Process faults: kills, pauses and restarts of nodes and clients, leadership transfers, and
//! membership changes.

use std::time::Duration;

use anyhow::{Context, ensure};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{Fault, Injector};
use crate::history::Event;
use crate::random::ms;
use crate::wait::wait_for;

/// How long a node may take to shut down, or a new node to start.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for another client to use a lock after the leases of the paused clients have
/// expired.
const NEXT_ENTER_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum time that other clients get to use the expired locks before the paused clients are
/// resumed.
const TAKEOVER_WINDOW: Duration = Duration::from_secs(2);
/// The number of short pauses in a `holder` fault, each of which ends soon after the next grant.
///
/// An update is lost only if a pause starts after one holder's read and ends between the next
/// holder's read and write, so multiple attempts are needed.
const SHORT_PAUSES: usize = 6;
/// The number of steps in which a pause waits out the TTL. Each step first waits for a leader.
const TTL_STEPS: u32 = 8;

impl Injector<'_> {
    /// Kills or shuts down one node, a minority or all nodes, and then restarts them. This tests
    /// that acknowledged writes are durable.
    pub(super) async fn kill(&mut self, duration: Duration) -> anyhow::Result<String> {
        let target = self.target;
        let rng = &mut self.rng;
        let mut victims = target.victims(rng).await;
        // In three cases out of four, stop only a minority. Otherwise, stop all nodes.
        if rng.random_ratio(3, 4) {
            victims.truncate(rng.random_range(1..=(victims.len() - 1) / 2));
        }
        let (signal, name) = if rng.random() {
            (Signal::KILL, "killed")
        } else {
            (Signal::TERM, "shut down")
        };
        let with_leader = match latest_leader(&target.observations.lock()) {
            Some(leader) if victims.contains(&leader) => Fault::LEADER_LOST_SUFFIX,
            _ => "",
        };

        for id in &victims {
            // This fails if the node has already exited.
            let _ = target.cluster().signal(*id, signal);
        }
        sleep(duration).await;
        for id in &victims {
            wait_for("a node to exit", PROCESS_TIMEOUT, async || {
                (!target.cluster().is_up(*id).ok()?).then_some(())
            })
            .await?;
            target.cluster().restart(*id)?;
        }

        let nodes = super::format_nodes(&victims);
        let were = if victims.len() == 1 { "was" } else { "were" };
        Ok(format!("{nodes} {were} {name}{with_leader}"))
    }

    /// Pauses one node for `duration`.
    pub(super) async fn pause(&mut self, duration: Duration) -> anyhow::Result<String> {
        let id = self.target.victims(&mut self.rng).await[0];
        self.target.cluster().pause(id)?;
        sleep(duration).await;
        // This fails if another fault has killed the node in the meantime.
        let _ = self.target.cluster().resume(id);
        Ok(format!("node {id} was paused"))
    }

    /// Pauses half of the client processes for longer than the TTL, and then the other half.
    ///
    /// Processes that use the same locks are adjacent in the list, and each half consists of every
    /// second process. While one process is paused, its neighbor can therefore acquire the locks,
    /// and usually holds them when it is paused in turn.
    ///
    /// These pauses last until the next holder has finished its work. If the target reports
    /// takeovers, additional short pauses follow. Each short pause ends soon after the next grant,
    /// so that a late write can land between the new holder's read and write.
    pub(super) async fn pause_clients(&mut self) -> anyhow::Result<String> {
        let clients = self.target.holders.lock().clone();
        ensure!(clients.len() > 1, "there is only one client process");
        let first = self.rng.random_range(0..2);
        let halves: [Vec<_>; 2] =
            [first, 1 - first].map(|half| clients.iter().skip(half).step_by(2).collect());

        self.wait_for_pause_moment().await;
        for half in &halves {
            half.iter().for_each(|client| client.signal(Signal::STOP));
            self.outlast_ttl().await;
            // The locks of the paused half have expired, so only the running half can hold locks.
            // That half is paused next. Wait until one of its clients is likely to be holding a
            // lock.
            self.wait_for_pause_moment().await;
            half.iter().for_each(|client| client.signal(Signal::CONT));
        }

        if let Some(mut takeovers) = self.target.takeovers.clone() {
            for half in halves.iter().cycle().take(SHORT_PAUSES) {
                half.iter().for_each(|client| client.signal(Signal::STOP));
                self.wait_for_takeover(&mut takeovers).await;
                half.iter().for_each(|client| client.signal(Signal::CONT));
            }
        }

        let names = halves.map(|half| {
            let names: Vec<_> = half.iter().map(|client| &*client.name).collect();
            names.join(", ")
        });
        Ok(format!("paused past the TTL: {}", names.join(", then ")))
    }

    /// Kills a random client process.
    pub(super) fn kill_client(&mut self) -> anyhow::Result<String> {
        let clients = self.target.holders.lock().clone();
        let client = clients.choose(&mut self.rng).context("no clients")?;
        client.signal(Signal::KILL);
        Ok(format!("{} was killed", client.name))
    }

    /// Waits until the TTL has passed and other clients have had time to use the locks of the
    /// paused clients.
    ///
    /// Time without a leader does not count toward the TTL, because no locks are granted during
    /// that time.
    async fn outlast_ttl(&self) {
        let ids: Vec<u64> = self.target.cluster().ids().collect();
        for _ in 0..TTL_STEPS {
            let has_leader = self.target.leader_among(&ids).await.is_ok();
            sleep(self.target.ttl / TTL_STEPS).await;
            // No leader appeared before the timeout, so stop waiting.
            if !has_leader {
                return;
            }
        }
        self.wait_for_enter(NEXT_ENTER_TIMEOUT).await;
        sleep(self.target.ttl.min(TAKEOVER_WINDOW)).await;
    }

    /// Waits until another client has acquired a paused client's lock and is partway through its
    /// work.
    async fn wait_for_takeover(&mut self, takeovers: &mut watch::Receiver<Duration>) {
        // Ignore takeovers during the first half of the TTL, which result from an earlier pause.
        sleep(self.target.ttl / 2).await;
        takeovers.mark_unchanged();
        // If no takeover happens before the timeout, the pause ends anyway.
        let _ = timeout(self.target.ttl + TAKEOVER_WINDOW, takeovers.changed()).await;
        // The channel contains the most recent hold time, which estimates how long the work takes.
        let hold_time = (*takeovers.borrow()).min(self.target.ttl);
        sleep(hold_time.mul_f64(self.rng.random_range(0.2..0.7))).await;
    }

    /// Waits for a good moment to pause clients.
    ///
    /// Right after a client has called `lockring.enter`, it is usually in its critical section.
    /// Some applications have already written by then, so half of the pauses start at a random time
    /// instead.
    async fn wait_for_pause_moment(&mut self) {
        self.wait_for_enter(TAKEOVER_WINDOW).await;
        if self.target.entered.is_some() && self.rng.random() {
            sleep(TAKEOVER_WINDOW.mul_f64(self.rng.random())).await;
        }
    }

    /// Waits for up to `max_wait` until a client calls `lockring.enter`. Returns immediately if
    /// these calls are not being observed.
    async fn wait_for_enter(&self, max_wait: Duration) {
        if let Some(mut entered) = self.target.entered.clone() {
            entered.mark_unchanged();
            let _ = timeout(max_wait, entered.changed()).await;
        }
    }

    /// Pauses the leader repeatedly, each time too briefly to trigger an election. After each
    /// pause, the leader processes all deadlines that passed during the pause together.
    pub(super) async fn stutter(&mut self, duration: Duration) -> anyhow::Result<String> {
        let (leader, _) = self.target.leader_and_others(&mut self.rng).await?;
        let until = Instant::now() + duration * 2;
        while Instant::now() < until {
            self.target.cluster().pause(leader)?;
            sleep(ms(&mut self.rng, 100..=250)).await;
            self.target.cluster().resume(leader)?;
            sleep(ms(&mut self.rng, 20..=120)).await;
        }
        Ok(format!("node {leader} was paused repeatedly"))
    }

    /// Transfers leadership to a random node that is running.
    pub(super) async fn transfer(&mut self) -> anyhow::Result<String> {
        let (leader, others) = self.target.leader_and_others(&mut self.rng).await?;
        let is_up = |id: &u64| self.target.cluster().is_up(*id).unwrap_or(false);
        let to = others.into_iter().find(is_up).context("no other node")?;
        self.target
            .api(leader)
            .post("/v1/cluster/transfer", json!({"to": to}))
            .await?
            .expect(200)?;
        Ok(format!("node {leader} made node {to} the leader"))
    }

    /// Adds a node to the cluster, and removes it after `duration`.
    pub(super) async fn add_and_remove(&mut self, duration: Duration) -> anyhow::Result<String> {
        let target = self.target;
        let via = target.victims(&mut self.rng).await[0];
        let id = target.cluster().start_another()?;

        let joined = async {
            // The cluster asks the new node for its identity, so the node must be listening before
            // it is added.
            let new = target.api(id);
            wait_for("the new node to listen", PROCESS_TIMEOUT, async || {
                match target.cluster().is_up(id) {
                    Ok(true) => {}
                    _ => return Some(Err(anyhow::anyhow!("the new node exited"))),
                }
                new.get("/healthz").await.ok().map(Ok)
            })
            .await??;
            target.join(via, id).await?;
            sleep(duration).await;
            anyhow::Ok(())
        }
        .await;

        // Remove the node even if the join failed, because the node may still have become a member.
        let api = target.api(via);
        let removed = api.delete(&format!("/v1/cluster/nodes/{id}")).await;
        target.cluster().retire(id)?;
        joined?;
        removed?.expect(200).context("leaving")?;
        Ok(format!("node {id} joined and left through node {via}"))
    }
}

/// Returns the leader of the highest term for which any node has reported a leader.
fn latest_leader(observations: &[Event]) -> Option<u64> {
    let latest = observations
        .iter()
        .filter(|event| event.f == "leader")
        .filter_map(|event| event.value.as_ref())
        .filter(|report| report["leader"].is_u64())
        .max_by_key(|report| report["term"].as_u64())?;
    latest["leader"].as_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_and_silent_nodes_do_not_hide_the_latest_leader() {
        let reports = [
            json!({"node": 2, "leader": 2, "term": 5}),
            json!({"node": 1, "leader": 1, "term": 4}),
            json!({"node": 3, "leader": null, "term": 6}),
            json!({"node": 1, "leader": null, "term": null}),
        ];
        let observations = reports.map(|report| Event::observed(0, "leader", report));
        assert_eq!(latest_leader(&observations), Some(2));
    }
}
