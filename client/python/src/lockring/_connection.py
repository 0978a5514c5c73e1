"""A minimal HTTP/1.1 client that supports only what requests to the nodes need.

With h11, a lock costs a single caller over 30% more CPU time, and faster parsers need a compiler.
"""

import asyncio
from urllib.parse import SplitResult

_READ_BYTES = 64 * 1024


class Connection:
    """A connection to a node, which carries one request at a time.

    It uses the transport directly instead of a `StreamWriter`. In a forked child, the destructor of
    a `StreamWriter` would modify the `epoll` instance that the child shares with its parent.
    """

    def __init__(
        self, url: SplitResult, reader: asyncio.StreamReader, transport: asyncio.Transport
    ) -> None:
        self._url = url
        self._reader = reader
        self._transport = transport
        self._will_close = False
        self._is_chunked = False

    def is_open(self) -> bool:
        return not (self._will_close or self._reader.at_eof() or self._transport.is_closing())

    async def request(
        self, method: str, path: str, headers: dict[str, str], content: str = ""
    ) -> tuple[int, dict[str, str]]:
        """Sends a request. Returns the status and the headers of the response."""
        body = content.encode()
        fields = {"host": self._url.netloc, "content-length": str(len(body)), **headers}
        lines = [f"{name}: {value}" for name, value in fields.items()]
        head = "\r\n".join([f"{method} {self._url.path}{path} HTTP/1.1", *lines, "", ""])
        self._transport.write(head.encode() + body)

        status = 100
        while status < 200:  # These statuses are interim responses.
            response_head = await self._reader.readuntil(b"\r\n\r\n")
            # The status code follows `HTTP/1.1 `.
            status = int(response_head[9:12])
        pairs = (line.partition(":") for line in response_head.decode("latin-1").split("\r\n")[1:])
        received = {name.lower(): value.strip() for name, _, value in pairs}
        is_old = response_head.startswith(b"HTTP/1.0")
        self._will_close = is_old or "close" in received.get("connection", "").lower()
        self._is_chunked = "chunked" in received.get("transfer-encoding", "").lower()
        if status in (204, 304):
            self._is_chunked = False
            received["content-length"] = "0"
        return status, received

    async def read(self, headers: dict[str, str]) -> bytes:
        """Reads the entire body of the response."""
        if "content-length" in headers and not self._is_chunked:
            return await self._reader.readexactly(int(headers["content-length"]))
        body = b""
        while chunk := await self.read_chunk():
            body += chunk
        return body

    async def read_chunk(self) -> bytes:
        """Reads the next part of a body of unknown length. Returns `b""` at the end."""
        if not self._is_chunked:
            return await self._reader.read(_READ_BYTES)
        # A chunk is its size in hex and optional extensions on one line, then the data and CRLF.
        size = int((await self._reader.readline()).partition(b";")[0], 16)
        if size > 0:
            return (await self._reader.readexactly(size + 2))[:size]
        while (await self._reader.readline()).strip():  # The trailers end with an empty line.
            pass
        return b""

    def close(self) -> None:
        """Closes the connection immediately, which fails any request in flight."""
        self._transport.abort()
