#!/usr/bin/env python3
"""Tests `cluster/haproxy.cfg` with HAProxy and a node. LOCKRING is the path of the binary."""

import json
import os
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
LOCKRING = os.environ["LOCKRING"]
LOCK = "/v1/locks/reports%2Fdaily"
NODE = """
[cluster]
id = "test"
members = [{{ id = 1, api = "https://127.0.0.1:{api}", peer = "127.0.0.1:{peer}" }}]
[node]
id = 1
data_dir = "data"
[tls]
certificate = "127.0.0.1.pem"
key = "127.0.0.1.key"
ca = "ca.pem"
"""


def free_ports(count: int) -> list[int]:
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in listeners]
    for listener in listeners:
        listener.close()
    return ports


class Haproxy(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.api, peer, self.proxy, *down = free_ports(5)
        subprocess.run([LOCKRING, "cert", "127.0.0.1", "--dir", self.folder], check=True)
        pems = [(self.folder / f"127.0.0.1.{kind}").read_text() for kind in ("pem", "key")]
        (self.folder / "lockring.pem").write_text("".join(pems))
        shutil.copy(self.folder / "ca.pem", self.folder / "lockring-ca.pem")
        (self.folder / "node.toml").write_text(NODE.format(api=self.api, peer=peer))

        config = (ROOT / "cluster/haproxy.cfg").read_text().replace("/etc/haproxy/", "")
        config = config.replace("bind :7420", f"bind 127.0.0.1:{self.proxy}")
        for node, port in enumerate([self.api, *down], 1):
            config = config.replace(f"10.0.0.{node}:7420", f"127.0.0.1:{port}")
        self.assertNotIn("10.0.0.", config)
        (self.folder / "haproxy.cfg").write_text(config)
        self.start(LOCKRING, "serve", "--config", "node.toml")
        self.start("haproxy", "-db", "-f", "haproxy.cfg")

    def start(self, *command: str) -> None:
        process = self.enterContext(subprocess.Popen(command, cwd=self.folder))
        self.addCleanup(process.kill)

    def send(self, port: int, path: str, body: dict[str, Any] | None = None) -> HTTPSConnection:
        context = ssl.create_default_context(cafile=self.folder / "ca.pem")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        connection = HTTPSConnection("127.0.0.1", port, context=context, timeout=60)
        self.addCleanup(connection.close)
        if body is None:
            connection.request("GET", path)
        else:
            connection.request("POST", path, json.dumps(body), {"content-type": "application/json"})
        return connection

    def status(self, port: int, path: str, body: dict[str, Any] | None = None) -> int:
        return self.send(port, path, body).getresponse().status

    def waiters(self) -> int:
        return len(json.load(self.send(self.api, LOCK).getresponse())["queue"])

    def wait_until(self, condition: Callable[[], bool], seconds: float = 60) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            with suppress(ConnectionError):
                if condition():
                    return
            time.sleep(0.1)
        self.fail("timed out")

    def test_unready_node_gets_no_requests_and_closed_connection_leaves_the_queue(self) -> None:
        self.wait_until(lambda: self.status(self.api, "/healthz") == 200)
        self.wait_until(lambda: self.status(self.proxy, "/healthz") == 503)
        init = [LOCKRING, "cluster", "init", "--single", "--cacert", self.folder / "ca.pem"]
        subprocess.run([*init, "--endpoints", f"https://127.0.0.1:{self.api}"], check=True)
        self.wait_until(lambda: self.status(self.proxy, "/readyz") == 200)

        self.assertEqual(self.status(self.proxy, f"{LOCK}/acquire", {"ttl_ms": 600_000}), 200)
        waiter = self.send(self.proxy, f"{LOCK}/acquire", {"ttl_ms": 600_000, "wait_ms": 25_000})
        self.wait_until(lambda: self.waiters() == 1)
        waiter.close()
        # The waiter must leave before its own timeout.
        self.wait_until(lambda: self.waiters() == 0, seconds=15)


if not shutil.which("haproxy"):
    subprocess.run([ROOT / "tests/tools/apt", "haproxy"], check=True)
unittest.main()
