"""Limits how many callers do something at the same time."""

import asyncio
import math
from collections import OrderedDict
from typing import Callable

from ._background import ends_in_time
from ._clock import boot_time

# Under overload, one of so many turns still goes to the oldest caller, so that none starves.
_OLDEST_EVERY = 4


class Turns:
    """Like a semaphore, but the time for which a caller waits can grow while it waits.

    For `lifo_time` seconds after a caller has given up, the newest goes first (adaptive LIFO).
    Otherwise, each turn would go to a caller that is about to give up, too.
    """

    def __init__(self, count: int, lifo_time: float = 0.0) -> None:
        self.free = count
        self._lifo_time = lifo_time
        self._lifo_until = -math.inf
        self._passed = 0
        self._line: OrderedDict[asyncio.Future[None], None] = OrderedDict()

    async def begin(self, left: Callable[[], float]) -> bool:
        """Waits for a turn while `left` returns a time. After a success, call `end`."""
        if self.free > 0:
            self.free -= 1
            return True
        turn = asyncio.get_running_loop().create_future()
        self._line[turn] = None
        try:
            return await ends_in_time(left, turn)
        except BaseException:
            if turn.done():
                self.end()
            raise
        finally:
            self._line.pop(turn, None)

    @property
    def waiting(self) -> int:
        return len(self._line)

    def note_given_up(self) -> None:
        """Notes that a caller has given up, in the line or during its turn."""
        self._lifo_until = boot_time() + self._lifo_time

    def end(self) -> None:
        if not self._line:
            self.free += 1
            return

        self._passed += 1
        is_lifo = boot_time() < self._lifo_until and self._passed % _OLDEST_EVERY != 0
        turn, _ = self._line.popitem(last=is_lifo)
        turn.set_result(None)


class Gate(Turns):
    """Admits one `with` block of a lock object at a time."""

    def __init__(self) -> None:
        super().__init__(1)
        #: Whether the block that has the turn has got the lock.
        self.has_holder = False

    def end(self) -> None:
        self.has_holder = False
        super().end()
