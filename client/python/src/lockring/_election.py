"""Observers of an election."""

import asyncio
from contextlib import suppress
from typing import NamedTuple, Optional
from urllib.parse import quote

from ._background import Call, run
from ._errors import Unavailable
from ._hold import path_of
from ._sessions import Sessions

# The pause before another stream is opened, in seconds.
_PAUSE = 0.5


class Leader(NamedTuple):
    """The holder of an election's lock."""

    value: str
    owner: str
    fence: int


class Observer:
    """Yields the leader whenever it changes, or `None` while there is none.

    It continues after an outage of any length, and ends when its client is closed. A caller that is
    slow skips leaders.
    """

    def __init__(self, sessions: Sessions, name: str) -> None:
        self._sessions = sessions
        self._name = name
        self._leader: Optional[Leader] = None
        # What the caller has received last. It is set there, because a wait can be cancelled.
        self._seen: list[Optional[Leader]] = []

    def __iter__(self) -> "Observer":
        return self

    def __next__(self) -> Optional[Leader]:
        if not run(self._wait()):
            raise StopIteration
        self._seen = [self._leader]
        return self._leader

    def __aiter__(self) -> "Observer":
        return self

    async def __anext__(self) -> Optional[Leader]:
        if not await Call(self._wait()):
            raise StopAsyncIteration
        self._seen = [self._leader]
        return self._leader

    async def _wait(self) -> bool:
        """Reads the lock after each event, and each second. Returns whether the client is open."""
        path = f"/v1/events?prefix={quote(self._name, safe='')}"
        while True:
            events = self._sessions.cluster.events(path)
            try:
                with suppress(Unavailable):
                    while not self._sessions.closed.is_set() and not await self._has_changed():
                        await events.asend(None)
                    return not self._sessions.closed.is_set()
            finally:
                await events.aclose()
            await asyncio.sleep(_PAUSE)

    async def _has_changed(self) -> bool:
        holders = (await self._sessions.cluster.call("GET", path_of(self._name))).body["holders"]
        leaders = (Leader(it.get("value") or "", it["owner"], it["fence"]) for it in holders)
        self._leader = next(leaders, None)
        return self._seen != [self._leader]
