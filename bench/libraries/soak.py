"""Runs a soak test: a mixed lock and cache workload with injected faults.

The test fails if a guarantee is violated. A run of at least 60 minutes also fails if the memory
use, file descriptors, disk use or p99 latency of a process keep growing.
"""

import argparse
import itertools
import json
import os
import random
import select
import shutil
import sys
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from statistics import median

import redis
from deployment import LOCKRING, PROGRAMS, Deployment, Failed
from matplotlib import pyplot

# With these low limits, the bounded data structures reach their full size in the first minutes, so
# their growth is not mistaken for a leak.
SETTINGS = """
idempotency_window = 16384
[history]
events_max = 10000
[snapshots]
every_entries = 10000
"""
# The measurements. Between the second and the last quarter of the run, each may grow by 3% plus its
# allowance in `NOISE` before the test reports a leak. `HEAP` has a limit per hour instead. `MEMORY`
# is only plotted, because it includes the free memory that allocators and collectors keep.
HEAP = "allocated, MiB"
MEMORY = "resident, MiB"
DESCRIPTORS = "descriptors"
DISK = "disk, MiB"
LATENCY = "p99, ms"
NOISE = {DESCRIPTORS: 2, DISK: 64, LATENCY: 10}
HEAP_MIB_PER_HOUR_MAX = 0.5
# The processes that allocate all their memory with `malloc`. The other programs report the size of
# their heap after a garbage collection, once for this many pairs.
NATIVE = {"node 1", "node 2", "node 3", "cache 1", "cache 2", "Rust", "Python"}
PAIRS_PER_COLLECTION = 500
# This process has a planted leak of 1 MiB per hour. The test fails unless it finds that leak in
# the series `CONTROL`. The series with the name of the process has the leaked bytes subtracted.
LEAKING = "node 2"
CONTROL = f"{LEAKING} with its planted leak"
# The faults restart these processes, so their memory use shows only how long ago that happened.
RESTARTED = {"node 3", "cache 2"}
SAMPLES = 240
FAULTS = 40
# The minimum duration for leak detection. In a shorter run, the warm-up looks like a leak.
MINUTES_MIN = 60


class Measured(Deployment):
    """A deployment whose native processes report their allocated memory; see `heap.c`."""

    def start(self, name, command, **variables):
        if name in NATIVE:
            preload = ["env", f"LD_PRELOAD={Path('target/libraries/heap.so').absolute()}"]
            command = [*preload, *command]
            variables["HEAP_LOG"] = str(self.heap_log(name))
            # glibc counts the freed blocks in the cache of each thread as allocated.
            variables["GLIBC_TUNABLES"] = "glibc.malloc.tcache_count=0"
            variables["PYTHONMALLOC"] = "malloc"
        if name == LEAKING:
            variables["HEAP_LEAK"] = "1"
        return super().start(name, command, **variables)

    def heap_log(self, name):
        return self.folder / f"{name}.heap"


