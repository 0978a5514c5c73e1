"""Tests of who uses a lock: several threads or tasks, greenlets, forks, and the tests of users."""

import asyncio
import subprocess
import sys
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path

from cluster import ENDPOINTS, LONG, call, in_thread, wait_until

from lockring import Client, Closed, Deadlock, Error, LockLost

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
TEST_OF_A_USER = """
import lockring, pytest
def test_job(lockring_node):
    with pytest.raises(lockring.LockLost):
        with lockring.Client(lockring_node.endpoint).lock("job", ttl=3600) as lock:
            lockring_node.take_away("job")
            is_valid = lock.is_valid()
    assert not is_valid
    with pytest.raises(lockring.Error, match="nobody has"):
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

    def test_thread_does_not_get_the_fence_of_its_successor(self) -> None:
        lock = self.client.lock("succeeded", ttl=LONG)
        with self.assertRaises(LockLost), lock:
            fence = lock.fence
            call("POST", "/v1/locks/succeeded/break", {"reason": "test"})
            in_thread(lock.acquire)
            self.assertEqual(lock.fence, fence)
        self.assertTrue(self.client.is_current("succeeded", lock.fence))

    def test_other_thread_cannot_end_a_block(self) -> None:
        with self.client.lock("block", ttl=LONG) as lock:
            self.assertRaisesRegex(Error, "another thread", in_thread, lock.release)
            self.assertTrue(in_thread(lock.is_valid))

    def test_cancelled_task_does_not_release_the_lock_of_another(self) -> None:
        async def main() -> None:
            async with self.client.lock("two-tasks", ttl=LONG) as lock:
                other = asyncio.create_task(lock.__aenter__())
                await asyncio.to_thread(wait_until, lambda: queue("two-tasks"))
                other.cancel()
                await asyncio.to_thread(wait_until, lambda: not queue("two-tasks"))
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

    def test_client_works_with_gevent_and_after_a_fork_from_c(self) -> None:
        for program in (GREENLETS, FORK_FROM_C):
            subprocess.run([sys.executable, "-c", program, ENDPOINTS[0]], check=True, timeout=120)

    def test_fixture_starts_a_node_and_takes_a_lock_away(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            (test := Path(directory, "test_job.py")).write_text(TEST_OF_A_USER)
            pytest = [sys.executable, "-B", "-m", "pytest", "--disable-plugin-autoload", "--quiet"]
            subprocess.run([*pytest, "-p", "lockring.pytest_plugin", test], check=True)


def queue(name: str) -> object:
    return call("GET", f"/v1/locks/{name}")["queue"]


if __name__ == "__main__":
    unittest.main()
