"""One acquisition of a lock, from the request to the release.

Each acquisition has its own session, which its first request opens. Threads of one process
therefore exclude each other, and closing the session undoes everything that a canceled call has
done. If the session is lost during the wait, the acquisition starts over with a new session.

This module implements the protocol in `docs/internals/client-specification.md`. The public
wrappers, `Lock` and `Lease`, are in `_lock`.
"""

import asyncio
import logging
import math
import os
import threading
import time
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Callable, NamedTuple, Optional
from urllib.parse import quote
from weakref import WeakValueDictionary

from ._background import (
    LOGGER,
    Call,
    call_soon,
    can_wait,
    cancel_on,
    completes_in_time,
    completes_within,
    create_detached_task,
    create_task,
    log,
)
from ._checkpoint import Checkpoint, Saves, finish_saves
from ._clock import boot_time
from ._cluster import ATTEMPT_TIMEOUT, Deadline, Operation, Response
from ._durations import milliseconds
from ._errors import Error, LockLost, LockTimeout, Refused, Unavailable
from ._limiter import BlockMutex, Limiter
from ._session import Session, State
from ._sessions import Sessions
from ._validity import local_deadline

# The longest wait time that the cluster accepts. A call that waits longer sends a new request.
_WAIT_MAX = 24 * 3600.0
# When a wait has lasted this long, the client logs who holds the lock.
_LONG_WAIT = 30.0
# When a wait has lasted this long, the client warns if it looks like a deadlock.
_SUSPICIOUS_WAIT = 1.0
# If a grant is older than its remaining hold time divided by this number, the client asks again how
# much of that time remains.
_HOLD_REFRESH_DIVISOR = 100
# The range of the exponential backoff before an acquisition starts over after a lost session.
_RESTART_BACKOFF_MIN = 0.02
_RESTART_BACKOFF_MAX = 1.0
# How long a failed acquisition waits for the release of the locks that it had already acquired.
_UNDO_TIMEOUT = 1.0
# The error codes which mean that a lock is not free.
_NOT_FREE = ("held", "wait_timeout", "delayed")
_ENDED_BEFORE_SAVE = "the lease ended before the save was confirmed"
# The minimum time between two requests of a wait. A node that is shutting down responds immediately
# that the request is still queued, which would otherwise cause a busy loop.
_POLL_INTERVAL = 0.05
# How often a call without a connection asks whether it is still queued. Renewals do not report a
# lease that has started and ended between two of them.
_RECHECK_INTERVAL = 25.0
# How often a `with` block that is past its timeout checks whether the block ahead of it has
# acquired the lock.
_MUTEX_CHECK_INTERVAL = 0.05
# The limit for waiting requests if the file descriptor limit is unknown.
_WAITS_MAX_FALLBACK = 400
# The limiters for waiting requests, by process ID.
_wait_limiters: dict[int, Limiter] = {}
# The most recent grant for each process ID, thread and lock name. Used only for the deadlock
# warning.
_granted: "WeakValueDictionary[tuple[int, int, str], Acquisition]" = WeakValueDictionary()


class LockOptions(NamedTuple):
    """The arguments of `Client.lock`."""

    names: tuple[str, ...]
    mode: Any
    ttl: float
    timeout: Optional[float]
    lock_delay: float
    max_hold: Optional[float]
    owner: Optional[str]
    value: str
    is_campaign: bool = False
    #: Whether to acquire only one of `names`.
    is_any: bool = False

    def __str__(self) -> str:
        return "the lock " + (" or " if self.is_any else " with ").join(map(repr, self.names))


def path_of(name: str) -> str:
    return f"/v1/locks/{quote(name, safe='')}"


