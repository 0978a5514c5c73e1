"""Compares each lockring client with the usual libraries for etcd or ZooKeeper, and for Redis."""

import argparse
import sys
import time
from statistics import median
from typing import NamedTuple

from deployment import PROGRAMS, Processes
from servers import SERVERS

# The library for each system, by language.
LIBRARIES = {
    "Rust": {"etcd": "etcd-client", "Redis": "rslock"},
    "Go": {"etcd": "clientv3", "Redis": "redsync"},
    "Java": {"ZooKeeper": "Curator", "Redis": "Redisson"},
    "Node.js": {"etcd": "etcd3", "Redis": "redlock"},
    "Python": {"ZooKeeper": "kazoo", "Redis": "redis-py"},
}
# How long each program runs before it is measured, so that its code has been compiled.
WARM_UP_SECONDS = {"Java": 10, "Node.js": 3}
OCCASIONAL_PAUSE = 1.6


class Load(NamedTuple):
    callers: int
    locks: int
    is_distant: bool = False


LOADS = {
    "1 caller": Load(1, 1),
    "64 callers": Load(64, 64),
    "256 callers": Load(256, 256),
    "8 callers, 1 lock": Load(8, 1),
    "256 callers, 100 ms": Load(256, 256, is_distant=True),
}


class Figures(NamedTuple):
    rate: float
    #: The CPU time for a lock in the client and in the servers, in microseconds.
    client: float
    servers: float


def cpu_seconds(processes: Processes, prefix: str) -> float:
    parents = [it for name, it in processes.processes.items() if name.startswith(prefix)]
    members = [member for it in parents for member in (it, *it.children())]
    # This is the clock of a whole process, which is more precise than the times in `/proc`.
    return sum(time.clock_gettime(~member.pid << 3 | 2) for member in members)


def measure(processes: Processes, system: str, load: Load, seconds: float) -> Figures:
    program = f"{'distant' if load.is_distant else 'local'} {system}"
    before = [cpu_seconds(processes, prefix) for prefix in (program, system)]
    processes.request(program, f"load {load.callers} {load.locks} {seconds}")
    count, seconds = processes.answer(program)
    after = [cpu_seconds(processes, prefix) for prefix in (program, system)]
    client, servers = (1e6 * (end - start) / count for start, end in zip(before, after))
    return Figures(count / seconds, client, servers)


def occasional_ms(processes: Processes, systems: list[str], rounds: int) -> list[float]:
    """Returns the median time of a lock and its release after a pause, for each system."""
    times: dict[str, list[float]] = {system: [] for system in systems}
    for _ in range(rounds):
        for system in systems:
            time.sleep(OCCASIONAL_PAUSE / len(systems))
            processes.request(f"local {system}", "load-0")
            times[system].append(1000 * processes.answer(f"local {system}")[1])
    return [median(each) for each in times.values()]


def compare(processes: Processes, language: str, ports: dict, options: argparse.Namespace) -> None:
    systems = [it for it in ("lockring", *LIBRARIES[language]) if it in options.systems]
    for system in systems:
        for place, port in zip(("local", "distant"), ports[system]):
            address = f"127.0.0.1:{port}"
            variables = {"SYSTEM": system, "ADDRESS": address, "LOCKRING_ENDPOINTS": address}
            processes.start(f"{place} {system}", PROGRAMS[language], **variables)
        warm_up = WARM_UP_SECONDS.get(language, 1) / 2
        for load in ("1 caller", "64 callers", "256 callers, 100 ms"):
            measure(processes, system, LOADS[load], warm_up)

    names = [f"{LIBRARIES[language][it]} ({it})" if it != "lockring" else it for it in systems]
    print(f"\n| {language} | {' | '.join(names)} |\n|---|{'---:|' * len(systems)}")
    cells = [f"{ms:.1f} ms" for ms in occasional_ms(processes, systems, 2 * options.rounds - 1)]
    print(f"| Occasional caller | {' | '.join(cells)} |", flush=True)
    for name, load in LOADS.items():
        rounds = [
            [measure(processes, system, load, options.seconds) for system in systems]
            for _ in range(options.rounds)
        ]
        medians = [Figures(*map(median, zip(*runs))) for runs in zip(*rounds)]
        cells = [f"{it.rate:,.0f} ({it.client:,.0f} + {it.servers:,.0f} µs)" for it in medians]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)

    for system in systems:
        for place in ("local", "distant"):
            processes.processes.pop(f"{place} {system}").kill()


def main() -> None:
    parser = argparse.ArgumentParser("bench/libraries/run compare", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=PROGRAMS, default=PROGRAMS, help="languages (default: all)")
    add("--systems", nargs="+", choices=SERVERS, default=SERVERS, help="systems (default: all)")
    add("--rounds", type=int, default=5, help="rounds of each load (default: 5)")
    add("--seconds", type=float, default=1, help="duration of a round (default: 1)")
    options = parser.parse_args()

    with Processes() as processes:
        ports = {}
        for system in options.systems:
            local, distant = SERVERS[system](processes), processes.reserve_port()
            delay = [sys.executable, "bench/libraries/delay.py", str(distant), str(local)]
            processes.start(f"delay {system}", delay).stdout.readline()
            ports[system] = (local, distant)
        for language in options.only:
            compare(processes, language, ports, options)


if __name__ == "__main__":
    main()
