"""What is special about checkpoints and `lock_any` in Python. The scenarios test the rest."""

import asyncio
import threading
import unittest
from typing import Any
from unittest import mock

from cluster import ENDPOINTS, LONG, call

from lockring import Client, Error, LockLost


class Offset:
    """An integer like those of NumPy."""

    def __index__(self) -> int:
        return 2**70


class CheckpointTest(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        self.client = Client(ENDPOINTS, timeout=60)
        self.addCleanup(self.client.close)
        self.name = self._testMethodName
        self.lock = self.client.lock(self.name, ttl=LONG)

    def stored(self) -> object:
        return call("GET", f"/v1/locks/{self.name}/checkpoint")["text"]

    def test_integer_is_saved_as_text(self) -> None:
        with self.lock as lease:
            for value, text in ((0, "0"), (-17, "-17"), (Offset(), str(2**70))):
                lease.save(value)
                self.assertEqual((lease.checkpoint, self.stored()), (text, text))

    def test_other_values_change_nothing(self) -> None:
        with self.lock as lease:
            lease.save("kept")
            for write in (lease.save, lease.save_and_release):
                for value in (None, True, 1.5, b"bytes", {"offset": 1}):
                    self.assertRaises(TypeError, write, value)
                self.assertRaises(ValueError, write, "\udcff")
            self.assertTrue(lease.is_valid())
        self.assertEqual(self.stored(), "kept")

    def test_block_ends_quietly_after_its_last_write(self) -> None:
        with self.lock as lease:
            lease.save_and_release(7)
            self.assertEqual(lease.checkpoint, "7")
            self.assertRaises(LockLost, lease.save, 8)
            self.assertRaises(LockLost, lease.save_and_release, 8)
        with self.lock as lease:
            self.assertEqual(lease.checkpoint, "7")

    def test_each_of_multiple_locks_has_its_checkpoint(self) -> None:
        lock = self.client.lock("each-b", "each-a", ttl=LONG)
        with lock as lease:
            lease.save("a", name="each-a")
            self.assertRaises(ValueError, lease.save, "c", name="each-c")
            self.assertRaises(Error, lease.save_and_release, "b")
        with lock as lease:
            self.assertEqual(lease.checkpoints, {"each-b": None, "each-a": "a"})
            lease.clear_checkpoint(name="each-a")
            self.assertEqual(lease.checkpoints, {"each-b": None, "each-a": None})

    async def test_concurrent_saves_take_effect_in_their_order(self) -> None:
        async with self.lock as lease:
            await asyncio.gather(*map(lease.asave, range(20)), lease.asave_and_release("last"))
        self.assertEqual(self.stored(), "last")

    async def test_canceled_save_does_not_obstruct_the_next(self) -> None:
        cluster = self.client._sessions().cluster
        send = cluster.send
        is_written = threading.Event()

        async def lose_response(node: Any, request: Any, **options: Any) -> object:
            response = await send(node, request, **options)
            if '"old"' in request.content:
                is_written.set()
                await asyncio.Future()
            return response

        async with self.lock as lease:
            with mock.patch.object(cluster, "send", lose_response):
                old, queued, new = (asyncio.create_task(lease.asave(it)) for it in ("old", 1, 2))
                await asyncio.to_thread(is_written.wait, 60)
                queued.cancel()
                old.cancel()
                await new
            self.assertEqual((lease.checkpoint, self.stored()), ("2", "2"))

    async def test_end_of_a_block_completes_tasks_that_have_not_started(self) -> None:
        async with self.lock as lease:
            saves = [asyncio.create_task(lease.asave(offset)) for offset in range(50)]
        self.assertEqual(self.stored(), "49")
        await asyncio.gather(*saves)

        async with self.client:
            lease = self.lock.acquire()
            save = asyncio.create_task(lease.asave("closing"))
        self.assertEqual(self.stored(), "closing")
        await save

    async def test_canceled_save_does_not_delay_the_release(self) -> None:
        cluster = self.client._sessions().cluster
        send = cluster.send

        async def hang(node: Any, request: Any, **options: Any) -> object:
            if request.method == "PUT":
                await asyncio.Future()
            return await send(node, request, **options)

        with mock.patch.object(cluster, "send", hang):
            async with self.lock as lease:
                save = asyncio.create_task(lease.asave("stuck"))
                asyncio.get_running_loop().call_later(0.1, save.cancel)
        self.assertEqual(self.client.holders(self.name), [])

    async def test_save_fails_once_the_release_is_called(self) -> None:
        lease = self.lock.acquire()
        calls = (lease.asave("first"), lease.asave_and_release("last"))
        waiting = asyncio.gather(*calls)
        for _ in range(2):
            await asyncio.sleep(0)
        with self.assertRaisesRegex(LockLost, "released"):
            await lease.asave("late")
        await waiting
        self.assertEqual(self.stored(), "last")

    async def test_block_raises_the_loss_that_a_save_reveals(self) -> None:
        with self.assertRaises(LockLost):
            async with self.lock as lease:
                call("POST", f"/v1/locks/{self.name}/break", {"reason": "test"})
                await lease.asave(1)
        self.assertEqual(asyncio.current_task().cancelling(), 0)

    def test_lock_any_needs_a_list_and_an_object_for_each_block(self) -> None:
        self.assertRaises(TypeError, self.client.lock_any, "any-a")
        self.assertRaises(ValueError, self.client.lock_any, [])
        pool = self.client.lock_any((f"any-{it}" for it in "ba"), ttl=LONG, value="v")
        with pool as first:
            self.assertRaisesRegex(Error, "lock_any", pool.__enter__)
            second = pool.acquire()
            self.assertEqual((first.name, list(second.fences)), ("any-b", ["any-a"]))
            self.assertEqual(self.client.holders("any-a")[0]["value"], "v")
            second.release()


if __name__ == "__main__":
    unittest.main()
