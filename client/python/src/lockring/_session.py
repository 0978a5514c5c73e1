"""The client's view of a session, including the local deadline up to which it is valid."""

import asyncio
import math
import os
from collections.abc import Awaitable
from enum import Enum, auto
from typing import Any, Callable, NamedTuple, Optional, Protocol

from ._background import Notice, create_detached_task, create_task
from ._checkpoint import Checkpoint
from ._clock import boot_time
from ._cluster import Cluster, Operation, Response, to_json
from ._errors import Refused

# The allowance for clock drift. The client subtracts this fraction from a session's remaining time,
# so that the holder stops before the cluster expires the session.
_DRIFT = 0.01
# How long the client tries to close a session, in seconds. This can be longer than the TTL, because
# the cluster does not count the duration of an outage toward the TTL.
_CLOSE_TIMEOUT = 3600.0
_MS_PER_SECOND = 1000


def _local_deadline(sent: float, left_ms: float) -> float:
    # Count from when the request was sent. The cluster starts counting later, so the local deadline
    # passes before the session expires in the cluster.
    return sent + left_ms / _MS_PER_SECOND * (1 - _DRIFT)


class SessionKind(Enum):
    """What a session is used for."""

    #: A session for locks, which is lost as soon as its local deadline passes.
    LOCK = auto()
    #: A session of a ring member, which can still be renewed after its local deadline if it has not
    #: expired in the cluster.
    MEMBER = auto()


class _HardDeadline(NamedTuple):
    """A deadline that renewals do not extend, set by a revocation or a maximum hold time."""

    time: float
    reason: str


class _Awaited(NamedTuple):
    """A wait for a lock, which a renewal can end by setting `grant`."""

    #: `None` for any lock of a list.
    lock: Optional[str]
    grant: "asyncio.Future[Response]"


class _Schedule(Protocol):
    """The schedule of renewals, which a session must keep informed of its deadline and its end."""

    def schedule_tick(self, at: float) -> None: ...

    def remove(self, session: Session) -> None: ...


class _Owner(Protocol):
    """The part of `Sessions` that a session uses."""

    process: int
    cluster: Cluster

    @property
    def renewer(self) -> _Schedule: ...

    def forget(self, session: Session) -> None: ...


