"""The cluster of the tests, which has three nodes.

LOCKRING_ENDPOINTS has their API addresses, and LOCKRING_PIDS their process ids.
`tests/run --test level2 python_client` starts the nodes, and sets both.
"""

import json
import os
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Callable, Optional

if "LOCKRING_PIDS" not in os.environ:
    # Then LOCKRING_ENDPOINTS is the user's, and can name a real cluster.
    raise RuntimeError("run these tests with `tests/run --test level2 python_client`")

ROOT = Path(__file__).absolute().parents[3]
ENDPOINTS = os.environ["LOCKRING_ENDPOINTS"].split(",")
#: A TTL that is longer than the tests.
LONG = 3600


def call(method: str, path: str, body: Optional[dict[str, Any]] = None) -> dict[str, Any]:
    """Sends a request without the client."""
    content = None if body is None else json.dumps(body).encode()
    headers = {"content-type": "application/json"}
    request = urllib.request.Request(ENDPOINTS[0] + path, content, headers, method=method)
    end = time.monotonic() + 60
    while True:
        try:
            with urllib.request.urlopen(request) as response:
                answer: dict[str, Any] = json.load(response)
                return answer
        except urllib.error.HTTPError as error:
            # The cluster can be without a leader, for example after a test has paused it.
            if error.code != 503 or time.monotonic() > end:
                raise
            error.close()
            time.sleep(0.1)


def in_thread(function: Callable[[], Any]) -> Any:
    """Calls a function in another thread."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function).result()


def wait_until(is_true: Callable[[], object], progress: Callable[[], object] = lambda: 0) -> None:
    """Waits for a condition. Fails if the value of `progress` does not change for a minute."""
    last = progress()
    changed = time.monotonic()
    while not is_true():
        time.sleep(0.02)
        if time.monotonic() > changed + 60:
            now = progress()
            assert now != last, f"no progress since {now}"
            last = now
            changed = time.monotonic()
