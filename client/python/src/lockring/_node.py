"""DNS resolution and connection pooling for one node."""

import asyncio
import ipaddress
import socket
from collections import defaultdict
from typing import Any, Literal, Optional
from urllib.parse import urlsplit

from ._background import completes_within, create_task, start_thread, unpatched, with_timeout
from ._connection import Connection
from ._gil import Socket
from ._settings import Tls

# How long the client waits for a connection before it also tries the next address (Happy Eyeballs,
# RFC 8305), and for a DNS lookup before it falls back to the cached addresses.
_FALLBACK_DELAY = 0.25
# A node that takes longer than this to accept a connection is treated as unavailable.
_CONNECT_TIMEOUT = 1.0
# How long an idle connection is kept.
_IDLE_TIMEOUT = 30.0
# If a timer fires more than this many seconds late, the application is probably holding the GIL.
_TIMER_LATE_AFTER = 0.05

PoolName = Literal["requests", "renewals", "probes"]


class Node:
    """One endpoint and the connections to it.

    Requests, renewals and health probes have separate connection pools, so that no other request
    can take the connection for renewals.
    """

    def __init__(self, url: str, tls: Optional[Tls]) -> None:
        self.url = url
        #: Whether the node's last response came from a different cluster.
        self.is_foreign = False
        #: The `time.monotonic()` until which the client does not return to this node as the leader.
        self.avoided_until = 0.0
        #: The connections of requests that are waiting for a lock, and the task that probes the
        #: node on their behalf.
        self.waiting: set[Connection] = set()
        self.probe_task: Optional[asyncio.Task[None]] = None
        self._url_parts = urlsplit(url)
        self._tls = tls if self._url_parts.scheme == "https" else None
        self._idle: defaultdict[PoolName, dict[Connection, asyncio.TimerHandle]] = defaultdict(dict)
        # The addresses from the last successful DNS lookup, and the most recent lookup.
        self._addresses: list[Any] = []
        self._lookup: Optional[asyncio.Future[Optional[Exception]]] = None

    async def connect(self, pool: PoolName) -> Connection:
        """Returns an idle connection from `pool`, or opens a new connection."""
        while self._idle[pool]:
            connection, timer = self._idle[pool].popitem()
            timer.cancel()
            if connection.is_open():
                return connection
            connection.close()

        addresses = await self._resolve()
        seconds = _CONNECT_TIMEOUT + _FALLBACK_DELAY * (len(addresses) - 1)
        reader = asyncio.StreamReader()
        transport, _ = await asyncio.get_running_loop().create_connection(
            lambda: asyncio.StreamReaderProtocol(reader),
            sock=await with_timeout(seconds, _connect(addresses)),
            ssl=self._tls.context() if self._tls else None,
            server_hostname=self._url_parts.hostname if self._tls else None,
        )
        return Connection(self._url_parts, reader, transport)

    def has_idle(self, pool: PoolName) -> bool:
        return any(connection.is_open() for connection in self._idle[pool])

    def keep(self, pool: PoolName, connection: Connection) -> None:
        """Returns a connection to `pool`, for a limited time because a firewall may drop it."""
        loop = asyncio.get_running_loop()

        def close() -> None:
            if loop.time() > self._idle[pool].pop(connection).when() + _TIMER_LATE_AFTER:
                # The application is holding the GIL. Postpone closing the connection, because
                # renewals need the little time that the event loop gets.
                return self.keep(pool, connection)
            connection.close()

        self._idle[pool][connection] = loop.call_later(_IDLE_TIMEOUT, close)

    def close_idle(self) -> None:
        for idle in self._idle.values():
            while idle:
                connection, timer = idle.popitem()
                timer.cancel()
                connection.close()

    def look_up(self) -> "asyncio.Future[Optional[Exception]]":
        """Starts a DNS lookup, unless one is already running.

        The lookup is not tied to a request, so it can outlast a request's timeout. The result of
        the future is the lookup's error, or `None`.
        """
        if self._lookup is not None and not self._lookup.done():
            return self._lookup
        loop = asyncio.get_running_loop()
        lookup = self._lookup = loop.create_future()
        host = self._url_parts.hostname or ""
        port = self._url_parts.port or (443 if self._tls else 80)

        def run() -> None:
            error = None
            try:
                infos = unpatched("socket", "getaddrinfo")(host, port, type=socket.SOCK_STREAM)
                self._addresses = [(family, address) for family, *_, address in infos]
            except (OSError, ValueError) as failure:
                error = failure
            loop.call_soon_threadsafe(lookup.set_result, error)

        try:
            # An IP address needs no lookup. `ip_address` raises `ValueError` for a host name.
            is_v6 = ipaddress.ip_address(host).version == 6
            self._addresses = [(socket.AF_INET6 if is_v6 else socket.AF_INET, (host, port))]
            lookup.set_result(None)
        except ValueError:
            try:
                start_thread(run)
            except RuntimeError as error:
                lookup.set_result(error)
        return lookup

    async def _resolve(self) -> list[Any]:
        """Returns the node's addresses, using cached addresses while DNS is slow or failing."""
        lookup = self.look_up()
        await completes_within(_FALLBACK_DELAY if self._addresses else float("inf"), lookup)
        if not self._addresses:
            raise OSError(f"cannot resolve the host name: {lookup.result()}")
        return self._addresses


async def _connect(addresses: list[Any]) -> socket.socket:
    """Tries the addresses with staggered starts, and returns the first connected socket."""
    untried = list(addresses)
    attempts: set[asyncio.Task[socket.socket]] = set()
    try:
        while True:
            if untried:
                attempts.add(create_task(_connect_to(*untried.pop(0))))
            timeout = _FALLBACK_DELAY if untried else None
            done, _ = await asyncio.wait(attempts, timeout=timeout, return_when="FIRST_COMPLETED")
            for attempt in done:
                attempts.remove(attempt)
                # Return the first success. If the last attempt has failed, `result` raises its
                # error.
                if attempt.exception() is None or not (attempts or untried):
                    return attempt.result()
    finally:
        for attempt in attempts:
            # Close the sockets of attempts that also succeeded, but were not used.
            if not attempt.cancel() and attempt.exception() is None:
                attempt.result().close()


async def _connect_to(family: int, address: Any) -> socket.socket:
    connection = Socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        connection.setblocking(False)
        await asyncio.get_running_loop().sock_connect(connection, address)
    except BaseException:
        connection.close()
        raise
    return connection
