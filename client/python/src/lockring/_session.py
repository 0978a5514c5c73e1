"""The client's view of a session, from the request that opens it to the one that closes it."""

import asyncio
import math
import os
from enum import Enum, auto
from typing import Any, Optional, Protocol

from ._background import Notice, create_detached_task
from ._clock import boot_time
from ._cluster import Cluster, Operation
from ._errors import Refused
from ._leases import Leases
from ._validity import Validity, local_deadline

# How long the client tries to close a session, in seconds. This can be longer than the TTL, because
# the cluster does not count the duration of an outage toward the TTL.
_CLOSE_TIMEOUT = 3600.0
# The next renewal is due after a third of the session's remaining time. After a sixth, the session
# is renewed early if another session is due, so that both share one request.
_DUE_DIVISOR = 3
_JOINS_DIVISOR = 6


class SessionKind(Enum):
    """What a session is used for."""

    #: A session for locks, which is lost as soon as its local deadline passes.
    LOCK = auto()
    #: A session of a ring member, which can still be renewed after its local deadline if it has not
    #: expired in the cluster.
    MEMBER = auto()


class State(Enum):
    """The states of a session. `Session.close` leads from each of them to `CLOSED`.

    OPENING --> OPEN --> HELD <--> RELEASING
       |         |        |
       v         v        v
        ABANDONED        LOST
    """

    #: No response has shown yet that the session exists.
    OPENING = auto()
    #: The session is renewed while it waits for its locks, or serves a ring member.
    OPEN = auto()
    #: The application has the leases.
    HELD = auto()
    #: The application has called a release, which has to write something before the session is
    #: closed. Only the responses decide its result. A refused last checkpoint leads back to `HELD`.
    RELEASING = auto()
    #: The session has ended before the application received a lease.
    ABANDONED = auto()
    #: The application has lost the leases. It may still be working, so the session stays in the
    #: cluster until the application releases it.
    LOST = auto()
    #: The request that closes the session has been started.
    CLOSED = auto()


class Schedule:
    """When a session is renewed. All times are values of `boot_time()`."""

    def __init__(self) -> None:
        #: When the last successful renewal was sent, and when the latest attempt started.
        self.renewed = self.attempted = -math.inf
        #: From this time on, the session joins the renewal of any other session that is due.
        self.batch_from = -math.inf
        self.due = -math.inf

    def record_renewal(self, sent: float, left_ms: float) -> None:
        self.renewed = sent
        if sent < self.attempted:
            # Leave the schedule to the latest attempt. If a late request caused both a retry and
            # the next renewal, the requests to a slow cluster would multiply.
            return
        self.batch_from = sent + left_ms / 1000 / _JOINS_DIVISOR
        self.due = sent + left_ms / 1000 / _DUE_DIVISOR
        if boot_time() > self.batch_from:
            # The response was slow, and the next one will probably be just as slow, so renew again
            # immediately.
            self.due = self.batch_from


class _Renewer(Protocol):
    """The part of `Renewer` that a session must keep informed of its deadline and its end."""

    def schedule_tick(self, at: float) -> None: ...

    def remove(self, session: Session) -> None: ...


class _Owner(Protocol):
    """The part of `Sessions` that a session uses."""

    process: int
    cluster: Cluster

    @property
    def renewer(self) -> _Renewer: ...

    def forget(self, session: Session) -> None: ...


