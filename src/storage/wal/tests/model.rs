//! Compares random calls, restarts and crashes with a simple model.

use std::collections::VecDeque;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::storage::disk::Tear;

/// The expected contents of the log.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    first: u64,
    entries: VecDeque<Bytes>,
    vote: Option<Bytes>,
    purged: Option<(u64, Bytes)>,
}

impl Model {
    fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }
}

struct Run {
    rng: StdRng,
    disk: FaultDisk,
    wal: Wal,
    model: Model,
    /// The states that the log may be in after a crash. The first is the last acknowledged state.
    possible: Vec<Model>,
    /// How many values were written. Each value contains its number, so all are different.
    written: u64,
    segment_bytes: u64,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let segment_bytes = [150, 400, 5000, 1 << 20][rng.random_range(0..4)];
        let disk = FaultDisk::new();
        let (wal, _) = open(&disk, segment_bytes).unwrap();
        let model = Model::default();
        let possible = vec![model.clone()];
        Self {
            rng,
            disk,
            wal,
            model,
            possible,
            written: 0,
            segment_bytes,
        }
    }

    /// Makes one random call, and sometimes waits for its callback.
    fn call(&mut self) {
        let (done, receive) = optional_callback();
        match self.rng.random_range(0..100) {
            0..55 => self.append(done),
            55..65 => {
                self.written += 1;
                let vote = Bytes::from(format!("vote {}", self.written));
                self.model.vote = Some(vote.clone());
                self.wal.save_vote(vote, done).unwrap();
            }
            65..75 if !self.model.entries.is_empty() => {
                let keep = self.rng.random_range(0..self.model.entries.len());
                if self.model.first == 0 && keep == 0 {
                    self.wal.truncate_after(None, done).unwrap();
                } else {
                    let last = self.model.first + keep as u64 - 1;
                    self.wal.truncate_after(Some(last), done).unwrap();
                }
                self.model.entries.truncate(keep);
            }
            75..85 => {
                let ahead = if self.rng.random_range(0..10) == 0 {
                    20
                } else {
                    0
                };
                let up_to = self.rng.random_range(self.model.first..=self.model.end()) + ahead;
                self.written += 1;
                let record = Bytes::from(format!("purge {}", self.written));
                self.wal.purge_up_to(up_to, record.clone()).unwrap();

                let gone = (up_to + 1 - self.model.first).min(self.model.entries.len() as u64);
                self.model.entries.drain(..gone as usize);
                self.model.first = up_to + 1;
                self.model.purged = Some((up_to, record));
                self.possible.push(self.model.clone());
                // This call has no callback.
                return;
            }
            _ => return self.read(),
        }

        self.possible.push(self.model.clone());
        if self.rng.random_range(0..3) == 0 {
            wait(&receive).unwrap();
            self.possible = vec![self.model.clone()];
        }
    }

    fn append(&mut self, done: Callback) {
        let count = self.rng.random_range(1..6);
        let mut fresh = Vec::new();
        for _ in 0..count {
            self.written += 1;
            let length = self.rng.random_range(0..120);
            fresh.push(Bytes::from(format!("{:>length$}", self.written)));
        }
        self.wal
            .append(self.model.end(), fresh.clone(), done)
            .unwrap();
        self.model.entries.extend(fresh);
    }

    fn read(&mut self) {
        let first = self.model.first;
        let end = self.model.end();
        assert_eq!(self.wal.entries(), first..end);
        let from = self.rng.random_range(first..=end);
        let until = self.rng.random_range(from..=end);
        let expected: Vec<Bytes> = self
            .model
            .entries
            .range((from - first) as usize..(until - first) as usize)
            .cloned()
            .collect();
        assert_eq!(self.wal.read(from..until).unwrap(), expected);
    }

    fn restart(&mut self) {
        self.wal.close();
        self.possible = vec![self.model.clone()];
        self.reopen(self.disk.clone());
    }

    /// Simulates a power failure while calls are in progress.
    fn crash(&mut self) {
        let tear = match self.rng.random_range(0..4) {
            0 => Tear::Nothing,
            1 => Tear::Everything,
            2 => Tear::Prefix(self.rng.random_range(0..300)),
            _ => Tear::Sectors(self.rng.random()),
        };
        let left = self.disk.crash(tear);
        self.reopen(left);
    }

    fn reopen(&mut self, disk: FaultDisk) {
        let (wal, recovered) = open(&disk, self.segment_bytes).unwrap();
        let found = Model {
            first: recovered.entries.start,
            entries: wal.read(recovered.entries.clone()).unwrap().into(),
            vote: recovered.vote,
            purged: recovered.purged,
        };
        assert!(
            self.possible.contains(&found),
            "{found:?} is none of {:?}",
            self.possible
        );
        self.disk = disk;
        self.wal = wal;
        self.model = found;
        self.possible = vec![self.model.clone()];
    }
}

/// A callback whose receiver may be dropped.
fn optional_callback() -> (Callback, Receiver<io::Result<()>>) {
    let (send, receive) = channel();
    let done: Callback = Box::new(move |result| {
        result.as_ref().expect("no fault was injected");
        let _receiver_dropped = send.send(result);
    });
    (done, receive)
}

/// Set `WAL_SEED=n` to reproduce a single run.
#[test]
#[allow(
    clippy::print_stdout,
    reason = "the seed of a failing run must be printed"
)]
fn random_calls_restarts_and_crashes_match_the_model() {
    let only = std::env::var("WAL_SEED")
        .ok()
        .map(|seed| seed.parse::<u64>().unwrap());
    let count = jepsen_lite::short_or_thorough(20, 150);
    let seeds = only.map_or(0..count, |seed| seed..seed + 1);
    for seed in seeds {
        println!("repeat with WAL_SEED={seed} cargo test -p lockring --lib wal::tests::model");
        let mut run = Run::new(seed);
        for _ in 0..200 {
            match run.rng.random_range(0..100) {
                0..3 => run.restart(),
                3..7 => run.crash(),
                _ => run.call(),
            }
        }
        run.restart();
        run.read();
    }
}
