"""ASGI middleware that runs each request in the ring member that owns the request's key.

member = client.join_ring("carts", name, addresses={"http": "10.0.0.3:8080"})
app = Sharded(app, member, key=lambda scope: scope["path"].split("/")[-1])

This module requires asyncio and h11. Install `lockring[asgi]` to get h11. The routing rules are the
same in all client libraries, and are described in `docs/guides/sharding-http.md`.
"""

import asyncio
import logging
import ssl
from collections.abc import Awaitable, Iterable, MutableMapping
from contextlib import ExitStack, suppress
from typing import Any, Callable, Optional
from urllib.parse import quote

import h11

from ._background import create_task, with_timeout
from ._durations import check_timeout
from ._errors import NotServed
from ._forwarder import Connection, NotSent, Pool
from ._ring import Member
from ._slots import Key, Slot

__all__ = ["Sharded"]

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]
Header = tuple[bytes, bytes]

_FORWARDED = b"lockring-forwarded"
_REFUSED = (_FORWARDED, b"refused")
_HOP_BY_HOP = (
    b"connection",
    b"keep-alive",
    b"proxy-authenticate",
    b"proxy-authorization",
    b"proxy-connection",
    b"te",
    b"trailer",
    b"transfer-encoding",
    b"upgrade",
)
# The ASGI message types that start a response.
_RESPONSE_START_TYPES = ("http.response.start", "websocket.accept", "websocket.http.response.start")
# The maximum number of requests that can be held, waiting for a member to serve their key.
_HELD_MAX = 1024
# A held request is retried after this many seconds, even if the ring has not changed.
_RETRY_INTERVAL = 0.1
_log = logging.getLogger("lockring")


