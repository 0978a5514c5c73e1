//! Nemeses, as Jepsen calls them: the faults that are injected into the cluster and its clients
//! during a run.
//!
//! Each kind of fault is a function that starts the fault, waits, and then ends the fault. Each
//! kind recurs on its own schedule, so multiple faults can be active concurrently. Some kinds need
//! a healthy cluster and therefore run alone: such a fault waits for all active faults to end, and
//! blocks new faults while it is active.
//!
//! A fault's function returns an error if the fault had no effect, for example because a required
//! tool is not installed. If no fault of a requested kind had an effect, the run is inconclusive.

mod cache;
mod corruption;
mod machine;
mod network;
mod nodes;
mod rollback;
mod target;

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use crate::history::Event;
use crate::{hostile, random};

pub(crate) use cache::CacheNode;
pub(crate) use machine::{Tracer, clock_environment};
pub(crate) use target::{ClientProcess, Target};

/// A fault that has ended.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    /// The kind of the fault.
    pub(crate) kind: String,
    /// A description of the fault, or the reason why it had no effect.
    pub(crate) outcome: Result<String, String>,
    /// When the fault started, in nanoseconds since the start of the run.
    pub(crate) from: u64,
    /// When the fault ended, in nanoseconds since the start of the run.
    pub(crate) until: u64,
}

impl Fault {
    /// The suffix of the description in [`Self::outcome`] if the last known leader was among the
    /// victims.
    const LEADER_LOST_SUFFIX: &str = "; the cluster lost its leader";

    /// The fault's label in plots.
    pub(crate) fn label(&self) -> String {
        match &self.outcome {
            Ok(description) if description.ends_with(Self::LEADER_LOST_SUFFIX) => {
                format!("{} leader", self.kind)
            }
            _ => self.kind.clone(),
        }
    }

    /// Converts the fault to a history event.
    pub(crate) fn event(&self) -> Event {
        let value = json!({
            "kind": self.kind,
            "what": self.outcome.as_ref().ok(),
            "failed": self.outcome.as_ref().err(),
            "until": self.until,
        });
        Event::observed(self.from, "fault", value)
    }

    /// The inverse of [`Self::event`].
    pub(crate) fn from_event(event: &Event) -> Option<Self> {
        let value = event.value.as_ref()?;
        let text = |field: &str| value[field].as_str().map(str::to_owned);
        Some(Self {
            kind: text("kind")?,
            outcome: match text("failed") {
                Some(reason) => Err(reason),
                None => Ok(text("what").unwrap_or_default()),
            },
            from: event.t,
            until: value["until"].as_u64()?.max(event.t),
        })
    }
}

/// A kind of fault. The descriptions are shown by `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Nemesis {
    /// Kill or shut down one node, a minority or all nodes, then restart them
    Kill,
    /// Pause a node (SIGSTOP, SIGCONT)
    Pause,
    /// Pause half of the clients for longer than their TTL, then the other half
    Holder,
    /// Kill and restart a copy of the application (`host` only)
    Crash,
    /// Partition the network between nodes, in one or both directions
    Partition,
    /// Delay, stall, drop or reset the connections on some network links
    Link,
    /// Transfer leadership to another node
    Transfer,
    /// Exhaust the file descriptors of a node
    Fd,
    /// Skew the wall clocks (requires libfaketime)
    Clock,
    /// Pause the leader repeatedly, too briefly to trigger an election
    Stutter,
    /// Isolate the leader until another node is elected, then make it leader again
    Comeback,
    /// Add a node, then remove it
    Member,
    /// Delete or corrupt a node's data, then replace the node
    Corrupt,
    /// Roll a node back to a disk snapshot; not part of `all`, and disables most rules
    Rollback,
    /// Make disks slow or fail (requires strace)
    Disk,
    /// Run a hostile client that has its own access token and tries to exhaust resources
    Hostile,
    /// Hold back traffic between cache nodes and deliver it late
    CacheLink,
    /// Restart two cache nodes at overlapping times, including when they are full
    CacheRestart,
}

impl fmt::Display for Nemesis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no value is skipped");
        f.write_str(value.get_name())
    }
}

impl Nemesis {
    /// Whether this fault needs a healthy cluster.
    const fn runs_alone(self) -> bool {
        use Nemesis::{CacheRestart, Comeback, Corrupt, Disk, Member, Rollback, Stutter};
        matches!(
            self,
            Stutter | Comeback | Member | Corrupt | Rollback | Disk | CacheRestart
        )
    }

    /// Whether this fault needs cache nodes.
    pub(crate) const fn needs_cache(self) -> bool {
        matches!(self, Self::CacheLink | Self::CacheRestart)
    }

