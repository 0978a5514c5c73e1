"""The public lock API: `Lock`, and `Lease`, which is the handle of one acquisition."""

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from types import TracebackType
from typing import Any, Callable, Optional, SupportsIndex

from ._acquisition import Acquisition, LockOptions
from ._background import Call, Notice, call_soon, run
from ._checkpoint import let_saves_start, to_text
from ._durations import PERIOD, milliseconds
from ._errors import Error, LockLost
from ._limiter import BlockMutex
from ._sessions import Sessions


class Lease:
    """The handle of one acquisition of a `Lock`.

    The fencing token of a lease never changes, and a lease that has ended never becomes valid
    again. Check `is_valid()` before each step of your work, or send `fence` with each write to the
    protected resource. The resource can then reject a holder that has lost the lock without knowing
    it.

    Any thread or task can use a lease. If you discard the result of `Lock.acquire` without
    releasing it, the lock is renewed until the client is closed.
    """

    def __init__(self, acquisition: Acquisition) -> None:
        #: The name of the lock. With multiple locks, this is the first name. After
        #: `Client.lock_any`, it is the lock that was granted.
        self.name = acquisition.options.names[0]
        #: The fencing token, which is higher than the token of every earlier lease.
        self.fence = acquisition.fences[self.name]
        #: The fencing token of each lock by name, for multiple locks that were acquired together.
        self.fences = {name: acquisition.fences[name] for name in acquisition.options.names}
        #: The permit index. With `permits=(1, n)`, this is a number from 0 to n - 1 that no other
        #: holder has. In all other modes, it is `None`. Use the index to select an item of a
        #: resource pool, and check fencing tokens separately for each item.
        self.index = acquisition.indexes.get(self.name)
        #: The permit index of each lock by name. Empty if the leases have no index.
        self.indexes = dict(acquisition.indexes)
        #: Set when the lease ends without being released, or could not be renewed within its TTL.
        self.lost: Notice = acquisition.lost
        #: Set when an operator revokes the lock. Finish your work and release the lock promptly,
        #: because it is lost at the revocation's deadline.
        self.revoked: Notice = acquisition.revoked
        # True for a lease that `Lock.acquire` has returned. Garbage collection must not release
        # such a lease, because the protected work can outlive all references to it.
        self._stays_held = False
        self._acquisition = acquisition

    @property
    def checkpoint(self) -> Optional[str]:
        """The text that was last saved, by this holder or an earlier one, or `None`."""
        checkpoint = self._acquisition.checkpoints.get(self.name)
        return None if checkpoint is None else checkpoint.text

    @property
    def checkpoints(self) -> dict[str, Optional[str]]:
        """The checkpoint of each lock by name, for multiple locks that were acquired together."""
        known = self._acquisition.checkpoints
        return {name: known[name].text if name in known else None for name in self.fences}

    def remaining(self) -> float:
        """Returns how many seconds the lease is guaranteed to last without another renewal."""
        return self._acquisition.remaining()

    def is_valid(self) -> bool:
        """Returns whether the lease is guaranteed to be valid now.

        This method uses the local clock and does not send a request.
        """
        return self.remaining() > 0.0

    def release(self) -> None:
        """Completes the saves whose calls are still waiting, and releases the lock.

        If the newest of those saves fails, the lock is still released, and its error is raised.
        Raises `LockLost` if the lease had already ended, or if the cluster no longer knows. During
        an outage, this method retries for as long as the lease is valid, but at least for the
        client's timeout, and then raises `Unavailable`. The client keeps trying in the background.
        """
        if call := self._acquisition.release():
            call.result()

    def complete(self, period: float) -> None:
        """Releases the lock after a successful run of a job that must run only once per period.

        No client can acquire the lock again until `period` seconds have passed since it was
        granted. If the job has failed, call `release` instead, so that the job can be retried
        immediately.

        Raises `ValueError` unless `period` is between 1 ms and 366 days, and `LockLost` if the
        lease had already ended. Pending saves are completed first, as in `release`. After any
        error, the lease is no longer valid, and the job may run again within the period.
        """
        try:
            PERIOD.check(period)
        except TypeError, ValueError:
            self.release()
            raise
        if call := self._acquisition.release(milliseconds(period)):
            call.result()

    def save(self, checkpoint: str | SupportsIndex, *, name: Optional[str] = None) -> None:
        """Stores a checkpoint for the next holder of the lock, and returns once it is durable.

        A checkpoint is a text of up to 4,096 bytes without NUL. An integer is stored as its decimal
        text. The lock must be exclusive. With multiple locks, `name` selects one of them. If a
        newer text is saved before this one has been sent, both calls complete with its write.

        Raises `LockLost` if the lease has ended, and `Refused` if the storage quota is full. After
        `LockLost`, `Unavailable` or an interruption, the checkpoint may or may not have been saved,
        but it never overwrites a later one.
        """
        text = to_text(checkpoint)
        run(self._acquisition.save(self.name if name is None else name, text))

    def clear_checkpoint(self, *, name: Optional[str] = None) -> None:
        """Deletes the checkpoint. The errors are those of `save`."""
        run(self._acquisition.save(self.name if name is None else name, None))

    def save_and_release(self, checkpoint: str | SupportsIndex) -> None:
        """Like `save` followed by `release`, but in one commit, and only for a single lock.

        Finish the work first, because the next holder can start before this method returns. If the
        checkpoint is refused, the lock stays held. If the outcome is unknown, the lease ends.
        """
        text = to_text(checkpoint)
        run(self._acquisition.save_and_release(text))

    async def asave(self, checkpoint: str | SupportsIndex, *, name: Optional[str] = None) -> None:
        """Like `save`, for `asyncio`."""
        text = to_text(checkpoint)
        await Call(self._acquisition.save(self.name if name is None else name, text))

    async def aclear_checkpoint(self, *, name: Optional[str] = None) -> None:
        """Like `clear_checkpoint`, for `asyncio`."""
        await Call(self._acquisition.save(self.name if name is None else name, None))

    async def asave_and_release(self, checkpoint: str | SupportsIndex) -> None:
        """Like `save_and_release`, for `asyncio`."""
        text = to_text(checkpoint)
        await let_saves_start()
        await Call(self._acquisition.save_and_release(text))

    def __copy__(self) -> "Lease":
        return self

    def __del__(self) -> None:
        # The attribute can be missing if an exception from a signal handler interrupted `__init__`.
        acquisition = getattr(self, "_acquisition", None)
        if (
            acquisition is None
            or sys.is_finalizing()
            or acquisition.sessions.process != os.getpid()
        ):
            return
        if self._stays_held and not acquisition.has_ended:
            return call_soon(acquisition.on_collected)
        if acquisition.is_finished():
            return

        # Clean up in case an exception interrupted the acquisition or the exit from a `with` block,
        # which would leave the lock held with no handle to release it.
        if acquisition.remaining() > 0.0:
            call_soon(
                lambda: acquisition.lost._set(
                    "the lock was released because its lease was garbage collected"
                )
            )
        call_soon(acquisition.abandon)


