"""Uses locks with a Python library; see `tests/support/libraries/mod.rs`.

Arguments: library, contenders (0 checks the features), ports of one node or all.
"""

import itertools
import os
import random
import sys
import threading
import time

import portalocker
import redis
import redis_lock
import walrus
from redis.backoff import ConstantBackoff, NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel, SentinelManagedConnection

library, contenders, *ports = sys.argv[1:]
is_check = contenders == "0"
is_alone = "ALONE" in os.environ
TTL = 3600 if is_check or is_alone else 5
nodes = [("127.0.0.1", int(port)) for port in ports]


class AsksAgain(SentinelManagedConnection):
    def send_packed_command(self, *arguments, **options):
        self.connect()
        super().send_packed_command(*arguments, **options)


ask_once = {"socket_timeout": 0.5, "retry": Retry(NoBackoff(), 0)}
client = Sentinel(nodes, sentinel_kwargs=ask_once).master_for(
    "lockring", socket_timeout=3, retry=Retry(ConstantBackoff(0.1), 100), connection_class=AsksAgain
)
if len(nodes) == 1:
    client = redis.Redis(*nodes[0])


def redis_py(name):
    lock = client.lock(name, timeout=TTL, blocking_timeout=1, thread_local=False)
    return lock.release if lock.acquire() else None


def python_redis_lock(name):
    lock = redis_lock.Lock(client, name.removeprefix("lock:"), expire=TTL)
    return lock.release if lock.acquire(timeout=1) else None


def walrus_lock(name):
    database = walrus.Database(connection_pool=client.connection_pool)
    lock = database.lock(name.removeprefix("lock:"), ttl=TTL * 1000)
    return lock.release if lock.acquire(block=False) else None


def refused():
    """This library locks with subscriptions, and closes the connections of others."""
    lock = portalocker.RedisLock("check", connection=redis.Redis(port=int(ports[0])))
    try:
        lock.acquire()
    except redis.ResponseError:
        print("nothing: it fails before it takes a lock")


if library == "portalocker":
    refused()
    sys.exit()

take, names = {
    "redis-py": (redis_py, ["mutex:lock", "lock:lock"]),
    # These libraries prefix lock names with `lock:`.
    "python-redis-lock": (python_redis_lock, ["lock:lock"]),
    "walrus": (walrus_lock, ["lock:lock"]),
}[library]


def contend(own):
    """Takes its own lock, or one that others want, and prints when it held it for certain."""
    for turn in itertools.count():
        name = f"{own}-{turn}" if own else random.choice(names)
        asked = time.monotonic_ns()
        try:
            release = take(name)
            if not release:
                continue
            held = time.monotonic_ns()
            time.sleep(random.random() * 0.02)
            end = min(time.monotonic_ns(), asked + TTL * 10**9)
            if held < end:
                print(f"{name} {held} {end} {library}\n", end="", flush=True)
            release()
        except redis.RedisError, redis_lock.NotAcquired:
            time.sleep(0.01)


def check():
    release = take("lock:check")
    assert release and not take("lock:check")
    freed = threading.Timer(0.1, release)
    freed.start()
    while not (release := take("lock:check")):
        pass
    release()
    print("lock")


if is_check:
    check()
else:
    for nth in range(int(contenders)):
        own = f"lock:own-{library}-{nth}" if nth == 0 or is_alone else None
        threading.Thread(target=contend, args=(own,)).start()
