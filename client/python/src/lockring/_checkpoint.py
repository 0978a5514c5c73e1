"""The checkpoint of a held lock. See "Checkpoints" in `docs/internals/client-specification.md`."""

import asyncio
from typing import Any, Callable, NamedTuple, Optional, SupportsIndex

from ._background import create_task
from ._cluster import Cluster, Deadline, Operation
from ._errors import Refused

_TEXT_BYTES_MAX = 4096

#: The results of the saves of one lock, oldest first.
Saves = list["asyncio.Future[bool]"]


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


async def let_saves_start() -> None:
    """Lets the tasks that the application has just created call their saves before a release."""
    await asyncio.sleep(0)


async def finish_saves(locks: list[Saves]) -> bool:
    """Waits for the newest save of each lock that is not canceled, and returns or raises as it."""
    newest = []
    for saves in locks:
        for save in reversed(saves):
            await asyncio.wait({save})
            if not save.cancelled():
                newest.append(save)
                break
    return all(save.result() for save in newest)


class _Save(NamedTuple):
    text: Optional[str]
    request: Callable[[dict[str, Any]], Operation]
    result: "asyncio.Future[bool]"


class Checkpoint:
    """What the holder knows of a lock's checkpoint. Other threads may only read `text`.

    One write is in flight at a time. The saves that are called meanwhile share the next write,
    which carries the newest of their texts.
    """

    def __init__(self, text: Optional[str] = None, version: int = 0) -> None:
        self.text = text
        self._version = version
        # The saves that the write in flight completes, and those that wait for the next write.
        self._sent: list[_Save] = []
        self._queued: list[_Save] = []
        self._writing: Optional[asyncio.Task[bool]] = None

    def save(
        self, cluster: Cluster, text: Optional[str], request: Callable[[dict[str, Any]], Operation]
    ) -> "asyncio.Future[bool]":
        """Stores `text`, or deletes the checkpoint. The result is `False` if the lease has ended.

        `request` builds the operation that carries the change. A write that fails, or whose saves
        are all canceled, may still arrive, but names a version that the next write replaces.
        """
        result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        result.add_done_callback(self._stop_if_unwanted)
        self._queued.append(_Save(text, request, result))
        if self._writing is None:
            self._write_queued(cluster)
        return result

    def pending(self) -> Saves:
        """Returns the saves whose calls are still waiting."""
        return [save.result for save in self._sent + self._queued if not save.result.done()]

    def _write_queued(self, cluster: Cluster) -> None:
        def complete(write: "asyncio.Task[bool]") -> None:
            for save in self._sent:
                if save.result.done() or write.cancelled():
                    save.result.cancel()
                elif error := write.exception():
                    save.result.set_exception(error)
                else:
                    save.result.set_result(write.result())
            self._write_queued(cluster)

        self._sent = [save for save in self._queued if not save.result.done()]
        self._queued = []
        self._writing = create_task(self._write(cluster, self._sent[-1])) if self._sent else None
        if self._writing:
            self._writing.add_done_callback(complete)

    def _stop_if_unwanted(self, result: "asyncio.Future[bool]") -> None:
        if result.cancelled() and self._writing and not self._writing.cancelling():
            if all(save.result.done() for save in reversed(self._sent)):
                self._writing.cancel()

    async def _write(self, cluster: Cluster, save: _Save) -> bool:
        change = {"delete": True} if save.text is None else {"text": save.text}
        deadline = Deadline(cluster.settings, 0.0)
        while True:
            operation = save.request({"version": self._version, **change})
            operation.stops_at_quota = True
            try:
                response = await cluster.run(operation, deadline)
            except Refused as refused:
                if refused.code in ("fence_stale", "session_gone"):
                    return False
                if refused.code != "version_stale":
                    raise
                self._version = refused.problem["version"]
            else:
                # The response to a release has no version.
                self._version = response.body.get("version", 0)
                self.text = save.text
                return True
