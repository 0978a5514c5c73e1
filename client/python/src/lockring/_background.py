"""The background thread that does the work of all clients in a process.

The thread runs an event loop, so it can handle any number of locks and waits. Callers only submit
work and wait for the results. Locks are therefore renewed while the application's own event loop is
blocked, and are released even if the caller is interrupted or canceled.

The thread is a native thread even under gevent. A greenlet would stop whenever the application is
busy computing, and all other greenlets would appear to be running inside its event loop.

This module uses no mutexes, because a fork or a destructor can occur at any time, including while a
mutex is held. It does not rely on `os.register_at_fork` either, because uWSGI does not call those
hooks.
"""

import asyncio
import atexit
import importlib
import logging
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Generator
from concurrent.futures import CancelledError
from contextlib import suppress
from contextvars import Context
from typing import Any, Callable, Generic, Optional, TypeVar

from ._durations import check_timeout
from ._errors import Error
from ._gil import Selector

T = TypeVar("T")
LOGGER = logging.getLogger("lockring")

# How long the process waits at exit for in-flight releases, in seconds.
_EXIT_TIMEOUT = 3.0
# The maximum duration of one timer. A longer wait uses multiple timers in sequence.
_TIMER_MAX = 24 * 3600.0
# After a timeout, the event loop gets this grace period to read responses that arrived while it was
# blocked, for example by the GIL. If the loop is blocked again during the grace period, it gets
# another one, up to `_GRACES_MAX` in total.
_GRACE = 0.01
_GRACES_MAX = 3
# If a grace period takes this long, the event loop was blocked during it.
_BLOCKED_AFTER = 10 * _GRACE


def unpatched(module: str, name: str) -> Any:
    """Returns the original of a standard library attribute that gevent may have patched."""
    if monkey := sys.modules.get("gevent.monkey"):
        return monkey.get_original(module, name)
    return getattr(importlib.import_module(module), name)


def start_thread(function: Callable[[], object]) -> None:
    """Starts a native thread, which does not keep the process from exiting."""
    unpatched("_thread", "start_new_thread")(function, ())


class Notice:
    """A one-time event, such as the loss of a lock.

    Threads and greenlets block on a notice with `wait`, and `asyncio` tasks `await` it.
    """

    def __init__(self) -> None:
        #: The reason for the event, or `None` if the event has not occurred yet.
        self.reason: Optional[str] = None
        # Used as an ordered set.
        self._callbacks: dict[Callable[[], object], None] = {}

    def is_set(self) -> bool:
        """Returns whether the event has occurred."""
        return self.reason is not None

    def wait(self, timeout: Optional[float] = None) -> bool:
        """Blocks until the event occurs or `timeout` seconds have passed. Returns `is_set()`."""
        if timeout is not None:
            timeout = min(check_timeout("timeout", timeout), threading.TIMEOUT_MAX / 2)
        monkey = sys.modules.get("gevent.monkey")
        if monkey and monkey.is_anything_patched():
            self._wait_in_greenlet(timeout)
            return self.is_set()
        waiter = unpatched("_thread", "allocate_lock")()
        waiter.acquire()
        self._add(waiter.release)
        try:
            waiter.acquire(timeout=-1 if timeout is None else timeout)
        finally:
            self._remove(waiter.release)
        return self.is_set()

    def __await__(self) -> Generator[Any, None, None]:
        loop = asyncio.get_running_loop()
        event = asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # The loop may be closed.
                loop.call_soon_threadsafe(event.set)

        self._add(wake)
        try:
            yield from event.wait().__await__()
        finally:
            self._remove(wake)

    def _wait_in_greenlet(self, timeout: Optional[float]) -> None:
        event = importlib.import_module("gevent.event").Event()
        # An async watcher is the only way for another thread to wake a gevent hub.
        watcher = sys.modules["gevent"].get_hub().loop.async_()
        watcher.start(event.set)

        def wake() -> None:
            with suppress(Exception):  # The watcher may be closed.
                watcher.send()

        self._add(wake)
        try:
            event.wait(timeout)
        finally:
            self._remove(wake)
            watcher.close()

    def _set(self, reason: str = "") -> None:
        if self.reason is None:
            self.reason = reason
        # Multiple threads can get here at the same time. `popitem` is atomic, so each callback runs
        # only once.
        while True:
            try:
                callback, _ = self._callbacks.popitem()
            except KeyError:
                return
            callback()

    def _add(self, callback: Callable[[], object]) -> None:
        self._callbacks[callback] = None
        # If the event has already occurred, run the callback now. Checking after the insertion
        # ensures that a concurrent `_set` cannot miss the callback.
        if self.is_set():
            self._set()

    def _remove(self, callback: Callable[[], object]) -> None:
        self._callbacks.pop(callback, None)


