"""The sessions of a client in one process: opening, pooling and closing them."""

import asyncio
import atexit
import logging
import os
import weakref
from contextlib import suppress
from typing import Optional

from ._background import Notice, call_soon, cancel_on, completes_within, create_task, log
from ._cluster import Cluster, Deadline
from ._durations import milliseconds
from ._errors import Closed, Error, Refused
from ._liveness import LivenessFile, find_dead
from ._renewer import Renewer
from ._session import Session, SessionKind, SessionSettings
from ._settings import Settings

# The timeout for each of two preparations before the first session is used: reporting dead
# processes, and opening the connection for renewals.
_PREPARE_TIMEOUT = 1.0
# The maximum number of concurrent death reports. It is below the limit for requests in flight, so
# that other requests still get permits.
_REPORTS_MAX = 16
# How long a session stays in the idle pool before it is closed.
_IDLE_TIMEOUT = 1.0
# The default owner label truncates the host name, because labels are limited to 128 bytes.
_HOST_CHARS_MAX = 100
_CLOSED_MESSAGE = "the client is closed"
# The clients that have opened a session, for `renew_all` and the exit handler. After a fork, the
# set also contains the instances of the parent process.
_instances: "weakref.WeakSet[Sessions]" = weakref.WeakSet()


class Sessions:
    """All state of a client in one process. A forked process creates its own instance."""

    def __init__(self, settings: Settings) -> None:
        self.process = os.getpid()
        self.cluster = Cluster(settings)
        self.renewer = Renewer(self.cluster)
        self.closed = Notice()
        # The sessions that may still exist in the cluster.
        self._open: set[Session] = set()
        # The idle pool: sessions that no acquisition is using, each with the timer that closes it.
        self._idle: dict[SessionSettings, dict[Session, asyncio.TimerHandle]] = {}
        self._liveness = LivenessFile()
        # The task that reports dead processes. It starts when the first session is opened.
        self._death_scan: Optional[asyncio.Task[None]] = None

    def check_open(self) -> None:
        if self.closed.is_set():
            raise Closed(_CLOSED_MESSAGE)

    async def open(
        self,
        settings: SessionSettings,
        *,
        kind: SessionKind = SessionKind.LOCK,
        deadline: Optional[Deadline] = None,
    ) -> Session:
        """Opens a session in the cluster and starts renewing it."""
        _instances.add(self)
        ttl, owner, lock_delay = settings
        owner = _default_owner() if owner is None else owner
        times = {"ttl_ms": milliseconds(ttl), "lock_delay_ms": milliseconds(lock_delay)}
        body = {**times, "owner": owner}

        # `cancel_on` returns `None` if the client is closed, and `check_open` then raises.
        opened = None
        while opened is None:
            self.check_open()
            # Idle sessions count toward the access token's quota, so close them if a limit is hit.
            call = self.cluster.call(
                "POST", "/v1/sessions", body, once=True, deadline=deadline, on_limit=self.close_idle
            )
            try:
                opened = await cancel_on(self.closed, call)
            except Refused as refused:
                # `session_gone` means that an earlier attempt opened a session, but the response
                # was lost and the session has since expired. Retry with a new idempotency key.
                if refused.code != "session_gone":
                    raise

        session = Session(self, opened, settings, kind)
        self._open.add(session)
        self.renewer.add(session)
        self._liveness.add(self.cluster.settings.cluster_id, session.id)

        try:
            # Report dead processes first, so that an application that restarts after a crash can
            # reacquire its locks without waiting for the TTL.
            if self._death_scan is None:
                self._death_scan = create_task(self._report_deaths())
            await completes_within(min(_PREPARE_TIMEOUT, ttl / 4), self._death_scan)
            await self.renewer.connect(min(_PREPARE_TIMEOUT, ttl / 4))
            self.check_open()
        except BaseException:
            session.close()
            raise
        return session

    def give_back(self, session: Session) -> None:
        """Puts a session into the idle pool if it is reusable, and otherwise closes it.

        See "Session reuse" in `docs/internals/client-specification.md`.
        """
        if session.is_reusable and session.is_live_or_mark_lost() and not self.closed.is_set():
            loop = asyncio.get_running_loop()
            timer = loop.call_later(_IDLE_TIMEOUT, lambda: self._remove_idle(session).close())
            self._idle.setdefault(session.settings, {})[session] = timer
        else:
            session.close()

    def take_idle(self, settings: SessionSettings) -> Optional[Session]:
        """Takes an idle session that has at least half of its TTL left, if there is one."""
        while settings in self._idle:
            # Take the most recently used session, so that surplus sessions stay idle and are
            # closed.
            session = self._remove_idle(next(reversed(self._idle[settings])))
            if session.remaining() >= settings.ttl / 2:
                session.was_idle = True
                return session
            session.close()
        return None

    def close_idle(self) -> None:
        for session in [session for idle in self._idle.values() for session in idle]:
            self._remove_idle(session).close()

    def _remove_idle(self, session: Session) -> Session:
        self._idle[session.settings].pop(session).cancel()
        if not self._idle[session.settings]:
            del self._idle[session.settings]
        return session

    def forget(self, session: Session) -> None:
        """Removes a session that has ended."""
        self._open.discard(session)
        self._liveness.remove(session.id)

    async def close(self) -> None:
        """Reports the held locks as lost, and closes all other sessions.

        If no session is closed for the duration of the client's timeout, this method returns, and
        the requests continue in the background.
        """
        self.closed._set(_CLOSED_MESSAGE)
        closing = []
        for session in list(self._open):
            if session.is_held:
                # The holder may still be working, so the session must stay in the cluster.
                session.lose(_CLOSED_MESSAGE)
            elif session.releasing and not session.releasing.done():
                closing.append(create_task(_close_after(session.releasing, session)))
            else:
                was_in_use = not session.has_ended()
                closing.append(session.close())
                if was_in_use:
                    session.lost._set(_CLOSED_MESSAGE)

        # The timeout restarts as long as at least one session was closed in the previous interval,
        # so a client with many sessions does not give up on a healthy cluster.
        pending = set(closing)
        while pending:
            done, pending = await asyncio.wait(pending, timeout=self.cluster.settings.timeout)
            if not done:
                break
        if pending or any(task.exception() for task in closing):
            text = (
                "the client closed before all releases were acknowledged; those locks may "
                "remain held until their TTL expires"
            )
            log(logging.WARNING, text)

        for node in self.cluster.nodes:
            node.close_idle()

    async def _report_deaths(self) -> None:
        """Terminates the sessions of dead processes on this host, and deletes their files.

        Errors are ignored, because a session that is not reported still expires after its TTL. If a
        report fails, the liveness file remains, so that another process can retry.
        """
        with suppress(OSError):
            for path, session_ids in find_dead(self.cluster.settings.cluster_id):
                with suppress(Error):
                    for first in range(0, len(session_ids), _REPORTS_MAX):
                        chunk = session_ids[first : first + _REPORTS_MAX]
                        await asyncio.gather(*map(self._report_death, chunk))
                    path.unlink(missing_ok=True)

    async def _report_death(self, session_id: str) -> None:
        try:
            await self.cluster.call("DELETE", f"/v1/sessions/{session_id}?died=true")
        except Refused as refused:
            if refused.code != "session_gone":
                raise


async def _close_after(release: "asyncio.Task[bool]", session: Session) -> bool:
    """Closes a session after its release, which could otherwise fail to start a period."""
    await asyncio.wait({release})
    return await session.close()


def _instances_in_this_process() -> list[Sessions]:
    return [sessions for sessions in _instances if sessions.process == os.getpid()]


async def renew_all() -> None:
    """Renews all sessions in this process now, so that their holders detect any loss."""
    renewers = [sessions.renewer for sessions in _instances_in_this_process()]
    await asyncio.gather(*(renewer.renew_now() for renewer in renewers))


@atexit.register
def _close_idle_at_exit() -> None:
    # `atexit` handlers run in reverse order, so this one runs before the handler in `_background`,
    # which waits for the close requests.
    for sessions in _instances_in_this_process():
        call_soon(sessions.close_idle)


def _default_owner() -> str:
    host = os.uname().nodename if hasattr(os, "uname") else os.environ.get("COMPUTERNAME", "")
    return f"{host[:_HOST_CHARS_MAX]}/{os.getpid()}"
