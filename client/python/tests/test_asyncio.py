"""Tests of locks in `asyncio` tasks."""

import asyncio
import signal
import subprocess
import sys
import threading
import time
import unittest

from cluster import ENDPOINTS, LONG, call, wait_until
from faults import FaultyProxy

from lockring import Client, LockLost, LockTimeout

# A process that a script starts in the background ignores SIGINT, and so do its children.
INTERRUPTIBLE = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)"
# Programs that end as soon as they have the lock.
BLOCKING = """
import sys
from lockring import Client
Client(sys.argv[1]).lock("left", ttl=3600).acquire().release()
"""
ASYNC = """
import asyncio, sys
from lockring import Client
async def main():
    async with Client(sys.argv[1]).lock("left", ttl=3600):
        pass
asyncio.run(main())
"""


class AsyncioTest(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        self.client = Client(ENDPOINTS)

    async def wait_until(self, name: str, holders: int, waits: int) -> None:
        """Waits until a lock has so many holders and waits."""

        def count() -> tuple[int, int]:
            lock = call("GET", f"/v1/locks/{name}")
            return len(lock["holders"]), lock["queue_total"]

        await asyncio.to_thread(wait_until, lambda: count() == (holders, waits), count)

    async def hold(self, name: str, seconds: float = 0.0) -> int:
        async with self.client.lock(name, ttl=LONG) as lock:
            await asyncio.sleep(seconds)
            return lock.fence

    async def test_tasks_exclude_each_other(self) -> None:
        holders = 0

        async def work() -> None:
            nonlocal holders
            async with self.client.lock("tasks"):
                holders += 1
                await asyncio.sleep(0.01)
                self.assertEqual(holders, 1)
                holders -= 1

        await asyncio.gather(*(work() for _ in range(20)))

    async def test_lock_that_is_not_free_in_time_is_reported(self) -> None:
        async with self.client.lock("busy") as lock:
            for timeout in (0, 0.2):
                with self.assertRaises(LockTimeout):
                    other = self.client.lock("busy", timeout=timeout)
                    await asyncio.create_task(other.__aenter__())
            self.assertTrue(lock.is_valid())

    async def test_waits_need_no_threads(self) -> None:
        async with self.client.lock("crowded"):
            threads = threading.active_count()
            tasks = [asyncio.ensure_future(self.hold("crowded")) for _ in range(200)]
            await self.wait_until("crowded", 1, 200)
            # `wait_until` uses one.
            self.assertLessEqual(threading.active_count(), threads + 1)
        fences = await asyncio.gather(*tasks)
        self.assertEqual(len(set(fences)), 200)

    async def test_cancelled_task_neither_waits_nor_keeps_a_lock(self) -> None:
        async with self.client.lock("cancelled"):
            waiting = asyncio.ensure_future(self.hold("cancelled"))
            await self.wait_until("cancelled", 1, 1)
            waiting.cancel()
            await self.wait_until("cancelled", 1, 0)
        # These are cancelled before, during and after the grant.
        tasks = [asyncio.ensure_future(self.hold(f"cancelled-{n}", 60)) for n in range(50)]
        for task in tasks:
            await asyncio.sleep(0.002)
            task.cancel()
        for n, task in enumerate(tasks):
            with self.assertRaises(asyncio.CancelledError):
                await task
            await self.wait_until(f"cancelled-{n}", 0, 0)

    async def test_cancelled_lock_can_be_acquired_again_at_once(self) -> None:
        async with self.client.lock("again"):
            lock = self.client.lock("again")
            for _ in range(100):
                with self.assertRaises(asyncio.TimeoutError):
                    await asyncio.wait_for(asyncio.create_task(lock.__aenter__()), 0.01)

    async def test_release_continues_if_it_is_cancelled(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0])
        lock = Client(proxy.url).lock("abandoned", ttl=LONG)
        await lock.__aenter__()
        proxy.is_down = True
        release = asyncio.ensure_future(lock.__aexit__(None, None, None))
        await asyncio.sleep(0.5)
        release.cancel()
        with self.assertRaises(asyncio.CancelledError):
            await release
        proxy.is_down = False
        await self.wait_until("abandoned", 0, 0)

    async def test_lock_is_kept_while_the_event_loop_is_blocked(self) -> None:
        async with self.client.lock("blocked", ttl=3) as lock:
            time.sleep(5)
            self.assertTrue(lock.is_valid())

    async def test_task_is_cancelled_before_another_client_gets_its_lock(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0])
        is_working = True

        async def work() -> None:
            nonlocal is_working
            async with Client(proxy.url).lock("lost", ttl=2):
                proxy.is_silent = True
                try:
                    await asyncio.sleep(60)
                finally:
                    is_working = False

        task = asyncio.ensure_future(work())
        await self.wait_until("lost", 1, 0)
        async with self.client.lock("lost"):
            self.assertFalse(is_working)
        with self.assertRaises(LockLost):
            await task
        proxy.is_silent = False

    async def test_loss_does_not_hide_another_cancellation(self) -> None:
        with self.assertRaises(asyncio.CancelledError):
            async with self.client.lock("both", ttl=1):
                reason = {"reason": "test"}
                try:
                    # The loss can cancel this task before the answer has arrived.
                    await asyncio.to_thread(call, "POST", "/v1/locks/both/break", reason)
                    await asyncio.sleep(60)
                finally:
                    task = asyncio.current_task()
                    assert task is not None
                    task.cancel()
                    await asyncio.sleep(60)

    async def test_program_that_ends_leaves_neither_a_lock_nor_a_wait(self) -> None:
        for program in (BLOCKING, ASYNC):
            command = [sys.executable, "-c", INTERRUPTIBLE + program, ENDPOINTS[0]]
            async with self.client.lock("left"):
                waiting = subprocess.Popen(command, stderr=subprocess.PIPE)
                self.addCleanup(waiting.kill)
                await self.wait_until("left", 1, 1)
                waiting.send_signal(signal.SIGINT)
                _, errors = waiting.communicate(timeout=60)
                self.assertTrue(errors.endswith(b"KeyboardInterrupt\n"), errors)
                await self.wait_until("left", 1, 0)
            subprocess.run(command, check=True, capture_output=True)
            self.assertEqual(call("GET", "/v1/locks/left")["holders"], [])


if __name__ == "__main__":
    unittest.main()
