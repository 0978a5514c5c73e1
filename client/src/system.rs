//! Platform-specific code for Unix and Windows.

#[cfg(unix)]
pub(crate) use unix::{boot_time, descriptors_max, host_name};
#[cfg(windows)]
pub(crate) use windows::{boot_time, descriptors_max, host_name, liveness};

#[cfg(unix)]
mod unix {
    use std::time::Duration;

    use rustix::process::{Resource, getrlimit};
    use rustix::time::{ClockId, clock_gettime};

    /// Returns the time since the host has booted, including the time for which it was suspended.
    ///
    /// NTP slews `CLOCK_BOOTTIME`, and `CLOCK_MONOTONIC_RAW` stops during a suspension. The result
    /// is the raw clock plus the suspended time, and has neither flaw.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    pub(crate) fn boot_time() -> Duration {
        use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

        // A pause between two readings makes their difference too small, so keep the maximum.
        static SUSPENDED_NANOS: AtomicU64 = AtomicU64::new(0);
        let suspended = read(ClockId::Boottime).saturating_sub(read(ClockId::Monotonic));
        let nanos = u64::try_from(suspended.as_nanos()).unwrap_or(u64::MAX);
        let nanos = SUSPENDED_NANOS.fetch_max(nanos, Relaxed).max(nanos);
        read(ClockId::MonotonicRaw) + Duration::from_nanos(nanos)
    }

    /// On Apple systems, the monotonic clock keeps running during sleep. The remaining systems
    /// offer no better clock.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    pub(crate) fn boot_time() -> Duration {
        read(ClockId::Monotonic)
    }

    fn read(clock: ClockId) -> Duration {
        Duration::try_from(clock_gettime(clock)).expect("these clocks count upwards from 0")
    }

    /// Returns the process's limit on open file descriptors.
    pub(crate) fn descriptors_max() -> u64 {
        getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
    }

    pub(crate) fn host_name() -> String {
        rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned()
    }
}

#[cfg(windows)]
mod windows {
    use std::sync::LazyLock;
    use std::time::{Duration, Instant};

    /// Returns the time since the first call.
    ///
    /// `Instant` uses `QueryPerformanceCounter`, which includes time spent in standby and
    /// hibernation:
    /// <https://learn.microsoft.com/windows/win32/sysinfo/acquiring-high-resolution-time-stamps>.
    pub(crate) fn boot_time() -> Duration {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        START.elapsed()
    }

    /// Windows has no file descriptor limit to query, so this returns its default number of
    /// ephemeral ports.
    pub(crate) fn descriptors_max() -> u64 {
        16_384
    }

    pub(crate) fn host_name() -> String {
        std::env::var("COMPUTERNAME").unwrap_or_default()
    }

    /// A stub, because liveness files are not supported on Windows. The locks of a dead process are
    /// freed only when their TTL expires.
    pub(crate) mod liveness {
        use std::future::{Ready, ready};

        use lockring_core::SessionId;

        #[derive(Debug, Default)]
        pub(crate) struct LivenessRegistry {}

        #[derive(Debug)]
        pub(crate) enum LivenessEntry {}

        impl LivenessRegistry {
            #[expect(clippy::unused_self, reason = "the same call as on Unix")]
            pub(crate) fn scan_once<T>(&self, _: &T) -> Ready<()> {
                ready(())
            }

            #[expect(clippy::unused_self, reason = "the same call as on Unix")]
            pub(crate) const fn register<T>(&self, _: &T, _: SessionId) -> Option<LivenessEntry> {
                None
            }
        }

        impl LivenessEntry {
            pub(crate) fn remove(&self) {
                match *self {}
            }
        }
    }
}