class Session:
    """A session in the cluster, which the client renews until it is closed or lost.

    A session serves one acquisition, so if one of its leases ends, the whole session is
    treated as lost. Only the background thread manages a session. Other threads only check whether
    it is still valid.
    """

    def __init__(self, sessions: _Owner, ttl: float, kind: SessionKind) -> None:
        self.id = os.urandom(16).hex()
        self.ttl = ttl
        #: Whether a response has shown that the session was opened.
        self.is_open = False
        #: The acquire request that opens the session, unless its rejection has shown that there is
        #: no session.
        self.opening: Optional[Operation] = None
        #: The cause for which the cluster ended the session, if a response has reported one.
        self.cause: Optional[str] = None
        #: `renewed` is when the last successful renewal was sent, and `due` is when the next one is
        #: due. From `batch_from` on, the session joins the renewal of any other session that is
        #: due.
        self.renewed = self.due = self.batch_from = -math.inf
        #: When the latest renewal attempt started.
        self.attempted = -math.inf
        self.awaited: Optional[_Awaited] = None
        #: The task that releases the session's leases with a period or a checkpoint.
        self.releasing: Optional[asyncio.Task[bool]] = None
        self._sessions = sessions
        self._kind = kind
        self._has_lapsed = False
        self._closing: Optional[asyncio.Task[bool]] = None
        self._expires = math.inf
        #: Set when the session ends without `close`, or could not be renewed within its TTL.
        self.lost = Notice()
        self.revoked = Notice()
        #: Whether the application has received the leases, and has not asked to release them.
        self.is_held = False
        #: Whether the application has ever received them.
        self.was_held = False
        #: The fencing token of each lease that the client knows of, by lock name.
        self.fences: dict[str, int] = {}
        #: The indexes of the leases that have exactly one permit.
        self.indexes: dict[str, int] = {}
        #: The checkpoints that a grant has included or that the holder has written.
        self.checkpoints: dict[str, Checkpoint] = {}
        self._hard_deadline = _HardDeadline(math.inf, "")
        # The cached result of `check`.
        self._check = ""

    def start(self, sent: float, left_ms: float) -> None:
        """Sets the first deadline. Less than the TTL is left after a wait or a retry."""
        self.is_open = True
        self._extend(sent, left_ms)

    async def wait_for(
        self, lock: Optional[str], poll: Callable[[], Awaitable[Response]]
    ) -> Response:
        """Returns the response to a waiting request, or the grant if a renewal reports it first.

        The request may be stuck at a frozen node, which the health probes cannot detect behind a
        load balancer, or get no file descriptor.
        """
        task = create_task(poll())
        grant: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self.awaited, self._check = _Awaited(lock, grant), ""
        try:
            await asyncio.wait({task, grant}, return_when=asyncio.FIRST_COMPLETED)
            return (task if task.done() else grant).result()
        finally:
            self.awaited, self._check = None, ""
            task.cancel()

    def check(self) -> str:
        """Returns the leases that the next renewal looks up, in the JSON of the request."""
        if not self._check:
            held = [{"lock": lock, "fence": fence} for lock, fence in self.fences.items()]
            check: dict[str, Any] = {"held": held}
            if self.awaited:
                lock = self.awaited.lock
                check |= {"awaits_any": True} if lock is None else {"awaited": lock}
            self._check = to_json(check)
        return self._check

    def add(self, leases: list[dict[str, Any]]) -> None:
        """Records the leases from the response to an acquire request."""
        self._check = ""
        for lease in leases:
            self.fences[lease["lock"]] = lease["fence"]
            if lease.get("index") is not None:
                self.indexes[lease["lock"]] = lease["index"]
            if version := lease.get("checkpoint_version"):
                self.checkpoints[lease["lock"]] = Checkpoint(lease.get("checkpoint"), version)

    def remaining(self) -> float:
        """Returns how many seconds the session is guaranteed to last without another renewal."""
        expires = self._expires
        now = boot_time()
        # Make the expiry permanent. Once any thread has seen the session as expired, a renewal
        # response that is being processed concurrently must not make it valid again.
        if expires <= now and self._kind is SessionKind.LOCK:
            self._has_lapsed = True
        if self._has_lapsed or self.has_ended() or self._sessions.process != os.getpid():
            return 0.0
        return max(0.0, min(expires, self._hard_deadline.time) - now)

    def has_ended(self) -> bool:
        """Returns whether the session is closed or lost, and so will not be renewed again."""
        return self._closing is not None or self.lost.is_set()

    def next_check(self) -> float:
        """Returns the `boot_time()` at which the session is next due for renewal or expires."""
        if self._kind is SessionKind.MEMBER:
            return self.due
        return min(self.due, self._expires, self._hard_deadline.time)

    def is_live_or_mark_lost(self) -> bool:
        """Returns whether the session is neither closed nor lost.

        If the deadline of a lock session has passed, this method first marks the session as lost.
        """
        if self.remaining() == 0.0 and self._kind is SessionKind.LOCK:
            if self._hard_deadline.time <= self._expires:
                self.lose(self._hard_deadline.reason)
            else:
                self.lose("the session could not be renewed within its TTL")
        return not self.has_ended()

    def lose(self, reason: str) -> None:
        if not self.has_ended():
            self._sessions.renewer.remove(self)
            self.lost._set(reason)

    def shorten(self, sent: float, left_ms: float, reason: str) -> None:
        """Sets the hard deadline to `left_ms` after `sent`, unless it is already earlier."""
        deadline = _HardDeadline(_local_deadline(sent, left_ms), reason)
        self._hard_deadline = min(self._hard_deadline, deadline)
        self._sessions.renewer.schedule_tick(self.next_check())

    def apply(self, sent: float, result: dict[str, Any]) -> None:
        """Applies this session's entry in the response to a renewal."""
        if not self.is_live_or_mark_lost():
            return
        if result.get("cause"):
            self.cause = result["cause"]
            return self.lose(f"the session ended: {result['cause']}")
        if result.get("missing") and not self.releasing:
            return self.lose(
                "the lease no longer exists, for example because an operator broke the lock"
            )
        # The grant of a revoked lease may still be in flight.
        for lease in result.get("revoked", ()):
            self.shorten(sent, lease["ends_in_ms"], f"the lease was revoked: {lease['reason']}")
            self.revoked._set(lease["reason"])
        if sent > self.renewed:
            self._extend(sent, result["expires_in_ms"])
        awaited, granted = self.awaited, result.get("granted")
        if awaited and granted and awaited.lock in (None, granted["lock"]):
            if not awaited.grant.done():
                awaited.grant.set_result(Response(200, granted, sent))

    def close(self) -> "asyncio.Task[bool]":
        """Closes the session, which releases its locks and cancels its queued requests.

        The request is retried in the background, even if nothing awaits the returned task. The
        task's result is `False` if a lease had already ended.
        """
        if self._closing is None:
            self.is_held = False
            # Without this parameter, the cluster would treat a loss as a normal release and skip
            # the lock delay.
            query = "?gave_up=true" if self.was_held and not self.is_live_or_mark_lost() else ""
            self._closing = create_detached_task(self._delete(query))
            self._sessions.renewer.remove(self)
        return self._closing

    async def _delete(self, query: str) -> bool:
        try:
            if self.releasing:  # Closing the session first would lose the period or the checkpoint.
                await asyncio.wait({self.releasing})
            if self._kind is SessionKind.LOCK and not (self.opening and self.opening.doubts):
                return True
            path = f"/v1/sessions/{self.id}{query}"
            response = await self._sessions.cluster.call(
                "DELETE", path, once=True, timeout=_CLOSE_TIMEOUT
            )
            released: int = response.body["released_total"]
            return released >= len(self.fences)
        except Refused as refused:
            if refused.code != "session_gone":
                raise
            # These causes do not indicate a loss: an earlier attempt closed the session, or it
            # expired after the client had stopped using and renewing it.
            return refused.problem.get("cause") in ("closed", "expired")
        finally:
            self._sessions.forget(self)

    def _extend(self, sent: float, left_ms: float) -> None:
        self._expires = _local_deadline(sent, left_ms)
        self.renewed = sent
        if sent < self.attempted:
            # Leave the schedule to the latest attempt. If a late request caused both a retry and
            # the next renewal, the requests to a slow cluster would multiply.
            return
        # The next renewal is due after a third of the session's remaining time. After a sixth, the
        # session is renewed early if another session is due, so that both share one request.
        self.batch_from = sent + left_ms / (6 * _MS_PER_SECOND)
        self.due = sent + left_ms / (3 * _MS_PER_SECOND)
        if boot_time() > self.batch_from:
            # The response was slow, and the next one will probably be just as slow, so renew again
            # immediately.
            self.due = self.batch_from
