"""Concurrency limiters for coroutines in the background thread."""

import asyncio
from collections import OrderedDict
from typing import Callable

from ._background import completes_in_time


class Limiter:
    """A semaphore whose callers queue for a permit. A caller's timeout can grow while it waits."""

    def __init__(self, permits: int) -> None:
        self.available = permits
        self._queue: OrderedDict[asyncio.Future[None], None] = OrderedDict()

    def try_acquire(self) -> bool:
        """Takes a permit if one is available. The caller must then call `release`."""
        if self.available == 0:
            return False
        self.available -= 1
        return True

    async def acquire(self, left: Callable[[], float]) -> bool:
        """Waits for a permit until `left`, which returns the remaining seconds, reaches 0.

        Returns whether the caller got a permit. If so, the caller must call `release`.
        """
        if self.try_acquire():
            return True

        permit = asyncio.get_running_loop().create_future()
        self._queue[permit] = None
        try:
            return await completes_in_time(left, permit)
        except BaseException:
            # The caller was canceled just as it received a permit, so pass the permit on.
            if permit.done():
                self.release()
            raise
        finally:
            self._queue.pop(permit, None)

    def release(self) -> None:
        if not self._queue:
            self.available += 1
            return
        permit, _ = self._queue.popitem(last=False)
        permit.set_result(None)


class BlockMutex(Limiter):
    """Admits one `with` block of a lock object at a time."""

    def __init__(self) -> None:
        super().__init__(1)
        #: Whether the block that holds this mutex has acquired the lock.
        self.has_holder = False

    def release(self) -> None:
        self.has_holder = False
        super().release()
