"""The checkpoint of a held lock. See "Checkpoints" in `docs/internals/client-specification.md`."""

import asyncio
from typing import Any, Callable, Optional, SupportsIndex

from ._cluster import Cluster, Deadline, Operation
from ._errors import Refused

_TEXT_BYTES_MAX = 4096


def to_text(value: str | SupportsIndex) -> str:
    """Returns the text to store for a value. The errors do not quote it, as it may be a secret."""
    if isinstance(value, bool) or not isinstance(value, (str, SupportsIndex)):
        raise TypeError(f"a checkpoint must be a str or an int, got {type(value).__name__}")
    text = value if isinstance(value, str) else str(value.__index__())
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise ValueError("a checkpoint must be valid Unicode, got a surrogate") from None
    if size > _TEXT_BYTES_MAX:
        raise ValueError(f"a checkpoint must be at most {_TEXT_BYTES_MAX} bytes, got {size}")
    if "\0" in text:
        raise ValueError("a checkpoint must not contain NUL")
    return text


class Checkpoint:
    """What the holder knows of a lock's checkpoint. Other threads may only read `text`."""

    def __init__(self, text: Optional[str] = None, version: int = 0) -> None:
        self.text = text
        self._version = version
        self._mutex = asyncio.Lock()

    async def write(
        self, cluster: Cluster, text: Optional[str], request: Callable[[dict[str, Any]], Operation]
    ) -> None:
        """Stores `text`, or deletes the checkpoint, after all earlier writes have ended.

        `request` builds the operation that carries the change. A write that fails or is canceled
        may still arrive, but names a version that the next write replaces.
        """
        change = {"delete": True} if text is None else {"text": text}
        async with self._mutex:
            deadline = Deadline(cluster.settings, 0.0)
            while True:
                operation = request({"version": self._version, **change})
                operation.stops_at_quota = True
                try:
                    response = await cluster.run(operation, deadline)
                except Refused as refused:
                    if refused.code != "version_stale":
                        raise
                    self._version = refused.problem["version"]
                else:
                    # The response to a release has no version.
                    self._version = response.body.get("version", 0)
                    self.text = text
                    return
