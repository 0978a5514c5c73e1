"""Sends requests to the cluster, with retries and failover.

Requests go to the Raft leader if it is known. After a failure, the same request is retried on the
next node with exponential backoff, until its deadline. This module also sends concurrent writes in
batches, and rejects responses from a different cluster. Connections are managed by `_node`.
"""

import asyncio
import json
import logging
import math
import os
import random
import re
import ssl
import time
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any, NamedTuple, Optional

from ._background import completes_in_time, create_task, log, with_timeout
from ._batcher import ENTRY_BYTES_MAX, Batcher
from ._clock import boot_time
from ._errors import ClusterChanged, Refused, Unavailable
from ._limiter import Limiter
from ._node import Node, PoolName
from ._settings import Settings

#: The exceptions that an attempt raises if the node has failed or the endpoint is not a lockring
#: node.
FAILURES = (OSError, EOFError, ValueError, asyncio.LimitOverrunError)
#: How long a node may take to respond, in seconds, not counting any wait for a lock.
ATTEMPT_TIMEOUT = 3.0
# A node responds to a waiting request within this time, even if the lock is still not free. The
# client must then send the request again.
_WAIT_PER_ATTEMPT = 25.0
# A node confirms after at most this many seconds that a request has joined a lock's queue.
_CONFIRM_WINDOW = 1
# After errors with these statuses, the same request can succeed at another node.
_CANNOT_SERVE = {502, 503, 504}
# The HTTP status of the error code `limit`. The cluster does not store this rejection with the
# idempotency key, so a retry with the same key can succeed.
_STATUS_LIMIT = 429
# A deadline that is more than this many seconds away is as good as none.
_DISTANT = 600.0
_NOT_SENT = "not sent, because too many earlier requests are still in flight"
_BACKOFF_MIN = 0.02
_BACKOFF_MAX = 1.0
# For this long after a node has failed, the client does not follow other nodes that name it as the
# leader. They may reach the node although the client does not.
_AVOID_TIME = 10.0
# Nodes send a heartbeat comment on each event stream every second. If a stream is silent for this
# long, its node is paused or unreachable.
_STREAM_IDLE_TIMEOUT = 4.0
# How often the client checks that a node is responsive while requests are waiting there for a lock.
_PROBE_INTERVAL = 1.0
# The maximum number of concurrent requests that can neither wait nor be batched, such as reads.
_OTHERS_MAX = 32
# OpenSSL's verification codes for a certificate that no trusted CA has signed.
_UNKNOWN_ISSUER = {2, 7, 18, 19, 20, 21}
# The error reasons with which different OpenSSL versions report a response that is not TLS.
_NOT_TLS = {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"}


class Request(NamedTuple):
    method: str
    path: str
    headers: dict[str, str]
    content: str = ""


PROBE = Request("GET", "/healthz", {})


#: Encodes JSON without spaces.
to_json = json.JSONEncoder(separators=(",", ":"), check_circular=False, allow_nan=False).encode


class Operation:
    """A request of the API, with the state that lasts across its attempts.

    `once` adds an idempotency key, so that a retried write takes effect only once. `wait` is how
    long the request waits for a lock.
    """

    def __init__(
        self,
        method: str,
        path: str,
        body: Optional[dict[str, Any]] = None,
        *,
        once: bool = False,
        wait: float = 0.0,
    ) -> None:
        self.method = method
        self.path = path
        self.content = "" if body is None else to_json(body)
        # This client does not send `Lockring-Seen`, the header that makes the cluster reject a
        # retry whose idempotency key it may have discarded. Executing such a retry again is
        # harmless, because each acquisition has its own session.
        self.key = os.urandom(16).hex() if once else None
        self.wait = wait
        #: Whether the request has joined the queue of a lock, and now waits there for its grant.
        self.is_queued = False
        #: Whether a full storage quota fails the request at once, instead of causing retries.
        self.stops_at_quota = False
        #: The number of attempts that were sent and may have taken effect.
        self.doubts = 0
        #: The node of the current attempt, once that is about to be sent.
        self.node: Optional[Node] = None

    def is_batchable(self) -> bool:
        is_write = self.method != "GET" and not self.path.startswith("/v1/rings/")
        is_small = len(self.path) + len(self.content) <= ENTRY_BYTES_MAX
        return is_write and is_small and not self.is_queued

    def request(self) -> Request:
        headers = {"idempotency-key": self.key} if self.key else {}
        if self.path.endswith(("/acquire", "/acquire-any")):
            window = "" if self.is_queued else f", wait={_CONFIRM_WINDOW}"
            headers["prefer"] = f"respond-async{window}"
        return Request(self.method, self.path, headers, self.content)

    def batch_entry(self) -> str:
        key = f',"idempotency_key":"{self.key}"' if self.key else ""
        body = f',"body":{self.content}' if self.content else ""
        # The path is percent-encoded.
        return f'{{"method":"{self.method}","path":"{self.path}"{key}{body}}}'


class Response(NamedTuple):
    """A response. `sent` is the `boot_time()` at which its request was sent."""

    status: int
    body: dict[str, Any]
    sent: float


class Deadline:
    """The time at which retries stop: `wait` plus `timeout` seconds after its creation.

    Multiple requests can share a deadline.
    """

    def __init__(self, settings: Settings, wait: float, timeout: Optional[float] = None) -> None:
        self._settings = settings
        self._wait = wait
        self._end = time.monotonic() + (settings.timeout if timeout is None else timeout)

    def left(self) -> float:
        # If no node has ever responded, misconfigured endpoints are more likely than an outage, so
        # do not wait forever.
        if self._wait == math.inf and not self._settings.cluster_id:
            return self._end - time.monotonic()
        return self._end + self._wait - time.monotonic()


def describe(node: Node, error: BaseException) -> str:
    """Formats the error of an attempt, with advice if TLS seems to be misconfigured."""
    text = f"{node.url}: {str(error) or type(error).__name__}"
    if isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in _UNKNOWN_ISSUER:
        return f"{text} (set the cluster's CA certificate with LOCKRING_CACERT or `cafile`)"
    if isinstance(error, ssl.SSLError) and getattr(error, "reason", None) in _NOT_TLS:
        return f"{text} (if this port does not use TLS, use http://)"
    return text


class Cluster:
    """Sends a client's requests in one process. All coroutines run in the background thread."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.nodes = [Node(url, settings.tls) for url in settings.urls]
        #: The node that receives the next request: the Raft leader, if it is known.
        self.preferred = self.nodes[0]
        self._batcher = Batcher(self._send_batch)
        self._others = Limiter(_OTHERS_MAX)
        # The `time.monotonic()` at which a request last received a final response.
        self._last_served = 0.0
        # The most recent failure since `_last_served`, and whether the outage has been logged.
        self._last_failure = ""
        self._has_warned = False

    async def call(
        self,
        method: str,
        path: str,
        body: Optional[dict[str, Any]] = None,
        *,
        once: bool = False,
        timeout: Optional[float] = None,
        deadline: Optional[Deadline] = None,
    ) -> Response:
        """Like `run`, with a deadline of `timeout` seconds unless one is given."""
        operation = Operation(method, path, body, once=once)
        return await self.run(operation, deadline or Deadline(self.settings, 0.0, timeout))

    def served_since(self, started: float) -> float:
        """Returns the seconds from `started` to the cluster's latest final response, or 0.

        Callers extend their timeouts by this time, so that queueing behind a burst of requests is
        not mistaken for an outage.
        """
        return max(0.0, self._last_served - started)

    async def run(self, operation: Operation, deadline: Deadline) -> Response:
        """Sends a request, and retries it on other nodes until there is a final response.

        That includes status 202. Running the same operation again keeps its position in the lock's
        queue. Raises `Refused` if the cluster rejects the request, and `Unavailable` at the
        deadline.
        """
        backoff = _BACKOFF_MIN
        # When to log the outage: the client's timeout after the first of a series of failures.
        warns_at = math.inf
        # The last failure of each node.
        failures: dict[Node, str] = {}

        while deadline.left() > 0.0:
            try:
                response = await self._attempt(operation, deadline)
                if response.body.get("certainty") == "no_effect":
                    operation.doubts -= 1
                if response.status not in _CANNOT_SERVE and response.status != _STATUS_LIMIT:
                    self._last_served = time.monotonic()
                    self._last_failure = ""
                    self._has_warned = False
                    if response.status >= 400:
                        raise Refused(response.body)
                    return response
                if operation.stops_at_quota and response.body.get("limit") == "stored_mib":
                    raise Refused(response.body)

                node = operation.node or self.preferred
                failures[node] = describe(node, Refused(response.body))
                if response.status != _STATUS_LIMIT:
                    self.avoid(node)
            except FAILURES as error:
                node = operation.node or self.preferred
                # Keep an earlier error rather than a timeout. A timeout is uninformative, and the
                # last attempt before the deadline often has almost no time.
                if node not in failures or not isinstance(error, TimeoutError):
                    failures[node] = describe(node, error)
                if operation.node:
                    self.avoid(node)

            self._last_failure = "; ".join(failures.values())
            warns_at = min(warns_at, time.monotonic() + self.settings.timeout)
            if time.monotonic() > warns_at and not self._has_warned:
                self._has_warned = True
                log(logging.WARNING, "request failed, retrying: %s", self._last_failure)

            await asyncio.sleep(min(backoff * random.uniform(0.5, 1.0), deadline.left()))
            backoff = min(backoff * 2, _BACKOFF_MAX)

        reason = (
            "; ".join(failures.values())
            or self._last_failure
            or "the timeout expired before the request was sent"
        )
        request = f"{operation.method} {operation.path}"
        raise Unavailable(f"the cluster is unavailable: {request}: {reason}")

    async def _attempt(self, operation: Operation, deadline: Deadline) -> Response:
        """Makes one attempt on the preferred node, either directly or in a batch."""
        operation.node = None
        batcher = self._batcher
        if operation.is_queued:
            return await self._attempt_directly(operation, deadline)

        if not operation.is_batchable():
            if not await self._others.acquire(deadline.left):
                raise TimeoutError(_NOT_SENT)
            try:
                return await self._attempt_directly(operation, deadline)
            finally:
                self._others.release()

        if not batcher.is_busy():
            batcher.unbatched += 1
            try:
                return await self._attempt_directly(operation, deadline)
            finally:
                batcher.unbatched -= 1

        result: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        is_release = operation.method == "DELETE" or operation.path.endswith("/release")
        batcher.add((operation, result), is_release=is_release)
        try:
            # A batch has its own timeout, so a distant deadline needs no timer.
            if deadline.left() > _DISTANT or await completes_in_time(deadline.left, result):
                return await result
            raise TimeoutError("no response in time" if operation.node else _NOT_SENT)
        finally:
            result.cancel()
            batcher.remove((operation, result))

    async def _attempt_directly(self, operation: Operation, deadline: Deadline) -> Response:
        operation.node = self.preferred
        window = _WAIT_PER_ATTEMPT if operation.is_queued else _CONFIRM_WINDOW
        seconds = min(deadline.left(), ATTEMPT_TIMEOUT + min(operation.wait, window))
        self.settings.refresh_token()
        sending = self.send(operation.node, operation.request(), operation=operation)
        return await with_timeout(seconds, sending)

    async def _send_batch(
        self, entries: "list[tuple[Operation, asyncio.Future[Response]]]"
    ) -> None:
        node = self.preferred
        entries = [entry for entry in entries if not entry[1].done()]
        if not entries:
            return
        for operation, _ in entries:
            operation.node = node
            operation.doubts += 1
        requests = ",".join([operation.batch_entry() for operation, _ in entries])
        request = Request("POST", "/v1/batch", {}, f'{{"requests":[{requests}]}}')

        try:
            self.settings.refresh_token()
            batch = await with_timeout(ATTEMPT_TIMEOUT, self.send(node, request))
            for nth, (_, result) in enumerate(entries):
                response = batch
                if batch.status == 200:
                    row = batch.body["responses"][nth]
                    response = Response(row["status"], row["body"], batch.sent)
                if not result.done():
                    result.set_result(response)
        except Exception as error:
            self.avoid(node)
            is_malformed = isinstance(error, (LookupError, TypeError))
            failure = ValueError("the response does not match the batch") if is_malformed else error
            for _, result in entries:
                if not result.done():
                    result.set_exception(failure)

    async def send(
        self,
        node: Node,
        request: Request,
        *,
        pool: PoolName = "requests",
        operation: Optional[Operation] = None,
    ) -> Response:
        """Makes one attempt at a request on `node`."""
        if not self.settings.cluster_id:
            # Resolve all host names now, so that the first failover does not wait for DNS.
            for each in self.nodes:
                each.look_up()

        connection = await node.connect(pool)
        try:
            if operation:
                operation.doubts += 1
            # A single endpoint may be a load balancer, which would pass the probes to other nodes.
            if operation and operation.is_queued and len(self.nodes) > 1:
                node.waiting.add(connection)
                if node.probe_task is None or node.probe_task.done():
                    node.probe_task = create_task(self._probe_while_waiting(node))
            method, path, headers, content = request
            sent = boot_time()
            fields = {**self.settings.headers, **headers}
            status, headers = await connection.request(method, path, fields, content)
            body = await connection.read(headers)
        except BaseException:
            # Closing the connection tells the node that the client has stopped waiting.
            connection.close()
            raise
        finally:
            node.waiting.discard(connection)
        node.keep(pool, connection)

        # Accept any response to a probe, because a gateway may respond to `/healthz` itself.
        if request is PROBE:
            return Response(status, {}, sent)
        self._check_cluster(node, status, headers, body)

        # Follow the leader only if it is a configured endpoint. The access token must not be sent
        # to any other address.
        leader = headers.get("lockring-leader", "").rstrip("/")
        if status < 500:
            now = time.monotonic()
            reachable = (each for each in self.nodes if each.avoided_until <= now)
            self.preferred = next((each for each in reachable if each.url == leader), node)
        return Response(status, _parse(status, body), sent)

    async def events(self, path: str) -> AsyncGenerator[Optional[dict[str, Any]], None]:
        """Yields the data of each server-sent event, and `None` for heartbeats and other input.

        Raises `Unavailable` when the stream fails or is closed.
        """
        node = self.preferred
        try:
            connection = await with_timeout(_STREAM_IDLE_TIMEOUT, node.connect("requests"))
            try:
                self.settings.refresh_token()
                request = connection.request("GET", path, self.settings.headers)
                status, headers = await with_timeout(_STREAM_IDLE_TIMEOUT, request)
                self._check_cluster(node, status, headers)
                if status != 200:
                    problem = _parse(
                        status, await with_timeout(_STREAM_IDLE_TIMEOUT, connection.read(headers))
                    )
                    raise ConnectionError(Refused(problem))
                rest = b""
                while chunk := await with_timeout(_STREAM_IDLE_TIMEOUT, connection.read_chunk()):
                    *lines, rest = (rest + chunk).split(b"\n")
                    events = [
                        json.loads(line.removeprefix(b"data:"))
                        for line in lines
                        if line.startswith(b"data:")
                    ]
                    for event in events or [None]:
                        yield event
            finally:
                connection.close()
            raise ConnectionError("the node closed the event stream")
        except FAILURES as error:
            self.avoid(node)
            raise Unavailable(f"GET {path}: {describe(node, error)}") from error

    def avoid(self, node: Node) -> None:
        """Closes the idle connections to a failed node, and moves on to the next node.

        The failover applies to all requests, because most have too little time to try the failed
        node first. The connections are closed because, behind a load balancer, only a new
        connection can reach a different node.
        """
        node.close_idle()
        node.avoided_until = time.monotonic() + _AVOID_TIME
        if self.preferred is node:
            self.preferred = self.nodes[(self.nodes.index(node) + 1) % len(self.nodes)]

    def _check_cluster(
        self, node: Node, status: int, headers: dict[str, str], body: bytes = b""
    ) -> None:
        """Raises an exception unless a response is from the cluster that the client has used.

        A different cluster, or an older generation from before a recovery, does not know the
        client's locks and would grant them again.
        """
        identity = re.fullmatch("([0-9a-f]+)-([0-9]+)", headers.get("lockring-cluster", ""))
        if not identity:
            text = f"the response (status {status}) is not from a lockring node"
            # Include a short plain-text body in the error. For example, a TLS port responds to
            # plain HTTP with one line of text.
            line = re.fullmatch(b"[ -~]{1,200}", body.strip())
            raise ConnectionError(f"{text}: {line[0].decode()}" if line else text)

        cluster_id, generation = identity.groups()
        known_id = self.settings.cluster_id or cluster_id
        node.is_foreign = known_id != cluster_id or int(generation) < self.settings.generation
        if all(each.is_foreign for each in self.nodes):
            raise ClusterChanged(
                f"all nodes belong to a different cluster ({identity[0]}) from the one this client "
                f"has been using ({known_id}-{self.settings.generation}); if that is intended, "
                "stop all lock holders and create a new client"
            )
        if node.is_foreign:
            raise ConnectionError(
                "this node belongs to a different cluster from the one this client has been using"
            )
        self.settings.cluster_id = cluster_id
        self.settings.generation = int(generation)

    async def _probe_while_waiting(self, node: Node) -> None:
        """Probes a node while requests are waiting there, and fails them if it is unresponsive.

        A waiting request can take 25 s. If its node is paused or unreachable, the cluster could
        grant the lock long before the client finds out. The probes keep a dedicated connection
        open, so they also detect a firewall that has silently dropped its connections.
        """
        while True:
            await asyncio.sleep(_PROBE_INTERVAL)
            if not node.waiting:
                return
            try:
                await with_timeout(ATTEMPT_TIMEOUT, self.send(node, PROBE, pool="probes"))
            except FAILURES:
                for connection in node.waiting:
                    connection.close()


def _parse(status: int, body: bytes) -> dict[str, Any]:
    with suppress(ValueError):
        if isinstance(fields := json.loads(body or b"{}"), dict):
            return fields
    raise ValueError(f"the response (status {status}) is not from a lockring node")
