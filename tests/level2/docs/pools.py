"""Runs the ID generator of docs/guides/semaphores.md with a holder that has lost its lease."""

import itertools
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

from lockring import Client, LockLost

NOW_MS = 1_800_000_000_000


class FakeLock:
    """A lock in memory, because the pauses need thousands of holders."""

    def __init__(self):
        self.checkpoint = None
        self.holder = None
        self.saves = 0

    def acquire(self):
        def save(value):
            if self.holder is not lease:
                raise LockLost
            self.checkpoint = lease.checkpoint = str(value)
            self.saves += 1

        lease = SimpleNamespace(name="worker-ids/1", checkpoint=self.checkpoint, save=save)
        self.holder = lease
        return lease


class Worker:
    """A generator on a host with its own clock."""

    def __init__(self, source):
        self.recipe = {"__name__": "recipe"}
        exec(compile(source, "recipe", "exec"), self.recipe)
        self.recipe["time"] = SimpleNamespace(time_ns=lambda: self.now_ms * 1_000_000)

    def start(self, lease, skew_ms=0):
        self.generator = self.recipe["IdGenerator"](lease)
        self.now_ms = NOW_MS + skew_ms
        self.ids = []
        self.is_fenced = False
        return self

    def drift_ms(self):
        """How far the timestamp of the last ID is ahead of the clock."""
        return (self.ids[-1] >> 22) + self.recipe["EPOCH_MS"] - self.now_ms

    def generate(self, clock_steps_ms):
        """Generates one ID after each step of the clock."""
        for step_ms in clock_steps_ms:
            self.now_ms += step_ms
            try:
                self.ids.append(self.generator.next_id())
            except LockLost:
                self.is_fenced = True


def run_with_pause(work, instruction, meanwhile):
    """Calls `meanwhile` before this instruction of the recipe. False if `work` ends earlier."""
    executed = 0

    def trace(frame, event, _):
        nonlocal executed
        if frame.f_code.co_filename != "recipe":
            return None
        frame.f_trace_opcodes = True
        if event == "opcode":
            if executed == instruction:
                meanwhile()
            executed += 1
        return trace

    # Python 3.12 reports instructions only if a frame has asked for them before `settrace`.
    sys._getframe().f_trace_opcodes = True
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(None)
    return executed > instruction


def finds_duplicates(source):
    """Pauses the previous holder at each instruction, while its successor begins to work."""
    old, new = Worker(source), Worker(source)
    # The clock stands still, passes the end of a range, and is stepped backwards.
    steps_ms = [0, 0, 1_000, -1_000]
    for skew_ms in (-5_000, -1_000, 0, 1_000):
        for instruction in itertools.count():
            lock = FakeLock()
            old.start(lock.acquire())
            if not run_with_pause(
                lambda: old.generate(steps_ms),
                instruction,
                lambda: new.start(lock.acquire(), skew_ms).generate(steps_ms),
            ):
                assert instruction > 100, "the instructions were not traced"
                break
            # Both continue, and their clocks pass the times that the other has used.
            for _ in range(7):
                new.generate([1_000, 0])
                old.generate([1_000, 0])
            ids = old.ids + new.ids
            if len(set(ids)) < len(ids):
                return True
            assert old.is_fenced and not new.is_fenced
            assert new.ids and new.ids == sorted(new.ids) and old.ids == sorted(old.ids)
    return False


def check_real_successor(source):
    """In the cluster too, a successor whose clock is behind continues after the lost holder."""
    lock = Client.from_env().lock_any(["worker-ids/1"], ttl=600)
    old = Worker(source).start(lock.acquire())
    old.generate([0, 1_000])
    subprocess.run(["lockring", "break", "worker-ids/1", "--reason", "test"], check=True)
    new = Worker(source).start(lock.acquire(), -5_000)
    new.generate([0])
    old.generate([0, 1_000])
    assert old.is_fenced and len(old.ids) == 3 and max(old.ids) < min(new.ids)


def check_sequence_overflow(source):
    """With a stopped clock, the IDs continue through the next milliseconds and ranges."""
    worker = Worker(source).start(FakeLock().acquire())
    worker.generate([0] * 5 * 4_096)
    assert len(worker.ids) == 5 * 4_096 and worker.ids == sorted(set(worker.ids))
    assert {number >> 12 & 1_023 for number in worker.ids} == {1}


def check_drift(source):
    """A busy holder reserves a second at a time, and its short-lived successors catch up."""
    lock = FakeLock()
    worker = Worker(source).start(lock.acquire())
    worker.generate([1] * 5_024)
    # Ten growing ranges cover the first 1,023 ms.
    assert lock.saves <= 10 + 5
    for elapsed_ms in range(5_025, 7_025, 10):
        worker.start(lock.acquire(), elapsed_ms).generate([0])
        assert worker.drift_ms() <= 1_000, worker.drift_ms()
    assert worker.drift_ms() == 0, worker.drift_ms()


def check_clock_beyond_41_bits(source):
    """One such reading affects neither the generator nor the next holder of its worker ID."""
    lock = FakeLock()
    worker = Worker(source).start(lock.acquire())
    eighty_years_ms = 80 * 365 * 86_400_000
    with suppress(OverflowError):
        worker.generate([eighty_years_ms])
    assert not worker.ids
    worker.generate([-eighty_years_ms])
    assert worker.drift_ms() == 0, worker.drift_ms()
    worker.start(lock.acquire(), 1_000).generate([0])
    assert worker.drift_ms() == 0, worker.drift_ms()


def main():
    _, worker_ids = re.findall(r"```python\n(.*?)```", Path("pools.md").read_text(), re.DOTALL)
    check_real_successor(worker_ids)
    check_sequence_overflow(worker_ids)
    check_drift(worker_ids)
    check_clock_beyond_41_bits(worker_ids)
    assert not finds_duplicates(worker_ids)

    # The same faults must expose a generator that trusts its clock.
    for correct, wrong in [
        ("max(int(self.lease.checkpoint or 0), now)", "now"),
        ("if self.next >= self.end:", "if self.end == 0:"),
        ("self.next = start_ms * IDS_PER_MS", "pass"),
    ]:
        assert correct in worker_ids, correct
        assert finds_duplicates(worker_ids.replace(correct, wrong)), wrong


main()
