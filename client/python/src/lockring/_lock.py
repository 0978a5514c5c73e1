"""A lock, and its use by several threads and tasks."""

import asyncio
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from types import TracebackType
from typing import Callable, Optional

from ._background import Call, Notice, log, run, soon
from ._caller import Caller
from ._errors import Error, LockLost, LockTimeout
from ._hold import Hold, Terms
from ._sessions import Sessions
from ._turns import Turns

# The reentrant acquisitions of this context. Tasks can get the same `Caller`, if a library such as
# asgiref copies it from a thread that they share.
_reentrant: ContextVar[tuple[Hold, ...]] = ContextVar("lockring.reentrant", default=())


class _Use:
    """A caller's use of an acquisition. A reentrant lock can have several uses of the same one."""

    def __init__(self, caller: Caller, hold: Hold, is_block: bool) -> None:
        self.caller = caller
        self.hold = hold
        #: Whether it lasts until the end of a `with` block, even if the block releases the lock.
        self.is_block = is_block
        self.has_ended = False
        self.interruption: Optional[_Interruption] = None
        caller.add(hold)

    def end(self) -> bool:
        """Returns whether this was the last use, so that the lock must be released."""
        if not self.has_ended:
            self.has_ended = True
            self.caller.remove(self.hold)
        is_last = self.hold not in self.caller.holds.get(self.hold.terms.names[0], [])
        return is_last and self.hold.process == os.getpid()

    def __del__(self) -> None:
        # Its `Lock` is garbage, or the exception of a signal handler has interrupted a method.
        if not hasattr(self, "interruption"):
            return
        hold, is_forgotten = self.hold, not self.has_ended and self.hold.remaining() > 0.0
        if not sys.is_finalizing() and self.end() and not hold.is_abandoned:
            soon(hold.abandon)
            if is_forgotten:
                text = "%s is released, because nothing refers to it"
                soon(lambda: log(logging.WARNING, text, hold.terms))


