"""Takes and releases locks as standard input says; see ../README.md."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import lockring

SYSTEM = os.environ.get("SYSTEM")
if SYSTEM == "ZooKeeper":
    from kazoo.client import KazooClient

    client = KazooClient(os.environ["ADDRESS"])
    client.start()
    # A lock object creates its parent node only once, so each caller keeps its objects.
    locks = {}

    def pair(name, caller=0):
        if (name, caller) not in locks:
            locks[name, caller] = client.Lock(f"/kazoo/{name}")
        with locks[name, caller]:
            return 0
elif SYSTEM == "Redis":
    import redis

    client = redis.from_url(f"redis://{os.environ['ADDRESS']}", max_connections=256)

    def pair(name, caller=0):
        with client.lock(name, timeout=10, sleep=0.001):
            return 0
else:
    client = lockring.Client.from_env()

    def pair(name, owner=None, caller=0):
        with client.lock(name, owner=owner) as lease:
            return lease.fence


def load(callers, locks, seconds):
    end = time.perf_counter() + seconds

    def run(caller):
        count = 0
        while time.perf_counter() < end:
            pair(f"load-{caller % locks}", caller=caller)
            count += 1
        return count

    with ThreadPoolExecutor(callers) as threads:
        return sum(threads.map(run, range(callers)))


for line in sys.stdin:
    begun = time.perf_counter()
    words = line.split()
    try:
        if words[0] == "load":
            result = load(int(words[1]), int(words[2]), float(words[3]))
        else:
            result = pair(*words)
        print(result, time.perf_counter() - begun, flush=True)
    except lockring.Error as error:
        print("error", error, flush=True)
