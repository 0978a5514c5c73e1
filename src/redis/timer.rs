//! Limits the CPU time of a script.

use std::cell::Cell;
use std::time::{Duration, Instant};

use mlua::VmState;
use rustix::time::{ClockId, clock_gettime};

use super::transaction::TAKES_LONG;

/// The CPU time of a run. Scripts of lock clients take a few microseconds. Others have to wait for
/// their turn, and then have more time.
const RUN_MAX: Duration = Duration::from_micros(50);
const LONG_RUN_MAX: Duration = Duration::from_millis(2);
/// What a long run has in addition for each key that the request names.
const KEY_TIME: Duration = Duration::from_micros(50);
/// The CPU time is read at every nth step of a script, because that is a system call.
const CHECK_EVERY: u32 = 16;
/// It is also read if the steps since then have taken this many times the limit of the run.
const OVERDUE: u32 = 10;

/// The time of a run. A *step* is a call, the end of a loop, or an [operator](super::meter).
pub(super) struct Timer {
    time_max: Cell<Duration>,
    /// The CPU time at which the run must end. `None` until that time is first read.
    end: Cell<Option<Duration>>,
    /// When the CPU time was read last, and the steps since then.
    checked: Cell<(Instant, u32)>,
}

impl Timer {
    pub(super) fn new() -> Self {
        Self {
            time_max: Cell::default(),
            end: Cell::default(),
            checked: Cell::new((Instant::now(), 0)),
        }
    }

    pub(super) fn start(&self, may_be_long: bool, keys: usize) {
        self.time_max.set(match may_be_long {
            // The commands check that there are at most 128 keys.
            true => LONG_RUN_MAX + KEY_TIME * u32::try_from(keys).unwrap_or_default(),
            false => RUN_MAX,
        });
        self.end.set(None);
        self.checked.set((Instant::now(), 0));
    }

    /// Counts a step. Fails if the run has used up its time.
    pub(super) fn step(&self) -> mlua::Result<VmState> {
        let (checked, steps) = self.checked.get();
        if steps + 1 < CHECK_EVERY && checked.elapsed() < OVERDUE * self.time_max.get() {
            self.checked.set((checked, steps + 1));
            return Ok(VmState::Continue);
        }
        self.checked.set((Instant::now(), 0));
        let now = Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        let end = self.end.get().unwrap_or(now + self.time_max.get());
        self.end.set(Some(end));
        match now < end {
            true => Ok(VmState::Continue),
            false => Err(mlua::Error::runtime(TAKES_LONG)),
        }
    }
}
