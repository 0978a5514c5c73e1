"""Generates the kinds of load that `lockring bench` does not cover, for the profile in `build`.

The compiler optimizes code for size if the profile does not contain it.
"""

import argparse
import json
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from random import randrange
from urllib.parse import urlsplit

import lockring

SECONDS = 6
RELEASE = 'if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) end'

type Command = Sequence[str]


def in_threads(threads: int, work: Callable[[Iterator[str]], None]) -> None:
    """Runs `work` on each thread, with a supply of unique names that ends after `SECONDS`."""
    end = time.monotonic() + SECONDS

    def names(thread: int) -> Iterator[str]:
        for number in count():
            if time.monotonic() >= end:
                return
            yield f"training/{thread}/{number}"

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(work, map(names, range(threads))))


@contextmanager
def redis_connection(url: str) -> Iterator[Callable[..., None]]:
    """Yields a function that sends commands as a pipeline, and waits for their replies."""
    address = urlsplit(url)
    with (
        socket.create_connection((address.hostname, address.port), timeout=60) as connection,
        connection.makefile("rb") as replies,
    ):

        def skip_reply() -> None:
            line = replies.readline()
            if line.startswith(b"*"):
                for _ in range(int(line[1:])):
                    skip_reply()
            elif line.startswith(b"$") and int(line[1:]) >= 0:
                replies.read(int(line[1:]) + 2)
            elif not line or line.startswith(b"-"):
                raise ConnectionError(f"{url} replied {line!r}")

        def send(*commands: Command) -> None:
            text = "".join(
                f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)
                for words in commands
            )
            connection.sendall(text.encode())
            for _ in commands:
                skip_reply()

        yield send


def library() -> None:
    """Takes locks with a shared client, which sends batches and opens a session for each lock."""
    with lockring.Client.from_env() as client:

        def work(names: Iterator[str]) -> None:
            for name in names:
                with client.lock(name):
                    pass

        in_threads(256, work)


def redis(url: str) -> None:
    """Takes locks over the Redis protocol."""

    def work(names: Iterator[str]) -> None:
        with redis_connection(url) as send:
            for name in names:
                send(["SET", name, "token", "NX", "PX", "30000"])
                send(["EVAL", RELEASE, "1", name, "token"])

    in_threads(32, work)


def cache(program: str) -> None:
    """Reads and writes keys through one of two cache nodes, which forwards half of them."""

    def work(names: Iterator[str]) -> None:
        with redis_connection(f"redis://{address}") as send:
            for name in names:
                keys = [f"key:{randrange(20_000)}" for _ in range(16)]
                send(["SET", keys[0], name, "EX", "60"])
                send(["GET", keys[1]])
                send(*(["SET", key, name] for key in keys[:8]))
                send(*(["GET", key] for key in keys))
                send(["MGET", *keys])

    command = [program, "cache", "--json", "--listen", "127.0.0.1:0", "--member"]
    nodes = [subprocess.Popen([*command, name], stdout=subprocess.PIPE) for name in "ab"]
    try:
        address, _ = (json.loads(node.stdout.readline())["address"] for node in nodes)
        in_threads(8, work)
    finally:
        for node in nodes:
            node.terminate()
            node.wait()


if __name__ == "__main__":
    workloads = {workload.__name__: workload for workload in (library, redis, cache)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workload", choices=workloads)
    parser.add_argument("target", nargs="*", help="the URL for redis, or the program for cache")
    arguments = parser.parse_args()
    workloads[arguments.workload](*arguments.target)
