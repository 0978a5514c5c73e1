"""The sessions of a client in one process: opening and closing them."""

import asyncio
import atexit
import logging
import os
import weakref
from contextlib import suppress
from typing import Any, Optional

from ._background import Notice, cancel_on, completes_within, create_task, log, run
from ._batcher import ENTRIES_MAX
from ._checkpoint import Saves, finish_saves
from ._cluster import Cluster
from ._durations import milliseconds
from ._errors import Closed, Error, Refused
from ._liveness import LivenessFile, find_dead
from ._renewer import Renewer
from ._session import Session, SessionKind, State
from ._settings import Settings

# How long the first acquisitions wait for dead processes to be reported, in seconds.
_REPORT_TIMEOUT = 1.0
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
        self._default_owner = _default_owner()
        self._liveness = LivenessFile()
        # The task that reports dead processes. It starts before the first session is opened.
        self._death_scan: Optional[asyncio.Task[bool]] = None

    def check_open(self) -> None:
        if self.closed.is_set():
            raise Closed(_CLOSED_MESSAGE)

    def settings(self, ttl: float, owner: Optional[str], lock_delay: float) -> dict[str, Any]:
        """Returns the settings of a new session, in the format of a request."""
        owner = self._default_owner if owner is None else owner
        times = {"ttl_ms": milliseconds(ttl), "lock_delay_ms": milliseconds(lock_delay)}
        return {**times, "owner": owner}

    async def create(self, ttl: float, kind: SessionKind = SessionKind.LOCK) -> Session:
        """Returns a session that a request has yet to open. The caller must close it."""
        # Report dead processes first, so that an application that restarts after a crash can
        # reacquire its locks without waiting for the TTL.
        if self._death_scan is None:
            _instances.add(self)
            scan = create_task(self._report_deaths())
            self._death_scan = create_task(completes_within(_REPORT_TIMEOUT, scan))
        if not self._death_scan.done():
            await asyncio.shield(self._death_scan)

        self.check_open()
        session = Session(self, ttl, kind)
        self._open.add(session)
        return session

    def start(self, session: Session, sent: float, opened: dict[str, Any]) -> None:
        """Starts to renew a session, which a request has opened that was sent at `sent`."""
        session.start(sent, opened["expires_in_ms"])
        if not session.has_ended():
            self.renewer.add(session)
            self._liveness.add(self.cluster.settings.cluster_id, session.id)

    async def open_member(self, ttl: float, owner: str) -> Session:
        """Opens the session of a ring member, and starts to renew it."""
        body = self.settings(ttl, owner, 0.0)
        self.renewer.connect()
        # `cancel_on` returns `None` if the client is closed, and `check_open` then raises.
        opened = None
        while opened is None:
            self.check_open()
            call = self.cluster.call("POST", "/v1/sessions", body, once=True)
            try:
                opened = await cancel_on(self.closed, call)
            except Refused as refused:
                # `session_gone` means that an earlier attempt opened a session, but the response
                # was lost and the session has since expired. Retry with a new idempotency key.
                if refused.code != "session_gone":
                    raise

        session = await self.create(ttl, SessionKind.MEMBER)
        session.id = str(opened.body["session"])
        self.start(session, opened.sent, opened.body)
        return session

    def forget(self, session: Session) -> None:
        """Removes a session that has ended."""
        self._open.discard(session)
        self._liveness.remove(session.id)

    async def close(self) -> None:
        """Completes pending saves, reports the held locks as lost, and closes all other sessions.

        After the client's timeout, this method returns, and releases continue in the background.
        """
        self.closed._set(_CLOSED_MESSAGE)
        # Stop the requests that open sessions. Only then is it known whether they were sent.
        for session in [session for session in self._open if session.state is State.OPENING]:
            session.lose(_CLOSED_MESSAGE)
        saves = {session: session.leases.pending_saves() for session in self._open}
        await asyncio.sleep(0)

        holders = []
        releases = []
        for session in list(self._open):
            if session.state is State.HELD and saves[session]:
                holders.append(create_task(_lose_after_saves(session, saves[session])))
            elif session.state is State.RELEASING:
                releases.append(create_task(_close_after_release(session)))
            elif session.state in (State.HELD, State.LOST):
                # The holder may still be working, so the session must stay in the cluster.
                session.lose(_CLOSED_MESSAGE)
            else:
                if session.state is State.OPEN:
                    session.lose(_CLOSED_MESSAGE)
                releases.append(session.close())

        timeout = self.cluster.settings.timeout
        if holders or releases:
            await completes_within(timeout, create_task(asyncio.wait(holders + releases)))
        if holders:
            for holder in holders:
                holder.cancel()
            await asyncio.wait(holders)
        if any(not task.done() or task.exception() for task in releases):
            text = (
                "the client closed before all releases were acknowledged; those locks may "
                "remain held until their TTL expires"
            )
            log(logging.WARNING, text)

        self._liveness.delete_if_unused()
        for node in self.cluster.nodes:
            node.close_idle()

    async def _report_deaths(self) -> None:
        """Terminates the sessions of dead processes on this host, and deletes their files.

        Errors are ignored, because a session that is not reported still expires after its TTL. If a
        report fails, the liveness file remains, so that another process can retry.
        """
        with suppress(OSError):
            for path, session_ids in find_dead(lambda: self.cluster.settings.cluster_id):
                # Learning the cluster ID costs a round trip, so ask only if there are sessions.
                if session_ids and not path.name.startswith(f"{await self._cluster_id()}-"):
                    continue
                with suppress(Error):
                    for first in range(0, len(session_ids), ENTRIES_MAX):
                        chunk = session_ids[first : first + ENTRIES_MAX]
                        await asyncio.gather(*map(self._report_death, chunk))
                    path.unlink(missing_ok=True)

    async def _cluster_id(self) -> str:
        """Returns the cluster ID, which every response of a node reveals."""
        if not self.cluster.settings.cluster_id:
            with suppress(Error):
                await self.cluster.call("GET", f"/v1/sessions/{0:032}")
        return self.cluster.settings.cluster_id

    async def _report_death(self, session_id: str) -> None:
        try:
            await self.cluster.call("DELETE", f"/v1/sessions/{session_id}?died=true")
        except Refused as refused:
            if refused.code != "session_gone":
                raise


