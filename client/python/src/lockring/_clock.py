"""The clock of leases."""

import time
from typing import Optional

# These clocks continue while the machine is suspended: CLOCK_BOOTTIME on Linux, and CLOCK_MONOTONIC
# on macOS, where `time.monotonic()` stops. On Windows, which has neither, it continues.
_CLOCK: Optional[int] = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


def boot_time() -> float:
    """Seconds on a clock that continues while the machine is suspended, where there is one."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)
