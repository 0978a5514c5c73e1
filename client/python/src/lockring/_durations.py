"""Validation of durations. See "Durations" in `docs/internals/client-specification.md`."""

import math
from typing import NamedTuple

_DAY = 24 * 3600


class Range(NamedTuple):
    """The values that the cluster accepts for a duration, in seconds."""

    name: str
    min: float
    max: float

    def check(self, seconds: float) -> float:
        # NaN fails every comparison.
        if not self.min <= seconds <= self.max:
            raise ValueError(
                f"{self.name} must be between {self.min} and {self.max} seconds, got {seconds}"
            )
        return seconds


TTL = Range("ttl", 0.5, 30 * _DAY)
LOCK_DELAY = Range("lock_delay", 0, 60)
MAX_HOLD = Range("max_hold", 0.001, 30 * _DAY)
PERIOD = Range("period", 0.001, 366 * _DAY)


def check_timeout(name: str, seconds: float) -> float:
    """Returns a timeout, which can be infinite. A negative timeout has already expired."""
    if math.isnan(seconds):
        raise ValueError(f"{name} must be a number of seconds, got {seconds}")
    return max(seconds, 0)


def milliseconds(seconds: float) -> int:
    """Rounds up to whole milliseconds, ignoring the floating-point error of the conversion."""
    return math.ceil(round(seconds * 1000, 4))
