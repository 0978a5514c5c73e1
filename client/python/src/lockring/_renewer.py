"""Renews the sessions of a client.

Renewals are isolated from the client's other work, because a late renewal causes locks to be lost.

- When a session is due, one request renews it together with all sessions that are due soon.
- Renewals use a dedicated connection, and are never queued for a batch.
- Requests are hedged: if a response is late, copies of the request follow in quick succession, each
  on a new connection. The first request stays open, because its response still extends the
  sessions, counting from when it was sent.
"""

import asyncio
import logging
import math
import random
from collections.abc import Iterator
from contextlib import suppress
from typing import Optional

from ._background import completes_within, create_task, log, with_timeout
from ._clock import boot_time
from ._cluster import ATTEMPT_TIMEOUT, FAILURES, PROBE, Cluster, Request, describe, to_json
from ._durations import milliseconds
from ._errors import Error, Refused
from ._node import Node
from ._session import Session

# The size limit of a request, and the bytes that a session counts in addition to its check. The
# latter is high enough that a request also stays within the limit of 8,192 sessions.
_REQUEST_BYTES_MAX = 1024 * 1024
_SESSION_BYTES = 128
# An attempt times out after `ttl / _TIMEOUT_DIVISOR` or `ATTEMPT_TIMEOUT`, whichever is shorter.
# The first attempt starts after a third of the TTL, so there is time to try other nodes.
_TIMEOUT_DIVISOR = 6
# The backoff after a failed renewal is `ttl / _BACKOFF_DIVISOR` or `_BACKOFF_MAX` seconds,
# whichever is shorter. The maximum is short because a new Raft leader is elected within a second.
_BACKOFF_DIVISOR = 24
_BACKOFF_MAX = 0.25
# The maximum number of hedged requests for one late request. An attempt sends at most one for each
# `_HEDGE_INTERVAL` in its timeout, and with multiple endpoints, one to each of the others.
_HEDGES_MAX = 8
_HEDGE_INTERVAL = 0.1
# A hedged request cancels the one that was sent this many earlier. Each needs a TLS handshake, and
# a node that resumes after a stall skips those of closed connections.
_OPEN_HEDGES_MAX = 3
# How long opening the first connection for renewals may take.
_CONNECT_TIMEOUT = 1.0
# How long an attempt that has timed out stays open for a late response.
_LATE_RESPONSE_TIMEOUT = 30.0
# Timers stop while the host is suspended, so the clock is checked at least this often.
_CHECK_INTERVAL = 5.0
# `LookupError` and `TypeError` occur if a session or a field is missing from the response.
_FAILURES = (*FAILURES, Error, LookupError, TypeError)


