#!/usr/bin/env -S python3 -B
"""Runs conformance scenarios for the client libraries against real lockring clusters."""

import argparse
import inspect
import os
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import checkpoints
import features
import hold_times
import pending_saves
import pools
import releases
import scenarios
import sessions
import surroundings
import time_limits
from cluster import LOCKRING, ROOT, Cluster

EXAMPLES = """examples:
  run.py                              test all clients
  run.py go node                      test the Go and Node.js clients
  run.py go --only lock_is_dropped    run one scenario with the Go client
  run.py ./my-adapter                 test your own client (see tests/scenarios/README.md)

The clusters run target/debug/lockring. To use a different binary, set the environment variable
LOCKRING to its path.
"""

PYTHON = "env PYTHONPATH=client/python/src python3 -B client/python/tests/adapter.py"
MODULES = "target/tools/node_modules"  # Installed by `tests/setup`.
JARS = "client/java/tests/target"
# Using only the C1 JIT compiler lets concurrent JVMs start faster on a small host.
JAVA = f"java -XX:TieredStopAtLevel=1 -cp {JARS}/test-classes:{JARS}/dependency/*"
# The command that starts each client's adapter. Paths are relative to the repository root.
CLIENTS = {
    "rust": f"{LOCKRING.parent}/examples/adapter",
    "python": PYTHON,
    "asyncio": f"{PYTHON} async",
    "go": "target/go-adapter",
    "node": "node client/typescript/tests/adapter.mjs",
    "java": f"{JAVA} io.github.lockring.Adapter",
}
BUILDS = {
    "go": "go build -C client/go -o ../../target/go-adapter ./internal/adapter",
    "node": f"{MODULES}/.bin/tsc --project client/typescript --typeRoots {MODULES}/@types",
    "java": "mvn --quiet --batch-mode --file client/java package -DskipTests",
}
# The scenarios that require crash detection with liveness files.
LIFE_FILES = {
    "holder_dies",
    "holder_dies_after_close",
    "life_file_is_unlocked",
    "life_file_names_no_live_process",
    "life_files_are_forged",
    "reaper_sees_no_death",
}
# The scenarios that are skipped for each client. The Java client has no crash detection, and does
# not fall back to the other addresses of a DNS name.
LIMITS = {"java": {*LIFE_FILES, "first_address_is_dead"}}
SCENARIOS = {
    name: scenario
    for module in (
        scenarios,
        surroundings,
        features,
        sessions,
        releases,
        time_limits,
        hold_times,
        checkpoints,
        pending_saves,
        pools,
    )
    for name, scenario in inspect.getmembers(module, inspect.isfunction)
    if scenario.__module__ == module.__name__ and name[0] != "_"
}
# These scenarios need all of the host's resources, so they run one at a time, after the others.
HEAVY = {
    "commits_are_slow",
    "first_of_a_burst_have_connections",
    "grant_ends_between_renewals",
    "many_locks_are_held",
    "many_locks_outlast_the_leader",
    "many_requests_wait",
}
# This scenario counts the threads of a JVM. It runs for other clients only if --only selects it.
ONLY_JAVA = {"many_locks_outlast_the_leader"}


def passes(client, scenario):
    """Runs a scenario, and prints the result."""
    if scenario in LIMITS.get(client, ()):
        print(f"skipped {client:7} {scenario}, does not apply to this client", flush=True)
        return True
    started = time.monotonic()
    directory = Path(tempfile.mkdtemp(prefix="lockring-scenario-"))
    result = "ok"
    details = ""
    try:
        with Cluster(directory, CLIENTS[client].split()) as cluster:
            SCENARIOS[scenario](cluster)
            cluster.check()
        shutil.rmtree(directory)
    except Exception:
        result = "FAILED"
        details = f"\n{traceback.format_exc()}The logs are in {directory}"
    seconds = time.monotonic() - started
    print(f"{result:7} {client:7} {scenario}, {seconds:.0f} s{details}", flush=True)
    return result == "ok"


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=EXAMPLES, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = ", ".join(CLIENTS)
    parser.add_argument(
        "clients",
        metavar="CLIENT",
        nargs="*",
        default=list(CLIENTS),
        help=f"clients to test: {names}, or the path of an adapter (default: all)",
    )
    parser.add_argument("--list", action="store_true", help="list the scenarios")
    only = "run only these scenarios"
    parser.add_argument("--only", metavar="SCENARIO", nargs="+", choices=SCENARIOS, help=only)
    options = parser.parse_args()

    if options.list:
        for name, scenario in SCENARIOS.items():
            print(f"{name:36}{scenario.__doc__}")
        return

    for client in options.clients:
        # Any other name is the path of an adapter.
        CLIENTS.setdefault(client, os.path.abspath(client))
    os.chdir(ROOT)
    for client in options.clients:
        if client in BUILDS:
            subprocess.run(BUILDS[client].split(), check=True)
        if not shutil.which(CLIENTS[client].split()[0]):
            parser.error(f"cannot run adapter {CLIENTS[client]}; see tests/scenarios/README.md")

    runs = [(client, name) for client in options.clients for name in options.only or SCENARIOS]
    runs = [run for run in runs if options.only or run[0] == "java" or run[1] not in ONLY_JAVA]

    # Most scenarios spend their time waiting, so they can run concurrently.
    with ThreadPoolExecutor(4) as pool:
        light = [run for run in runs if run[1] not in HEAVY]
        results = list(pool.map(lambda run: passes(*run), light))
    results += [passes(*run) for run in runs if run[1] in HEAVY]
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