    /// Injects the fault for approximately `duration`, and returns a description of what was done.
    async fn inject(
        self,
        injector: &mut Injector<'_>,
        duration: Duration,
    ) -> anyhow::Result<String> {
        match self {
            Self::Kill => injector.kill(duration).await,
            Self::Pause => injector.pause(duration).await,
            Self::Holder => injector.pause_clients().await,
            Self::Crash => injector.kill_client(),
            Self::Partition => injector.partition(duration).await,
            Self::Link => injector.degrade(duration).await,
            Self::Transfer => injector.transfer().await,
            Self::Fd => injector.exhaust_descriptors(duration).await,
            Self::Hostile => injector.attack(duration).await,
            Self::Clock => injector.change_clocks(duration).await,
            Self::Stutter => injector.stutter(duration).await,
            Self::Comeback => injector.comeback(duration).await,
            Self::Member => injector.add_and_remove(duration).await,
            Self::Corrupt => injector.corrupt().await,
            Self::Rollback => injector.roll_back(duration).await,
            Self::CacheLink => injector.stall_cache_link(duration).await,
            Self::CacheRestart => injector.restart_caches().await,
            Self::Disk => injector.slow_or_broken_disk(duration).await,
        }
    }
}

/// Returns the configuration sections that the nodes need for these faults.
pub(crate) fn config_sections(kinds: &[Nemesis]) -> &'static str {
    if kinds.contains(&Nemesis::Hostile) {
        hostile::TOKEN_SECTIONS
    } else {
        ""
    }
}

/// Injects faults into the target. Each kind of fault has its own injector, and thus its own random
/// number generator.
pub(crate) struct Injector<'a> {
    pub(crate) target: &'a Target,
    pub(crate) rng: rand::rngs::StdRng,
}

impl Injector<'_> {
    /// Injects one fault, waits for it to end, and records it in the target's list of faults.
    pub(crate) async fn inject_one(&mut self, kind: Nemesis) {
        let mut fault = ActiveFault {
            target: self.target,
            kind,
            // This outcome is recorded only if the future is dropped before the fault ends.
            outcome: Ok("lasted until the end of the run".to_owned()),
            from: self.target.now(),
        };
        let duration = random::ms(&mut self.rng, 1_500..=4_500);
        fault.outcome = kind
            .inject(self, duration)
            .await
            .map_err(|error| format!("{error:#}"));
        // Dropping the guard records the fault.
        drop(fault);
    }
}

/// A guard that records a fault when dropped. If a run is stopped early because of a violation, the
/// report therefore still includes the fault that was active.
struct ActiveFault<'a> {
    target: &'a Target,
    kind: Nemesis,
    outcome: Result<String, String>,
    from: u64,
}

impl Drop for ActiveFault<'_> {
    fn drop(&mut self) {
        self.target.faults.lock().push(Fault {
            kind: self.kind.to_string(),
            outcome: self.outcome.clone(),
            from: self.from,
            until: self.target.now(),
        });
    }
}

/// Injects faults for `time`, and then waits for the cluster to recover. Returns an error if the
/// cluster does not recover.
///
/// `interval_ms` is the approximate interval between two faults of any kind, so each kind occurs
/// less often as more kinds are selected.
pub(crate) async fn inject(
    target: &Target,
    kinds: &[Nemesis],
    seed: u64,
    interval_ms: u64,
    time: Duration,
) -> anyhow::Result<()> {
    let until = Instant::now() + time;
    let interval_ms_max = interval_ms * kinds.len().max(2) as u64;
    let repeated = kinds.iter().map(|kind| {
        let rng = random::rng(seed, &kind.to_string());
        inject_repeatedly(*kind, Injector { target, rng }, interval_ms_max, until)
    });
    try_join_all(repeated).await?;
    sleep_until(until).await;
    target.recover().await
}

/// Injects faults of one kind at random intervals until the deadline `until`. If the kind must run
/// alone, waits for the cluster to recover before and after each fault.
async fn inject_repeatedly(
    kind: Nemesis,
    mut injector: Injector<'_>,
    interval_ms_max: u64,
    until: Instant,
) -> anyhow::Result<()> {
    let target = injector.target;
    loop {
        let next =
            Instant::now() + random::ms(&mut injector.rng, interval_ms_max / 4..=interval_ms_max);
        sleep_until(next.min(until)).await;
        let permit = target.admit(kind).await?;
        if kind.runs_alone() {
            target.recover().await?;
        }
        if Instant::now() >= until {
            return Ok(());
        }
        injector.inject_one(kind).await;
        if kind.runs_alone() {
            target.recover().await?;
        }
        drop(permit);
    }
}

/// Formats node IDs for use in a sentence, such as `node 2` or `nodes 1, 3 and 4`.
fn format_nodes(ids: &[u64]) -> String {
    let mut ids = ids.to_vec();
    ids.sort_unstable();
    let ids: Vec<_> = ids.iter().map(u64::to_string).collect();
    match &ids[..] {
        [] => "no node".to_owned(),
        [only] => format!("node {only}"),
        [others @ .., last] => format!("nodes {} and {last}", others.join(", ")),
    }
}
