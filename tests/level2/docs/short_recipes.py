"""Checks what docs/guides/recipes.md says about its programs."""

import json
import re
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from lockring import Client

PATIENCE = 60

definitions: dict[str, Any] = {}
for program in re.findall(r"```python\n(.*?)```", Path("recipes.md").read_text(), re.DOTALL):
    exec(program, definitions)
recipes = SimpleNamespace(**definitions)
# A busy machine must not let leases expire, and a mistake must not make the test hang.
client = SimpleNamespace(lock=partial(Client.from_env().lock, ttl=600, timeout=PATIENCE))
threads = ThreadPoolExecutor(8)


def until(is_true: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not is_true():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


def wait_for_queue(name: str, length: int) -> None:
    show = ["lockring", "locks", "show", name, "--json"]
    until(lambda: json.loads(subprocess.check_output(show))["queue_total"] == length)


def check_rate_limit() -> None:
    def call(_: int) -> float:
        recipes.wait_for_turn(client, "api", 3)
        return time.monotonic() - started

    started = time.monotonic()
    times = sorted(threads.map(call, range(7)))
    assert all(seconds >= nth // 3 for nth, seconds in enumerate(times)), times


def check_priority() -> None:
    order: list[str] = []

    def job(kind: str) -> None:
        with recipes.lock_with_priority(client, "printer", kind == "urgent"):
            order.append(kind)

    with recipes.lock_with_priority(client, "printer", False):
        jobs = [threads.submit(job, "ordinary") for _ in range(3)]
        wait_for_queue("printer/ordinary", 3)
        jobs.append(threads.submit(job, "urgent"))
        wait_for_queue("printer", 1)
    for each in jobs:
        each.result()
    assert order == ["urgent", "ordinary", "ordinary", "ordinary"], order


def check_tree() -> None:
    def visit(path: str) -> None:
        with recipes.lock_path(client, "files", path):
            pass

    for held, blocked, queue in (
        ("/a/b", "a", "files/a"),
        ("/a/b", "a//b/c", "files/a/b"),
        ("/a/b", "/", "files"),
    ):
        with recipes.lock_path(client, "files", held):
            visit("a/c")
            waiting = threads.submit(visit, blocked)
            wait_for_queue(queue, 1)
        waiting.result()


def check_cache() -> None:
    """Seven readers fill the cache once, and then all read at the same time."""
    fills: list[None] = []
    all_read = threading.Barrier(7, timeout=PATIENCE)

    def fill() -> None:
        wait_for_queue("model/fill", 6)
        fills.append(None)

    def read(_: int) -> None:
        with recipes.use_cached(client, "model", lambda: bool(fills), fill):
            all_read.wait()

    list(threads.map(read, range(7)))
    assert len(fills) == 1


check_rate_limit()
check_priority()
check_tree()
check_cache()
