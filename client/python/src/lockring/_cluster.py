"""Requests to the cluster, with their retries."""

import asyncio
import json
import random
import re
import ssl
import time
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator
from typing import Any, NamedTuple, Optional, Union
from urllib.parse import urlsplit

from ._background import within
from ._clock import boot_time
from ._connection import Connection
from ._errors import Error, Refused, Unavailable
from ._life import LifeFile, dead

# After errors with these statuses, the same request can succeed at another node or a moment later.
_RETRIED = {502, 503, 504}
# What a request raises if its node has failed, or is not a node.
_FAILURES = (OSError, EOFError, ValueError)
# How long a node can take to answer. A request that waits for a lock is answered after 25 s at the
# latest, also if the lock is not free, and must then be repeated.
_ANSWER_WITHIN, _WAIT_MAX = 3.0, 25.0
_PAUSE_MIN, _PAUSE_MAX = 0.02, 1.0
# The pause before a request that waits for a lock is repeated. Without it, the client would send
# too many requests to a node that is stopping, because such a node responds at once.
_PAUSE_QUEUED = 0.05
# If a stream is silent for longer, its node is paused or unreachable: nodes send a comment every
# second.
_SILENCE_MAX = 4.0
# How often a node at which requests wait must give a sign of life.
_ALIVE_INTERVAL = 1.0
# A node that takes longer to accept a connection is not available.
_CONNECT_WITHIN = 1.0
# How long an idle connection is kept.
_IDLE_WITHIN = 30.0
# How long the first session waits at most until the deaths of other processes are reported.
_LOOKS_WITHIN = 1.0


class Answer(NamedTuple):
    """The body of a response, and when its request was sent."""

    body: dict[str, Any]
    sent: float


def _describe(url: str, error: Exception) -> str:
    return f"{url}: {str(error) or type(error).__name__}"


class _Node:
    """The connections of this process to a node."""

    def __init__(self) -> None:
        #: The idle ones, and when they are closed.
        self.idle: dict[Connection, asyncio.TimerHandle] = {}
        #: Those on which a request waits for a lock, and the task that watches them.
        self.waiting: set[Connection] = set()
        self.watch: Optional[asyncio.Task[None]] = None

    def keep(self, connection: Connection) -> None:
        """Keeps a connection for another request, but not for long: a firewall may drop it."""

        def close() -> None:
            del self.idle[connection]
            connection.close()

        self.idle[connection] = asyncio.get_running_loop().call_later(_IDLE_WITHIN, close)


