"""The thread, greenlet or task that calls a method of a lock."""

import asyncio
import os
import threading
import weakref
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Optional

from ._hold import Hold


def _task() -> "Optional[asyncio.Task[Any]]":
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


class Caller:
    """One that has requested a lock.

    The id of its thread does not identify it: a pool uses a thread for one caller after another.
    """

    def __init__(self, parent: Optional["Caller"]) -> None:
        #: The nearest one with locks among those that have created this task or started its work.
        self.parent: Optional[Caller] = parent if parent is None or parent.holds else parent.parent
        #: Its acquisitions, by the names of their locks.
        self.holds: dict[str, list[Hold]] = {}
        self._thread = (os.getpid(), threading.get_ident())
        self._task = (task := _task()) and weakref.ref(task)

    @staticmethod
    def current() -> "Caller":
        found = _caller.get(None)
        if found is None or not found._is_this_thread() or found._running_task() is not _task():
            _caller.set(found := Caller(found))
        return found

    @staticmethod
    def lineage() -> Iterator["Caller"]:
        """The current caller, and those for which it works."""
        found = _caller.get(None)
        while found is not None:
            yield found
            found = found.parent

    def is_stopped_by_a_wait(self, blocks: bool) -> bool:
        """Whether this caller cannot go on while the current one waits, or blocks its thread."""
        if self._task is None:
            return self._is_this_thread() and self in Caller.lineage()
        task = self._running_task()
        is_alive = task is not None and not task.done()
        return is_alive and self._is_this_thread() and (task is _task() or blocks)

    def add(self, hold: Hold) -> None:
        for name in hold.terms.names:
            self.holds.setdefault(name, []).append(hold)

    def remove(self, hold: Hold) -> None:
        for name in hold.terms.names:
            # A signal may have interrupted `add`.
            with suppress(KeyError, ValueError):
                self.holds[name].remove(hold)
                if not self.holds[name]:
                    del self.holds[name]

    def _is_this_thread(self) -> bool:
        return self._thread == (os.getpid(), threading.get_ident())

    def _running_task(self) -> "Optional[asyncio.Task[Any]]":
        return self._task() if self._task else None


_caller: ContextVar[Caller] = ContextVar("lockring")