def _wait_limiter() -> Limiter:
    """Returns the process-wide limiter for requests that wait for a lock.

    These requests may use half of the file descriptors. The other half is left for renewals and for
    the application.
    """
    if (process := os.getpid()) not in _wait_limiters:
        descriptors = 0
        with suppress(AttributeError):  # Windows
            descriptors = os.sysconf("SC_OPEN_MAX")
        permits = descriptors // 2 if descriptors > 0 else _WAITS_MAX_FALLBACK
        _wait_limiters[process] = Limiter(permits)
    return _wait_limiters[process]


@contextmanager
def _suppress_if_can_wait(wait_end: float) -> Iterator[None]:
    """Suppresses a rejection because a lock is not free, if there is still time to wait."""
    try:
        yield
    except Refused as refused:
        if refused.code not in _NOT_FREE or wait_end <= time.monotonic():
            raise


class _SessionLost(Exception):
    """The session has ended before its request had a result."""


async def _while_live(session: Session, request: Awaitable[Response]) -> Response:
    response = await cancel_on(session.lost, request)
    if response is None:
        raise _SessionLost
    return response


class Acquisition:
    """The state of one acquisition. Unless noted otherwise, it runs in the background thread."""

    def __init__(
        self, sessions: Sessions, options: LockOptions, mutex: Optional[BlockMutex], task: object
    ) -> None:
        self.sessions = sessions
        self.options = options
        #: Whether the application has released or abandoned this acquisition.
        self.has_ended = False
        # Acquisitions that share a mutex, which are the `with` blocks of one lock object, exclude
        # each other until `abandon` is called.
        self._mutex = mutex
        self._holds_mutex = False
        # These identify the caller for the deadlock warning. `task` is `None` outside `async with`.
        # Only its ID is stored, so that this object does not keep the task alive.
        self._thread = (os.getpid(), threading.get_ident())
        self._task = task and id(task)
        # Set when the lock is granted.
        self._session: Optional[Session] = None
        self._acquiring: Optional[asyncio.Task[Any]] = None
        self._releasing: Optional[asyncio.Task[bool]] = None
        self._timers: list[asyncio.TimerHandle] = []
        self._has_missed_lease = False

    def remaining(self) -> float:
        return 0.0 if self._session is None or self.has_ended else self._session.remaining()

    async def acquire(self) -> None:
        """Waits for the lock, and sets `fences`, `indexes`, `lost` and `revoked`."""
        if self.has_ended:
            raise asyncio.CancelledError
        self._acquiring = asyncio.current_task()
        wait = math.inf if self.options.timeout is None else self.options.timeout
        self._started = time.monotonic()
        wait_end = self._started + wait
        self._deadline = Deadline(self.sessions.cluster.settings, wait)
        try:
            await self._acquire_mutex(wait_end)
            await self._acquire(wait_end)
            if self._mutex is not None:
                self._mutex.has_holder = True
            _granted.update({(*self._thread, name): self for name in self.options.names})
        finally:
            self._acquiring = None
            for timer in self._timers:
                timer.cancel()
            if self._session is None:
                self.abandon()

    def _watch_wait(self) -> None:
        """Arranges for the log messages about a long wait."""
        if not self._timers:
            later = asyncio.get_running_loop().call_later
            waited = time.monotonic() - self._started
            self._timers = [
                later(_SUSPICIOUS_WAIT - waited, self._warn_of_deadlock),
                later(_LONG_WAIT - waited, lambda: create_task(self._log_holder())),
            ]

    async def _acquire_mutex(self, wait_end: float) -> None:
        """Waits until no other `with` block is using the same lock object."""
        if self._mutex is None:
            return
        if (self.options.mode != "exclusive" or self.options.is_any) and not self._mutex.available:
            method = "lock_any" if self.options.is_any else "lock"
            raise Error(
                f"{self.options} is already in use by a `with` block; "
                f"call {method}() once for each block"
            )
        acquiring = self._wait_for_mutex(self._mutex, wait_end)
        if self._mutex.available:
            return await acquiring
        self._watch_wait()
        await cancel_on(self.sessions.closed, acquiring)

    async def _wait_for_mutex(self, mutex: BlockMutex, wait_end: float) -> None:
        def time_left() -> float:
            left = wait_end - time.monotonic()
            # The mutex belongs to an earlier `with` block of the same lock object. If that block
            # has not acquired the lock yet, the cause may be an outage, and raising `LockTimeout`
            # here would wrongly claim that the lock is held. Keep waiting instead. The earlier
            # block has the same timeout, so it times out first.
            return left if mutex.has_holder else max(left, _MUTEX_CHECK_INTERVAL)

        self._holds_mutex = await mutex.acquire(time_left)
        if not self._holds_mutex:
            raise self._not_free(
                {"detail": "another `with` block on the same lock object holds the lock"}
            )

    async def _acquire(self, wait_end: float) -> None:
        """Acquires the locks, and starts over with a new session whenever one is lost."""
        is_late = False
        backoff = _RESTART_BACKOFF_MIN
        while True:
            session = await self.sessions.create(self.options.ttl)
            problem: dict[str, Any] = {}
            try:
                if await self._attempt(session, wait_end):
                    return
            except Refused as refused:
                problem = refused.problem
                session.cause = problem.get("cause", session.cause)
                if refused.code not in (*_NOT_FREE, "session_gone", "lease_ended"):
                    raise

            if session.leases.fences:
                # The caller may ask for one of these locks next, or exit.
                await completes_within(_UNDO_TIMEOUT, session.close())
            self.sessions.check_open()
            self._raise_if_terminated(session)
            if wait_end <= time.monotonic():
                if problem.get("code") in _NOT_FREE:
                    raise self._not_free(problem)
                if is_late:
                    raise Unavailable(
                        f"the sessions that were waiting for {self.options} were lost"
                    )
                is_late = True

            # The session was lost, for example during an outage. Keep waiting with a new session.
            await cancel_on(self.sessions.closed, self._learn_cause(session))
            self._raise_if_terminated(session)
            await cancel_on(self.sessions.closed, asyncio.sleep(backoff))
            backoff = min(backoff * 2, _RESTART_BACKOFF_MAX)

    async def _learn_cause(self, session: Session) -> None:
        """Closes a lost session to find out from the response why it ended.

        A client that was paused or partitioned may have missed that an operator terminated the
        session.
        """
        if session.cause or self.options.is_campaign:
            return
        path = f"/v1/sessions/{session.id}"
        try:
            await self.sessions.cluster.call("DELETE", path, deadline=self._deadline)
        except Refused as refused:
            session.cause = refused.problem.get("cause")

    def _raise_if_terminated(self, session: Session) -> None:
        """Raises `Refused` if an operator canceled the wait by terminating its session."""
        if session.cause != "ended_by_operator" or self.options.is_campaign:
            return
        detail = f"an operator terminated the session that was waiting for {self.options}"
        raise Refused({"code": "session_gone", "cause": session.cause, "detail": detail})

    def _not_free(self, problem: dict[str, Any]) -> LockTimeout:
        left_ms = problem.get("retry_after_ms")
        return LockTimeout(
            f"could not acquire {self.options} within {self.options.timeout} s: "
            f"{problem.get('detail')}",
            delay_cause=problem.get("delay_cause"),
            retry_after=None if left_ms is None else left_ms / 1000,
        )

    async def _attempt(self, session: Session, wait_end: float) -> bool:
        """Tries to acquire all locks in `session`. Returns `False` if the session is lost.

        Unless the attempt succeeds, the session is closed.
        """
        try:
            connecting = self.sessions.renewer.connect()
            await self._acquire_all(session, wait_end)
            if connecting:
                await completes_within(self.options.ttl / 6, connecting)
            if not session.is_live_or_mark_lost():
                return False
            self._session = session
            session.hold()
            self.fences = session.leases.fences
            self.indexes = session.leases.indexes
            self.checkpoints = session.leases.checkpoints
            if self.options.is_any:
                self.options = self.options._replace(names=tuple(self.fences))
            self.lost = session.lost
            self.revoked = session.revoked
            lost = session.lost
            options = self.options
            lost._add(lambda: log(logging.WARNING, "%s was lost: %s", options, lost.reason))
            return True
        except _SessionLost:
            return False
        finally:
            if self._session is None:
                session.close()

    async def _acquire_all(self, session: Session, wait_end: float) -> None:
        names = self.options.names
        mode = self.options.mode
        if self.options.is_any:
            return await self._acquire_one(session, wait_end, None, {"locks": names})
        # `POST /v1/acquire` takes all locks in one request, but it cannot wait or set a value.
        if len(names) > 1 and not self.options.value:
            locks = [{"lock": name, "mode": mode} for name in names]
            with _suppress_if_can_wait(wait_end):
                granted = await self._request(session, "/v1/acquire", {"locks": locks})
                return session.leases.add(granted["leases"])
        # All clients acquire locks in name order, which prevents deadlocks between them.
        for name in sorted(names):
            await self._acquire_one(session, wait_end, name, {"mode": mode})

    async def _acquire_one(
        self, session: Session, wait_end: float, name: Optional[str], body: dict[str, Any]
    ) -> None:
        """Acquires the lock `name`, or if that is `None`, one of the locks that `body` lists."""
        wait = min(max(0.0, wait_end - time.monotonic()), _WAIT_MAX)
        body |= {"value": self.options.value, "wait_ms": math.ceil(wait * 1000)}
        path = "/v1/acquire-any" if name is None else f"{path_of(name)}/acquire"
        session.leases.add([await self._request(session, path, body, wait, name)])

    async def _request(
        self,
        session: Session,
        path: str,
        body: dict[str, Any],
        wait: float = 0.0,
        name: Optional[str] = None,
    ) -> dict[str, Any]:
        """Sends an acquire request, which opens the session unless that is open.

        The request waits up to `wait` seconds for the lock `name`. Returns the grant, and applies
        its maximum hold time to the session.
        """
        options = self.options
        body["session"] = session.id
        if options.max_hold is not None:
            body["max_hold_ms"] = milliseconds(options.max_hold)
        if session.state is State.OPENING:
            body["open"] = self.sessions.settings(options.ttl, options.owner, options.lock_delay)
        operation = Operation("POST", path, body, once=True, wait=wait)

        # Take the permit early, because later requests may be confirmed before this one.
        limiter = _wait_limiter()
        has_permit = wait > 0.0 and limiter.try_acquire()
        try:
            if session.state is State.OPENING:
                response = await self._open(session, operation)
            else:
                response = await _while_live(session, self._run(operation))
            if response.status == 202:
                self._watch_wait()
                poll = self._poll if has_permit else self._poll_with_permit
                waiting = session.leases.wait_for(name, lambda: poll(operation))
                response = await _while_live(session, waiting)
            hold_ms = response.body.get("hold_ends_in_ms")
            age_ms = (boot_time() - response.sent) * 1000
            if hold_ms is not None and age_ms >= hold_ms / _HOLD_REFRESH_DIVISOR:
                response = await _while_live(session, self._refresh(operation, response))
        except Refused as refused:
            if session.opening is operation and refused.code in (*_NOT_FREE, "session_gone"):
                session.opening = None
            if refused.code == "lease_ended" and options.max_hold is not None:
                self._record_missed_lease()
            raise
        finally:
            if has_permit:
                limiter.release()

        if (left_ms := response.body.get("hold_ends_in_ms")) is not None:
            if local_deadline(response.sent, left_ms) <= boot_time():
                self._record_missed_lease()
            session.shorten(response.sent, left_ms, "the lease reached its maximum hold time")
        return response.body

    async def _refresh(self, operation: Operation, grant: Response) -> Response:
        """Repeats a granted request. The cluster responds with the hold time that remains.

        The client counts the hold time from when it sent the request, so time spent waiting would
        otherwise shorten the lease. If the request fails, this method returns `grant`.
        """
        operation.is_queued = False
        settings = self.sessions.cluster.settings
        timeout = min(settings.timeout, self._deadline.left())
        # Retries must not use up the grant that they fall back on.
        if (left := local_deadline(grant.sent, grant.body["hold_ends_in_ms"]) - boot_time()) > 0.0:
            timeout = min(timeout, max(left / 2, ATTEMPT_TIMEOUT))
        try:
            response = await self.sessions.cluster.run(operation, Deadline(settings, 0.0, timeout))
        except Error as error:
            if isinstance(error, Refused) and error.code in ("lease_ended", "session_gone"):
                raise
            return grant
        return response if response.status == 200 else grant

    def _record_missed_lease(self) -> None:
        """Fails the second time that a lease with a maximum hold time ends before its delivery."""
        if self._has_missed_lease:
            raise Error(f"max_hold elapsed before {self.options} could be used; increase max_hold")
        self._has_missed_lease = True

    async def _run(self, operation: Operation) -> Response:
        return await self.sessions.cluster.run(operation, self._deadline)

    async def _open(self, session: Session, operation: Operation) -> Response:
        """Sends the request that opens the session, until it is granted or queued."""
        session.opening = operation
        # This is cheaper than `cancel_on`. Only closing the client can end the session now, so it
        # does not matter if the caller cancels too.
        assert self._acquiring is not None, "`acquire` runs in a task"
        cancel = self._acquiring.cancel
        session.lost._add(cancel)
        try:
            response = await self._run(operation)
        except asyncio.CancelledError:
            self.sessions.check_open()
            raise
        finally:
            session.lost._remove(cancel)
        self.sessions.start(session, response.sent, response.body["opened"])
        return response

    async def _poll(self, operation: Operation) -> Response:
        """Resends a request that has joined the queue of a lock, until it has a result."""
        operation.is_queued = True
        while True:
            next_poll = time.monotonic() + _POLL_INTERVAL
            response = await self._run(operation)
            if response.status != 202:
                return response
            await asyncio.sleep(next_poll - time.monotonic())

    async def _poll_with_permit(self, operation: Operation) -> Response:
        """Like `_poll`, but first waits for a permit to use a connection."""
        limiter = _wait_limiter()
        # Once the wait has timed out, the node responds immediately.
        wait_end = time.monotonic() + operation.wait
        permit = create_task(limiter.acquire(lambda: wait_end - time.monotonic()))
        try:
            while not await completes_within(_RECHECK_INTERVAL, permit):
                if (response := await self._run(operation)).status != 202:
                    return response
            return await self._poll(operation)
        finally:
            if not (permit.cancel() or permit.cancelled()) and permit.result():
                limiter.release()

    def _warn_of_deadlock(self) -> None:
        """Logs a warning if this thread or task is waiting for a lock that it already holds.

        This is not an error, because a thread in a pool can acquire locks on behalf of many
        callers.
        """
        if self.options.is_any:  # The holder of one resource may wait for a second one.
            return
        for name in self.options.names:
            other = _granted.get((*self._thread, name))
            if other is None or (self._task and other._task and self._task != other._task):
                continue
            if other.remaining() > 0.0 or (other._holds_mutex and other._mutex is self._mutex):
                text = (
                    "possible deadlock: a thread or task is waiting for %r, which it already "
                    "acquired"
                )
                log(
                    logging.WARNING,
                    f"{text}; pass the existing lease instead of acquiring the lock again",
                    name,
                )

    async def _log_holder(self) -> None:
        """Logs who holds the lock, which helps to diagnose deadlocks between clients."""
        if not LOGGER.isEnabledFor(logging.INFO):
            return
        for name in self.options.names[: 1 if self.options.is_any else None]:
            try:
                lock = (await self.sessions.cluster.call("GET", path_of(name))).body
                holders = [holder["owner"] or "?" for holder in lock["holders"]]
            except Error as error:
                holders = [f"unknown: {error}"]
            log(
                logging.INFO, "still waiting for the lock %r, held by: %s", name, ", ".join(holders)
            )

    def on_collected(self) -> None:
        """Handles a `Lease` that was garbage collected without being released.

        The lock stays held, because the protected work may still be running. If the lock is lost
        later, the session is cleaned up after another TTL, so that the cluster has time to expire
        it first.
        """
        if self.remaining() > 0.0:
            text = (
                "the lease on %s was garbage collected; the lock is renewed until the "
                "client is closed"
            )
            log(logging.WARNING, text, self.options)

        loop = asyncio.get_running_loop()
        self.lost._add(lambda: loop.call_later(self.options.ttl, self.abandon))

    def is_finished(self) -> bool:
        """Returns whether `abandon` has nothing left to do. Can be called from any thread."""
        return self._releasing is not None and not self._holds_mutex

    def abandon(self) -> None:
        """Cancels the wait or releases the lock in the background, and releases the mutex."""
        self.has_ended = True
        if self._acquiring is not None:
            self._acquiring.cancel()
        self._start_release(None)
        if self._mutex is not None and self._holds_mutex:
            self._holds_mutex = False
            self._mutex.release()

    def release(self, once_per_ms: Optional[int] = None) -> Optional[Call[None]]:
        """Starts the release. Can be called from any thread.

        Returns a `Call` that completes when the cluster has acknowledged the release, or `None` if
        the caller must not block. Canceling the `Call` does not cancel the release.
        """
        self._check_process()
        if self.has_ended:
            raise self._ended()
        left = self.remaining()
        self.has_ended = True
        call_soon(lambda: self._start_release(once_per_ms, left))
        return Call(self._confirm_release(left)) if can_wait() else None

    def _check_process(self) -> None:
        if self.sessions.process != os.getpid():
            raise LockLost(
                f"{self.options} is held by the parent process and is not inherited across a fork"
            )

    def _ended(self) -> LockLost:
        return self.loss() if self.lost.is_set() else LockLost(f"{self.options} was released")

    def _start_release(self, once_per_ms: Optional[int], left: float = 0.0) -> None:
        """`left` is the time that the lease had left when the release was called, if known."""
        session = self._session
        if session is None or self._releasing is not None:
            return
        if left == 0.0:
            session.is_live_or_mark_lost()

        saves = session.leases.pending_saves()
        has_writes = saves or once_per_ms is not None or session.state is State.RELEASING
        if has_writes and not session.has_ended():
            self._releasing = create_detached_task(self._release(session, saves, once_per_ms, left))
            session.start_release(self._releasing)
        else:
            self._releasing = session.close()

    async def _release(
        self, session: Session, saves: list[Saves], once_per_ms: Optional[int], left: float
    ) -> bool:
        """Finishes the saves, and then releases. Returns `False` if a lease had already ended."""
        try:
            if await finish_saves(saves):
                if once_per_ms is None:
                    return await session.close()
                return await self._start_periods(session, once_per_ms, left)
        except Error:
            await asyncio.wait({session.close()})
            raise
        finally:
            session.close()
        return False

    async def _start_periods(self, session: Session, once_per_ms: int, left: float) -> bool:
        """Releases each lease with a period, even if another one has already ended."""
        cluster = self.sessions.cluster
        timeout = max(left, cluster.settings.timeout)
        have_lasted = True
        for name, fence in self.fences.items():
            body = {"session": session.id, "fence": fence, "once_per_ms": once_per_ms}
            path = f"{path_of(name)}/release"
            try:
                await cluster.call("POST", path, body, once=True, timeout=timeout)
            except Refused as refused:
                if refused.code not in ("fence_stale", "session_gone"):
                    raise
                have_lasted = False
        return have_lasted

    async def _confirm_release(self, left: float) -> None:
        """Waits for the release, which was called when the lease had `left` seconds left."""
        assert self._releasing is not None, "`_start_release` has run"
        cluster = self.sessions.cluster
        if left == 0.0 or self.lost.is_set():
            if self.sessions.closed.is_set():
                # Closing no longer waits for this release, and the process may be about to exit.
                await completes_within(cluster.settings.timeout, self._releasing)
            raise self.loss()
        started = time.monotonic()
        timeout = max(left, cluster.settings.timeout)

        def time_left() -> float:
            return started + timeout + cluster.served_since(started) - time.monotonic()

        if not await completes_in_time(time_left, self._releasing):
            raise Unavailable(
                f"timed out waiting for the cluster to acknowledge the release of {self.options}"
            )
        if not self._releasing.result():
            raise self.loss()

    async def save(self, name: str, text: Optional[str]) -> None:
        """Writes the checkpoint of a lock, or deletes it if `text` is `None`."""
        session = self._session_for_write(name)
        if session.state is not State.HELD:
            raise self._ended()

        def request(change: dict[str, Any]) -> Operation:
            body = {"session": session.id, "fence": self.fences[name], **change}
            return Operation("PUT", f"{path_of(name)}/checkpoint", body, once=True)

        if not await cancel_on(self.lost, self._queue_save(name, text, request)):
            session.lose(_ENDED_BEFORE_SAVE)
            raise self.loss()

    async def save_and_release(self, text: str) -> None:
        """Releases the lock with a last write. Canceling the call does not cancel the release."""
        [name, *others] = self.options.names
        if others:
            raise Error(f"{self.options} has multiple checkpoints; call save() and then release()")
        session = self._session_for_write(name)
        if session.state is State.LOST:
            self._end()
            return await self._confirm_release(0.0)
        if session.state is not State.HELD:
            raise self._ended()

        operations: list[Operation] = []

        def request(change: dict[str, Any]) -> Operation:
            body = {"session": session.id, "fence": self.fences[name], "checkpoint": change}
            operations.append(Operation("POST", f"{path_of(name)}/release", body, once=True))
            return operations[-1]

        async def release(saved: "asyncio.Future[bool]") -> bool:
            try:
                if not await saved:
                    session.lose(_ENDED_BEFORE_SAVE)
                return saved.result()
            finally:
                # The handle stays valid only if no attempt can have released the lock.
                if self._releasing is None and not operations[-1].doubts:
                    session.hold()
                if session.state is State.RELEASING or not session.is_live_or_mark_lost():
                    self._end()

        session.start_release(create_detached_task(release(self._queue_save(name, text, request))))
        if not await asyncio.shield(session.releasing):
            raise self.loss()

    def _end(self) -> None:
        assert self._session is not None, "a `Lease` exists only after the grant"
        self.has_ended = True
        self._releasing = self._releasing or self._session.close()

    def _session_for_write(self, name: str) -> Session:
        if self.options.mode != "exclusive":
            raise Error(f"{self.options} is not held exclusively, so its checkpoint is read-only")
        if name not in self.options.names:
            raise ValueError(f"name must be one of {list(self.options.names)}, got {name!r}")
        self._check_process()
        assert self._session is not None, "a `Lease` exists only after the grant"
        self._session.is_live_or_mark_lost()
        return self._session

    def _queue_save(
        self, name: str, text: Optional[str], request: Callable[[dict[str, Any]], Operation]
    ) -> "asyncio.Future[bool]":
        checkpoint = self.checkpoints.setdefault(name, Checkpoint())
        return checkpoint.save(self.sessions.cluster, text, request)

    def loss(self) -> LockLost:
        return LockLost(f"{self.options} was lost: {self.lost.reason or 'the lease ended'}")
