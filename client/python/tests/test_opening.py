"""Tests of the sessions that acquire requests open."""

import unittest
from unittest import mock

from cluster import ENDPOINTS, LONG, call, wait_until
from faults import CUT, FaultyProxy, response

from lockring import Client, LockLost, LockTimeout, Refused

FORBIDDEN = response("403 Forbidden", '{"code": "forbidden", "certainty": "no_effect"}')


class OpeningTest(unittest.TestCase):
    def setUp(self) -> None:
        self.addCleanup(mock.patch.stopall)
        mock.patch("lockring._cluster.ATTEMPT_TIMEOUT", LONG).start()
        self.proxy = FaultyProxy(ENDPOINTS[0])
        self.client = Client(self.proxy.url, timeout=60)
        self.addCleanup(self.client.close)

    def count(self, text: str) -> int:
        return sum(text.encode() in request for request in self.proxy.requests)

    def test_free_lock_costs_two_requests_and_a_busy_one_costs_one(self) -> None:
        def requests() -> int:
            before = self.count("POST /v1/") + self.count("DELETE ")
            self.client.lock("a", ttl=LONG).acquire().release()
            self.assertRaises(LockTimeout, self.client.lock("busy", ttl=LONG, timeout=0).__enter__)
            return self.count("POST /v1/") + self.count("DELETE ") - before

        with self.client.lock("busy", ttl=LONG):
            # An election in between adds requests.
            self.assertEqual(min(requests() for _ in range(5)), 3)

    def test_number_that_json_lacks_is_not_sent(self) -> None:
        # It would make the cluster refuse the other requests of its batch, too.
        with self.assertRaises(ValueError):
            self.client.lock("a", permits=(1, float("inf"))).acquire()
        self.assertEqual(self.count("Infinity"), 0)

    def test_release_reports_a_loss_that_no_renewal_has_found(self) -> None:
        with self.assertRaises(LockLost), self.client.lock("a", ttl=LONG):
            call("POST", "/v1/locks/a/break", {"reason": "test"})
        with self.assertRaises(LockLost), self.client.lock("a", ttl=LONG):
            call("DELETE", f"/v1/sessions/{self.client.holders('a')[0]['session']}?reason=test")

    def test_grant_that_was_missed_is_released_if_its_retry_is_rejected(self) -> None:
        self.proxy.faults = [CUT, FORBIDDEN]
        self.assertRaises(Refused, self.client.lock("missed", ttl=LONG).acquire)
        wait_until(lambda: not call("GET", "/v1/locks/missed")["holders"])


if __name__ == "__main__":
    unittest.main()
