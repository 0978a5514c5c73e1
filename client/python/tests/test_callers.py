"""Tests of who uses a lock: several threads or tasks, greenlets, forks, and the tests of users."""

import asyncio
import gc
import subprocess
import sys
import tempfile
import textwrap
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from typing import Any, Callable, Iterator
from unittest import mock

from cluster import ENDPOINTS, LONG, call, in_thread, wait_until

from lockring import Client, Closed, Error, LockLost, LockTimeout, testing
from lockring._background import LOGGER, call_soon, run
from lockring._limiter import Limiter
from lockring._sessions import renew_all

GREENLETS = """
from gevent import monkey; monkey.patch_all()
import asyncio, sys, time, gevent, lockring
lock, inside = lockring.Client(sys.argv[1]).lock("greenlets", ttl=3600), []
def work():
    with lock as lease:
        inside.append(lease.fence)
        time.sleep(0.01)
        assert inside == [lease.fence]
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
        lock = self.client.lock("object", ttl=LONG)
        inside = threading.Lock()

        def work(_: int) -> int:
            with lock as lease:
                self.assertTrue(inside.acquire(blocking=False))
                self.assertTrue(self.client.is_current("object", lease.fence))
                inside.release()
                return lease.fence

        with ThreadPoolExecutor(8) as threads:
            self.assertEqual(len(set(threads.map(work, range(40)))), 40)
        self.assertEqual(self.client.holders("object"), [])

    def test_holder_does_not_get_the_fence_of_its_successor(self) -> None:
        lock = self.client.lock("succeeded", ttl=LONG)
        with lock as old:
            fence = old.fence
        with lock as new:
            # As the thread of `asyncio.to_thread`, which goes on after its task was cancelled.
            self.assertEqual(in_thread(lambda: (old.fence, old.is_valid())), (fence, False))
            self.assertRaises(LockLost, old.release)
            self.assertRaises(LockLost, old.complete, 60)
            old = None
            self.assertFalse(self.client.is_current("succeeded", fence))
            self.assertTrue(self.client.is_current("succeeded", new.fence) and new.is_valid())

    def test_next_block_waits_also_after_a_loss_or_a_release(self) -> None:
        lock = self.client.lock("gate", ttl=LONG, timeout=0)
        with lock as lease:
            lease.release()
            self.assertRaises(LockTimeout, in_thread, lock.__enter__)
        lock.__enter__()
        call("POST", "/v1/locks/gate/break", {"reason": "test"})
        run(renew_all())
        self.assertRaises(LockTimeout, in_thread, lock.__enter__)
        self.assertRaises(LockLost, in_thread, lambda: lock.__exit__(None, None, None))
        self.assertTrue(lock.__enter__().is_valid())

    def test_second_block_of_a_shared_object_is_an_error(self) -> None:
        for mode in ({"shared": True}, {"permits": (1, 3)}):
            lock = self.client.lock("readers", ttl=LONG, **mode)
            with lock as lease:
                self.assertRaisesRegex(Error, "for each block", in_thread, lock.__enter__)
                lock.acquire().release()
                self.assertTrue(self.client.is_current("readers", lease.fence))

    def test_thread_can_acquire_again_after_a_loss(self) -> None:
        lock = self.client.lock("returning", ttl=LONG)
        lost = lock.acquire()
        call("POST", "/v1/locks/returning/break", {"reason": "test"})
        run(renew_all())
        lease = lock.acquire()
        self.assertRaises(LockLost, lost.release)
        in_thread(lease.release)
        self.assertEqual(self.client.holders("returning"), [])

    def test_exception_at_any_line_of_an_acquire_leaves_no_lock(self) -> None:
        # Collections take too long otherwise.
        gc.freeze()
        self.addCleanup(gc.unfreeze)
        self.interrupt_each_line(self.client.lock("interrupted", ttl=LONG).acquire)
        self.interrupt_each_line(self.client.lock("interrupted-block", ttl=LONG).__enter__)

    def interrupt_each_line(self, acquire: Callable[[], object]) -> None:
        for lines in count():
            left = iter(range(lines))

            def interrupt(frame: Any, event: str, _: object) -> Any:
                if not frame.f_code.co_filename.endswith(("_lock.py", "_background.py")):
                    return None
                if event == "line" and next(left, None) is None:
                    raise KeyboardInterrupt
                return interrupt

            with suppress(KeyboardInterrupt):
                sys.settrace(interrupt)
                try:
                    _lease = acquire()
                finally:
                    sys.settrace(None)
                break
            gc.collect()
        self.assertGreater(lines, 30)

    def test_log_handler_that_blocks_does_not_stop_the_client(self) -> None:
        blocks = threading.Event()
        is_over = threading.Event()
        self.addCleanup(is_over.set)
        handle = mock.patch.object(LOGGER, "handle", lambda _: blocks.set() or is_over.wait())
        with handle, self.assertRaises(LockLost), self.client.lock("logged", ttl=LONG):
            call("POST", "/v1/locks/logged/break", {"reason": "test"})
            run(renew_all())
            blocks.wait()
            self.assertEqual(self.client.holders("logged"), [])

    def test_lease_that_was_discarded_stays_held_and_warns(self) -> None:
        with self.assertLogs("lockring") as logs:
            lost = self.client.lock("discarded", ttl=LONG).acquire().lost
            gc.collect()
            wait_until(lambda: "'discarded'" in str(logs.output))
        self.assertTrue(self.client.holders("discarded") and not lost.is_set())

    def test_garbage_collector_can_release_in_the_thread_of_the_client(self) -> None:
        def steps() -> Iterator[None]:
            with self.client.lock("collected", ttl=LONG):
                yield

        next(generator := steps())
        call_soon(generator.close)
        wait_until(lambda: not call("GET", "/v1/locks/collected")["holders"])
        self.assertEqual(self.client.holders("collected"), [])

    def test_wait_without_a_connection_ends_at_its_timeout_or_with_a_renewal(self) -> None:
        lock = self.client.lock("polled", ttl=LONG).acquire()
        with mock.patch("lockring._acquisition._wait_limiter", return_value=Limiter(0)):
            self.assertRaises(LockTimeout, self.client.lock("polled", timeout=0.2).acquire)
            threading.Timer(0.2, lock.release).start()
            self.assertTrue(self.client.lock("polled", ttl=6).acquire())

    def test_cancelled_task_does_not_release_the_lock_of_another(self) -> None:
        async def main() -> None:
            lock = self.client.lock("two-tasks", ttl=LONG)
            async with lock as lease:
                other = asyncio.create_task(lock.__aenter__())
                await asyncio.sleep(0)
                other.cancel()
                await asyncio.wait({other})
                self.assertTrue(self.client.is_current("two-tasks", lease.fence))

        asyncio.run(main())

    def test_only_a_wait_for_the_own_thread_or_task_gets_a_warning(self) -> None:
        lock = self.client.lock("nested", ttl=LONG, timeout=0.1)
        # The cluster confirms a wait after a second.
        queued = self.client.lock("nested", ttl=LONG, timeout=4)

        async def wait() -> None:
            with self.assertRaises(LockTimeout):
                await lock.__aenter__()

        async def main() -> None:
            async with lock:
                await asyncio.create_task(wait())
                self.assertRaises(LockTimeout, in_thread, queued.acquire)
                self.assertNotIn("deadlock", str(log.mock_calls))
                await wait()
                self.assertRaises(LockTimeout, queued.acquire)
                self.assertEqual(str(log.mock_calls).count("deadlock"), 2)

        with mock.patch.multiple(
            "lockring._acquisition", _SUSPICIOUS_WAIT=0, log=(log := mock.Mock())
        ):
            asyncio.run(main())

    def test_callers_take_turns_in_the_same_thread_of_a_pool(self) -> None:
        lock = self.client.lock("pooled", ttl=LONG)
        with ThreadPoolExecutor(1) as pool:
            first = pool.submit(lock.acquire).result()
            second = pool.submit(lock.acquire)
            wait_until(lambda: second.done() or call("GET", "/v1/locks/pooled")["queue"])
            self.assertFalse(second.done(), second)
            first.release()
            second.result().release()

    def test_semaphore_that_is_listed_twice_is_rejected(self) -> None:
        with self.assertRaisesRegex(ValueError, "listed twice"):
            self.client.lock("gpus", "gpus", permits=(1, 4))

    def test_closed_client_hands_over_a_lock_only_after_its_release(self) -> None:
        lock = self.client.lock("one", "other", ttl=LONG).acquire()
        self.assertEqual(list(lock.fences), ["one", "other"])
        leaders = self.client.observe("one")
        self.assertEqual([leader and leader.fence for leader in islice(leaders, 1)], [lock.fence])
        self.client.close()
        self.assertEqual((lock.lost.reason, list(leaders)), ("the client is closed", []))
        self.assertEqual(len(call("GET", "/v1/locks/other")["holders"]), 1)
        self.assertRaises(LockLost, lock.release)
        self.assertEqual(call("GET", "/v1/locks/other")["holders"], [])
        self.assertRaises(Closed, self.client.lock("one").acquire)

    def test_client_works_with_gevent_after_a_fork_from_c_and_at_the_exit(self) -> None:
        with_threads = GREENLETS.replace("patch_all()", "patch_all(thread=False)")
        for program in (GREENLETS, with_threads, FORK_FROM_C, RELEASE_AT_EXIT):
            subprocess.run([sys.executable, "-c", program, ENDPOINTS[0]], check=True, timeout=120)

    def test_example_of_the_testing_module_runs(self) -> None:
        exec(textwrap.dedent(testing.__doc__.split("\n\n")[1]), {"Node": testing.Node})

    def test_fixture_starts_a_node_and_takes_a_lock_away(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            (test := Path(directory, "test_job.py")).write_text(TEST_OF_A_USER)
            pytest = [sys.executable, "-B", "-m", "pytest", "--disable-plugin-autoload", "--quiet"]
            subprocess.run([*pytest, "-p", "lockring.pytest_plugin", test], check=True)


if __name__ == "__main__":
    unittest.main()
