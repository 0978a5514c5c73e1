"""The leases that a session holds or is waiting for."""

import asyncio
from collections.abc import Awaitable
from typing import Any, Callable, NamedTuple, Optional

from ._background import create_task
from ._checkpoint import Checkpoint, Saves
from ._cluster import Response, to_json


class _Awaited(NamedTuple):
    """A wait for a lock, which a renewal can end by setting `grant`."""

    #: `None` for any lock of a list.
    lock: Optional[str]
    grant: "asyncio.Future[Response]"


class Leases:
    """What the client knows of a session's leases, by lock name."""

    def __init__(self) -> None:
        self.fences: dict[str, int] = {}
        #: The indexes of the leases that have exactly one permit.
        self.indexes: dict[str, int] = {}
        #: The checkpoints that a grant has included or that the holder has written.
        self.checkpoints: dict[str, Checkpoint] = {}
        self._awaited: Optional[_Awaited] = None
        # The cached result of `check`.
        self._check = ""

    def add(self, leases: list[dict[str, Any]]) -> None:
        """Records the leases from the response to an acquire request."""
        self._check = ""
        for lease in leases:
            self.fences[lease["lock"]] = lease["fence"]
            if lease.get("index") is not None:
                self.indexes[lease["lock"]] = lease["index"]
            if version := lease.get("checkpoint_version"):
                self.checkpoints[lease["lock"]] = Checkpoint(lease.get("checkpoint"), version)

    async def wait_for(
        self, lock: Optional[str], poll: Callable[[], Awaitable[Response]]
    ) -> Response:
        """Returns the response to a waiting request, or the grant if a renewal reports it first.

        The request may be stuck at a frozen node, which the health probes cannot detect behind a
        load balancer, or get no file descriptor.
        """
        task = create_task(poll())
        grant: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self._awaited, self._check = _Awaited(lock, grant), ""
        try:
            await asyncio.wait({task, grant}, return_when=asyncio.FIRST_COMPLETED)
            return (task if task.done() else grant).result()
        finally:
            self._awaited, self._check = None, ""
            task.cancel()

    def end_wait(self, sent: float, granted: dict[str, Any]) -> None:
        """Ends `wait_for` with the grant that a renewal has reported."""
        awaited = self._awaited
        if awaited and awaited.lock in (None, granted["lock"]) and not awaited.grant.done():
            awaited.grant.set_result(Response(200, granted, sent))

    def check(self) -> str:
        """Returns the leases that the next renewal looks up, in the JSON of the request."""
        if not self._check:
            held = [{"lock": lock, "fence": fence} for lock, fence in self.fences.items()]
            check: dict[str, Any] = {"held": held}
            if self._awaited:
                lock = self._awaited.lock
                check |= {"awaits_any": True} if lock is None else {"awaited": lock}
            self._check = to_json(check)
        return self._check

    def pending_saves(self) -> list[Saves]:
        """Returns the saves of each lock that has some whose calls are still waiting."""
        return [saves for each in self.checkpoints.values() if (saves := each.pending())]