class Sharded:
    """ASGI middleware that serves a request with `app`, or forwards it to the owner of its key.

    `key` extracts the ring key from the scope of a request. If it returns `None`, `app` serves the
    request locally. Otherwise, `app` runs in the member that owns the key, and finds the key's
    `Slot` in `scope["lockring.slot"]`. All durations are in seconds.

    - `body_bytes_max`: the maximum body size of a request that has a key. The entire body is read
      before the request is routed, and a larger body fails with status 413.
    - `hold_timeout`: how long a request waits while no member is serving its key, before it fails
      with status 503.
    - `forward_timeout`: how long the owner may take to start its response, before the request fails
      with status 504.
    - `grace`: how long a request can continue after its slot has started to migrate, before it is
      canceled. If the slot is lost, the request is canceled immediately. `grace` also limits how
      long a forwarded response can continue after this member has left the ring.
    - `tls`: the context for connections to members that have an `https://` address.

    After the member has left the ring, the middleware continues to forward requests until the
    member's client is closed.
    """

    def __init__(
        self,
        app: App,
        member: Member,
        key: Callable[[Scope], Optional[Key]],
        *,
        body_bytes_max: int = 8 << 20,
        hold_timeout: float = 10.0,
        forward_timeout: float = 30.0,
        grace: float = 5.0,
        tls: Optional[ssl.SSLContext] = None,
    ) -> None:
        self._app = app
        self._member = member
        self._key = key
        self._body_bytes_max = body_bytes_max
        self._hold_timeout = check_timeout("hold_timeout", hold_timeout)
        self._forward_timeout = check_timeout("forward_timeout", forward_timeout)
        self._grace = check_timeout("grace", grace)
        self._pool = Pool(tls)
        self._held_requests = 0
        member._forwards = True

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self._app(scope, receive, send)
        request = _Request(scope, receive, send)
        if not self._is_for_this_member(request):
            return await request.refuse()
        key = self._key(request.scope)
        if key is None:
            return await self._app(request.scope, receive, request.send)
        if not await request.read(self._body_bytes_max):
            return
        try:
            await self._dispatch(request, key)
        finally:
            request.next_message.cancel()

    def _is_for_this_member(self, request: "_Request") -> bool:
        """Returns `False` if the request was forwarded to a different session.

        This happens if another process previously had this address.
        """
        return request.forwarded_to in ([], [self._member._session.id[:8].encode()])

    async def _dispatch(self, request: "_Request", key: Key) -> None:
        """Serves or forwards a request, holding it for as long as neither is possible."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._hold_timeout
        while not request.is_abandoned():
            # Get the notice before the attempt, so that a change during the attempt is not missed.
            change = self._member._next_change
            if await self._attempt(request, key):
                return
            left = deadline - loop.time()
            if left <= 0.0 or self._held_requests >= _HELD_MAX:
                if request.forwarded_to:
                    return await request.refuse()
                text = "no ring member is currently serving this key; the request was not executed"
                return await request.respond(503, text, (b"retry-after", b"1"))
            self._held_requests += 1
            changed = create_task(change)
            try:
                await asyncio.wait({changed}, timeout=min(left, _RETRY_INTERVAL))
            finally:
                changed.cancel()
                self._held_requests -= 1

    async def _attempt(self, request: "_Request", key: Key) -> bool:
        """Tries to serve, forward or reject a request. Returns `False` if it must be held."""
        if not self._is_for_this_member(request):
            await request.refuse()
            return True

        with ExitStack() as stack:
            try:
                slot = stack.enter_context(self._member.serve(key))
            except NotServed:
                pass
            else:
                if not await self._serve(request, slot):
                    # Release the slot before responding, so that a client that is not reading
                    # cannot hold up the migration.
                    stack.close()
                    await request.fail(502, "this ring member no longer serves the key")
                return True

        route = self._member._route(key)
        if request.forwarded_to and not route.is_owner:
            await request.refuse()
            return True
        if route.other is None or not (address := route.other["addresses"].get("http")):
            return False
        if request.is_websocket:
            owner = (b"lockring-owner", address.encode())
            await request.respond(
                421,
                f"WebSocket requests are not forwarded; connect to the key's owner at {address}",
                owner,
            )
            return True
        if route.is_moving:
            return False

        forwarding = create_task(self._forward(request, address, route.other["session"]))
        await _run_until(forwarding, request.next_message)
        # Forwarding is canceled if the client disconnects, which needs no retry.
        return forwarding.cancelled() or forwarding.result()

    async def _serve(self, request: "_Request", slot: Slot) -> bool:
        """Runs the application. Returns `False` if it was canceled or the slot was lost.

        This method always waits until the application has returned, because the slot can migrate as
        soon as the caller releases it.
        """

        async def send(message: Message) -> None:
            # Check the deadline on each send. After a process pause, the application can run before
            # the member's threads have set `slot._lost`.
            if not slot.is_valid():
                slot._warn()
            if slot._lost.is_set():
                raise ConnectionAbortedError("this ring member no longer serves the key")
            await request.send(message)

        async def wait_for_end_of_grace() -> None:
            await slot.moving
            with suppress(TimeoutError):
                await with_timeout(self._grace, slot._lost)

        scope = {**request.scope, "lockring.slot": slot}
        serving = create_task(self._app(scope, request.receive, send))
        grace = create_task(wait_for_end_of_grace())
        try:
            await _run_until(serving, grace)
        finally:
            grace.cancel()
        if serving.cancelled() or slot._lost.is_set():
            return False
        serving.result()
        return True

    async def _forward(self, request: "_Request", address: str, session: str) -> bool:
        """Forwards a request. Returns `False` if it was definitely not executed."""
        try:
            head = request.head_for(address, session)
        except h11.LocalProtocolError as error:
            await request.respond(400, f"the request cannot be forwarded: {error}")
            return True
        try:
            async with self._pool.connection(address) as connection:
                responding = connection.request(head, request.body)
                response = await with_timeout(self._forward_timeout, responding)
                if response.status_code == 421 and _REFUSED in list(response.headers):
                    return False
                await self._abort_after_leaving(_relay(response, connection, request))
        except NotSent as error:
            _log.debug("%s", error)
            return False
        except OSError as error:
            _log.warning("request forwarded to %s failed: %s", address, error)
            status = 504 if isinstance(error, TimeoutError) else 502
            await request.fail(status, "the key's owner did not respond")
        return True

    async def _abort_after_leaving(self, relay: Awaitable[None]) -> None:
        """Relays a response, but aborts it one grace period after this member has left the ring.

        Otherwise, an endless response would keep the server from shutting down.
        """

        async def wait_for_end_of_grace() -> None:
            await self._member.left
            await asyncio.sleep(self._grace)

        relaying = create_task(relay)
        grace = create_task(wait_for_end_of_grace())
        try:
            await _run_until(relaying, grace)
        finally:
            grace.cancel()

        if relaying.cancelled():
            raise ConnectionAbortedError("the forwarding member left the ring")
        relaying.result()


class _Request:
    """An HTTP request, or the handshake of a WebSocket."""

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = list(scope["headers"])
        self.scope: Scope = {**scope, "headers": _without(headers, _FORWARDED)}
        self.forwarded_to = _values(headers, _FORWARDED)
        upgrades = _tokens(headers, b"upgrade")
        self.is_websocket = scope["type"] == "websocket" or b"websocket" in upgrades
        self.body = b""
        self._receive = receive
        self._send = send
        self._unread: list[Message] = []
        self._has_started = False
        self._has_ended = False

    async def read(self, bytes_max: int) -> bool:
        """Reads the body. Returns `False` if it is too large or the client has disconnected."""
        body = bytearray()
        has_more = True
        while has_more:
            message = await self._receive()
            if message["type"].endswith(".disconnect"):
                return False
            body += message.get("body", b"")
            if len(body) > bytes_max:
                await self.respond(413, f"the request body must be at most {bytes_max} bytes")
                return False
            has_more = message.get("more_body", False)
        self.body = bytes(body)
        self._unread = [{**message, "body": self.body} if body else message]
        #: A task that reads the next message ahead. Before the response starts, that message can
        #: only be a disconnect.
        self.next_message = create_task(self._receive())
        self._has_read_next_message = False
        return True

    def is_abandoned(self) -> bool:
        return self.next_message.done()

    async def receive(self) -> Message:
        """The application's `receive`, which first replays the messages that were read ahead."""
        if self._unread:
            return self._unread.pop()
        if self._has_read_next_message:
            return await self._receive()
        message = await asyncio.shield(self.next_message)
        self._has_read_next_message = True
        return message

    async def send(self, message: Message) -> None:
        """Sends a response message from the application or the key's owner.

        The `Lockring-Forwarded` header is removed, so that a forwarding member cannot mistake the
        response for a rejection and execute the request again.
        """
        if message["type"] in _RESPONSE_START_TYPES:
            self._has_started = True
            message = {**message, "headers": _without(message.get("headers", []), _FORWARDED)}
        await self._send(message)
        if message["type"] == "http.response.body":
            self._has_ended = not message.get("more_body")

    async def respond(self, status: int, text: str, *more: Header) -> None:
        kind = "http.response"
        if self.scope["type"] == "websocket":
            kind = "websocket.http.response"
            if kind not in (self.scope.get("extensions") or {}):
                return await self._send({"type": "websocket.close"})
        body = f"{text}\n".encode()
        headers = [(b"content-type", b"text/plain"), (b"content-length", b"%d" % len(body)), *more]
        await self._send({"type": f"{kind}.start", "status": status, "headers": headers})
        await self._send({"type": f"{kind}.body", "body": body})

    async def refuse(self) -> None:
        await self.respond(421, "this ring member does not serve the key", _REFUSED)

    async def fail(self, status: int, reason: str) -> None:
        """Fails a request that may have been executed."""
        if not self._has_started:
            await self.respond(status, f"{reason}; the request may have been executed")
        elif not self._has_ended:
            # The response has started, and in ASGI only an exception can abort the connection.
            raise ConnectionAbortedError(reason)

    def head_for(self, address: str, session: str) -> h11.Request:
        """Builds the request line and headers for forwarding this request."""
        scope = self.scope
        original = scope["headers"]
        headers = _end_to_end(original, b"content-length", b"expect", b"x-forwarded-for")
        if not _values(headers, b"host"):
            headers.append((b"host", address.split("://")[-1].rstrip("/").encode()))
        if self.body or _values(original, b"content-length"):
            headers.append((b"content-length", b"%d" % len(self.body)))
        clients = _values(original, b"x-forwarded-for")
        if client := scope.get("client"):
            clients.append(client[0].encode())
        if clients:
            headers.append((b"x-forwarded-for", b", ".join(clients)))
        headers.append((_FORWARDED, session.encode()))
        target = scope.get("raw_path") or quote(scope["path"]).encode()
        if query := scope.get("query_string"):
            target += b"?" + query
        return h11.Request(method=scope["method"], target=target, headers=headers)