class Lock:
    """A lock object, created by `Client.lock` or `Client.lock_any`.

    Acquire the lock with `with`, `async with` or `acquire`, each of which returns a `Lease`. A
    block releases the lock when it ends, and raises `LockLost` if the lease ended first. In an
    `async with` block, losing the lock also cancels the task.

    Threads and tasks can share a lock object, but it allows only one `with` block at a time,
    because `__exit__` cannot tell which block is ending. For an exclusive lock, a second block
    waits until the first block ends, even if the first block has lost the lock. With `shared`,
    `permits` or `lock_any`, a second block raises `Error`, so create a lock object for each block.
    """

    def __init__(self, sessions: Callable[[], Sessions], options: LockOptions) -> None:
        #: The name of the lock. With multiple locks, this is the first name.
        self.name = options.names[0]
        self._sessions = sessions
        self._options = options
        self._waits: dict[Acquisition, Call[None]] = {}
        # By process ID: the mutex that admits one `with` block at a time, and the lease of the
        # current block.
        self._mutexes: dict[int, BlockMutex] = {}
        self._blocks: dict[int, Lease] = {}

    def acquire(self) -> Lease:
        """Waits for the lock and returns the `Lease`, which you must keep to release the lock.

        Raises `LockTimeout` if the lock is not free within the timeout. Without a timeout, this
        method keeps waiting during an outage, but raises `Unavailable` if no node has ever
        responded to the client.
        """
        with self._attempt() as (acquisition, wait):
            wait.result()
            lease = Lease(acquisition)

        try:
            lease._stays_held = True
            return lease
        except BaseException:  # from a signal handler
            call_soon(acquisition.abandon)
            raise

    def cancel(self) -> None:
        """Cancels all calls that are waiting for the lock through this object.

        In the waiting threads, `acquire` raises `concurrent.futures.CancelledError`. Leases that
        have already been acquired are not affected.
        """
        for wait in self._waits.copy().values():
            wait.cancel()

    def __enter__(self) -> Lease:
        with self._attempt(self._mutex()) as (acquisition, wait):
            wait.result()
            lease = Lease(acquisition)
        return self._blocks.setdefault(os.getpid(), lease)

    def __exit__(
        self,
        kind: Optional[type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        # If the block raised an exception, do not mask it with an error from the release.
        with suppress(Error) if error else nullcontext():
            if call := self._leave_block():
                call.result()

    async def __aenter__(self) -> Lease:
        with self._attempt(self._mutex(), asyncio.current_task()) as (acquisition, wait):
            await wait
            lease = Lease(acquisition)
        self._interruption = _Interruption(lease.lost)
        return self._blocks.setdefault(os.getpid(), lease)

    async def __aexit__(
        self,
        kind: Optional[type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        if self._interruption.end(error):
            # The task was canceled because the lock was lost, so raise `LockLost` instead of
            # `CancelledError`.
            loss = self._blocks[os.getpid()]._acquisition.loss()
            self._leave_block()
            raise loss from error
        try:
            if not isinstance(error, GeneratorExit):
                await let_saves_start()
        except BaseException:
            self._leave_block()
            raise
        with suppress(Error) if error else nullcontext():
            if call := self._leave_block():
                await call

    def _mutex(self) -> BlockMutex:
        return self._mutexes.setdefault(os.getpid(), BlockMutex())

    @contextmanager
    def _attempt(
        self, mutex: Optional[BlockMutex] = None, task: "Optional[asyncio.Task[Any]]" = None
    ) -> Iterator[tuple[Acquisition, Call[None]]]:
        """Starts an acquisition, and abandons it if the body of the `with` statement raises."""
        acquisition = Acquisition(self._sessions(), self._options, mutex, task)
        try:
            self._waits[acquisition] = Call(acquisition.acquire())
            yield acquisition, self._waits[acquisition]
        except BaseException:
            # Canceling the wait is not enough, because the lock may have just been granted.
            call_soon(acquisition.abandon)
            raise
        finally:
            self._waits.pop(acquisition, None)

    def _leave_block(self) -> Optional[Call[None]]:
        """Starts the release, unless the block has already released, and admits the next block."""
        lease = self._blocks.pop(os.getpid(), None)
        if lease is None:
            raise LockLost(f"{self._options} is not held by a `with` block in this process")
        try:
            return None if lease._acquisition.has_ended else lease._acquisition.release()
        finally:
            call_soon(lease._acquisition.abandon)


class _Interruption:
    """Cancels the current task when its lock is lost, in the same way as `asyncio.timeout`."""

    def __init__(self, lost: Notice) -> None:
        task = asyncio.current_task()
        assert task is not None, "`async with` runs in a task"
        self._task = task
        self._has_cancelled = False
        self._earlier_cancellations = task.cancelling()
        self._watch = asyncio.ensure_future(self._run(lost))

    async def _run(self, lost: Notice) -> None:
        await lost
        self._has_cancelled = True
        self._task.cancel()

    def end(self, error: Optional[BaseException]) -> bool:
        """Stops watching the lock. Returns whether `error` is a cancellation due only to a loss."""
        self._watch.cancel()
        if not self._has_cancelled:
            return False
        pending = self._task.uncancel()
        # If more cancellations are pending than at the start, something else has canceled the task
        # too, and its `CancelledError` must propagate.
        is_only_ours = pending <= self._earlier_cancellations
        return is_only_ours and isinstance(error, asyncio.CancelledError)
