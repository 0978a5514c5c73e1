"""Tests of who uses a lock: several threads or tasks, greenlets, forks, and the tests of users."""

import asyncio
import gc
import subprocess
import sys
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from typing import Any, Iterator
from unittest import mock

from asgiref.sync import sync_to_async
from cluster import ENDPOINTS, LONG, call, in_thread, wait_until

from lockring import Client, Closed, Deadlock, Error, Lock, LockLost
from lockring._background import LOGGER, run, soon
from lockring._renewals import renew_all
from lockring._turns import Turns

GREENLETS = """
from gevent import monkey; monkey.patch_all()
import asyncio, sys, time, gevent, lockring
lock, inside = lockring.Client(sys.argv[1]).lock("greenlets", ttl=3600), []
def work():
    with lock:
        inside.append(lock.fence)
        time.sleep(0.01)
        assert inside == [lock.fence]
        inside.clear()
gevent.joinall([gevent.spawn(work) for _ in range(10)], raise_error=True)
# Django refuses queries in a thread that runs an event loop.
assert asyncio._get_running_loop() is None
"""
# As uWSGI does it: without the hooks of `os.fork`.
FORK_FROM_C = """
import ctypes, os, sys, time, lockring
client = lockring.Client(sys.argv[1])
with client.lock("before-fork", ttl=3600):
    time.sleep(0.5)
    if ctypes.PyDLL(None).fork() == 0:
        with client.lock("after-fork", ttl=3600):
            os._exit(0)
    assert os.wait()[1] == 0
"""
# The last garbage collection ends the block.
RELEASE_AT_EXIT = """
import sys, lockring
def steps():
    with lockring.Client(sys.argv[1]).lock("at-exit"):
        yield
cycle = [steps()]
cycle.append(cycle)
next(cycle[0])
"""
TEST_OF_A_USER = """
import lockring, pytest
def test_job(lockring_node):
    with pytest.raises(lockring.LockLost):
        with lockring.Client(lockring_node.endpoint).lock("job", ttl=3600) as lock:
            lockring_node.take_away("job")
            is_valid = lock.is_valid()
    assert not is_valid
    with pytest.raises(lockring.Error, match="is not held"):
        lockring_node.take_away("job")
"""


