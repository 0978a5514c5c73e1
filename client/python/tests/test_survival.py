"""A test that kills the leader. It has its own file, because each file gets a new cluster."""

import os
import signal
import time
import unittest

from cluster import ENDPOINTS, call

from lockring import Client


class SurvivalTest(unittest.TestCase):
    def test_lock_survives_the_leader(self) -> None:
        client = Client(ENDPOINTS)
        with client.lock("survivor", ttl=10) as lock:
            while not (leader := call("GET", "/v1/cluster")["leader"]):
                time.sleep(0.01)
            os.kill(int(os.environ["LOCKRING_PIDS"].split(",")[leader - 1]), signal.SIGKILL)
            with client.lock("after") as after:
                self.assertGreater(after.fence, lock.fence)
            # The new leader renews the lease.
            remaining = lock.remaining()
            while lock.remaining() <= remaining:
                self.assertTrue(lock.is_valid())
                time.sleep(0.01)


if __name__ == "__main__":
    unittest.main()