class _Thread:
    """The state of the background thread in one process."""

    def __init__(self) -> None:
        self.loop: Optional[asyncio.AbstractEventLoop] = None
        self.ready = Notice()
        #: Tasks that outlive their callers. The process waits for them at exit.
        self.detached_tasks: set[asyncio.Task[Any]] = set()
        #: Pending logging calls. A second thread executes them, because a log handler can block and
        #: must not delay renewals.
        self.log_queue: Any = None
        #: The functions that other threads have submitted, and whether the loop has been woken for
        #: them. Waking it takes a system call, which concurrent callers share.
        self.submitted: deque[Callable[[], object]] = deque()
        self.is_woken = False

    def run_submitted(self) -> None:
        assert self.loop is not None, "the loop calls this method"
        self.is_woken = False
        while self.submitted:
            self.loop.call_soon(self.submitted.popleft(), context=Context())

    def run(self) -> None:
        try:
            self.loop = asyncio.SelectorEventLoop(Selector())
        except OSError as error:
            return self.fail(error)
        self.ready._set()
        self.loop.run_forever()

    def fail(self, error: Exception) -> None:
        del _threads[os.getpid()]
        self.ready._set(str(error))


# The background threads by process ID. A forked child inherits its parent's entry but never uses
# it, because threads do not survive a fork.
_threads: dict[int, _Thread] = {}


def can_wait() -> bool:
    """Returns whether the caller may block until the background thread has finished a call.

    This is not the case during interpreter shutdown, or in a destructor that the garbage collector
    runs in the background thread itself.
    """
    if sys.is_finalizing():
        return False
    thread = _threads.get(os.getpid())
    return thread is None or thread.loop is None or asyncio._get_running_loop() is not thread.loop


def log(level: int, text: str, *values: object) -> None:
    """Logs without waiting for the log handlers. Must be called in the background thread."""
    thread = _threads[os.getpid()]

    def write(calls: Any) -> None:
        while True:
            call = calls.get()
            with suppress(Exception):
                call()

    with suppress(RuntimeError):  # The logging thread could not be started.
        if thread.log_queue is None:
            calls = unpatched("queue", "SimpleQueue")()
            start_thread(lambda: write(calls))
            thread.log_queue = calls
        thread.log_queue.put(lambda: LOGGER.log(level, text, *values))


def call_soon(function: Callable[[], object]) -> None:
    """Schedules `function` in the background thread, starting the thread if necessary."""
    if sys.is_finalizing():
        return
    thread = _threads.get(os.getpid())
    if thread is None:
        new = _Thread()
        # If multiple callers race to start the thread, `setdefault` picks the one that does.
        thread = _threads.setdefault(os.getpid(), new)
        if thread is new:
            try:
                start_thread(thread.run)
            except RuntimeError as error:
                thread.fail(error)
    if thread.loop is None:
        thread.ready.wait()
    if thread.loop is None:
        raise OSError(f"cannot start the client's background thread: {thread.ready.reason}")
    thread.submitted.append(function)
    if not thread.is_woken:
        try:
            thread.is_woken = True
            thread.loop.call_soon_threadsafe(thread.run_submitted, context=Context())
        except BaseException:  # from a signal handler
            thread.loop.call_soon_threadsafe(thread.run_submitted, context=Context())
            raise


class Call(Generic[T]):
    """A coroutine that runs in the background thread, with a result that can be waited for.

    If the waiting caller is interrupted or canceled, the coroutine is canceled too. It runs up to
    its first wait before anything that is submitted later, so a release cannot overtake a save.
    """

    def __init__(self, coroutine: Awaitable[T]) -> None:
        self._done = done = Notice()

        async def call() -> T:
            return await coroutine

        def start() -> None:
            self._task = create_task(asyncio.create_task(call(), eager_start=True))
            self._task.add_done_callback(lambda _: done._set())

        call_soon(start)

    def cancel(self) -> None:
        if not self._done.is_set():
            call_soon(lambda: self._task.cancel())

    def result(self) -> T:
        try:
            if not can_wait():
                raise Error("the client cannot wait for a result during garbage collection")
            self._done.wait()
        finally:
            self.cancel()
        if self._task.cancelled():
            raise CancelledError
        return self._task.result()

    def __await__(self) -> Generator[Any, None, T]:
        try:
            yield from self._done.__await__()
        finally:
            self.cancel()
        return self._task.result()