async def _relay(response: h11.Response, connection: Connection, request: _Request) -> None:
    # The local ASGI server adds its own `date` and `server` headers.
    headers = _end_to_end(list(response.headers), b"date", b"server")
    start = {"type": "http.response.start", "status": response.status_code, "headers": headers}
    await request.send(start)
    while (part := await connection.read()) is not None:
        await request.send({"type": "http.response.body", "body": part, "more_body": True})
    await request.send({"type": "http.response.body"})


async def _run_until(work: "asyncio.Task[Any]", limit: "asyncio.Task[Any]") -> None:
    """Waits for `work`, and cancels it if `limit` finishes first or the caller is canceled."""
    try:
        await asyncio.wait({work, limit}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        if work.cancel():
            await asyncio.wait({work})


def _values(headers: Iterable[Header], name: bytes) -> list[bytes]:
    return [value for header, value in headers if header.lower() == name]


def _tokens(headers: Iterable[Header], name: bytes) -> list[bytes]:
    return [token.strip() for token in b",".join(_values(headers, name)).lower().split(b",")]


def _without(headers: Iterable[Header], *names: bytes) -> list[Header]:
    return [(name, value) for name, value in headers if name.lower() not in names]


def _end_to_end(headers: list[Header], *others: bytes) -> list[Header]:
    """Returns the headers without the hop-by-hop headers and those listed in `others`."""
    return _without(headers, *_HOP_BY_HOP, *_tokens(headers, b"connection"), *others)
