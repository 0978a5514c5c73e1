"""Faults between a client and its cluster."""

import re
import socket
import ssl
import threading
from collections.abc import Iterable
from contextlib import AbstractContextManager, suppress
from typing import Any, BinaryIO, Callable, Optional
from unittest import mock

from lockring import Client, _cluster


def response(status: str, body: str) -> bytes:
    return f"HTTP/1.1 {status}\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()


CUT = b""
QUEUED = response("202 Accepted", '{"opened": {"expires_in_ms": 10000}}')
LIMIT = response("429 Too Many Requests", '{"code": "limit"}')
NEW_ERROR = response("503 Service Unavailable", '{"code": "since_version_9"}')


def after_responses(client: Client, act: Callable[[str], None]) -> AbstractContextManager[object]:
    """Calls `act` after each response to the client, with the path of the request."""
    cluster = client._sessions().cluster
    send = cluster.send

    async def send_and_act(node: Any, request: Any, **options: Any) -> object:
        answer = await send(node, request, **options)
        act(request.path)
        return answer

    return mock.patch.object(cluster, "send", send_and_act)


def with_null_fields() -> AbstractContextManager[object]:
    """Adds optional fields as `null` to the results of renewals, which the API allows."""
    parse = _cluster._parse

    def parse_and_add(status: int, body: bytes) -> dict[str, Any]:
        parsed = parse(status, body)
        for result in parsed.get("sessions", []):
            result.setdefault("cause", None)
            result.setdefault("error", None)
        return parsed

    return mock.patch.object(_cluster, "_parse", parse_and_add)


def read_request(stream: BinaryIO) -> bytes:
    """Reads a request with its body. Returns nothing at the end of the connection."""
    request = b""
    length = 0
    for line in stream:
        request += line
        if line.lower().startswith(b"content-length:"):
            length = int(line.split(b":")[1])
        if line == b"\r\n":
            return request + stream.read(length)
    return b""


class FaultyProxy:
    """Forwards requests to a node, but not all responses.

    `faults` replace the responses to the first acquire requests; `CUT` closes the connection. While
    the proxy is silent, it sends no response. While it is down, it closes each connection.
    """

    def __init__(
        self, url: str, faults: Iterable[bytes] = (), tls: Optional[ssl.SSLContext] = None
    ) -> None:
        host, port = url.split("//")[1].split(":")
        self.node = (host, int(port))
        self.faults = list(faults)
        self.tls = tls
        self.is_silent = self.is_down = False
        self.connections = 0
        self.requests: list[bytes] = []
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.run, daemon=True).start()

    def run(self) -> None:
        while True:
            client, _ = self.listener.accept()
            self.connections += 1
            threading.Thread(target=self.serve, args=(client,), daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        with suppress(OSError):
            if self.tls:
                client = self.tls.wrap_socket(client, server_side=True)
            with client, socket.create_connection(self.node) as node:
                self.forward(client, node)

    def forward(self, client: socket.socket, node: socket.socket) -> None:
        stream = client.makefile("rb")
        while (request := read_request(stream)) and not self.is_down:
            self.requests.append(request)
            node.sendall(request)
            response = node.recv(65536)
            if b"/acquire " in request and self.faults:
                identity = re.search(rb"\r\nlockring-cluster: .*\n", response)[0]
                response = self.faults.pop(0).replace(b"\r\n", identity, 1)
                if response == CUT:
                    return
            if not self.is_silent:
                client.sendall(response)
