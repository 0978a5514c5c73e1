"""Limits how many callers do something at the same time."""

import asyncio
from collections import OrderedDict
from typing import Callable

from ._background import ends_in_time


class Turns:
    """Like a semaphore, but the time for which a caller waits can grow while it waits."""

    def __init__(self, count: int) -> None:
        self.free = count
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

    def end(self) -> None:
        if self._line:
            turn, _ = self._line.popitem(last=False)
            turn.set_result(None)
        else:
            self.free += 1


class Gate(Turns):
    """Admits one `with` block of a lock object at a time."""

    def __init__(self) -> None:
        super().__init__(1)
        #: Whether the block that has the turn has got the lock.
        self.has_holder = False

    def end(self) -> None:
        self.has_holder = False
        super().end()