class Soak:
    def __init__(self, deployment, rate):
        self.deployment = deployment
        self.rate = rate
        self.is_over = threading.Event()
        self.counts = Counter()
        self.last_success = {}
        #: The highest fence that each program has reported.
        self.fences = dict.fromkeys(PROGRAMS, 0)
        #: The seconds of each program's pairs since the last sample.
        self.times = defaultdict(list)
        #: Pairs of a minute and a value, by figure and process.
        self.series = {figure: defaultdict(list) for figure in (HEAP, MEMORY, *NOISE)}
        #: How much of each heap log has been read.
        self.heap_offsets = Counter()
        self.members = (f"cache-{nth}" for nth in itertools.count())

    def succeed(self, load, what):
        self.counts[what] += 1
        self.last_success[load] = time.monotonic()

    def fail(self, load, error):
        self.counts["errors"] += 1
        # In UTC, as in the logs of the nodes.
        print(f"{time.strftime('%T', time.gmtime())} {load}: {error!r}", file=sys.stderr)

    def turns(self):
        for nth in itertools.count():
            if self.is_over.wait(random.expovariate(self.rate)):
                return
            yield nth

    def at_redis_port(self, owner, *command):
        """Sends a command on a new connection with the second token, until a node answers."""
        deployment = self.deployment
        access = dict(password=deployment.tokens[1], ssl=True, ssl_ca_certs=deployment.ca)
        for port in random.choices(deployment.redis_ports, k=100):
            client = redis.Redis("127.0.0.1", port, client_name=owner, retry=None, **access)
            with suppress(redis.RedisError), client:
                return client.execute_command(*command)
            time.sleep(0.2)
        raise TimeoutError(f"no node replied to {command}")

    def take_locks(self, program):
        """Each lock has a new name, some have a new owner, and a Redis client holds some first."""
        answers = self.deployment.processes[program].stdout
        for nth in self.turns():
            if program not in NATIVE and nth % PAIRS_PER_COLLECTION == 0:
                self.collect_garbage(program)
            name = f"{program}-{nth // 100}/{nth}"
            is_held = nth % 50 == 49
            newest = max(self.fences.values())
            if is_held:
                self.at_redis_port(name, "SET", name, "token", "NX", "EX", 60)
            self.deployment.request(program, f"{name} {name}" if nth % 10 == 0 else name)
            is_early = is_held and select.select([answers], [], [], 0.1)[0]
            if is_held:
                self.at_redis_port(name, "DELEX", name, "IFEQ", "token")
            assert select.select([answers], [], [], 120)[0], f"{name} was not granted within 120 s"
            try:
                self.fences[program], seconds = self.deployment.answer(program)
            except Failed as error:
                self.fail(program, error)
                continue
            assert not is_early, f"{name} was granted while a Redis client held it"
            assert self.fences[program] > newest, f"the fencing token of {name} did not increase"
            self.succeed(program, "pairs")
            if not is_held:
                self.times[program].append(seconds)

    def collect_garbage(self, program: str) -> None:
        """Appends the size of a program's live objects to its heap log, as `heap.c` would."""
        self.deployment.request(program, "heap")
        allocated, _ = self.deployment.answer(program)
        with self.deployment.heap_log(program).open("a") as log:
            print(allocated, 0, file=log)

    def start_cache(self, name):
        options = f"--json --listen 127.0.0.1:0 --memory 1MiB --member {next(self.members)}"
        process = self.deployment.start(name, [LOCKRING, "cache", *options.split()])
        return json.loads(process.stdout.readline())["address"]

    def use_cache(self, address):
        client = redis.from_url(f"redis://{address}", socket_timeout=30)
        for nth in self.turns():
            old = random.randbytes(1000)
            new = random.randbytes(1000)
            try:
                client.set(nth, old)
                client.set(nth, new)
                found = client.get(nth)
            except redis.RedisError as error:
                self.fail("cache", error)
                continue
            assert found in (new, None), "the cache returned a stale value"
            if found:
                self.succeed("cache", "values")

    def pause(self, name):
        self.deployment.processes[name].suspend()
        time.sleep(3)
        self.deployment.processes[name].resume()

    def faults(self):
        """Most processes are never restarted, because that would hide their growth."""
        deployment = self.deployment
        while True:
            yield self.pause(f"node {deployment.leader()}")
            deployment.processes["node 3"].kill()
            deployment.processes["node 3"].wait()
            yield deployment.start_node(3)
            yield self.pause(random.choice(sorted(self.times)))
            deployment.processes["cache 2"].terminate()
            deployment.processes["cache 2"].wait()
            yield self.start_cache("cache 2")

    def sample(self, minute):
        for load, at in self.last_success.items():
            assert time.monotonic() < at + 60, f"{load} has made no progress for a minute"
        for name, process in self.deployment.processes.items():
            assert process.poll() is None, f"{name} has exited unexpectedly"
            # `shared` is mostly the program's code, which the kernel evicts and loads at any time.
            memory = process.memory_info()
            values = {MEMORY: (memory.rss - memory.shared) / 2**20, DESCRIPTORS: process.num_fds()}
            with suppress(FileNotFoundError):  # A node can delete a file at any time.
                if files := list((self.deployment.folder / name).rglob("*")):
                    values[DISK] = sum(file.stat().st_blocks for file in files) / 2048
            if times := sorted(self.times.get(name, ())):
                values[LATENCY] = 1000 * times[len(times) * 99 // 100]
                self.times[name].clear()
            for figure, value in values.items():
                self.series[figure][name].append((minute, value))
            self.sample_heap(name, minute)

    def sample_heap(self, name, minute):
        """Records the least memory that a process had allocated since the last sample."""
        with suppress(FileNotFoundError), self.deployment.heap_log(name).open() as log:
            log.seek(self.heap_offsets[name])
            reports = [[int(number) / 2**20 for number in line.split()] for line in log.readlines()]
            self.heap_offsets[name] = log.tell()
            if not reports:
                return
            allocated, planted = min(reports)
            self.series[HEAP][name].append((minute, allocated - planted))
            if name == LEAKING:
                self.series[HEAP][CONTROL].append((minute, allocated))

    def run(self, minutes, programs):
        for program in programs:
            self.deployment.start(program, PROGRAMS[program])
        address = self.start_cache("cache 1")
        self.start_cache("cache 2")
        begun = time.monotonic()
        faults = self.faults()
        self.last_success = dict.fromkeys([*programs, "cache"], begun)
        with ThreadPoolExecutor(len(programs) + 1) as threads:
            loads = [threads.submit(self.take_locks, program) for program in programs]
            loads.append(threads.submit(self.use_cache, address))
            try:
                for nth in range(1, SAMPLES + 1):
                    time.sleep(max(0, begun + 60 * minutes * nth / SAMPLES - time.monotonic()))
                    if any(load.done() for load in loads):
                        break
                    self.sample(minute := (time.monotonic() - begun) / 60)
                    if nth % (SAMPLES // FAULTS) == 0:
                        next(faults)
                        print(f"minute {minute:.0f} of {minutes}: {dict(self.counts)}", flush=True)
            finally:
                self.is_over.set()
        for load in loads:
            load.result()


def keeps_growing(figure, values):
    """Whether the last quarter is higher than the second.

    >>> keeps_growing(LATENCY, range(100)), keeps_growing(LATENCY, [*range(20), *[20] * 80])
    (True, False)

    A node has more connections while it leads. Only a leak raises their minimum.

    >>> keeps_growing(DESCRIPTORS, range(100)), keeps_growing(DESCRIPTORS, [24] * 80 + [32] * 20)
    (True, False)
    """
    size = len(values) // 4
    level = min if figure == DESCRIPTORS else median
    return level(values[-size:]) > 1.03 * level(values[size : 2 * size]) + NOISE[figure]


def heap_growth(points):
    """How fast the least allocated memory rises from the second to the last quarter, per hour.

    Buffers and caches come and go, but only a leak raises the minimum.

    >>> heap_growth([(minute, 40 + minute / 60 + minute % 5) for minute in range(120)])
    1.0
    """
    size = len(points) // 4
    second, last = points[size : 2 * size], points[-size:]
    growth = min(value for _, value in last) - min(value for _, value in second)
    return growth / ((last[0][0] - second[0][0]) / 60)


def find_leaks(series):
    """Prints the growth of each heap, and returns a message for each failed check."""
    unmeasured = [name for name in [*series[MEMORY], CONTROL] if name not in series[HEAP]]
    failures = [f"The allocated memory of {name} was not measured" for name in unmeasured]
    for name, points in series[HEAP].items():
        if name not in RESTARTED:
            growth = heap_growth(points)
            print(f"{name}: {growth:+.2f} MiB per hour")
            is_leaking = growth > HEAP_MIB_PER_HOUR_MAX
            if name == CONTROL and not is_leaking:
                failures.append(f"The check has missed the leak that was planted in {LEAKING}")
            elif name != CONTROL and is_leaking:
                failures.append(f"Possible leak in {name}: its allocated memory keeps growing")
    return failures + [
        f"Possible leak in {name}: the measurement '{figure}' keeps growing"
        for figure in NOISE
        for name, points in series[figure].items()
        if keeps_growing(figure, [value for _, value in points])
    ]


def plot(series, path):
    pyplot.rcParams["svg.fonttype"] = "none"
    picture, plots = pyplot.subplots(len(series), sharex=True, figsize=(9, 12))
    colors = {name: f"C{nth}" for nth, name in enumerate(series[MEMORY])} | {CONTROL: "black"}
    for axes, (figure, lines) in zip(plots, series.items()):
        for name, points in lines.items():
            axes.plot(*zip(*points), label=name, color=colors[name], linewidth=1)
        axes.set(ylabel=figure, **({"yscale": "log"} if figure == LATENCY else {"ylim": 0}))
    lines = {line.get_label(): line for axes in plots for line in axes.lines}
    plots[0].legend(handles=lines.values(), ncols=4, loc="lower center", bbox_to_anchor=(0.5, 1))
    plots[-1].set_xlabel("minutes")
    picture.savefig(path, bbox_inches="tight")


def main():
    parser = argparse.ArgumentParser("bench/libraries/run soak", description=__doc__)
    parser.add_argument("--minutes", type=int, default=120, help="test duration (default: 120)")
    parser.add_argument(
        "--rate", type=float, default=50, help="target locks per second per client (default: 50)"
    )
    parser.add_argument(
        "--only",
        nargs="+",
        choices=PROGRAMS,
        default=PROGRAMS,
        help="test only the clients for these languages (default: all)",
    )
    out = Path("target/libraries/soak.svg")
    parser.add_argument("--out", type=Path, default=out, help=f"plot file (default: {out})")
    options = parser.parse_args()
    # Use as many worker threads as a node starts by default on a large host.
    os.environ.setdefault("LOCKRING_WORKERS", "8")
    with Measured(SETTINGS) as deployment:
        # Otherwise, each connection of redis-py would load all the CAs of the system.
        os.environ["SSL_CERT_FILE"] = deployment.ca
        soak = Soak(deployment, options.rate)
        try:
            soak.run(options.minutes, options.only)
        finally:
            plot(soak.series, options.out)
            for log in deployment.folder.glob("*.log"):
                shutil.copy(log, out.parent)
            print(f"The plot is in {options.out}, and the logs are in {out.parent}")
    if options.minutes < MINUTES_MIN:
        print("No guarantee was violated.")
        print(f"Leak detection was skipped, because it needs at least {MINUTES_MIN} minutes.")
        return
    sys.exit("\n".join(find_leaks(soak.series)) or None)


if __name__ == "__main__":
    main()