class Cluster:
    """Sends requests to the nodes. All coroutines run in the thread of `_background`."""

    def __init__(
        self,
        endpoints: Union[str, list[str]],
        token: Optional[str],
        authority: Optional[str],
        timeout: float,
    ) -> None:
        urls = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        self._urls = [url.strip().rstrip("/") for url in urls]
        for url in self._urls:
            parts = urlsplit(url)
            if parts.scheme not in ("http", "https") or not parts.hostname:
                expected = "endpoint must be http://HOST:PORT or https://HOST:PORT"
                raise ValueError(f"{expected}, got {url!r}")
        self._tls = ssl.create_default_context(cafile=authority)
        self._headers = {"content-type": "application/json"}
        if token is not None:
            token = token.strip()
            if not re.fullmatch("[!-~]+", token):
                raise ValueError("token must be non-empty visible ASCII")
            self._headers["authorization"] = f"Bearer {token}"
        #: How long a request is repeated, unless the caller says otherwise.
        self.timeout = timeout
        # The node that gets the next request: the leader, if it is known.
        self._preferred = self._urls[0]
        # The cluster that has answered first, and its newest generation.
        self._cluster = ("", 0)
        # By event loop and URL: a forked process has another loop, and its own connections.
        self._nodes: defaultdict[tuple[object, str], _Node] = defaultdict(_Node)
        # Whether the client has looked for dead processes.
        self._has_looked = False

    async def call(
        self,
        method: str,
        path: str,
        body: Optional[dict[str, Any]] = None,
        *,
        once: bool = False,
        wait: float = 0.0,
        timeout: Optional[float] = None,
    ) -> Answer:
        """Sends a request, and repeats it at other nodes until one answers.

        With `once`, a change takes effect only once, even if its request is repeated. `wait` is how
        long the request waits for a lock, in addition to the `timeout`.
        """
        # Sessions have only one lock. So it would do no harm if the cluster had forgotten this key
        # and ran a repeated request again.
        key = {"idempotency-key": uuid.uuid4().hex} if once else {}
        content = "" if body is None else json.dumps(body)
        end = time.monotonic() + wait + (self.timeout if timeout is None else timeout)
        url, pause = self._preferred, _PAUSE_MIN
        # The last failure of each node.
        failures: dict[str, str] = {}
        while (left := end - time.monotonic()) > 0.0:
            sent = boot_time()
            try:
                request = (method, path, {**self._headers, **key}, content)
                answer_within = min(left, _ANSWER_WITHIN + min(wait, _WAIT_MAX))
                attempt = self._send(url, wait > 0.0, *request)
                status, headers, data = await within(answer_within, attempt)
                self._check_cluster(headers)
                answer = Answer(json.loads(data or b"{}"), sent)
                # A token must only be sent to addresses that the user has given.
                leader = headers.get("lockring-leader", "").rstrip("/")
                self._preferred = leader if leader in self._urls else url
                if status == 202:
                    # The request still waits. The same key keeps its position in the queue.
                    await asyncio.sleep(_PAUSE_QUEUED)
                    url = self._preferred
                    continue
                if status < 400:
                    return answer
                refused = Refused(answer.body)
                if status not in _RETRIED:
                    raise refused
                failures[url] = _describe(url, refused)
            except TimeoutError as error:
                # This does not say what is wrong, and the last attempt has almost no time.
                failures.setdefault(url, _describe(url, error))
            except _FAILURES as error:
                failures[url] = _describe(url, error)
            # Later requests also start at the next node, because most of them have no time to wait
            # for a node that does not respond.
            self._preferred = url = self._after(url)
            left = max(0.0, end - time.monotonic())
            await asyncio.sleep(min(pause * random.uniform(0.5, 1.0), left))
            pause = min(pause * 2, _PAUSE_MAX)
        why = "; ".join(failures.values()) or "no time was left for an attempt"
        raise Unavailable(f"{method} {path}: {why}")

    async def events(self, path: str) -> AsyncIterator[dict[str, Any]]:
        """The data of each event of a stream. Raises `Unavailable` at its end."""
        url = self._preferred
        try:
            connection = await self._connect(url)
            try:
                request = connection.request("GET", path, self._headers)
                status, headers = await within(_SILENCE_MAX, request)
                self._check_cluster(headers)
                if status != 200:
                    raise Refused(json.loads(await within(_SILENCE_MAX, connection.read(headers))))
                rest = b""
                while chunk := await within(_SILENCE_MAX, connection.read_chunk()):
                    *lines, rest = (rest + chunk).split(b"\n")
                    for line in lines:
                        if line.startswith(b"data:"):
                            yield json.loads(line[5:])
            finally:
                connection.close()
            raise ConnectionError("the node has ended the stream")
        except _FAILURES as error:
            self._preferred = self._after(url)
            raise Unavailable(f"GET {path}: {_describe(url, error)}") from error

    async def begin_life(self, session: str, ttl: float) -> Optional[LifeFile]:
        """Creates the life file of a session.

        Before the first one, this reports the deaths of other processes, so that a program that
        starts again after a crash gets its own old locks.
        """
        try:
            if not self._has_looked:
                self._has_looked = True
                await self._report_deaths(min(_LOOKS_WITHIN, ttl / 4))
            return LifeFile(self._cluster[0], session)
        except OSError:
            # Without a life file, the TTL decides.
            return None

    async def _report_deaths(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        for path, session in dead(self._cluster[0]):
            left = end - time.monotonic()
            if left <= 0.0:
                break
            try:
                await self.call("DELETE", f"/v1/sessions/{session}?died=true", timeout=left)
            except Error as error:
                if not isinstance(error, Refused) or error.code != "session_gone":
                    continue
            path.unlink(missing_ok=True)

    def _after(self, url: str) -> str:
        """The node to try if this one has failed."""
        return self._urls[(self._urls.index(url) + 1) % len(self._urls)]

    def _check_cluster(self, headers: dict[str, str]) -> None:
        """Fails if the node belongs to another cluster, or to one from before a recovery.

        Such a cluster would grant the same locks again.
        """
        number, _, generation = headers.get("lockring-cluster", "").partition("-")
        if not number:
            return
        met, newest = self._cluster
        if (met and met != number) or int(generation) < newest:
            raise ConnectionError("this node belongs to another cluster than the one before")
        self._cluster = (number, int(generation))

    def _node(self, url: str) -> _Node:
        return self._nodes[asyncio.get_running_loop(), url]

    async def _connect(self, url: str) -> Connection:
        """An idle connection, or a new one."""
        node = self._node(url)

        async def open_idle() -> None:
            node.keep(await Connection.open(url, self._tls))

        while True:
            while node.idle:
                connection, timer = node.idle.popitem()
                timer.cancel()
                if connection.is_open():
                    return connection
                connection.close()
            # If this is cancelled too late, another request can use the connection.
            await within(_CONNECT_WITHIN, open_idle())

    async def _send(
        self, url: str, waits: bool, *request: Any
    ) -> tuple[int, dict[str, str], bytes]:
        """One attempt. Returns the status, the headers and the body of the response."""
        node = self._node(url)
        connection = await self._connect(url)
        try:
            if waits:
                node.waiting.add(connection)
                if node.watch is None or node.watch.done():
                    node.watch = asyncio.ensure_future(self._watch(url, node))
            status, headers = await connection.request(*request)
            content = await connection.read(headers)
        except BaseException:
            # This tells the node that the client no longer waits.
            connection.close()
            raise
        finally:
            node.waiting.discard(connection)
        node.keep(connection)
        return status, headers, content

    async def _watch(self, url: str, node: _Node) -> None:
        """Lets waiting requests fail when their node gives no sign of life.

        They can take 25 s. If their node is paused or unreachable, the cluster may have granted the
        lock long before the client learns of it.
        """
        while node.waiting:
            await asyncio.sleep(_ALIVE_INTERVAL)
            try:
                await within(_ANSWER_WITHIN, self._send(url, False, "GET", "/healthz", {}))
            except _FAILURES:
                for connection in node.waiting:
                    connection.close()
