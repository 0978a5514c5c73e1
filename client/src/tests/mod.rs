//! Deterministic simulation tests of the client. The main property is that a holder detects the
//! loss of its lease before the lock is granted again.
//!
//! A test against a real cluster could check this only a few times, because each loss takes a full
//! TTL, and a bug may appear only with rare delays. Here, [`cluster`] is lockring's state machine
//! with a model of the leader and of the HTTP API ([`http`]), and the network is a queue of
//! scheduled events ([`simulation`]). Each client is the real implementation, running on its own
//! runtime, whose clock the simulation advances. The simulation pauses a client by not running it,
//! suspends it by advancing only the boot-time clock, and kills it by dropping its runtime. Every
//! run is reproducible from its seed.
//!
//! [`checker`] checks each grant and each write:
//!
//! - When a lock is granted, `is_valid` is false for all earlier guards, and `lost` has completed
//!   in all clients that are running.
//! - A client that writes has the highest fencing token.
//!
//! Simulated operators revoke the lock, and clients learn of the revocation from their renewals.
//!
//! When a client is killed, a simulated reaper reports the death after a delay, sometimes twice.
//!
//! Two tests inject bugs to verify the checker itself: one runs the cluster's clock too fast, and
//! the other reports paused clients as dead. The checker must detect both.
//!
//! [`locks`], [`sessions`] and [`bursts`] test specific scenarios with scripted faults.

mod bursts;
mod checker;
mod cluster;
mod found;
mod http;
mod locks;
mod releases;
mod sessions;
mod table;
pub(crate) mod scripted;
mod program;
mod simulation;

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use tokio::io::DuplexStream;
use tokio::time::timeout;

use crate::countdown::{BootTime, sleep_until};
use crate::transport::endpoints::Endpoints;
use crate::transport::request::Pool;
use crate::{Connection, Endpoint};
use found::{Found, World};
use simulation::Simulation;

thread_local! {
    /// The boot-time clock of the simulation on this thread, in nanoseconds.
    pub(crate) static NOW: Cell<Option<u64>> = const { Cell::new(None) };
    /// Random numbers for the clients.
    static RNG: RefCell<Option<Rng>> = const { RefCell::new(None) };
    /// The server ends of newly opened connections, which the simulation has yet to accept.
    static DIALLED: RefCell<Vec<DuplexStream>> = const { RefCell::new(Vec::new()) };
}

/// The boot-time clock in nanoseconds. `None` if this thread runs no simulation.
pub(crate) fn simulated_nanos() -> Option<u64> {
    NOW.get().or_else(scripted::nanos)
}

/// Fills `bytes` from the simulation's random number generator. Returns `false` if this thread is
/// not running a simulation.
pub(crate) fn simulated_random(bytes: &mut [u8]) -> bool {
    RNG.with_borrow_mut(|rng| {
        let Some(rng) = rng else { return false };
        for byte in bytes {
            *byte = rng.next().to_le_bytes()[0];
        }
        true
    })
}

/// A connection to the simulated cluster. `None` if this thread runs no simulation.
pub(crate) fn simulated_dial() -> Option<DuplexStream> {
    simulated_nanos()?;
    let (here, there) = tokio::io::duplex(64 * 1024);
    DIALLED.with_borrow_mut(|dialled| dialled.push(there));
    scripted::accept();
    Some(here)
}

/// Random numbers from a seed (SplitMix64).
#[derive(Clone, Debug)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) const fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a random number from `least` to `most`, inclusive.
    pub(crate) fn between(&mut self, least: u64, most: u64) -> u64 {
        least + self.next() % (most - least + 1)
    }

    /// Returns true with a probability of `percent`.
    pub(crate) fn happens(&mut self, percent: u64) -> bool {
        self.next() % 100 < percent
    }
}

/// Runs the simulations of these seeds, and adds up their results. With `LOCKRING_SEED=n`, only
/// seed `n` runs.
fn run(seeds: std::ops::Range<u64>, world: World) -> Found {
    let one = std::env::var("LOCKRING_SEED").ok();
    let one = one.map(|seed| seed.parse::<u64>().expect("LOCKRING_SEED is a number"));
    let seeds = one.map_or(seeds, |seed| seed..seed + 1);
    let mut found = Found::default();
    for seed in seeds {
        let simulation = Simulation::run(seed, world);
        found.add(seed, simulation);
    }
    found
}

fn check_seeds(seeds: std::ops::Range<u64>) {
    let found = run(seeds.clone(), World::CORRECT);
    let again = format!(
        "LOCKRING_SEED={} cargo test -p lockring-client --lib loss_is_noticed",
        found.seeds.first().copied().unwrap_or(seeds.start)
    );
    assert!(found.violations.is_empty(), "{found:#?}\n{again}");
    // Check that the simulations exercised each kind of fault often enough.
    if std::env::var_os("LOCKRING_SEED").is_none() {
        let enough = found.takeovers > 25 && found.failovers > 50;
        assert!(
            enough
                && found.pauses > 50
                && found.kills > 20
                && found.deaths > 2
                && found.revocations > 50,
            "{found:#?}"
        );
    }
}

#[test]
fn loss_is_noticed_before_the_next_grant() {
    check_seeds(0..50);

    // `tests/run` sets this.
    if std::env::var_os("THOROUGH").is_some() {
        for first in [50, 100, 150] {
            check_seeds(first..first + 50);
        }
    }
}

#[test]
fn simulation_is_deterministic() {
    let run = || Simulation::run(7, World::CORRECT);
    assert_eq!(run(), run());
}

#[test]
fn fast_clock_of_the_cluster_is_detected() {
    let world = World {
        clock_percent: 130,
        ..World::CORRECT
    };
    let found = run(0..20, world);
    assert!(!found.violations.is_empty(), "{found:#?}");
}

#[test]
fn reaper_that_takes_a_pause_for_a_death_is_detected() {
    let world = World {
        reports_pauses: true,
        ..World::CORRECT
    };
    let found = run(0..20, world);
    assert!(!found.violations.is_empty(), "{found:#?}");
}

/// A sleep must account for time spent in suspend. Otherwise, a session with a long TTL would be
/// renewed too late, and its holder would detect the loss up to a third of the TTL too late.
#[tokio::test(start_paused = true)]
async fn sleep_ends_soon_after_the_machine_was_suspended() {
    NOW.set(Some(0));
    let hour = Duration::from_secs(3_600);
    let mut sleep = pin!(sleep_until(BootTime::from_nanos(0).plus(hour)));
    let pause = Duration::from_secs(1);
    assert!(timeout(pause, &mut sleep).await.is_err());
    // Simulate a suspend, during which only the boot-time clock advances.
    NOW.set(Some(3_600 * 1_000_000_000));
    let slept = timeout(Duration::from_secs(10), sleep).await;
    NOW.set(None);
    slept.expect("the sleep ends within seconds");
}

#[tokio::test]
async fn connection_that_was_idle_for_long_is_not_used() {
    let endpoint = Endpoint::parse("http://simulated:1").unwrap();
    let server = Endpoints::new(vec![endpoint]).pick();
    // Idle connections are reused for up to 30 s.
    for (idle_secs, is_used) in [(29, true), (31, false)] {
        NOW.set(Some(0));
        let connection = Connection::open(&server.endpoint, None, Duration::MAX).await;
        server.keep(Pool::Shared, connection.unwrap());
        NOW.set(Some(idle_secs * 1_000_000_000));
        let idle = server.take_idle(Pool::Shared);
        assert_eq!(idle.is_some(), is_used, "after {idle_secs} s");
    }
    NOW.set(None);
}
