//! Operations in which a member loses its disk or gets a new address, or another process takes its
//! place.

use tokio::task::JoinHandle;

use super::{COARSE_STEP_MS, NODES, Operator};
use crate::net::address;

/// The index of the process to which no address leads.
const TWIN: usize = NODES as usize;
/// How long the cluster may take to bring a member back.
const REPAIRS_WITHIN_MS: u64 = 10_000;

impl Operator {
    fn is_changing(&self) -> bool {
        !self.changes.iter().all(JoinHandle::is_finished)
    }

    /// The indexes of the followers, if there are at least two, all of them have caught up, and no
    /// change is in progress.
    fn healthy_followers(&self, leader: usize) -> Option<Vec<usize>> {
        let replica = self.replica(leader)?;
        let status = replica.status();
        // A leader that cannot reach a quorum knows no leader.
        let leader_id = status.leader?;
        let mut members = status.members;
        members.retain(|member| member.id != leader_id);
        let is_healthy = members.iter().all(|member| {
            member.is_voter && replica.is_up(member.id) && member.lag.is_some_and(|lag| lag < 10)
        });
        let followers: Vec<_> = members.iter().map(|it| it.id as usize - 1).collect();
        let all_run = followers.iter().all(|at| self.replica(*at).is_some());
        (is_healthy && all_run && followers.len() >= 2 && !self.is_changing()).then_some(followers)
    }

    /// Runs until `is_done`, for at most [`REPAIRS_WITHIN_MS`]. Returns whether it became true.
    fn until(&mut self, is_done: impl Fn(&Self) -> bool) -> bool {
        (0..REPAIRS_WITHIN_MS / COARSE_STEP_MS).any(|_| {
            self.run_for(COARSE_STEP_MS);
            is_done(self)
        })
    }

    /// Whether this process has received the log, and votes.
    fn is_back(&self, at: usize) -> bool {
        let is_current = self.replica(at).is_some_and(|it| it.now().0 > 0);
        let followers = self.leader().and_then(|it| self.healthy_followers(it));
        is_current && followers.is_some_and(|it| it.contains(&at) || self.leader() == Some(at))
    }

    fn restart_empty(&mut self, at: usize) {
        self.nodes[at].kill();
        self.nodes[at].wipe(&mut self.rng);
        self.refused[at] = false;
        self.start(at);
    }

    fn violate(&mut self, rule: &str, at: usize) {
        let what = format!("{rule}: node {}, at {} ms", self.nodes[at].id, self.now_ms);
        self.result.violations.push(what);
    }

    /// Removes a node, which then starts again without its data.
    pub(super) fn remove(&mut self, at: usize, leader: usize) {
        let id = self.nodes[at].id;
        let is_healthy = self.healthy_followers(leader).is_some();
        self.change(leader, "remove", move |replica| async move {
            let _ = replica.remove(id).await;
        });
        let is_member = move |it: &Self| it.leader().map(|at| it.members(at).contains(&id));
        if !is_healthy || !self.until(|it| !it.is_changing() && is_member(it) == Some(false)) {
            return;
        }
        if self.rng.coin() {
            self.restart_empty(at);
        }
        self.run_for(2_000);
        if is_member(self) == Some(true) {
            self.violate("removed nodes stay out", at);
        }
    }

    /// Gives the running leader a new address for clients.
    pub(super) fn replace_leader(&mut self, leader: usize) {
        if self.healthy_followers(leader).is_none() {
            return;
        }

        let id = self.nodes[leader].id;
        let api = format!("http://node-{id}-{}", self.now_ms);
        self.change(leader, "replace the leader", move |replica| async move {
            let _ = replica.join(id, api, address(id)).await;
        });

        let votes = |it: &Self| it.is_back(leader) && it.reachable_learner().is_none();
        if !self.until(|it| !it.is_changing() && votes(it)) {
            self.violate("all members vote", leader);
        }
    }

    /// A member without a vote that a leader with a quorum can reach.
    fn reachable_learner(&self) -> Option<usize> {
        let replica = self.replica(self.leader()?)?;
        let status = replica.status();
        status.leader?;

        let mut members = status.members.iter();
        let learner = members.find(|it| !it.is_voter && replica.is_up(it.id))?;
        Some(learner.id as usize - 1)
    }

    /// Retries the joins that faults have interrupted, and checks that no learner is left.
    pub(super) fn check_votes(&mut self) {
        for _ in 0..NODES {
            let (Some(at), Some(leader)) = (self.reachable_learner(), self.leader()) else {
                return;
            };
            self.add(at, leader);
            self.until(|it| !it.is_changing());
        }

        if let Some(at) = self.reachable_learner() {
            self.violate("all members vote", at);
        }
    }

    /// A follower loses its disk, and the leader dies at some point of the repair.
    pub(super) fn lose_disk_and_leader(&mut self, leader: usize) {
        let followers = self.healthy_followers(leader);
        let Some(followers) = followers.filter(|_| self.setup.raft_settings.auto_replace) else {
            return;
        };
        self.count("lose the disk and the leader");
        let at = *self.rng.pick(&followers);
        let id = self.nodes[at].id;
        self.restart_empty(at);
        self.until(|it| !it.members(leader).contains(&id));
        let ms = self.rng.between(0, 40);
        self.run_for(ms);
        self.nodes[leader].kill();
        self.start(leader);
        if !self.until(|it| it.is_back(at)) {
            self.violate("members come back", at);
        }
    }

    /// The address of a node leads to the other process with its id. Both keep running.
    fn swap_twins(&mut self, at: usize) {
        self.nodes.swap(at, TWIN);
        self.refused.swap(at, TWIN);
        self.net.route(self.nodes[at].id, self.nodes[at].machine);
    }

    /// A bare majority grants locks. Then one of its nodes forgets them, and the others stop. The
    /// rest must not continue with that node. It loses its disk or, `with_twin`, its address leads
    /// to the process that it has replaced.
    pub(super) fn lose_majority(&mut self, leader: usize, with_twin: bool) {
        let Some(followers) = self.healthy_followers(leader) else {
            return;
        };
        let (behind, rest) = followers.split_at(followers.len() / 2);
        let at = rest[0];
        let others = [&rest[1..], &[leader]].concat();

        if with_twin {
            self.count("second process with one id");
            self.nodes[TWIN].kill();
            self.nodes[TWIN].id = self.nodes[at].id;
            self.restart_empty(TWIN);
            self.swap_twins(at);
            if !self.setup.raft_settings.auto_replace {
                self.add(at, leader);
            }
            if !self.until(|it| it.is_back(at)) {
                return self.violate("members come back", at);
            }
        }

        self.count("lose the majority");
        behind.iter().for_each(|at| self.nodes[*at].kill());
        self.run_for(1_000);
        others.iter().for_each(|at| self.nodes[*at].kill());
        if with_twin {
            self.nodes[at].kill();
            self.swap_twins(at);
        } else {
            self.restart_empty(at);
        }

        behind.iter().for_each(|at| self.start(*at));
        self.run_for(3_000);
        others.iter().for_each(|at| self.start(*at));
        if with_twin && self.rng.coin() {
            self.swap_twins(at);
            self.start(at);
        }
    }
}
