"""One acquisition of a lock, from the request to the release."""

import asyncio
import logging
import math
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, Optional
from urllib.parse import quote

from ._background import LOGGER, Call, can_wait, create, ends_within, log, soon, unless
from ._clock import boot_time
from ._errors import Deadlock, Error, LockLost, LockTimeout, Refused, Unavailable
from ._session import Session
from ._sessions import Sessions
from ._turns import Turns

# The longest wait that the server accepts. After that, a new one begins.
_WAIT_MAX = 24 * 3600.0
# When a wait has lasted this long, the client logs who holds the lock.
_LONG_WAIT = 30.0
# Each wait takes a connection. With more of them, the client first tries without waiting.
_WAITS_MANY = 64
# If a grant comes later, the client asks again how much of the maximum hold time is left.
_FRESH_WITHIN = 0.1
_NOT_FREE = ("held", "wait_timeout", "delayed")
# An acquisition that has no connection for its wait tries again after a second, and after this time
# more for each other one.
_POLL_PAUSE = 0.01
# The turns of waits, by process id.
_wait_turns: dict[int, Turns] = {}


class Terms(NamedTuple):
    """The arguments of `Client.lock`."""

    names: tuple[str, ...]
    mode: Any
    ttl: float
    timeout: Optional[float]
    lock_delay: float
    max_hold: Optional[float]
    reentrant: bool
    owner: Optional[str]
    value: str
    #: Whether it waits also if no node answers at the start.
    is_patient: bool = False

    def __str__(self) -> str:
        return "the lock " + " with ".join(map(repr, self.names))


def path_of(name: str) -> str:
    return f"/v1/locks/{quote(name, safe='')}"


