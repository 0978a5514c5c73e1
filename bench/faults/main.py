"""Finds out which locks lose updates when something fails."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import report
from systems import SYSTEMS, TOOLS
from trial import FAULTS

RESULTS = TOOLS / "results"
EXAMPLES = """examples:
  run redis-py                          one system
  run redis-py --adapter ./my-program   your own library or program, see README.md

A run that was interrupted continues. Remove target/faults/results to start again.
To use a binary of lockring that you have built already, set the environment variable LOCKRING.
"""


def trial(results, system, fault, seed, environment):
    """Starts a run in its own namespaces, unless it has a result."""
    path = results / f"{system}-{fault}-{seed}.json"
    if not path.exists():
        with tempfile.TemporaryDirectory(prefix="lockring-faults-") as directory:
            os.chmod(directory, 0o755)  # PostgreSQL has its own user.
            # All processes end with this one.
            namespaces = "setpriv --pdeathsig KILL -- unshare --net --pid --fork --kill-child"
            arguments = [directory, system, fault, str(seed), path]
            done = subprocess.run(
                [*namespaces.split(), "--mount-proc", sys.executable, "-B", "trial.py", *arguments],
                env={**os.environ, **environment},
                capture_output=True,
                text=True,
            )
            if done.returncode:
                print(f"{system}, {fault}, seed {seed}: {done.stderr[-500:]}", flush=True)
                return None
    numbers = json.loads(path.read_text())
    fenced = f", with a fence {numbers['fenced_lost']:.0f}" if numbers["fenced_writes"] else ""
    print(
        f"{system}, {fault}, seed {seed}: {numbers['holders']:.0f} holders were hit, "
        f"{numbers['late']:.0f} wrote late, {numbers['lost']:.0f} updates lost{fenced}",
        flush=True,
    )
    return numbers


def quick():
    """Paused holders must lose updates without a fence, and none with it."""
    with tempfile.TemporaryDirectory() as results, ThreadPoolExecutor() as pool:
        runs = [
            pool.submit(trial, Path(results), system, "pause", 1, {"QUICK": "1"})
            for system in ("lockring", "redis-py")
        ]
        lockring, redis = (run.result() for run in runs)
    return (
        lockring
        and redis
        and lockring["lost"] + redis["lost"] > 0
        and lockring["fenced_writes"] > 0
        and lockring["fenced_lost"] == 0
    )


def main():
    parser = argparse.ArgumentParser(
        prog="bench/faults/run",
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("systems", metavar="SYSTEM", nargs="*", help=", ".join(SYSTEMS))
    parser.add_argument("--faults", metavar="FAULT", nargs="+", choices=FAULTS, default=FAULTS)
    parser.add_argument("--seeds", metavar="N", type=int, default=3, help="repetitions [3]")
    parser.add_argument("--jobs", metavar="N", type=int, default=4, help="runs at a time [4]")
    parser.add_argument("--adapter", metavar="COMMAND", help="your program instead of the usual")
    parser.add_argument("--quick", action="store_true", help="only check that everything works")
    options = parser.parse_args()
    if unknown := set(options.systems) - set(SYSTEMS):
        parser.error(f"unknown system {min(unknown)}, choose from {', '.join(SYSTEMS)}")
    if options.quick:
        sys.exit(not quick())

    results = RESULTS
    environment = {}
    if options.adapter:
        results = Path(tempfile.mkdtemp(prefix="lockring-faults-results-"))
        environment["ADAPTER"] = options.adapter
        print(f"The histories will be in {results}.")
    results.mkdir(parents=True, exist_ok=True)
    runs = [
        (results, system, fault, seed, environment)
        for seed in range(1, options.seeds + 1)
        for fault in options.faults
        for system in options.systems or SYSTEMS
        if fault in SYSTEMS[system].faults
    ]
    if not runs:
        parser.error("only the systems with Sentinel have the fault split, see README.md")
    with ThreadPoolExecutor(options.jobs) as pool:
        complete = all(list(pool.map(lambda run: trial(*run), runs)))
    if not options.systems:
        report.write(results)
    sys.exit(not complete)


if __name__ == "__main__":
    main()
