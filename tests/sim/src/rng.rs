//! The random generators and the trace of a run.

use std::collections::hash_map::DefaultHasher;
use std::fs::File;
use std::hash::Hasher;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

/// A random generator. Each part of a run has its own, so that one part's draws do not affect
/// another's.
#[derive(Debug)]
pub struct Rng(StdRng);

impl Rng {
    /// The generator of one part of a run.
    #[must_use]
    pub fn of(seed: u64, part: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(seed);
        hasher.write(part.as_bytes());
        Self(StdRng::seed_from_u64(hasher.finish()))
    }

    /// A random integer in this range, both ends included.
    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        self.0.random_range(least..=most)
    }

    /// Returns true with this probability, in millionths.
    pub fn happens_per_million(&mut self, in_a_million: u64) -> bool {
        self.between(1, 1_000_000) <= in_a_million
    }

    /// True with a probability of one half.
    pub fn coin(&mut self) -> bool {
        self.0.random()
    }

    /// A random element.
    ///
    /// # Panics
    /// If the slice is empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.between(0, from.len() as u64 - 1) as usize]
    }

    /// A random 128-bit number.
    pub fn number(&mut self) -> u128 {
        self.0.random()
    }
}

/// How many bytes of each write or message are written to the trace file.
const TRACED_BYTES_MAX: usize = 400;

/// A hash of everything that happened. Two runs with the same hash did the same things in the same
/// order. Clones share the hash.
#[derive(Clone, Debug, Default)]
pub struct Trace(Arc<Mutex<Notes>>);

#[derive(Debug, Default)]
struct Notes {
    hasher: DefaultHasher,
    /// Each note is also written here, to find the point where two runs diverge.
    file: Option<BufWriter<File>>,
}

impl Trace {
    /// Adds an event to the hash.
    pub fn note(&self, what: &str, numbers: &[u64], bytes: &[u8]) {
        let mut notes = self.0.lock();
        notes.hasher.write(what.as_bytes());
        for number in numbers {
            notes.hasher.write_u64(*number);
        }
        notes.hasher.write(bytes);
        let so_far = notes.hasher.finish();
        if let Some(file) = &mut notes.file {
            let text = String::from_utf8_lossy(&bytes[..bytes.len().min(TRACED_BYTES_MAX)]);
            // An error is ignored: the file then just ends early.
            let _ = writeln!(file, "{so_far:016x} {what} {numbers:?} {text:?}");
        }
    }

    /// Also writes each event to a file from now on.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn write_to(&self, path: &Path) -> io::Result<()> {
        self.0.lock().file = Some(BufWriter::new(File::create(path)?));
        Ok(())
    }

    /// The hash of everything so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.0.lock().hasher.finish()
    }
}
