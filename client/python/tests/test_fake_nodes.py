"""Tests with servers that pose as nodes, for responses that a cluster does not give on demand."""

import json
import threading
import unittest
from collections.abc import AsyncIterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Callable, Optional
from unittest import mock

from lockring import Client, ClusterChanged

#: Gets the method and path, and returns the status, headers and body, or `None` to disconnect.
Responder = Callable[[str], Optional[tuple[int, dict[str, str], dict[str, Any]]]]


def start_node(test: unittest.TestCase, respond: Responder) -> str:
    """Returns the endpoint of a server that runs until the end of the test."""

    class Handler(BaseHTTPRequestHandler):
        def answer(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            if response := respond(f"{self.command} {self.path}"):
                status, headers, body = response
                self.send_response_only(status)
                for name, value in {"lockring-cluster": "abc-1", **headers}.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(json.dumps(body).encode())

        do_GET = do_POST = do_PUT = do_DELETE = answer

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    test.addCleanup(server.server_close)
    test.addCleanup(server.shutdown)
    return f"http://127.0.0.1:{server.server_port}"


class FakeNodesTest(unittest.TestCase):
    def test_cluster_from_before_a_restore_is_another_cluster(self) -> None:
        headers = {"lockring-cluster": "abc-2"}
        client = Client(start_node(self, lambda _: (200, headers, {"holders": []})), timeout=60)
        client.holders("a")
        headers["lockring-cluster"] = "abc-1"
        self.assertRaisesRegex(ClusterChanged, "abc-1.*abc-2", client.holders, "a")

    def test_client_does_not_return_at_once_to_a_leader_that_it_cannot_reach(self) -> None:
        attempts: list[str] = []
        leader = start_node(self, attempts.append)
        follower = start_node(self, lambda _: (200, {"lockring-leader": leader}, {"holders": []}))
        client = Client([leader, follower], timeout=60)
        with mock.patch.multiple("lockring._cluster", _AVOID_TIME=3600, ATTEMPT_TIMEOUT=60):
            for _ in range(5):
                client.holders("a")
        self.assertEqual(len(attempts), 1)

    def test_observer_does_not_read_its_lock_for_the_events_of_others(self) -> None:
        async def events(_: str) -> AsyncIterator[dict[str, str]]:
            for _ in range(100):
                yield {"lock": "e/other"}
            holders.append({"owner": "new", "fence": 1})
            yield {"lock": "e"}

        reads: list[str] = []
        holders: list[dict[str, object]] = []
        node = start_node(self, lambda it: reads.append(it) or (200, {}, {"holders": holders}))
        client = Client(node, timeout=60)
        with (
            mock.patch.object(client._sessions().cluster, "events", events),
            mock.patch("lockring._election._READ_INTERVAL", 3600),
        ):
            leaders = client.observe("e")
            self.assertIsNone(next(leaders))
            self.assertEqual(next(leaders).owner, "new")
        self.assertLess(len(reads), 10)


if __name__ == "__main__":
    unittest.main()
