"""Tests of locks in threads."""

import asyncio
import multiprocessing
import math
import os
import pathlib
import pickle
import re
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from collections.abc import AsyncIterator
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import closing
from typing import Any
from unittest import mock

from cluster import ENDPOINTS, LONG, call, wait_until
from faults import CUT, LIMIT, NEW_ERROR, QUEUED, FaultyProxy, after_responses, with_null_fields

from lockring import Client, Closed, LockLost, LockTimeout, NotServed, Refused, Unavailable
from lockring._background import call_soon, run
from lockring._liveness import LivenessFile
from lockring._session import State

FORK = multiprocessing.get_context("fork")

HOLDER = """
import sys, time
from lockring import Client
lock = Client(sys.argv[1]).lock("paused", ttl=3).acquire()
print(lock.fence, flush=True)
sys.stdin.readline()
print(lock.is_valid(), flush=True)
"""

# As on macOS: there is no CLOCK_BOOTTIME, and `time.monotonic` stops while the machine sleeps.
CLOCK_OF_MACOS = """
import time
vars(time).pop("CLOCK_BOOTTIME", None)
time.monotonic = lambda: 0.0
from lockring._clock import boot_time
print(boot_time() > 0.0)
"""


class ClientTest(unittest.TestCase):
    def setUp(self) -> None:
        self.client = Client(ENDPOINTS)

    def test_lock_excludes_others_and_fences_rise(self) -> None:
        with self.client.lock("a/b c", owner="one", value="v") as lock:
            self.assertTrue(lock.is_valid())
            self.assertEqual(self.client.holders("a/b c")[0]["owner"], "one")
            self.assertTrue(self.client.is_current("a/b c", lock.fence))
            with self.assertRaises(LockTimeout):
                self.client.lock("a/b c", timeout=0).__enter__()
            self.assertRaises(LockTimeout, self.client.lock("a/b c", timeout=0.2).acquire)
            first = lock.fence
        self.assertFalse(lock.is_valid())
        self.assertEqual(self.client.holders("a/b c"), [])
        with self.client.lock("a/b c") as lock:
            self.assertGreater(lock.fence, first)

    def test_waiting_client_gets_the_lock_after_its_release(self) -> None:
        lock = self.client.lock("queue").acquire()
        next_lock = self.client.lock("queue", ttl=3)
        waiting = ThreadPoolExecutor().submit(next_lock.acquire)
        # Longer than the TTL of the waiting client.
        time.sleep(4)
        self.assertFalse(waiting.done())
        lock.release()
        waiting.result(30).release()

    def test_wait_can_be_longer_than_the_server_allows(self) -> None:
        lock = self.client.lock("long").acquire()
        next_lock = self.client.lock("long")
        with mock.patch("lockring._acquisition._WAIT_MAX", 0.2):
            self.assertRaises(LockTimeout, self.client.lock("long", timeout=0.5).acquire)
            threading.Timer(1, lock.release).start()
            next_lock.acquire().release()

    def test_holder_is_logged_when_a_wait_lasts_long(self) -> None:
        with (
            self.client.lock("slow", owner="billing"),
            mock.patch("lockring._acquisition._LONG_WAIT", 0.1),
        ):
            with self.assertLogs("lockring", "INFO") as logs:
                self.assertRaises(LockTimeout, self.client.lock("slow", timeout=2).acquire)
                wait_until(lambda: "'slow', held by: billing" in str(logs.output))

    def test_shared_locks_have_several_holders(self) -> None:
        with self.client.lock("s", shared=True), self.client.lock("s", shared=True, timeout=0):
            self.assertEqual(len(self.client.holders("s")), 2)

    def test_lock_has_as_many_holders_as_permits(self) -> None:
        first, second, third = (self.client.lock("p", timeout=0, permits=(1, 2)) for _ in range(3))
        with first, second:
            self.assertRaises(LockTimeout, third.acquire)

    def test_wait_can_be_cancelled_by_another_thread(self) -> None:
        with self.client.lock("stopped"):
            next_lock = self.client.lock("stopped")
            with ThreadPoolExecutor() as threads:
                waiting = threads.submit(next_lock.acquire)
                self.wait_until_queued("stopped")
                next_lock.cancel()
                self.assertIsInstance(waiting.exception(30), CancelledError)
            wait_until(lambda: not call("GET", "/v1/locks/stopped")["queue"])

    def test_lease_is_renewed_until_its_session_is_ended(self) -> None:
        lock = self.client.lock("renewed", ttl=3).acquire()
        with with_null_fields():
            time.sleep(4)
        self.assertTrue(lock.is_valid())
        session = self.client.holders("renewed")[0]["session"]
        call("DELETE", f"/v1/sessions/{session}?reason=test")
        self.assertTrue(lock.lost.wait(30))
        with self.assertRaises(LockLost):
            lock.release()

    def test_holder_notices_that_an_operator_has_broken_its_lock(self) -> None:
        with self.assertRaises(LockLost), self.client.lock("broken", ttl=1) as lock:
            call("POST", "/v1/locks/broken/break", {"reason": "maintenance"})
            self.assertTrue(lock.lost.wait(30))
            self.assertFalse(lock.is_valid())

    def test_release_reports_that_the_holder_was_declared_dead(self) -> None:
        lock = self.client.lock("declared-dead", ttl=LONG).acquire()
        call("DELETE", f"/v1/sessions/{lock._acquisition._session.id}?died=true")
        self.assertRaises(LockLost, lock.release)

    def test_revoked_lock_is_lost_before_the_next_holder_gets_it(self) -> None:
        lock = self.client.lock("revoked", ttl=3).acquire()
        revoke = {"reason": "maintenance", "deadline_ms": 0}
        call("POST", "/v1/locks/revoked/revoke", revoke)
        with self.client.lock("revoked", timeout=30) as next_lock:
            self.assertFalse(lock.is_valid())
            self.assertGreater(next_lock.fence, lock.fence)
        self.assertTrue(lock.lost.wait(10))
        with self.assertRaises(LockLost):
            lock.release()

    def test_paused_holder_notices_that_its_lease_has_ended(self) -> None:
        holder = subprocess.Popen(
            [sys.executable, "-c", HOLDER, ",".join(ENDPOINTS)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert holder.stdin and holder.stdout
        fence = int(holder.stdout.readline())
        holder.send_signal(signal.SIGSTOP)
        with self.client.lock("paused", timeout=30) as lock:
            self.assertGreater(lock.fence, fence)
            holder.send_signal(signal.SIGCONT)
            holder.stdin.write("\n")
            holder.stdin.flush()
            self.assertEqual(holder.stdout.readline(), "False\n")
        holder.communicate()

    def test_late_renewal_does_not_bring_a_lease_back(self) -> None:
        def pause(path: str) -> None:
            if path.endswith("/renew"):
                # The renewal was sent after 0.7 s. So the lease of 2 s ends during this pause.
                time.sleep(1.5)

        lock = self.client.lock("overdue", ttl=2).acquire()
        with after_responses(self.client, pause):
            self.assertTrue(lock.lost.wait(30))
        with self.assertRaises(LockLost):
            lock.release()

    def test_wait_goes_on_with_another_session_if_the_first_is_lost(self) -> None:
        lock = self.client.lock("unsure").acquire()
        next_lock = Client(ENDPOINTS).lock("unsure")
        waiting = ThreadPoolExecutor().submit(next_lock.acquire)
        self.wait_until_queued("unsure")
        (session,) = next_lock._sessions()._open
        wait_until(lambda: session.state is State.OPEN)
        # As after a pause of the process. The cluster still has the session.
        call_soon(lambda: session.lose("test"))
        lock.release()
        lease = waiting.result(30)
        self.assertNotEqual(self.client.holders("unsure")[0]["session"], session.id[:8])
        lease.release()

    def test_clock_continues_while_a_mac_sleeps(self) -> None:
        printed = subprocess.check_output([sys.executable, "-c", CLOCK_OF_MACOS], text=True)
        self.assertEqual(printed, "True\n")

    def test_repeated_request_takes_effect_once(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0], [CUT, NEW_ERROR, CUT])
        with Client(proxy.url).lock("cut") as lock:
            self.assertEqual(proxy.faults, [])
            self.assertEqual([row["fence"] for row in self.client.holders("cut")], [lock.fence])

    def test_lease_is_renewed_at_another_node_if_one_is_silent(self) -> None:
        first = FaultyProxy(ENDPOINTS[0])
        second = FaultyProxy(ENDPOINTS[1])
        with Client([first.url, second.url]).lock("silent", ttl=6) as lock:
            first.is_silent = True
            while not second.requests:
                self.assertTrue(lock.is_valid())
                time.sleep(0.01)

    def test_waiting_client_leaves_a_silent_node(self) -> None:
        first = FaultyProxy(ENDPOINTS[0])
        second = FaultyProxy(ENDPOINTS[1])
        lock = self.client.lock("left").acquire()
        next_lock = Client([first.url, second.url]).lock("left")
        waiting = ThreadPoolExecutor().submit(next_lock.acquire)
        self.wait_until_queued("left")
        first.is_silent = True
        lock.release()
        # A client that does not notice the silence waits for at least 25 s.
        waiting.result(20).release()

    def test_client_still_waits_after_a_long_outage(self) -> None:
        lock = self.client.lock("outage", ttl=LONG).acquire()
        next_lock = self.client.lock("outage", ttl=3)
        waiting = ThreadPoolExecutor().submit(next_lock.acquire)
        self.wait_until_queued("outage")
        nodes = [int(pid) for pid in os.environ["LOCKRING_PIDS"].split(",")]
        for node in nodes:
            os.kill(node, signal.SIGSTOP)
        time.sleep(15)
        for node in nodes:
            os.kill(node, signal.SIGCONT)
        self.wait_until_queued("outage")
        lock.release()
        waiting.result(30).release()

    def wait_until_queued(self, name: str) -> None:
        wait_until(lambda: call("GET", f"/v1/locks/{name}")["queue"])

    def test_lock_is_released_at_another_node_if_one_is_silent(self) -> None:
        first = FaultyProxy(ENDPOINTS[0])
        second = FaultyProxy(ENDPOINTS[1])
        with Client([first.url, second.url]).lock("silent"):
            first.is_silent = True
        self.assertTrue(second.requests)

    def test_lock_is_free_when_release_returns_after_an_outage(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0])
        with Client(proxy.url).lock("released", ttl=LONG):
            proxy.is_down = True
            threading.Timer(6, setattr, (proxy, "is_down", False)).start()
        self.assertEqual(self.client.holders("released"), [])

    def test_lock_is_released_after_an_outage_that_is_longer_than_its_ttl(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0])
        lock = Client(proxy.url).lock("unconfirmed", ttl=2).acquire()
        proxy.is_down = True
        with self.assertRaises(Unavailable):
            lock.release()
        proxy.is_down = False
        proxy.requests = []
        wait_until(lambda: any(b"DELETE " in request for request in proxy.requests))

    def test_node_that_accepts_no_connection_is_soon_skipped(self) -> None:
        full = socket.create_server(("127.0.0.1", 0), backlog=0)
        with full, socket.create_connection(full.getsockname()):  # fills the queue
            client = Client([f"http://127.0.0.1:{full.getsockname()[1]}", ENDPOINTS[0]], timeout=60)
            started = time.monotonic()
            client.holders("x")
            self.assertLess(time.monotonic() - started, 15)

    def test_lease_counts_from_the_first_attempt(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0])
        proxy.is_silent = True
        lock = Client([proxy.url, ENDPOINTS[0]]).lock("late", ttl=LONG)
        with mock.patch("lockring._renewer.Renewer.connect", return_value=None):
            lease = lock.acquire()
        # The first attempt opened the session, and the client waited 3 s for the response.
        self.assertLess(lease.remaining(), LONG * 0.99 - 10 - 2.5)
        lease.release()

    def test_waiting_request_is_repeated_unchanged(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0], [QUEUED])
        with Client(proxy.url).lock("queued"):
            heads = [request.split(b"\r\n\r\n")[0] for request in proxy.requests]
            first, second = (head for head in heads if b"/acquire " in head)
            # Only the first attempt asks for an early confirmation that the request is queued.
            self.assertEqual(first, second + b", wait=1")

    def test_waiting_request_is_repeated_at_the_leader_after_a_pause(self) -> None:
        leader = FaultyProxy(ENDPOINTS[0])
        header = f"\r\nlockring-leader: {leader.url}\r\n\r\n".encode()
        stopping = FaultyProxy(ENDPOINTS[0], [QUEUED, QUEUED.replace(b"\r\n\r\n", header)])
        started = time.monotonic()
        with mock.patch("lockring._acquisition._POLL_INTERVAL", 0.5):
            with Client([stopping.url, leader.url]).lock("handed-over"):
                self.assertGreater(time.monotonic() - started, 0.5)
                self.assertIn(b"/acquire ", leader.requests[0])

    def test_connection_that_was_idle_for_long_is_replaced(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0])
        client = Client(proxy.url)
        with mock.patch("lockring._node._IDLE_TIMEOUT", 0.5):
            client.holders("idle")
            client.holders("idle")
            self.assertEqual(proxy.connections, 1)
            time.sleep(1)
        client.holders("idle")
        self.assertEqual(proxy.connections, 2)

    def test_forked_process_opens_its_own_connection(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0])
        client = Client(proxy.url)
        client.holders("forked")
        child = FORK.Process(target=client.holders, args=("forked",))
        child.start()
        child.join()
        self.assertEqual((child.exitcode, proxy.connections), (0, 2))

    def test_forked_process_neither_has_nor_releases_the_lock(self) -> None:
        with self.client.lock("parent") as lock:
            child = FORK.Process(target=self.assertRaises, args=(LockLost, lock.release))
            child.start()
            child.join()
            self.assertEqual(child.exitcode, 0)
            self.assertTrue(self.client.is_current("parent", lock.fence))

    def test_program_gets_its_own_lock_after_a_crash(self) -> None:
        program = HOLDER.replace("ttl=3", f"ttl={LONG}")
        arguments = [sys.executable, "-c", program, ENDPOINTS[0]]
        holder = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        with closing(holder.stdout), closing(holder.stdin):
            holder.stdout.readline()
            self.assertRaises(LockTimeout, Client(ENDPOINTS).lock("paused", timeout=0).acquire)
            holder.kill()
            holder.wait()
        with self.client.lock("paused", timeout=0) as lock:
            self.assertTrue(lock.is_valid())

    def test_completed_job_is_not_repeated_in_its_period(self) -> None:
        job = self.client.lock("job", timeout=0).acquire()
        job.complete(period=3600)
        self.assertRaises(LockTimeout, self.client.lock("job", timeout=0).acquire)

    def test_job_can_be_repeated_after_complete_has_failed(self) -> None:
        lock = self.client.lock("unfinished", ttl=LONG)
        # The cluster rejects a period of 0.
        with lock as job, mock.patch("lockring._lock.milliseconds", return_value=0):
            self.assertRaises(Refused, job.complete, period=3600)
            self.assertFalse(job.is_valid())
        with lock as job:
            call("POST", "/v1/locks/unfinished/break", {"reason": "test"})
            self.assertRaises(LockLost, job.complete, period=3600)

    def test_examples_of_the_readme_run(self) -> None:
        readme = pathlib.Path(__file__).parent.parent / "README.md"
        examples = re.findall(r"```python\n(.*?)```", readme.read_text(), re.DOTALL)
        self.assertGreater(len(examples), 2)
        addresses = re.compile(r'"https?://[^"]*:7420[^"]*"')
        namespace: dict[str, object] = {}
        # One example names files for the token and for TLS. The nodes here have no TLS, and accept
        # any token.
        with mock.patch("lockring._settings.Settings._read_token"):
            for example in examples:
                example = re.sub('cafile="[^"]*"', "cafile=None", example)
                exec(addresses.sub(repr(ENDPOINTS), example), namespace)

    def test_next_stream_is_opened_at_another_node(self) -> None:
        async def read(events: AsyncIterator[object]) -> None:
            async for _ in events:
                pass

        with self.assertRaises(Unavailable):
            # A response that ends at once, as that of a node that is stopping.
            run(read(self.client._sessions().cluster.events("/v1/cluster")))
        self.assertEqual(self.client._sessions().cluster.preferred.url, ENDPOINTS[1])

    def test_outage_is_not_reported_as_a_busy_lock_object(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0])
        proxy.is_down = True
        lock = Client(proxy.url, timeout=2).lock("unreachable", timeout=0)
        with ThreadPoolExecutor(2) as threads:
            for block in [threads.submit(lock.__enter__) for _ in range(2)]:
                self.assertIsInstance(block.exception(), Unavailable)

    def test_quota_is_not_reported_as_a_busy_lock_object(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0], [LIMIT] * 1000)
        lock = Client(proxy.url, timeout=2).lock("over-quota", timeout=0)
        with ThreadPoolExecutor(2) as threads:
            for block in [threads.submit(lock.__enter__) for _ in range(2)]:
                self.assertIsInstance(block.exception(), Unavailable)

    def test_close_ends_calls_that_wait_for_the_end_of_an_outage(self) -> None:
        proxy = FaultyProxy(ENDPOINTS[0])
        client = Client(proxy.url)
        client.holders("outage")
        proxy.is_down = True
        with ThreadPoolExecutor(2) as threads:
            acquisition = threads.submit(client.lock("outage").acquire)
            observation = threads.submit(list, client.observe("outage"))
            wait_until(lambda: proxy.connections > 5)
            client.close()
            self.assertIsInstance(acquisition.exception(60), Closed)
            self.assertEqual(observation.result(60), [])

    def test_refusal_has_a_code(self) -> None:
        with self.assertRaises(Refused) as refused:
            self.client.lock("x", permits=(2, 1)).acquire()
        self.assertEqual(refused.exception.code, "invalid")

    def test_durations_that_are_not_finite_are_rejected_at_once(self) -> None:
        for value in (math.nan, math.inf, -1.0):
            for name in ("ttl", "lock_delay", "max_hold"):
                options: dict[str, Any] = {name: value}
                self.assertRaisesRegex(ValueError, name, self.client.lock, "x", **options)
            with self.client.lock("durations", ttl=LONG + 0.0001, timeout=math.inf) as lease:
                self.assertRaisesRegex(ValueError, "period", lease.complete, value)
                self.assertEqual(self.client.holders("durations"), [])
        self.assertRaisesRegex(ValueError, "timeout", self.client.lock, "x", timeout=math.nan)
        self.assertRaisesRegex(ValueError, "timeout", Client, timeout=math.nan)

    def test_descriptor_that_the_application_has_reused_is_left_alone(self) -> None:
        liveness = LivenessFile()
        with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryFile() as own:
            with (
                mock.patch.dict(os.environ, LOCKRING_LIFE_DIR=directory),
                mock.patch("lockring._liveness.asyncio"),
            ):
                liveness.add("cluster", "0" * 32)
            assert liveness._descriptor is not None
            reused = os.dup2(own.fileno(), liveness._descriptor)
            liveness.remove("0" * 32)
            self.assertEqual(os.fstat(reused).st_size, 0)
            os.close(reused)

    def test_writers_of_liveness_files_of_other_clusters_are_not_searched_for(self) -> None:
        with (
            tempfile.TemporaryDirectory() as directory,
            mock.patch.dict(os.environ, LOCKRING_LIFE_DIR=directory),
            mock.patch("lockring._liveness._is_writer_alive", return_value=False) as search,
        ):
            for nth in range(3):
                with open(f"{directory}/0123456789abcdef-{nth}", "w") as file:
                    info = os.fstat(file.fileno())
                    file.write(f"{info.st_dev} {info.st_ino}\n{1:032}\n")
            with closing(Client(ENDPOINTS)) as client, client.lock("among-others"):
                # The first file makes the client ask for the cluster ID.
                texts = [each.args[0] for each in search.call_args_list]
                self.assertEqual(sum(b"%032d" % 1 in text for text in texts), 1)

    def test_errors_can_be_sent_to_another_process(self) -> None:
        for error in (Refused({"code": "invalid"}), NotServed("a", {"http": "b"}), LockLost("c")):
            copy = pickle.loads(pickle.dumps(error))
            self.assertEqual((repr(copy), vars(copy)), (repr(error), vars(error)))

    def test_client_trusts_its_cafile_or_else_the_roots_of_the_system(self) -> None:
        names = ["-subj", "/CN=test", "-addext", "subjectAltName=IP:127.0.0.1"]
        with tempfile.TemporaryDirectory() as directory:
            key = f"{directory}/key"
            certificate = f"{directory}/certificate"
            create = ["openssl", "req", "-x509", "-nodes", "-keyout", key, "-out", certificate]
            subprocess.run([*create, *names], check=True, capture_output=True)
            tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            tls.load_cert_chain(certificate, key)
            proxy = FaultyProxy(ENDPOINTS[0], tls=tls)
            with Client(proxy.url, cafile=certificate).lock("encrypted") as lock:
                self.assertTrue(lock.is_valid())
            with mock.patch.dict(os.environ, SSL_CERT_FILE=certificate):
                self.assertEqual(Client(proxy.url).holders("encrypted"), [])
        with self.assertRaisesRegex(Unavailable, "CERTIFICATE_VERIFY_FAILED"):
            Client(proxy.url, timeout=1).holders("encrypted")

    def test_timeouts_and_other_nodes_do_not_hide_a_failure(self) -> None:
        client = Client(ENDPOINTS[:2], timeout=2)
        failures = [ConnectionError("another node"), ConnectionError("the real cause")]

        async def fail_and_hang(*_: object, **__: object) -> None:
            if failures:
                raise failures.pop()
            await asyncio.Event().wait()

        with mock.patch.object(client._sessions().cluster, "send", fail_and_hang):
            with self.assertRaisesRegex(Unavailable, "the real cause"):
                client.holders("hidden")

    def test_invalid_token_is_rejected_at_once_and_not_shown(self) -> None:
        # A token that was read from a file can end with a line break.
        self.assertEqual(Client(ENDPOINTS, token="secret\n").holders("free"), [])
        for token in ["", "secret\nsecret", "secret secret", "secr\u00e9t"]:
            with self.assertRaises(ValueError) as raised:
                Client(ENDPOINTS, token=token)
            self.assertNotIn("secr", str(raised.exception))


if __name__ == "__main__":
    unittest.main()
