"""Runs the programs of `docs/guides/sharding-http.md` and `docs/guides/partitions.md`."""

import asyncio
import itertools
import random
import re
import runpy
import socket
import ssl
import statistics
import subprocess
import tempfile
import threading
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import Any
from unittest import mock

import httpx
import uvicorn
from cluster import ENDPOINTS, LONG, ROOT, call, wait_until
from starlette.applications import Starlette
from starlette.routing import WebSocketRoute
from websockets import ConnectionClosed

from lockring import Client, Lease, LockLost
from lockring.asgi import App, Sharded


def programs(page: str, **names: object) -> dict[str, Any]:
    for program in re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.S):
        exec(program, names)
    return names


async def send_changes(websocket: Any) -> None:
    await websocket.send_text(f"127.0.0.1:{websocket.scope['server'][1]}")
    async for text in websocket.iter_text():
        await websocket.send_text(text)


class HttpTest(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        self.page = programs("docs/guides/sharding-http.md", send_changes=send_changes)
        self.client = Client(ENDPOINTS)
        self.addCleanup(self.client.close)
        self.listeners: dict[str, socket.socket] = {}

    def listen(self) -> str:
        listener = socket.create_server(("127.0.0.1", 0))
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.listeners[address] = listener
        return address

    def serve(self, address: str, app: App, **options: Any) -> None:
        server = uvicorn.Server(uvicorn.Config(app, log_config=None, **options))
        thread = threading.Thread(target=server.run, args=([self.listeners[address]],))
        thread.start()
        self.addCleanup(thread.join)
        self.addCleanup(setattr, server, "should_exit", True)

    async def test_request_is_forwarded_with_tls(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        key = f"{folder.name}/key"
        certificate = f"{folder.name}/certificate"
        create = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=member -addext".split()
        files = ["subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate]
        subprocess.run([*create, *files], check=True, capture_output=True)
        trusting = self.listen()
        doubting = self.listen()
        owner = self.listen()
        app = self.page["sharded"](self.client, f"https://{owner}")
        self.serve(owner, app, ssl_keyfile=key, ssl_certfile=certificate)
        wait_until(lambda: self.client.look_up("carts", "/carts/7"))
        # This member leaves, so it forwards all requests.
        member = self.client.join_ring("carts", "entry", ttl=LONG)
        tls = ssl.create_default_context(cafile=certificate)
        key_of = self.page["key_of"]
        self.serve(trusting, Sharded(Starlette(), member, key_of, hold_timeout=60, tls=tls))
        self.serve(doubting, Sharded(Starlette(), member, key_of, hold_timeout=0.5))
        member.drain()
        async with httpx.AsyncClient(timeout=90, trust_env=False) as http:
            self.assertGreater((await http.get(f"http://{trusting}/carts/7")).json()["fence"], 0)
            self.assertEqual((await http.get(f"http://{doubting}/carts/7")).status_code, 503)

    async def test_websocket_is_sent_away_and_finds_the_next_owner(self) -> None:
        def start(name: str, weight: int) -> str:
            address = self.listen()
            member = self.client.join_ring(
                "followed", name, addresses={"http": address}, weight=weight, ttl=LONG
            )
            app = Starlette(routes=[WebSocketRoute("/{key}", self.page["follow_cart"])])
            self.serve(address, Sharded(app, member, lambda it: it["path"][1:], hold_timeout=60))
            return address

        # The slot of this key is 0, and is among the first that move.
        first = start("first", 1)
        path = "/key-17368"
        websocket = await self.page["connect_to_owner"](first, path)
        self.assertEqual(await websocket.recv(), first)
        for text in ("one", "two"):
            await websocket.send(text)
            self.assertEqual(await websocket.recv(), text)
        second = start("second", 16)
        with self.assertRaises(ConnectionClosed):
            await asyncio.wait_for(websocket.recv(), 60)
        self.assertEqual(websocket.close_code, 1012)
        async with await self.page["connect_to_owner"](first, path) as websocket:
            self.assertEqual(await websocket.recv(), second)

    async def test_websocket_is_closed_when_its_slot_is_lost(self) -> None:
        async def ignore_the_slot(websocket: Any) -> None:
            await websocket.accept()
            await send_changes(websocket)

        address = self.listen()
        member = self.client.join_ring("ignored", "m", ttl=LONG)
        app = Starlette(routes=[WebSocketRoute("/", ignore_the_slot)])
        self.serve(address, Sharded(app, member, lambda _: "k", hold_timeout=60, grace=LONG))
        websocket = await self.page["connect_to_owner"](address, "/")
        await websocket.recv()
        self.client.close()
        with self.assertRaises(ConnectionClosed):
            await asyncio.wait_for(websocket.recv(), 60)


class FewKeysTest(unittest.TestCase):
    def test_busiest_of_ten_members_has_twice_its_share_of_thirty_keys(self) -> None:
        ring = runpy.run_path(str(ROOT / "tests/vectors/lr2.py"))
        members = [f"member-{n}" for n in range(10)]
        keys = random.Random(1)
        circle = sorted((at, it) for it in members for at in ring["points"]("ring", it, 1))
        shares = [
            Counter(ring["owner"](circle, str(keys.random())) for _ in range(30))
            for _ in range(1000)
        ]
        self.assertEqual(statistics.median(max(share.values()) for share in shares), 6)

    def test_shares_differ_by_at_most_one(self) -> None:
        assign = programs("docs/guides/partitions.md")["assign"]
        for size, count in itertools.product(range(1, 35), range(1, 12)):
            members = [f"host-{n}" for n in range(count)]
            owners = assign(range(size), members)
            self.assertEqual(owners, assign(range(size), members[::-1]))
            self.assertEqual(len(owners), size)
            shares = [list(owners.values()).count(member) for member in members]
            self.assertLessEqual(max(shares) - min(shares), 1, (size, count))

    def test_eleventh_process_typically_moves_four_of_thirty_partitions(self) -> None:
        assign = programs("docs/guides/partitions.md")["assign"]
        moves = []
        for group in range(200):
            members = [f"host-{group}-{n}" for n in range(11)]
            before = assign(range(30), members[:10])
            moves.append(len(before.items() - assign(range(30), members).items()))
        self.assertEqual(statistics.median(moves), 4)


class ConsumerTest(unittest.TestCase):
    def test_standby_continues_where_the_previous_owner_stopped(self) -> None:
        messages = {"p": list(range(10)), "q": []}
        handled: list[int] = []

        def fetch(partition: str, offset: int) -> list[int]:
            return messages[partition][offset : offset + 2]

        def handle(batch: list[int]) -> None:
            handled.extend(batch)
            if len(handled) == 6:
                call("POST", "/v1/locks/consumers%2Fpartitions%2Fp/break", {"reason": "test"})
            elif batch[-1] == 9:
                shutdown.set()

        shutdown = threading.Event()
        page = programs("docs/guides/partitions.md", fetch=fetch, handle=handle)
        with Client(ENDPOINTS) as client, client.lock("consumers/partitions/q", ttl=LONG):
            run = partial(page["run_one"], client, "consumers", "qp", page["consume"], shutdown)
            self.assertRaises(LockLost, run)
            run()
        # The offset of the third batch was not saved.
        self.assertEqual(handled, [0, 1, 2, 3, 4, 5, 4, 5, 6, 7, 8, 9])


class RebalancingTest(unittest.TestCase):
    PARTITIONS = range(32)

    def setUp(self) -> None:
        self.page = programs("docs/guides/partitions.md")
        self.page["POLL_SECONDS"] = 0.1
        self.observer = Client(ENDPOINTS)
        self.addCleanup(self.observer.close)
        self.group = self._testMethodName
        self.threads = ThreadPoolExecutor(4)
        self.clients: dict[str, Any] = {}
        self.shutdowns: dict[str, threading.Event] = {}
        self.failures: list[Exception] = []

    def work(self, partition: int, lease: Lease) -> None:
        if self.failures and partition == 0:
            raise self.failures.pop()
        lease.lost.wait(0.1)

    def start(self, address: str) -> None:
        """Starts a member of the group, whose client records its calls."""
        real = Client(ENDPOINTS)
        self.addCleanup(real.close)
        client = self.clients[address] = mock.Mock(wraps=real)
        # A busy machine must not let leases expire.
        client.lock.side_effect = partial(real.lock, ttl=LONG)
        shutdown = self.shutdowns[address] = threading.Event()
        arguments = (client, self.group, address, self.PARTITIONS, self.work, shutdown)
        self.addCleanup(wait, [self.threads.submit(self.page["run"], *arguments)])
        self.addCleanup(shutdown.set)

    def wait_for_assignment(self, members: str) -> list[int]:
        """Waits until these members hold their partitions, and returns the sorted shares."""
        expected = self.page["assign"](self.PARTITIONS, members)
        address_of = partial(self.page["address_of"], self.observer, self.group)
        wait_until(lambda: all(address_of(key) == owner for key, owner in expected.items()))
        return sorted(Counter(expected.values()).values())

    def test_shares_even_out_after_joins_crashes_and_shutdowns(self) -> None:
        for address in "ab":
            self.start(address)
        self.assertEqual(self.wait_for_assignment("ab"), [16, 16])
        for address in "cd":
            self.start(address)
        self.assertEqual(self.wait_for_assignment("abcd"), [8, 8, 8, 8])

        # The threads of a closed client report its error.
        self.page["logging"] = mock.Mock()
        with self.assertLogs("lockring"):
            self.clients["a"].close()
            self.assertEqual(self.wait_for_assignment("bcd"), [10, 11, 11])
        self.shutdowns["b"].set()
        self.assertEqual(self.wait_for_assignment("cd"), [16, 16])

    def test_holder_without_a_value_is_not_a_member(self) -> None:
        with self.observer.lock(f"{self.group}/workers", shared=True, ttl=LONG):
            self.start("a")
            self.assertEqual(self.wait_for_assignment("a"), [32])

    def test_groups_with_the_same_partitions_are_independent(self) -> None:
        for address in "ab":
            self.group = f"application-{address}"
            self.start(address)
            self.assertEqual(self.wait_for_assignment(address), [32])

    def test_stable_group_acquires_no_locks(self) -> None:
        self.start("a")
        self.wait_for_assignment("a")
        client = self.clients["a"]
        acquires = client.lock.call_count
        polls = client.holders.call_count
        wait_until(lambda: client.holders.call_count > polls + 3)
        self.assertEqual(client.lock.call_count, acquires)

    def test_partition_is_served_again_after_its_work_fails(self) -> None:
        self.start("a")
        self.wait_for_assignment("a")
        lock = f"{self.group}/partitions/0"
        fence = self.observer.holders(lock)[0]["fence"]
        with self.assertLogs(level="ERROR"):
            self.failures.append(ValueError("bad message"))
            wait_until(lambda: not self.observer.is_current(lock, fence))
            self.wait_for_assignment("a")


if __name__ == "__main__":
    unittest.main()
