#!/usr/bin/env -S python3 -B
"""Lets a ring grow to its limit, and replaces a quarter of its members.

Meanwhile, the ring's access token and another one acquire locks. No member may be stalled or lost,
and no acquire may fail. The members have the default TTL, so this needs a release build in
LOCKRING, and Go.
"""

import argparse
import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).absolute().parents[1] / "scenarios"))
from cluster import ROOT, Cluster
from program import SOON, until

BUILD = "go build -C client/go -o ../../target/go-ring-members ./internal/ringmembers"
SETTLE_SECONDS_MAX = 900


def send(url, token, body=None):
    headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
    return urllib.request.urlopen(urllib.request.Request(url, body, headers), timeout=SOON)


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    user, system = fields[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


class Background:
    """Calls `work` in a thread. `check` raises its error."""

    def __init__(self, *arguments):
        self.error = None
        threading.Thread(target=self.run, args=arguments, daemon=True).start()

    def run(self, *arguments):
        try:
            self.work(*arguments)
        except Exception as error:
            self.error = error

    def check(self):
        if self.error:
            raise self.error


class Locker(Background):
    """Acquires two locks a second, at each node in turn, and without retries."""

    acquires = 0
    seconds_max = 0.0

    def work(self, endpoints, name, token):
        for endpoint in itertools.cycle(endpoints):
            url = f"{endpoint}/v1/locks/{name}-{self.acquires}/acquire"
            started = time.monotonic()
            send(url, token, b'{"ttl_ms": 1000}').close()

            self.seconds_max = max(self.seconds_max, time.monotonic() - started)
            self.acquires += 1
            time.sleep(0.5)

    def wait_for_acquire(self):
        before = self.acquires
        until(lambda: self.acquires > before or self.error)


class Watcher(Background):
    """Follows the ring, and checks each table."""

    bytes = 0
    epoch = 0
    # The names of the members, or `None` while the ring changes.
    settled = None

    def work(self, endpoint, token):
        while True:
            with send(f"{endpoint}/v1/rings/test/watch", token) as stream:
                for line in stream:
                    self.bytes += len(line)
                    if line.startswith(b"data:"):
                        self.apply(json.loads(line.removeprefix(b"data:")))

    def apply(self, event):
        rows = event["members"]
        for row in rows:
            assert not row["stalled"] and row["state"] != "lost", row

        self.epoch = event["table"]["epoch"]
        is_busy = any(row["loading"] or row["state"] != "active" for row in rows)
        if is_busy or event["table"]["moving"]:
            self.settled = None
        else:
            self.settled = {row["member"] for row in rows}


class Ring:
    """The process with the members, and the other clients of the cluster."""

    def __init__(self, cluster, flags):
        tokens = {file.stem: file.read_text() for file in cluster.add_tokens("ring", "other")}
        endpoints = [node["api"] for node in cluster.nodes]
        variables = {
            "LOCKRING_ENDPOINTS": ",".join(endpoints),
            "LOCKRING_TOKEN": tokens["ring"],
            "LOCKRING_LIFE_DIR": str(cluster.directory / "life"),
        }
        self.process = subprocess.Popen(
            [ROOT / "target/go-ring-members", *flags],
            stdin=subprocess.PIPE,
            env={**os.environ, **variables},
            text=True,
        )
        cluster.programs.append(self)

        self.nodes = cluster.nodes
        self.members = []
        # As long as the names of pods, because each event repeats them.
        self.names = (f"carts-7d9f8b6c5-{number:05}" for number in itertools.count())
        self.watcher = Watcher(endpoints[0], tokens["ring"])
        self.lockers = {name: Locker(endpoints, name, token) for name, token in tokens.items()}

    def join(self, count):
        for name in itertools.islice(self.names, count):
            self.members.append(name)
            print("join", name, file=self.process.stdin, flush=True)

    def drain(self, count):
        for _ in range(count):
            print("drain", self.members.pop(0), file=self.process.stdin, flush=True)

    def check(self):
        assert self.process.poll() is None, "a member has failed"
        self.watcher.check()
        for locker in self.lockers.values():
            locker.check()

    def settle(self):
        deadline = time.monotonic() + SETTLE_SECONDS_MAX
        while self.watcher.settled != set(self.members):
            self.check()
            assert time.monotonic() < deadline, "the ring has not settled"
            time.sleep(0.05)

    def totals(self):
        return {
            "s": time.monotonic(),
            "changes": self.watcher.epoch,
            "MB per watcher": self.watcher.bytes / 1e6,
            "CPU s of nodes": sum(cpu_seconds(node["pid"]) for node in self.nodes),
            "CPU s of members": cpu_seconds(self.process.pid),
        }

    @contextmanager
    def phase(self, title):
        """Waits until the ring has settled after a change, and prints what that has cost."""
        before = self.totals()
        yield
        self.settle()
        after = self.totals()

        figures = [f"{round(after[unit] - before[unit], 1)} {unit}" for unit in after]
        for name, locker in self.lockers.items():
            # The acquire in flight may be the worst one.
            locker.wait_for_acquire()
            figures.append(f"worst acquire of {name!r} {locker.seconds_max * 1000:.0f} ms")
            locker.seconds_max = 0.0

        print(f"{title}: {', '.join(figures)}", flush=True)
        self.check()


def grow_and_replace(ring, small, large):
    ring.join(small)
    ring.settle()

    with ring.phase(f"grow from {small} to {large}"):
        ring.join(large - small)

    # The old members leave first, because a full ring accepts no more.
    quarter = large // 4
    with ring.phase(f"drain {quarter}"):
        ring.drain(quarter)
    with ring.phase(f"add {quarter}"):
        ring.join(quarter)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    sizes = "the number of members before and after the growth (default: 10 256)"
    parser.add_argument("--members", metavar="N", nargs=2, type=int, default=[10, 256], help=sizes)
    shared = "open no watch stream for each member"
    parser.add_argument("--shared-stream", action="store_true", help=shared)
    options = parser.parse_args()
    flags = ["--shared-stream"] if options.shared_stream else []

    subprocess.run(BUILD.split(), cwd=ROOT, check=True)
    directory = Path(tempfile.mkdtemp(prefix="lockring-large-ring-"))
    print(f"After a failure, the logs are in {directory}", flush=True)

    with Cluster(directory, adapter=None) as cluster:
        grow_and_replace(Ring(cluster, flags), *options.members)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