class Lock:
    """A lock. `Client.lock` creates it.

    Threads and tasks can share this object. They exclude each other, as with `threading.Lock`, also
    after a loss: the next one gets the lock only when the holder has released it.

    Check `is_valid()` before each step of your work, or pass `fence` to the resource that you
    change: it can then reject a client that has lost the lock without noticing it.
    """

    def __init__(self, sessions: Callable[[], Sessions], terms: Terms) -> None:
        #: The name of the lock, or of the first one.
        self.name = terms.names[0]
        self._sessions = sessions
        self._terms = terms
        self._uses: list[_Use] = []
        self._gates: dict[int, Turns] = {}  # by process id
        self._waits: list[Call[None]] = []
        # The notices of the last acquisition. Those before the first one are never set.
        self._lost, self._revoked = Notice(), Notice()

    @property
    def fence(self) -> int:
        """The fencing token: a number that is higher for each later holder."""
        return self._held().hold.fences[self.name]

    @property
    def fences(self) -> dict[str, int]:
        """The fence of each name, for several locks that were acquired together."""
        fences = self._held().hold.fences
        return {name: fences[name] for name in self._terms.names}

    @property
    def lost(self) -> Notice:
        """Set when the lease has ended without a release, or can no longer be renewed in time."""
        use = self._find()
        return use.hold.session.lost if use and use.hold.session else self._lost

    @property
    def revoked(self) -> Notice:
        """Set when an operator asks for the lock. Finish your work, and release it."""
        use = self._find()
        return use.hold.session.revoked if use and use.hold.session else self._revoked

    def remaining(self) -> float:
        """Seconds for which the lease is certainly in force, even without another renewal."""
        use = self._find()
        return 0.0 if use is None or use.has_ended else use.hold.remaining()

    def is_valid(self) -> bool:
        """Whether the lease is certainly in force now. This sends no request."""
        return self.remaining() > 0.0

    def acquire(self) -> bool:
        """Waits for the lock. Returns whether it was acquired in time.

        If the cluster is unavailable for a while, this continues to wait. Only if no node answers
        at the start, it raises `Unavailable`. Raises `Deadlock` if the caller has the lock already.
        """
        try:
            self._acquire(is_block=False)
            return True
        except LockTimeout:
            return False

    def cancel(self) -> None:
        """Lets `acquire` in other threads raise a `concurrent.futures.CancelledError`.

        This has no effect on a lock that was already acquired.
        """
        for wait in list(self._waits):
            wait.cancel()

    def release(self) -> None:
        """Releases the lock. During an outage, this is repeated until the lease has ended.

        Raises `LockLost` if the lease had already ended, and `Unavailable` if no node has confirmed
        the release. The client then continues to try.
        """
        if call := self._end(self._releasable()):
            call.result()

    def complete(self, period: float) -> None:
        """Releases the lock after a job that must run only once per `period`, in seconds.

        The lock cannot be acquired again until `period` has passed since it was granted. If the job
        has failed, call `release` instead: then it can be repeated at once. Raises `LockLost` if
        the lease had already ended. After an error, the job may run again.
        """
        use = self._releasable()
        if use.caller.holds[self.name].count(use.hold) > 1:
            raise Error(f"only the outermost use of {self._terms} can complete the job")
        run(use.hold.complete(period))
        use.end()
        if not use.is_block:
            self._forget(use)

    def __enter__(self) -> "Lock":
        self._acquire(is_block=True)
        return self

    def __exit__(
        self,
        kind: Optional[type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        # An exception of the block is more important.
        with suppress(Error) if error else nullcontext():
            if call := self._end(self._leave_block()):
                call.result()

    async def __aenter__(self) -> "Lock":
        with self._attempt(is_block=True, blocks=False) as (use, wait):
            if wait:
                await wait
        use.interruption = _Interruption(self.lost)
        return self

    async def __aexit__(
        self,
        kind: Optional[type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        use = self._leave_block()
        if use.interruption and use.interruption.end(error):
            # Report the loss instead.
            with suppress(LockLost):
                self._end(use)
            raise use.hold.loss() from error
        with suppress(Error) if error else nullcontext():
            if call := self._end(use):
                await call

    def _acquire(self, is_block: bool) -> None:
        with self._attempt(is_block, blocks=True) as (_, wait):
            if wait:
                wait.result()

    @contextmanager
    def _attempt(
        self, is_block: bool, blocks: bool
    ) -> Iterator[tuple[_Use, "Optional[Call[None]]"]]:
        """Requests the lock. If the caller stops waiting, this ends the wait, or the lease."""
        caller, sessions = Caller.current(), self._sessions()
        if hold := self._reentered(caller, sessions):
            use = _Use(caller, hold, is_block)
            yield use, None
            return self._uses.append(use)
        for lost in [use for use in list(self._uses) if use.caller is caller and not use.is_block]:
            if lost.hold.remaining() == 0.0:
                with suppress(LockLost):
                    self._end(lost)
        is_exclusive = self._terms.mode == "exclusive"
        gate = self._gates.setdefault(os.getpid(), Turns(1)) if is_exclusive else None
        own, hold = self._in_the_way(blocks), Hold(sessions, self._terms, gate)
        use, wait = _Use(caller, hold, is_block), None
        try:
            self._waits.append(wait := Call(hold.acquire(own)))
            yield use, wait
            if self._terms.reentrant:
                _reentrant.set((*(it for it in _reentrant.get() if not it.is_abandoned), hold))
            assert hold.session is not None, "the lock was granted"
            self._lost, self._revoked = hold.session.lost, hold.session.revoked
            self._waits.remove(wait)
            self._uses.append(use)
        except BaseException:
            # The lock may have been granted at the same moment.
            soon(hold.abandon)
            self._forget(use)
            use.end()
            if wait in self._waits:
                self._waits.remove(wait)
            raise

    def _reentered(self, caller: Caller, sessions: Sessions) -> Optional[Hold]:
        """The acquisition that a reentrant lock can use again."""
        for hold in caller.holds.get(self.name, []) if self._terms.reentrant else ():
            is_same = (hold.terms.names, hold.terms.mode) == (self._terms.names, self._terms.mode)
            if is_same and hold.sessions is sessions and hold in _reentrant.get():
                if hold.remaining() == 0.0:
                    raise hold.loss()
                return hold
        return None

    def _in_the_way(self, blocks: bool) -> list[Hold]:
        """The acquisitions of the same names that cannot be released while the caller waits."""
        callers = {*Caller.lineage(), *(use.caller for use in list(self._uses))}
        stopped = [caller for caller in callers if caller.is_stopped_by_a_wait(blocks)]
        lists = [caller.holds.get(name, []) for caller in stopped for name in self._terms.names]
        holds = {hold for found in lists for hold in found}
        modes = [self._terms.mode, *(hold.terms.mode for hold in holds if hold.remaining() > 0.0)]
        if all(isinstance(mode, dict) for mode in modes):
            if sum(mode["permits"] for mode in modes) <= modes[0]["of"]:
                # Others have the permits that are missing.
                return []
        return list(holds)

    def _find(self, only_blocks: bool = False) -> Optional[_Use]:
        """The innermost use by the caller, or else the earliest one."""
        uses = [use for use in list(self._uses) if use.is_block or not only_blocks]
        for caller in Caller.lineage():
            for use in reversed(uses):
                if use.caller is caller:
                    return use
        ours = (use for use in uses if use.hold.process == os.getpid())
        return min(ours, key=lambda use: use.has_ended and not only_blocks, default=None)

    def _held(self) -> _Use:
        use = self._find()
        if use is None or use.has_ended:
            raise LockLost(f"{self._terms} is not held")
        return use

    def _releasable(self) -> _Use:
        use = self._held()
        if use.hold.process != os.getpid():
            raise LockLost(f"{self._terms} is held by the process that has forked this one")
        if use.is_block and use.caller not in Caller.lineage():
            raise Error(f"{self._terms} is held by the `with` block of another thread or task")
        return use

    def _leave_block(self) -> _Use:
        use = self._find(only_blocks=True)
        if use is None:
            raise LockLost(f"{self._terms} is not held")
        self._forget(use)
        return use

    def _end(self, use: _Use) -> "Optional[Call[None]]":
        """Begins the release, unless the lock has another use, or was released before."""
        if not use.is_block:
            self._forget(use)
        if use.has_ended:
            return None
        if use.end():
            return use.hold.release()
        if use.hold.remaining() == 0.0:
            raise use.hold.loss()
        return None

    def _forget(self, use: _Use) -> None:
        with suppress(ValueError):
            self._uses.remove(use)


class _Interruption:
    """Cancels the current task when its lock is lost, as `asyncio.timeout` does after a time."""

    def __init__(self, lost: Notice) -> None:
        task = asyncio.current_task()
        assert task is not None, "`async with` runs in a task"
        self._task = task
        self._has_cancelled = False
        self._others = task.cancelling() if sys.version_info >= (3, 11) else 0
        self._watch = asyncio.ensure_future(self._run(lost))

    async def _run(self, lost: Notice) -> None:
        await lost
        self._has_cancelled = True
        self._task.cancel()

    def end(self, error: Optional[BaseException]) -> bool:
        """Ends this. Returns whether it has caused the error of the task, and nothing else."""
        self._watch.cancel()
        if not self._has_cancelled:
            return False
        others = self._task.uncancel() if sys.version_info >= (3, 11) else 0
        return others <= self._others and isinstance(error, asyncio.CancelledError)
