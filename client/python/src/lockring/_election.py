"""Observers of an election."""

import asyncio
import math
import time
from typing import NamedTuple, Optional
from urllib.parse import quote

from ._acquisition import path_of
from ._background import Call, cancel_on, run
from ._cluster import Deadline
from ._errors import Unavailable
from ._sessions import Sessions

# The delay before a failed event stream is reopened, in seconds.
_RETRY_DELAY = 0.5
# How often the lock is read while the stream has only the events of other locks.
_READ_INTERVAL = 1.0


class Leader(NamedTuple):
    """The leader of an election, which is the holder of the election's lock.

    `value` is the string that the leader passed to `Client.campaign`, `owner` is its label, and
    `fence` is its fencing token.
    """

    value: str
    owner: str
    fence: int


class Observer:
    """An iterator over the leaders of an election, created by `Client.observe`.

    It yields the current leader and then each change of leader, or `None` while there is no leader.
    Leaders can be skipped if they change faster than the caller iterates.

    The iterator keeps waiting during an outage, but raises `Unavailable` if no node has ever
    responded to the client. It stops when the client is closed.
    """

    def __init__(self, sessions: Sessions, name: str) -> None:
        self._sessions = sessions
        self._name = name
        self._leader: Optional[Leader] = None
        # The leader that was last returned. It is updated in `__next__` and `__anext__` rather than
        # in the background thread, so that a canceled wait does not swallow a change.
        self._last: Optional[Leader] = None
        self._is_first = True

    def __iter__(self) -> "Observer":
        return self

    def __next__(self) -> Optional[Leader]:
        if not run(self._wait_for_change()):
            raise StopIteration
        self._last = self._leader
        self._is_first = False
        return self._leader

    def __aiter__(self) -> "Observer":
        return self

    async def __anext__(self) -> Optional[Leader]:
        if not await Call(self._wait_for_change()):
            raise StopAsyncIteration
        self._last = self._leader
        self._is_first = False
        return self._leader

    async def _wait_for_change(self) -> bool:
        """Waits for a change of leader. Returns `False` if the client has been closed."""
        await cancel_on(self._sessions.closed, self._read_until_changed())
        return not self._sessions.closed.is_set()

    async def _read_until_changed(self) -> None:
        """Reads the lock after its events and after heartbeats, until the leader has changed."""
        path = f"/v1/events?prefix={quote(self._name, safe='')}"
        events = self._sessions.cluster.events(path)
        try:
            while not await self._has_changed():
                try:
                    # The stream also has the events of locks with longer names, which can be so
                    # frequent that it needs no heartbeat.
                    next_read = time.monotonic() + _READ_INTERVAL
                    while event := await events.asend(None):
                        if event.get("lock") in (None, self._name) or time.monotonic() > next_read:
                            break
                except Unavailable:
                    await asyncio.sleep(_RETRY_DELAY)
                    events = self._sessions.cluster.events(path)
        finally:
            await events.aclose()

    async def _has_changed(self) -> bool:
        """Reads the leader into `_leader`, and returns whether the caller has yet to see it."""
        cluster = self._sessions.cluster
        deadline = Deadline(cluster.settings, math.inf)
        response = await cluster.call("GET", path_of(self._name), deadline=deadline)
        holders = response.body["holders"]
        leaders = (
            Leader(holder.get("value") or "", holder["owner"], holder["fence"])
            for holder in holders
        )
        self._leader = next(leaders, None)
        return self._is_first or self._leader != self._last