def run(coroutine: Awaitable[T]) -> T:
    """Runs a coroutine in the background thread, and blocks until it returns."""
    return Call(coroutine).result()


def create_task(coroutine: Awaitable[T]) -> "asyncio.Task[T]":
    """Creates a task for which `asyncio` does not warn if its exception is never retrieved."""
    task = asyncio.ensure_future(coroutine)
    task.add_done_callback(_retrieve_exception)
    return task


def _retrieve_exception(task: "asyncio.Future[Any]") -> None:
    if not task.cancelled():
        task.exception()


def create_detached_task(coroutine: Awaitable[T]) -> "asyncio.Task[T]":
    """Creates a task that outlives its caller. At exit, the process waits briefly for it."""
    task = create_task(coroutine)
    detached_tasks = _threads[os.getpid()].detached_tasks
    detached_tasks.add(task)
    task.add_done_callback(detached_tasks.discard)
    return task


async def completes_within(seconds: float, task: "asyncio.Future[Any]") -> bool:
    """Waits up to `seconds` for a task without canceling it. Returns whether it is done."""
    end = time.monotonic() + seconds
    return await completes_in_time(lambda: end - time.monotonic(), task)


async def completes_in_time(left: Callable[[], float], task: "asyncio.Future[Any]") -> bool:
    """Like `completes_within`, for a timeout that can be extended during the wait.

    `left` returns the remaining seconds. Thousands of callers can be waiting at once, so a timer
    callback checks `left`, and wakes the caller only when the time has really run out.
    """
    if task.done():
        return True
    loop = asyncio.get_running_loop()
    wakeup = loop.create_future()
    timer: asyncio.TimerHandle

    def wake(_: object = None) -> None:
        if not wakeup.done():
            wakeup.set_result(None)

    def check(graces: int, blocked_from: float) -> None:
        nonlocal timer
        now = time.monotonic()
        if (seconds := left()) > 0.0:
            timer = loop.call_later(min(seconds, _TIMER_MAX), check, 0, 0.0)
        elif graces < _GRACES_MAX and now >= blocked_from:
            timer = loop.call_later(_GRACE, check, graces + 1, now + _BLOCKED_AFTER)
        else:
            wake()

    timer = loop.call_later(min(left(), _TIMER_MAX), check, 0, 0.0)
    task.add_done_callback(wake)
    try:
        await wakeup
    finally:
        timer.cancel()
        task.remove_done_callback(wake)
    return task.done()


async def cancel_on(notice: Notice, coroutine: Awaitable[T]) -> Optional[T]:
    """Runs a coroutine. If `notice` is set first, cancels the coroutine and returns `None`."""
    task = create_task(coroutine)
    notice._add(task.cancel)
    try:
        await asyncio.wait({task})
        return None if task.cancelled() else task.result()
    finally:
        task.cancel()
        notice._remove(task.cancel)


async def with_timeout(seconds: float, coroutine: Awaitable[T]) -> T:
    """Runs a coroutine. After `seconds`, cancels the coroutine and raises `TimeoutError`."""
    task = create_task(coroutine)
    try:
        if await completes_within(seconds, task):
            return task.result()
        raise TimeoutError(f"no response within {seconds:.1f} s")
    finally:
        task.cancel()


@atexit.register
def _finish_at_exit() -> None:
    """Waits briefly for detached tasks, such as releases, and for pending log messages."""

    async def finish(detached_tasks: "set[asyncio.Task[Any]]") -> None:
        # Give tasks that were just canceled a moment to start closing their sessions.
        await asyncio.sleep(_GRACE)
        if detached_tasks:
            await asyncio.wait(detached_tasks, timeout=_EXIT_TIMEOUT)

    if thread := _threads.get(os.getpid()):
        run(finish(thread.detached_tasks))
        if thread.log_queue is not None:
            logged = Notice()
            thread.log_queue.put(logged._set)
            logged.wait(_EXIT_TIMEOUT)


@atexit.register
def _resolve_lazy_imports() -> None:
    """Destructors and suspended `with` blocks run later, when imports no longer work."""
    for name, module in list(sys.modules.items()):
        if name.startswith(f"{__package__}._"):
            for attribute in list(vars(module)):
                getattr(module, attribute)