async def _lose_after_saves(session: Session, saves: list[Saves]) -> None:
    """Reports a held lock as lost once its saves have ended, or when this task is canceled."""
    failure: object = "the cluster did not respond in time"
    try:
        failure = None if await finish_saves(saves) else "the lease had ended"
    except Error as error:
        failure = error
    finally:
        if failure:
            text = "the client closed, and the last checkpoint of %s may not have been saved: %s"
            log(logging.WARNING, text, ", ".join(map(repr, session.leases.fences)), failure)
        if session.state is State.HELD:
            session.lose(_CLOSED_MESSAGE)


async def _close_after_release(session: Session) -> bool:
    """Waits for a release. Closing the session first would lose its period or checkpoint."""
    while session.state is State.RELEASING:
        await asyncio.wait({session.releasing})
    if session.state is State.CLOSED:
        return await session.close()
    session.lose(_CLOSED_MESSAGE)  # The release was refused, so the holder may still be working.
    return False


def _instances_in_this_process() -> list[Sessions]:
    return [sessions for sessions in _instances if sessions.process == os.getpid()]


async def renew_all() -> None:
    """Renews all sessions in this process now, so that their holders detect any loss."""
    renewers = [sessions.renewer for sessions in _instances_in_this_process()]
    await asyncio.gather(*(renewer.renew_now() for renewer in renewers))


@atexit.register
def _delete_files_at_exit() -> None:
    async def delete(files: list[LivenessFile]) -> None:
        for file in files:
            file.delete_if_unused()

    # Wait for the result, because with lazy imports, the handler in `_background` can run first.
    if instances := _instances_in_this_process():
        run(delete([sessions._liveness for sessions in instances]))


def _default_owner() -> str:
    host = os.uname().nodename if hasattr(os, "uname") else os.environ.get("COMPUTERNAME", "")
    return f"{host[:_HOST_CHARS_MAX]}/{os.getpid()}"