class Renewer:
    """Schedules and sends the renewals of a client's sessions, using a single timer."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._sessions: set[Session] = set()
        self._attempts: set[asyncio.Task[None]] = set()
        self._timer: Optional[asyncio.TimerHandle] = None
        self._next_tick = math.inf
        self._connecting: Optional[asyncio.Task[None]] = None
        self._is_failing = False
        # Whether the latest response arrived in time, and no request has been late since. Only then
        # is an attempt hedged, so that a cluster that is merely slow gets no additional load.
        self._is_prompt = True

    def add(self, session: Session) -> None:
        self._sessions.add(session)
        self.schedule_tick(session.next_check())

    def remove(self, session: Session) -> None:
        self._sessions.discard(session)

    def schedule_tick(self, at: float) -> None:
        """Ensures that `_tick` runs no later than `at`, a value of `boot_time()`."""
        if at < self._next_tick:
            if self._timer is not None:
                self._timer.cancel()
            seconds = min(at - boot_time(), _CHECK_INTERVAL)
            self._next_tick = at
            self._timer = asyncio.get_running_loop().call_later(seconds, self._tick)

    def connect(self) -> "Optional[asyncio.Task[None]]":
        """Starts to open the connection for renewals before the application gets its first lock.

        Connecting later could take too long if the protected work holds the GIL. This method also
        sends a request, because a node soon closes a connection that has not carried one.
        """

        async def connect() -> None:
            probe = self._cluster.send(self._cluster.preferred, PROBE, pool="renewals")
            with suppress(*_FAILURES):
                await with_timeout(_CONNECT_TIMEOUT, probe)
            self._connecting = None

        if not (self._sessions or self._connecting or self._connected_node()):
            self._connecting = create_task(connect())
        return self._connecting

    def _connected_node(self) -> Optional[Node]:
        """An established connection is preferred to a new connection to the Raft leader."""
        nodes = (self._cluster.preferred, *self._cluster.nodes)
        return next((node for node in nodes if node.has_idle("renewals")), None)

    async def renew_now(self) -> None:
        for batch in _batches(list(self._sessions)):
            await self._attempt(batch)

    def _tick(self) -> None:
        """Detects expired sessions, starts the renewals that are due, and sets the timer."""
        self._next_tick = math.inf
        now = boot_time()
        # Iterate over a copy, because a session that is marked as lost removes itself from the set.
        sessions = [session for session in list(self._sessions) if session.is_live_or_mark_lost()]
        if any(session.schedule.due <= now for session in sessions):
            due = [session for session in sessions if session.schedule.batch_from <= now]
            for session in due:
                # Do not renew the session again until the attempt has succeeded or failed.
                session.schedule.due = session.schedule.batch_from = math.inf
                session.schedule.attempted = now
            for batch in _batches(due):
                attempt = create_task(self._attempt(batch))
                self._attempts.add(attempt)
                attempt.add_done_callback(self._attempts.discard)
        self._schedule_tick_for(sessions)

    def _schedule_tick_for(self, sessions: list[Session]) -> None:
        self.schedule_tick(min((session.next_check() for session in sessions), default=math.inf))

    async def _attempt(self, sessions: list[Session]) -> None:
        """Sends a renewal, and hedges it if it is late. The first success cancels the rest."""
        nodes = self._cluster.nodes
        node = self._connected_node() or self._cluster.preferred
        started = boot_time()
        timeout = _timeout_of(sessions)
        hedges = min(_HEDGES_MAX, int(timeout / _HEDGE_INTERVAL), len(nodes) - 1 or _HEDGES_MAX)
        hedges = hedges if self._is_prompt else 0
        succeeded: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        requests: list[asyncio.Task[None]] = []

        def on_done(request: "asyncio.Task[None]") -> None:
            if not (request.cancelled() or request.exception() or succeeded.done()):
                succeeded.set_result(None)

        def send(to: Node) -> None:
            requests.append(create_task(self._renew(to, sessions)))
            requests[-1].add_done_callback(on_done)

        def retry(error: BaseException) -> None:
            unrenewed = [session for session in sessions if session.schedule.renewed <= started]
            self._retry(unrenewed, describe(node, error))

        send(node)
        try:
            if await completes_within(timeout, requests[0]):
                return requests[0].result()
            self._is_prompt = False
            self._cluster.avoid(node)
            for nth in range(1, hedges + 1):
                if all(session.has_ended() for session in sessions):
                    return
                if nth > _OPEN_HEDGES_MAX:
                    requests[nth - _OPEN_HEDGES_MAX].cancel()
                send(nodes[(nodes.index(node) + nth) % len(nodes)])
                await asyncio.wait({succeeded}, timeout=timeout / hedges * random.uniform(0.5, 1.0))
                if succeeded.done():
                    return
            retry(TimeoutError(f"no response within {timeout:.1f} s"))
            # Keep the requests open, because a late response still extends the sessions.
            await completes_within(_LATE_RESPONSE_TIMEOUT, succeeded)
        except _FAILURES as error:
            self._cluster.avoid(node)
            retry(error)
        finally:
            for request in requests:
                request.cancel()

    async def _renew(self, node: Node, sessions: list[Session]) -> None:
        started = boot_time()
        ids = [session.id for session in sessions]
        checks = ",".join([session.leases.check() for session in sessions])
        content = f'{{"sessions":{to_json(ids)},"checks":[{checks}],"brief":true}}'
        request = Request("POST", "/v1/sessions/renew", {}, content)
        response = await self._cluster.send(node, request, pool="renewals")
        if response.status != 200:
            raise Refused(response.body)

        self._is_prompt = boot_time() - started < _timeout_of(sessions)
        results = {result["session"]: result for result in response.body["sessions"]}
        if len(results) + response.body["omitted"] != len(sessions):
            raise ValueError("the response does not account for all sessions")
        failed = []
        for session in sessions:
            result = results.get(session.id) or {"expires_in_ms": milliseconds(session.ttl)}
            if result.get("error"):
                failed.append(session)
            else:
                session.apply(response.sent, result)

        if failed:
            self._retry(failed, f"{node.url}: {results[failed[0].id]['error']}")
        else:
            self._is_failing = False
        self._schedule_tick_for(sessions)

    def _retry(self, sessions: list[Session], reason: str) -> None:
        now = boot_time()
        sessions = [session for session in sessions if not session.has_ended()]
        for session in sessions:
            # Back off, to prevent a busy loop when attempts fail immediately.
            session.schedule.batch_from = now
            session.schedule.due = now + min(session.ttl / _BACKOFF_DIVISOR, _BACKOFF_MAX)
        self._schedule_tick_for(sessions)
        # Reread the token file, in case the renewal failed because the token was rotated.
        self._cluster.settings.refresh_token()
        if sessions and not self._is_failing:
            self._is_failing = True
            log(logging.WARNING, "session renewal failed, retrying: %s", reason)


def _timeout_of(sessions: list[Session]) -> float:
    shortest_ttl = min(session.ttl for session in sessions)
    return min(ATTEMPT_TIMEOUT, shortest_ttl / _TIMEOUT_DIVISOR)


def _batches(sessions: list[Session]) -> Iterator[list[Session]]:
    """Splits the sessions into groups that each fit into one request."""
    batch: list[Session] = []
    total = 0
    for session in sessions:
        size = _SESSION_BYTES + len(session.leases.check())
        if batch and total + size > _REQUEST_BYTES_MAX:
            yield batch
            batch, total = [], 0
        batch.append(session)
        total += size
    if batch:
        yield batch