class Session:
    """A session in the cluster, which the client renews until it is closed or lost.

    A session serves one acquisition, so if one of its leases ends, the whole session is
    treated as lost. Only the background thread manages a session. Other threads only check whether
    it is still valid.
    """

    #: In the state `RELEASING`, the task that leaves that state before it ends.
    releasing: "asyncio.Task[bool]"
    # In the state `CLOSED`, the result of `close`.
    _closing: "asyncio.Task[bool]"

    def __init__(self, sessions: _Owner, ttl: float, kind: SessionKind) -> None:
        self.id = os.urandom(16).hex()
        self.ttl = ttl
        #: Only the methods of this class change the state.
        self.state = State.OPENING
        #: The acquire request that opens the session, unless its rejection has shown that there is
        #: no session.
        self.opening: Optional[Operation] = None
        #: The cause for which the cluster ended the session, if a response has reported one.
        self.cause: Optional[str] = None
        self.leases = Leases()
        self.schedule = Schedule()
        #: Set when the session enters the state `ABANDONED` or `LOST`.
        self.lost = Notice()
        self.revoked = Notice()
        self._sessions = sessions
        self._kind = kind
        self._validity = Validity(can_resume=kind is SessionKind.MEMBER)

    def start(self, sent: float, left_ms: float) -> None:
        """Sets the first deadline. Less than the TTL is left after a wait or a retry."""
        if self.state is State.OPENING:
            self.state = State.OPEN
            self._extend(sent, left_ms)

    def hold(self) -> None:
        """Hands the leases to the application, for the first time or after a refused release."""
        assert self.state in (State.OPEN, State.RELEASING), self.state
        self.state = State.HELD

    def start_release(self, task: "asyncio.Task[bool]") -> None:
        """`task` must call `close` or `hold`."""
        assert self.state in (State.HELD, State.RELEASING), self.state
        self.state = State.RELEASING
        self.releasing = task

    def lose(self, reason: str) -> None:
        """Stops renewing the session, and reports the loss unless a release has been called."""
        self._sessions.renewer.remove(self)
        if self.state is State.RELEASING:
            # This becomes a loss only if the session returns to the state `HELD`.
            self._validity.limit(-math.inf, reason)
        elif not self.has_ended():
            self.state = State.LOST if self.state is State.HELD else State.ABANDONED
            self.lost._set(reason)

    def close(self) -> "asyncio.Task[bool]":
        """Closes the session, which releases its locks and cancels its queued requests.

        The request is retried in the background, even if nothing awaits the returned task. The
        task's result is whether the response confirms that no lease was taken away.
        """
        if self.state is not State.CLOSED:
            # Without this parameter, the cluster would treat a loss as a normal release and skip
            # the lock delay.
            query = "?gave_up=true" if self.state is State.LOST else ""
            self.state = State.CLOSED
            self._closing = create_detached_task(self._delete(query))
            self._sessions.renewer.remove(self)
        return self._closing

    def remaining(self) -> float:
        """Returns how many seconds the session is guaranteed to last without another renewal."""
        if self.has_ended() or self._sessions.process != os.getpid():
            return 0.0
        return self._validity.remaining()

    def has_ended(self) -> bool:
        """Returns whether the session is closed or lost, and so will not be renewed again."""
        return self.state in (State.ABANDONED, State.LOST, State.CLOSED)

    def next_check(self) -> float:
        """Returns the `boot_time()` at which the session is next due for renewal or expires."""
        if self._kind is SessionKind.MEMBER:
            return self.schedule.due
        return min(self.schedule.due, self._validity.end())

    def is_live_or_mark_lost(self) -> bool:
        """Returns whether the session is to be renewed.

        If the deadline of a lock session has passed, this method first calls `lose`.
        """
        if self._kind is SessionKind.LOCK and self.remaining() == 0.0:
            self.lose(self._validity.reason())
            return False
        return not self.has_ended()

    def shorten(self, sent: float, left_ms: float, reason: str) -> None:
        """Ends the session `left_ms` after `sent` at the latest, regardless of renewals."""
        self._validity.limit(local_deadline(sent, left_ms), reason)
        self._sessions.renewer.schedule_tick(self.next_check())

    def apply(self, sent: float, result: dict[str, Any]) -> None:
        """Applies this session's entry in the response to a renewal."""
        if not self.is_live_or_mark_lost():
            return
        if result.get("cause"):
            self.cause = result["cause"]
            return self.lose(f"the session ended: {result['cause']}")
        if result.get("missing"):
            return self.lose(
                "the lease no longer exists, for example because an operator broke the lock"
            )

        # The grant of a revoked lease may still be in flight.
        for lease in result.get("revoked", ()):
            self.shorten(sent, lease["ends_in_ms"], f"the lease was revoked: {lease['reason']}")
            self.revoked._set(lease["reason"])
        if sent > self.schedule.renewed:
            self._extend(sent, result["expires_in_ms"])
        if granted := result.get("granted"):
            self.leases.end_wait(sent, granted)

    def _extend(self, sent: float, left_ms: float) -> None:
        self._validity.extend(sent, left_ms)
        self.schedule.record_renewal(sent, left_ms)

    async def _delete(self, query: str) -> bool:
        try:
            if self._kind is SessionKind.LOCK and not (self.opening and self.opening.doubts):
                return True
            path = f"/v1/sessions/{self.id}{query}"
            response = await self._sessions.cluster.call(
                "DELETE", path, once=True, timeout=_CLOSE_TIMEOUT
            )
            return response.body.get("broken_fence") is None
        except Refused as refused:
            if refused.code != "session_gone":
                raise
            # These causes do not indicate a loss: an earlier attempt closed the session, or it
            # expired after the client had stopped using and renewing it.
            is_orderly = refused.problem.get("cause") in ("closed", "expired")
            return is_orderly and refused.problem.get("broken_fence") is None
        finally:
            self._sessions.forget(self)
