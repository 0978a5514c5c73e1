"""Tests of sessions that serve one acquisition after another."""

import multiprocessing
import subprocess
import sys
import unittest
from typing import Any
from unittest import mock

from cluster import ENDPOINTS, LONG, call, wait_until
from faults import CUT, LIMIT, FaultyProxy, response

from lockring import Client, LockLost, LockTimeout
from lockring._background import run
from lockring._sessions import renew_all

FORBIDDEN = response("403 Forbidden", '{"code": "forbidden"}')
ENDS_WHILE_IDLE = """
import sys, lockring
lockring._sessions._IDLE_TIMEOUT = 3600
lockring.Client(sys.argv[1]).lock("exit", ttl=3600).acquire().release()
"""


class ReuseTest(unittest.TestCase):
    def setUp(self) -> None:
        for name in ("lockring._sessions._IDLE_TIMEOUT", "lockring._cluster.ATTEMPT_TIMEOUT"):
            mock.patch(name, LONG).start()
        self.addCleanup(mock.patch.stopall)
        self.proxy = FaultyProxy(ENDPOINTS[0])
        self.client = Client(self.proxy.url, timeout=60)
        self.addCleanup(self.client.close)

    def use(self, *others: str, ttl: float = LONG, **options: Any) -> str:
        """Acquires and releases a lock. Returns its session."""
        with self.client.lock("a", *others, ttl=ttl, **options):
            return str(self.client.holders("a")[0]["session"])

    def count(self, text: str) -> int:
        return sum(text.encode() in request for request in self.proxy.requests)

    def test_free_lock_costs_two_requests_and_a_busy_one_costs_one(self) -> None:
        def requests() -> int:
            before = self.count("POST /v1/") + self.count("DELETE ")
            self.use()
            self.assertRaises(LockTimeout, self.client.lock("busy", ttl=LONG, timeout=0).__enter__)
            return self.count("POST /v1/") + self.count("DELETE ") - before

        with self.client.lock("busy", ttl=LONG):
            # An election in between adds requests.
            self.assertEqual(min(requests() for _ in range(5)), 3)

    def test_session_is_not_reused_with_other_settings_or_after_several_locks(self) -> None:
        sessions = [self.use("b"), self.use(), self.use(ttl=600)]
        self.assertEqual(len({*sessions, self.use(owner="x"), self.use(lock_delay=1)}), 5)

    def test_session_is_not_reused_with_less_than_half_of_its_ttl(self) -> None:
        first = self.use()
        with mock.patch("lockring._session.Session.remaining", return_value=LONG * 0.4):
            self.assertNotEqual(self.use(), first)

    def test_session_is_closed_after_a_repeated_request(self) -> None:
        for faulty in (b"/acquire ", b"/release "):
            self.proxy.faulty = faulty
            self.proxy.faults = [CUT]
            session = self.use()
            wait_until(lambda: self.count(f"DELETE /v1/sessions/{session}"))

    def test_limits_and_notices_stay_with_their_acquisition(self) -> None:
        with self.client.lock("a", ttl=LONG, max_hold=600) as old:
            call("POST", "/v1/locks/a/revoke", {"reason": "test", "deadline_ms": 0})
            run(renew_all())
        new = self.client.lock("a", ttl=LONG).acquire()
        self.assertGreater(new.remaining(), 600)
        self.client.close()
        self.assertEqual((old.revoked.is_set(), old.lost.is_set()), (True, False))
        self.assertEqual((new.revoked.is_set(), new.lost.is_set()), (False, True))
        self.assertRaises(LockLost, new.release)

    def test_release_reports_a_loss_that_no_renewal_has_found(self) -> None:
        with self.assertRaises(LockLost), self.client.lock("a", ttl=LONG):
            call("POST", "/v1/locks/a/break", {"reason": "test"})
        with self.assertRaises(LockLost), self.client.lock("a", ttl=LONG):
            call("DELETE", f"/v1/sessions/{self.client.holders('a')[0]['session']}?reason=test")

    def test_idle_session_does_not_make_an_acquisition_fail(self) -> None:
        call("DELETE", f"/v1/sessions/{self.use()}?reason=test")
        self.use(timeout=0)
        refusals = [(b"/acquire ", FORBIDDEN, None), (b"POST /v1/sessions ", LIMIT, "other")]
        for faulty, refusal, owner in refusals:
            wait_until(lambda: self.use() and self.client._sessions()._idle)
            closed = self.count("DELETE ")
            self.proxy.faulty = faulty
            self.proxy.faults = [refusal]
            self.use(owner=owner)
            wait_until(lambda: self.count("DELETE ") > closed)

    def test_idle_session_is_closed_at_the_exit_or_after_a_while(self) -> None:
        subprocess.run([sys.executable, "-c", ENDS_WHILE_IDLE, self.proxy.url], check=True)
        wait_until(lambda: self.count("DELETE "))
        with mock.patch("lockring._sessions._IDLE_TIMEOUT", 0.01):
            session = self.use()
        wait_until(lambda: self.count(f"DELETE /v1/sessions/{session}"))

    def test_forked_process_inherits_no_idle_session(self) -> None:
        idle = self.use()
        fork = multiprocessing.get_context("fork")
        child = fork.Process(target=lambda: self.assertNotEqual(self.use(), idle))
        child.start()
        child.join()
        self.assertEqual(child.exitcode, 0)


if __name__ == "__main__":
    unittest.main()
