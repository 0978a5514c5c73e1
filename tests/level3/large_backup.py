#!/usr/bin/env python3
"""Backs up and restores a node at the default limit of stored state.

The backup command has far less memory than the backup needs, and one receiver pauses for longer
than other clients may. This needs a release build in LOCKRING.
"""

import contextlib
import http.client
import itertools
import json
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

LOCKRING = os.environ["LOCKRING"]
MEMORY_MAX = 48 << 20
# A node closes other connections if their clients read nothing for 30 s.
PAUSE_S = 45


def lockring(*arguments):
    return subprocess.check_output([LOCKRING, *arguments], text=True)


@contextlib.contextmanager
def node(directory, port):
    """Runs a cluster of one node, and provides its address."""
    options = ["--json", "--nodes=1", f"--base-port={port}", f"--data-dir={directory}"]
    with subprocess.Popen([LOCKRING, "dev", *options], stdout=subprocess.PIPE) as process:
        try:
            url = json.loads(process.stdout.readline())["nodes"][0]["api"]
            os.environ["LOCKRING_ENDPOINTS"] = url
            yield url.removeprefix("http://")
        finally:
            process.terminate()


def call(address, method, path, body=None):
    with contextlib.closing(http.client.HTTPConnection(address)) as connection:
        connection.request(method, path, body, {"Content-Type": "application/json"})
        return connection.getresponse().read()


def fill(address):
    """Acquires locks with the longest names and values, which make the largest backup."""
    opened = call(address, "POST", "/v1/sessions", json.dumps({"no_expiry": True}))
    body = {"session": json.loads(opened)["session"], "value": "v" * 1024}
    for batch in itertools.count():
        paths = (f"/v1/locks/{batch:0255}-{nth:0256}/acquire" for nth in range(256))
        requests = json.dumps({"requests": [{"path": path, "body": body} for path in paths]})
        responses = json.loads(call(address, "POST", "/v1/batch", requests))["responses"]
        if refused := [it["body"] for it in responses if it["status"] != 200]:
            assert refused[0]["limit"] == "stored_mib" and "512" in refused[0]["detail"], refused[0]
            return


def locks(address):
    metrics = call(address, "GET", "/metrics").decode().splitlines()
    return next(int(line.split()[1]) for line in metrics if line.startswith("lockring_locks "))


@contextlib.contextmanager
def step(name):
    begun = time.monotonic()
    yield
    print(f"{name}: {time.monotonic() - begun:.1f} s", flush=True)


def back_up(backup):
    command = ["prlimit", f"--data={MEMORY_MAX}", LOCKRING, "backup", "--output"]
    with step("back up to a file, twice"):
        for _ in range(2):
            subprocess.run([*command, backup], check=True)
    assert backup.stat().st_size > 8 * MEMORY_MAX

    with (
        step(f"back up to a pipe that pauses for {PAUSE_S} s"),
        subprocess.Popen([*command, "-"], stdout=subprocess.PIPE) as process,
        backup.open("wb") as file,
    ):
        time.sleep(PAUSE_S)
        shutil.copyfileobj(process.stdout, file)
    assert process.returncode == 0


def main():
    with tempfile.TemporaryDirectory(dir="/var/tmp") as temporary:
        backup = Path(temporary, "backup")
        cluster = Path(temporary, "cluster")
        with node(cluster, 0) as address:
            with step("fill the node"):
                fill(address)
            held = locks(address)
            back_up(backup)

        for options, expected in [([], held), (["--end-sessions"], 0)]:
            shutil.rmtree(cluster / "node-1")
            with step(" ".join(["restore", *options])):
                output = lockring("restore", backup, "--config", cluster / "node-1.toml", *options)
            assert output.count("\nlockring break ") == expected
            with node(cluster, address.rpartition(":")[2]) as address:
                assert locks(address) == expected


if __name__ == "__main__":
    main()