class CallersTest(unittest.TestCase):
    def setUp(self) -> None:
        self.client = Client(ENDPOINTS)
        self.addCleanup(self.client.close)

    def test_threads_that_share_an_object_exclude_each_other(self) -> None:
        lock, inside = self.client.lock("object", ttl=LONG), threading.Lock()

        def work(_: int) -> int:
            with lock:
                self.assertTrue(inside.acquire(blocking=False))
                self.assertTrue(self.client.is_current("object", lock.fence))
                inside.release()
                return lock.fence

        with ThreadPoolExecutor(8) as threads:
            self.assertEqual(len(set(threads.map(work, range(40)))), 40)
        self.assertEqual(self.client.holders("object"), [])

    def test_holder_does_not_get_the_fence_of_its_successor(self) -> None:
        lock = self.client.lock("succeeded", ttl=LONG, timeout=0)
        # As with `asyncio.to_thread`, the client cannot tell the callers apart.
        in_thread(lock.acquire)
        call("POST", "/v1/locks/succeeded/break", {"reason": "test"})
        run(renew_all())
        self.assertFalse(in_thread(lock.acquire))
        self.assertRaises(LockLost, in_thread, lock.release)
        self.assertTrue(in_thread(lock.acquire))

    def test_thread_can_acquire_again_after_a_loss(self) -> None:
        lock = self.client.lock("returning", ttl=LONG)
        lock.acquire()
        call("POST", "/v1/locks/returning/break", {"reason": "test"})
        run(renew_all())
        lock.acquire()
        in_thread(lock.release)
        self.assertEqual(self.client.holders("returning"), [])

    def test_exception_at_any_line_of_an_acquire_leaves_no_lock(self) -> None:
        # Collections take too long otherwise.
        gc.freeze()
        self.addCleanup(gc.unfreeze)
        for lines in count():
            left = iter(range(lines))

            def interrupt(frame: Any, event: str, _: object) -> Any:
                if not frame.f_code.co_filename.endswith(("_lock.py", "_background.py")):
                    return None
                if event == "line" and next(left, None) is None:
                    raise KeyboardInterrupt
                return interrupt

            lock = self.client.lock("interrupted", ttl=LONG)
            with suppress(KeyboardInterrupt):
                sys.settrace(interrupt)
                try:
                    lock.acquire()
                finally:
                    sys.settrace(None)
                break
            del lock
            gc.collect()
        self.assertGreater(lines, 50)

    def test_log_handler_that_blocks_does_not_stop_the_client(self) -> None:
        blocks, is_over = threading.Event(), threading.Event()
        self.addCleanup(is_over.set)
        handle = mock.patch.object(LOGGER, "handle", lambda _: blocks.set() or is_over.wait())
        with handle, self.assertRaises(LockLost), self.client.lock("logged", ttl=LONG):
            call("POST", "/v1/locks/logged/break", {"reason": "test"})
            run(renew_all())
            blocks.wait()
            self.assertEqual(self.client.holders("logged"), [])

    def test_garbage_collector_can_release_in_the_thread_of_the_client(self) -> None:
        def steps() -> Iterator[None]:
            with self.client.lock("collected", ttl=LONG):
                yield

        next(generator := steps())
        soon(generator.close)
        wait_until(lambda: not call("GET", "/v1/locks/collected")["holders"])
        self.assertEqual(self.client.holders("collected"), [])

    def test_wait_without_a_connection_tries_again_until_its_timeout(self) -> None:
        lock = self.client.lock("polled", ttl=LONG)
        in_thread(lock.acquire)
        with mock.patch("lockring._hold._turns_of_waits", return_value=Turns(0)):
            self.assertFalse(self.client.lock("polled", timeout=0.2).acquire())
            threading.Timer(0.2, lock.release).start()
            self.assertTrue(self.client.lock("polled").acquire())

    def test_tasks_that_share_a_thread_do_not_reenter_each_other(self) -> None:
        async def acquire() -> Lock:
            lock = self.client.lock("asgi", ttl=LONG, timeout=0, reentrant=True)
            await sync_to_async(lock.acquire)()
            return lock

        async def main() -> list[Lock]:
            await sync_to_async(self.client.lock("earlier").acquire)()
            return list(await asyncio.gather(acquire(), acquire()))

        self.assertEqual(sorted(lock.is_valid() for lock in asyncio.run(main())), [False, True])

    def test_other_thread_cannot_end_a_block(self) -> None:
        with self.client.lock("block", ttl=LONG) as lock:
            self.assertRaisesRegex(Error, "another thread", in_thread, lock.release)
            self.assertTrue(in_thread(lock.is_valid))

    def test_cancelled_task_does_not_release_the_lock_of_another(self) -> None:
        async def main() -> None:
            async with self.client.lock("two-tasks", ttl=LONG) as lock:
                other = asyncio.create_task(lock.__aenter__())
                await asyncio.sleep(0)
                other.cancel()
                await asyncio.wait({other})
                self.assertTrue(self.client.is_current("two-tasks", lock.fence))

        asyncio.run(main())

    def test_wait_for_the_own_thread_or_task_is_an_error(self) -> None:
        def lock(*names: str, **options: object) -> object:
            return self.client.lock(*names, ttl=LONG, **options).acquire()

        async def nested() -> None:
            async with self.client.lock("nested"):
                pass

        async def in_task() -> None:
            async with self.client.lock("nested", ttl=LONG):
                with self.assertRaises(Deadlock):
                    await nested()
                self.assertRaises(Deadlock, lock, "nested")

        with self.client.lock("nested", ttl=LONG) as outer:
            self.assertRaises(Deadlock, outer.acquire)
            self.assertRaises(Deadlock, lock, "free", "nested", timeout=5)
            self.assertRaises(Deadlock, lock, "nested", shared=True)
            self.assertRaises(Deadlock, asyncio.run, nested())
            self.assertFalse(lock("nested", timeout=0))
            self.assertTrue(self.client.is_current("nested", outer.fence))
        asyncio.run(in_task())
        with self.client.lock("halves", permits=(2, 3), ttl=LONG):
            self.assertRaises(Deadlock, lock, "halves", permits=(2, 3))

    def test_tasks_can_acquire_in_the_same_thread_of_a_pool(self) -> None:
        async def main() -> None:
            asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
            first, second = (self.client.lock("pooled", ttl=LONG, timeout=0.1) for _ in range(2))
            self.assertTrue(await asyncio.to_thread(first.acquire))
            self.assertFalse(await asyncio.to_thread(second.acquire))

        asyncio.run(main())

    def test_reentrant_lock_is_released_by_its_outermost_use(self) -> None:
        lock, same = (self.client.lock("again", ttl=LONG, reentrant=True) for _ in range(2))
        with lock:
            with lock, same:
                self.assertEqual(same.fence, lock.fence)
            self.assertTrue(self.client.is_current("again", lock.fence))
            other = self.client.lock("again", timeout=0, reentrant=True)
            self.assertFalse(in_thread(other.acquire))
        self.assertEqual(self.client.holders("again"), [])

    def test_closed_client_has_no_locks(self) -> None:
        lock = self.client.lock("one", "other", ttl=LONG)
        lock.acquire()
        self.assertEqual(list(lock.fences), ["one", "other"])
        leaders = self.client.observe("one")
        self.assertEqual([leader and leader.fence for leader in islice(leaders, 1)], [lock.fence])
        self.client.close()
        self.assertEqual((lock.lost.reason, list(leaders)), ("the client was closed", []))
        self.assertEqual(call("GET", "/v1/locks/other")["holders"], [])
        self.assertRaises(Closed, self.client.lock("one").acquire)

    def test_client_works_with_gevent_after_a_fork_from_c_and_at_the_exit(self) -> None:
        with_threads = GREENLETS.replace("patch_all()", "patch_all(thread=False)")
        for program in (GREENLETS, with_threads, FORK_FROM_C, RELEASE_AT_EXIT):
            subprocess.run([sys.executable, "-c", program, ENDPOINTS[0]], check=True, timeout=120)

    def test_fixture_starts_a_node_and_takes_a_lock_away(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            (test := Path(directory, "test_job.py")).write_text(TEST_OF_A_USER)
            pytest = [sys.executable, "-B", "-m", "pytest", "--disable-plugin-autoload", "--quiet"]
            subprocess.run([*pytest, "-p", "lockring.pytest_plugin", test], check=True)


if __name__ == "__main__":
    unittest.main()
