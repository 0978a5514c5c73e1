"""Combines the writes of concurrent calls into requests to `POST /v1/batch`.

Batches save most of the CPU time of HTTP, and bound the number of connections. Under low load,
requests are sent on their own and never wait for each other.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable
from typing import Callable, Generic, Optional, TypeVar

from ._background import create_task

Entry = TypeVar("Entry")

# How many requests are in flight on their own before batching starts.
_UNBATCHED_MAX = 8
# How many batches are in flight before requests accumulate for the next one.
_BATCHES_MAX = 4
# With a distant cluster, a request could wait a whole round trip for a batch to return. After this
# many seconds, the queued requests therefore get an extra batch, up to `_WITH_EXTRA_MAX` in flight.
# A full queue gets none, because the cluster is then the bottleneck.
_EXTRA_DELAY = 0.006
_WITH_EXTRA_MAX = 16
#: These limits keep a batch within those of the cluster. A larger request is sent on its own.
ENTRIES_MAX = 256
ENTRY_BYTES_MAX = 3500


class Batcher(Generic[Entry]):
    """The queue of requests for a batch. `send` sends one batch and delivers its results."""

    def __init__(self, send: Callable[[list[Entry]], Awaitable[None]]) -> None:
        #: The number of requests in flight on their own. The caller maintains it.
        self.unbatched = 0
        self._send = send
        # Used as an ordered set.
        self._queue: OrderedDict[Entry, None] = OrderedDict()
        self._batches: set[asyncio.Task[None]] = set()
        self._is_scheduled = False
        self._timer: Optional[asyncio.TimerHandle] = None
        # Until this time of the event loop, the callers of a large batch send their next requests.
        self._busy_until = 0.0

    def is_busy(self) -> bool:
        """Returns whether a new request must be queued instead of being sent on its own."""
        if self._batches or self._queue or self.unbatched >= _UNBATCHED_MAX:
            return True
        return asyncio.get_running_loop().time() < self._busy_until

    def add(self, entry: Entry, *, is_release: bool) -> None:
        self._queue[entry] = None
        if is_release:  # Other callers may be waiting for the locks.
            self._queue.move_to_end(entry, last=False)
        if not self._is_scheduled:
            # Let all requests of this iteration of the event loop join the next batch.
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._start, _BATCHES_MAX)

    def remove(self, entry: Entry) -> None:
        """Removes an entry unless it has been sent."""
        self._queue.pop(entry, None)

    def _start(self, limit: int) -> None:
        self._is_scheduled = False
        while self._queue and len(self._batches) < limit:
            count = min(len(self._queue), ENTRIES_MAX)
            entries = [self._queue.popitem(last=False)[0] for _ in range(count)]
            self._batches.add(create_task(self._run(entries)))
        if self._queue and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_EXTRA_DELAY, self._start_extra)

    def _start_extra(self) -> None:
        if len(self._queue) < ENTRIES_MAX:
            self._start(_WITH_EXTRA_MAX)
        self._timer = None

    async def _run(self, entries: list[Entry]) -> None:
        try:
            await self._send(entries)
        finally:
            self._batches.discard(asyncio.current_task())
            if len(entries) > _UNBATCHED_MAX:
                self._busy_until = asyncio.get_running_loop().time() + 10 * _EXTRA_DELAY
            self._start(_BATCHES_MAX)
