"""The local deadline of a session, which passes before the session or a lease ends in the cluster.

See rules 2 to 4 in `docs/internals/client-specification.md`.
"""

import math
from typing import NamedTuple

from ._clock import boot_time

# The allowance for a slow clock is the sum of two fractions of the reported time. The first covers
# drift. The second covers a time daemon that slews the clock, which it does only for a while.
_DRIFT = 0.01
_SLEW = 0.09
_SLEW_SECONDS_MAX = 10.0


def local_deadline(sent: float, left_ms: float) -> float:
    """Counts from when the request was sent, because the cluster starts counting later."""
    left = left_ms / 1000
    return sent + left - left * _DRIFT - min(left * _SLEW, _SLEW_SECONDS_MAX)


class _Limit(NamedTuple):
    time: float
    reason: str


class Validity:
    """Only the background thread changes the deadline. Any thread can call `remaining`.

    With `can_resume`, a renewal makes the session valid again after its deadline has passed.
    """

    def __init__(self, *, can_resume: bool) -> None:
        self._can_resume = can_resume
        self._has_lapsed = False
        self._expires = math.inf
        # The earliest deadline that renewals do not extend.
        self._limit = _Limit(math.inf, "")

    def end(self) -> float:
        """Returns the `boot_time()` of the deadline."""
        return min(self._expires, self._limit.time)

    def remaining(self) -> float:
        end = self.end()
        now = boot_time()
        # Make the expiry permanent. Once any thread has seen the session as expired, a renewal
        # response that is being processed concurrently must not make it valid again.
        if end <= now and not self._can_resume:
            self._has_lapsed = True
        return 0.0 if self._has_lapsed else max(0.0, end - now)

    def reason(self) -> str:
        """Describes why the deadline has passed."""
        if self._limit.time <= self._expires:
            return self._limit.reason
        return "the session could not be renewed within its TTL"

    def extend(self, sent: float, left_ms: float) -> None:
        self._expires = local_deadline(sent, left_ms)

    def limit(self, time: float, reason: str) -> None:
        """Sets a deadline that renewals do not extend, unless there is an earlier one."""
        if time < self._limit.time:
            self._limit = _Limit(time, reason)
