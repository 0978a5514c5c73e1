#!/usr/bin/env python3
"""Fills a cache node with 8 million keys, adds a second one, drains the first, and flushes.

No session and no value may be lost before the flush. The nodes have the default TTL, so this needs
a release build in LOCKRING, and redis-py. An argument sets another number of millions.
"""

import contextlib
import json
import os
import subprocess
import sys
import time

import redis

LOCKRING = os.environ["LOCKRING"]
BATCH = 1000
KEYS = int(sys.argv[1] if sys.argv[1:] else 8) * 1_000_000


def start(*arguments):
    """Returns the process, and what it prints when it is ready."""
    command = [LOCKRING, *arguments, "--json"]
    process = processes.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    processes.callback(process.terminate)
    return process, json.loads(process.stdout.readline())


def start_cache(member):
    options = ["--member", member, "--listen", "127.0.0.1:0", "--memory", "4GiB"]
    process, ready = start("cache", *options)
    return process, redis.from_url(f"redis://{ready['address']}", socket_timeout=600)


def settle(count):
    """Waits until this many members share the ring, and returns their sessions."""
    for _ in range(600):
        ring = json.loads(subprocess.check_output([LOCKRING, "ring", "show", "cache", "--json"]))
        active = [it for it in ring["members"] if it["state"] == "active" and not it["loading"]]
        if len(active) == count and not ring["table"]["moving"]:
            return {it["member"]: it["session"] for it in active}
        time.sleep(0.5)
    sys.exit(f"the ring has not settled: {ring['members']}")


def batches():
    for first in range(0, KEYS, BATCH):
        yield [b"key:%012d" % nth for nth in range(first, first + BATCH)]


@contextlib.contextmanager
def step(name):
    begun = time.monotonic()
    yield
    print(f"{name}: {time.monotonic() - begun:.1f} s", flush=True)


with contextlib.ExitStack() as processes:
    _, cluster = start("dev", "--ephemeral", "--base-port", "0")
    os.environ["LOCKRING_ENDPOINTS"] = ",".join(node["api"] for node in cluster["nodes"])
    first, a = start_cache("a")
    alone = settle(1)

    with step(f"write {KEYS:,} keys"):
        for keys in batches():
            a.mset({key: 2 * key for key in keys})

    with step("add a node"):
        _, b = start_cache("b")
        both = settle(2)
    assert both["a"] == alone["a"], "a has lost its session"

    with step("drain the first"):
        first.terminate()
        assert first.wait(600) == 0

    with step("read all keys"):
        for keys in batches():
            assert b.mget(keys) == [2 * key for key in keys], f"a value after {keys[0]} is lost"

    with step("flush"):
        b.flushall()
    assert b.info()["used_memory"] == 0
    assert settle(1) == {"b": both["b"]}, "b has lost its session"
