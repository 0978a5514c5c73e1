//! The options for the distance between the nodes, and for the speed of their disks.

use std::time::Duration;

use super::duration;
use crate::options::Surroundings;

#[derive(clap::Args, Clone, Debug)]
#[group(skip)]
pub(super) struct Args {
    /// Where the cluster runs
    #[arg(long, value_enum, default_value = "loopback")]
    profile: Profile,
    /// Added to each round trip between nodes [default: from the profile]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    round_trip: Option<Duration>,
    /// Added to each sync of a disk; needs strace [default: from the profile]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    sync: Option<Duration>,
    /// Worker threads of each node [default: 2, 1 and 4 in turn]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=256))]
    workers: Option<u64>,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum Profile {
    /// As fast as this machine is
    Loopback,
    /// Round trips of 2 ms, syncs of 2 ms
    Zones,
    /// Round trips of 80 ms, syncs of 2 ms
    Regions,
    /// Round trips of 2 ms, syncs of 200 ms, as on throttled volumes
    SlowDisks,
}

impl Args {
    pub(super) fn resolve(&self) -> Surroundings {
        let [round_trip, sync] = match self.profile {
            Profile::Loopback => [0, 0],
            Profile::Zones => [2, 2],
            Profile::Regions => [80, 2],
            Profile::SlowDisks => [2, 200],
        }
        .map(Duration::from_millis);
        Surroundings {
            round_trip: self.round_trip.unwrap_or(round_trip),
            sync: self.sync.unwrap_or(sync),
            workers: self.workers,
        }
    }
}
