"""Limits the number of simultaneous requests, because each takes a descriptor."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Callable

from ._background import ends_within


class Turns:
    """Like a semaphore, but the time for which a caller waits can grow while it waits."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._line: deque[asyncio.Future[None]] = deque()

    @asynccontextmanager
    async def take(self, left: Callable[[], float]) -> AsyncIterator[None]:
        """Waits for a turn. Raises a `TimeoutError` when `left` returns no more time."""
        if self._free > 0:
            self._free -= 1
        else:
            await self._wait(left)
        try:
            yield
        finally:
            self._pass_on()

    async def _wait(self, left: Callable[[], float]) -> None:
        turn = asyncio.get_running_loop().create_future()
        self._line.append(turn)
        try:
            while not await ends_within(left(), turn):
                if left() <= 0.0:
                    raise TimeoutError("too many other requests of this client wait")
        except BaseException:
            if not turn.cancel():
                self._pass_on()
            raise

    def _pass_on(self) -> None:
        while self._line:
            turn = self._line.popleft()
            if not turn.cancelled():
                return turn.set_result(None)
        self._free += 1