def _turns_of_waits() -> Turns:
    """Waits may take half of the descriptors. The others are for renewals, and for the program."""
    if (process := os.getpid()) not in _wait_turns:
        descriptors = 0
        with suppress(AttributeError):  # Windows
            descriptors = os.sysconf("SC_OPEN_MAX")
        _wait_turns[process] = Turns(descriptors // 2 if descriptors > 0 else 400)
    return _wait_turns[process]


@contextmanager
def _or_wait(end: float) -> Iterator[None]:
    """Goes on after the block if a lock is not free, and there is time to wait for it."""
    try:
        yield
    except Refused as refused:
        if refused.code not in _NOT_FREE or end <= time.monotonic():
            raise


class Hold:
    """An acquisition, which has a session of its own. It runs in the thread of `_background`."""

    def __init__(self, sessions: Sessions, terms: Terms, gate: Optional[Turns]) -> None:
        self.sessions = sessions
        self.terms = terms
        #: The acquisitions with the same one exclude each other also after one of them is lost.
        self.gate = gate
        self.process = os.getpid()
        #: The session and the fences, from the grant on.
        self.session: Optional[Session] = None
        self.fences: dict[str, int] = {}
        self.is_abandoned = False
        self._is_past_gate = False
        self._acquiring: Optional[asyncio.Task[Any]] = None
        self._call = sessions.cluster.call

    def remaining(self) -> float:
        return 0.0 if self.session is None else self.session.remaining()

    async def acquire(self, own: list["Hold"]) -> None:
        """Waits for the lock. It must not wait for `own`: the caller could not release those."""
        if self.is_abandoned:
            raise asyncio.CancelledError
        self._acquiring = asyncio.current_task()
        end = math.inf if self.terms.timeout is None else time.monotonic() + self.terms.timeout
        loop = asyncio.get_running_loop()
        timer = loop.call_later(_LONG_WAIT, lambda: create(self._log_holder()))
        try:
            await unless(self.sessions.closed, self._pass_gate(own, end))
            await self._acquire(own, end)
        finally:
            self._acquiring = None
            timer.cancel()
            if self.session is None:
                self.abandon()

    async def _pass_gate(self, own: list["Hold"], end: float) -> None:
        if self.gate is not None:
            until = 0.0 if any(hold.gate is self.gate for hold in own) else end
            self._is_past_gate = await self.gate.begin(lambda: until - time.monotonic())
            if not self._is_past_gate:
                raise self._not_free(end)

    async def _acquire(self, own: list["Hold"], end: float) -> None:
        terms, settings = self.terms, self.sessions.cluster.settings
        is_patient = terms.is_patient
        while True:
            extra = max(0.0, end - time.monotonic()) if is_patient else 0.0
            timeout, delay = settings.timeout + extra, terms.lock_delay
            session = await self.sessions.open(
                terms.ttl, terms.owner, lock_delay=delay, timeout=timeout
            )
            clusters = [it.sessions.cluster.settings.cluster for it in own if it.remaining() > 0.0]
            may_wait = settings.cluster not in clusters
            refusal = await self._attempt(session, end if may_wait else 0.0)
            if refusal is None:
                return
            self.sessions.check_open()
            is_over = end <= time.monotonic()
            if (is_over or not may_wait) if refusal in _NOT_FREE else (is_over and is_patient):
                raise self._not_free(end)
            # The session was lost, for example in an outage. Another one can continue to wait.
            is_patient = True

    def _not_free(self, end: float) -> Error:
        if end <= time.monotonic():
            return LockTimeout(f"{self.terms} was not free within {self.terms.timeout} s")
        advice = "release it first, or use reentrant=True"
        return Deadlock(f"{self.terms} would wait for its own thread or task: {advice}")

    async def _attempt(self, session: Session, end: float) -> Optional[str]:
        """Acquires all locks in this session, or closes it and returns the reason."""
        try:
            fences = await unless(session.lost, self._take(session, end))
            if fences is None or not session.check():
                return "session_gone"
            self.session, self.fences = session, fences
            lost, terms = session.lost, self.terms
            lost._add(lambda: log(logging.WARNING, "%s is lost: %s", terms, lost.reason))
            return None
        except Refused as refused:
            if refused.code not in (*_NOT_FREE, "session_gone", "lease_ended"):
                raise
            return refused.code
        finally:
            if self.session is None:
                # No work was done with these leases, so they need no lock delay.
                session.leases = 0
                session.close()

    async def _take(self, session: Session, end: float) -> dict[str, int]:
        names, mode = self.terms.names, self.terms.mode
        # This request cannot set a value.
        if len(names) > 1 and not self.terms.value:
            rows = [{"lock": name, "mode": mode} for name in names]
            with _or_wait(end):
                granted = await self._request(session, "/v1/acquire", {"locks": rows})
                session.leases = len(names)
                return {lease["lock"]: lease["fence"] for lease in granted["leases"]}
        fences = {}
        # If all clients wait in the same order, no two of them wait for each other.
        for name in sorted(names):
            fences[name] = (await self._take_one(session, name, end))["fence"]
            session.leases += 1
        return fences

    async def _take_one(self, session: Session, name: str, end: float) -> dict[str, Any]:
        path = f"{path_of(name)}/acquire"
        body = {"mode": self.terms.mode, "value": self.terms.value}
        turns, tries_first = _turns_of_waits(), self.sessions.cluster.waits >= _WAITS_MANY
        while True:
            if tries_first or end <= time.monotonic():
                with _or_wait(end):
                    return await self._request(session, path, body)
            # Those that have the turns may wait for other locks, and even for this caller.
            until = min(end, time.monotonic() + 1.0 + turns.waiting * _POLL_PAUSE)
            if await turns.begin(lambda: until - time.monotonic()):
                break
            tries_first = True
        try:
            wait = min(max(0.0, end - time.monotonic()), _WAIT_MAX)
            return await self._request(session, path, body, wait)
        finally:
            turns.end()

    async def _request(
        self, session: Session, path: str, body: dict[str, Any], wait: float = 0.0
    ) -> dict[str, Any]:
        """Sends an acquire request, and limits the session to the maximum hold time."""
        fields = {**body, "session": session.id}
        if self.terms.max_hold is not None:
            fields["max_hold_ms"] = round(self.terms.max_hold * 1000)
        if wait > 0.0:
            fields["wait_ms"] = math.ceil(wait * 1000)
        answer = await self._call("POST", path, fields, once=True, wait=wait)
        if (left_ms := answer.body.get("hold_ends_in_ms")) is not None:
            if wait > 0.0 and boot_time() > answer.sent + _FRESH_WITHIN:
                # The time counts from the request, so the wait would be a part of it.
                return await self._request(session, path, body)
            session.limit(answer.sent, left_ms, "its maximum hold time is over")
        return answer.body

    async def _log_holder(self) -> None:
        """Logs who holds the lock. This shows clients that wait for each other."""
        for name in self.terms.names if LOGGER.isEnabledFor(logging.INFO) else ():
            try:
                lock = (await self._call("GET", path_of(name))).body
                holders = [holder["owner"] or "?" for holder in lock["holders"]]
            except Error as error:
                holders = [f"unknown: {error}"]
            log(
                logging.INFO, "still waiting for the lock %r, held by: %s", name, ", ".join(holders)
            )

    def abandon(self) -> None:
        """Ends the wait, or releases the lock in the background."""
        self.is_abandoned = True
        if self._acquiring is not None:
            self._acquiring.cancel()
        if self.session is not None:
            self.session.check()
            self.session.close()
        if self.gate is not None and self._is_past_gate:
            self._is_past_gate = False
            self.gate.end()

    def release(self) -> Optional[Call[None]]:
        """Any thread can call this. The release continues if the result is cancelled."""
        left = self.remaining()
        soon(self.abandon)
        return Call(self._confirm_release(left)) if can_wait() else None

    async def _confirm_release(self, left: float) -> None:
        assert self.session is not None, "only granted locks are released"
        closing = self.session.close()
        if left == 0.0 or (await ends_within(left, closing) and not closing.result()):
            raise self.loss()
        if not closing.done():
            raise Unavailable(f"no node has confirmed the release of {self.terms}")

    async def complete(self, period: float) -> None:
        session = self.session
        assert session is not None, "only granted locks are completed"
        for name, fence in self.fences.items():
            body = {"session": session.id, "fence": fence, "once_per_ms": round(period * 1000)}
            # Otherwise, a renewal could find the lease released, and report the lock as lost.
            session.leases -= 1
            try:
                await self._call("POST", f"{path_of(name)}/release", body, once=True)
            except BaseException as error:
                session.leases += 1
                if isinstance(error, Refused) and error.code in ("fence_stale", "session_gone"):
                    session.lose("its lease ended before the job was done")
                    raise self.loss() from error
                raise
        self.abandon()

    def loss(self) -> LockLost:
        reason = self.session and self.session.lost.reason
        return LockLost(f"{self.terms} was lost: {reason or 'its lease has ended'}")
