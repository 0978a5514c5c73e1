"""Scenarios for the examples that keep counters in memory, and save them in PostgreSQL."""

import random
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from cluster import Proxy
from postgres import Postgres, free_port, url_of
from program import SOON, until
from ring import SLOTS, Server

TABLE = "CREATE TABLE counters (key text PRIMARY KEY, count bigint NOT NULL, fence bigint NOT NULL)"


class Copy(Server):
    """The example of the next client."""

    def __init__(self, ring, database, address=None):
        self.address = address or f"127.0.0.1:{free_port()}"
        command = [*next(ring.turns).example, self.address]
        self.process = ring.start(command, DATABASE_URL=url_of(database.address))
        ring.programs.append(self)
        assert self.process.stdout.readline(), "the example has not started"

    def begin(self, key):
        return self.send(target=f"/counters/{key}")

    def increment(self, key):
        response = self.begin(key).answer()
        assert response.status == 200, (response.status, response.body)
        return int(response.body)


@contextmanager
def _database(ring):
    ring.name = "counters"
    with Postgres() as database:
        database.run(TABLE)
        yield database


def _saved(database):
    return {key: int(count) for key, count in database.run("SELECT key, count FROM counters")}


def _settle(ring, copies):
    def is_settled(table):
        has_shares = all(table.slots(copy.address) > SLOTS / len(copies) / 2 for copy in copies)
        return (
            has_shares and not table.moving and not any(r["loading"] for r in table.rows.values())
        )

    return ring.wait(is_settled)


@contextmanager
def _load(copies):
    """Increments counters through the copies that are in the list. Yields the answers by key."""
    answers = defaultdict(list)
    done = threading.Event()

    def work():
        while not done.wait(0.01):
            # A few keys get simultaneous requests.
            key = f"key-{random.randrange(random.choice([3, 300]))}"
            count = random.choice(copies[:]).increment(key)
            answers[key].append(count)

    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work) for _ in range(4)]
        try:
            yield answers
        finally:
            done.set()
    for worker in workers:
        worker.result()


def copies_are_restarted_and_added(ring):
    """Under load, three copies restart and grow to five. Each increment counts exactly once."""
    with _database(ring) as database:
        copies = [Copy(ring, database) for _ in range(3)]
        _settle(ring, copies)
        with _load(copies) as answers:
            for _ in range(3):
                # As a load balancer does, send no new requests to a copy that stops.
                old = copies.pop(0)
                old.process.terminate()
                ring.wait(lambda table, old=old: old.address not in table.rows)
                assert old.process.wait(SOON) == 0
                copies.append(Copy(ring, database, old.address))
                _settle(ring, copies)
            copies += [Copy(ring, database) for _ in range(2)]
            _settle(ring, copies)
        assert len(answers) > 100, "the load has missed most moves"
        for key, counts in answers.items():
            assert sorted(counts) == list(range(1, len(counts) + 1)), key
        assert _saved(database) == {key: len(counts) for key, counts in answers.items()}


class _Failure:
    """A copy that has all keys, and whose save of the key `late` is stuck in the network."""

    def __init__(self, ring, database):
        self.ring = ring
        self.database = database
        self.delays, self.is_stuck, self.continues = (threading.Event() for _ in range(3))
        self.old = Copy(ring, Proxy(database.address, self.delay))
        assert [self.old.increment(key) for key in ("late", "idle")] == [1, 1]
        self.fence = str(ring.table().find("epochs", "late"))
        assert self.statements("idle") > 0
        self.delays.set()
        self.running = self.old.begin("late")
        assert self.is_stuck.wait(SOON)

    def delay(self, data):
        if self.delays.is_set() and b"late" in data:
            self.is_stuck.set()
            self.continues.wait()
        return data

    def statements(self, key):
        """How many statements with this key and the old fence the database has run."""
        lines = self.database.log.read_text().splitlines()
        return sum(f"'{key}'" in line and self.fence in line for line in lines)

    def take_over(self):
        """Lets another copy count on, and then lets the save arrive."""
        new = Copy(self.ring, self.database)
        self.ring.wait(lambda table: table.slots(new.address) == SLOTS)
        for key in ("late", "idle"):
            assert [new.increment(key) for _ in range(3)] == [2, 3, 4]
        before = self.statements("late")
        self.continues.set()
        until(lambda: self.statements("late") > before)
        active = "SELECT 1 FROM pg_stat_activity WHERE state = 'active' AND pid <> pg_backend_pid()"
        until(lambda: not self.database.run(active))
        assert _saved(self.database) == {"late": 4, "idle": 4}


def copy_is_killed(ring):
    """The database refuses a save that arrives after another copy has taken over."""
    with _database(ring) as database:
        failure = _Failure(ring, database)
        failure.old.process.kill()
        failure.take_over()


def copy_is_paused(ring):
    """The same, and the copy begins no request with the fence that it has lost."""
    with _database(ring) as database:
        failure = _Failure(ring, database)
        before = failure.statements("idle")
        with failure.old.paused():
            waiting = failure.old.begin("idle")
            failure.take_over()
        try:
            assert failure.running.answer().status >= 500
        except ConnectionError:
            pass  # The wrapper has cancelled the request.
        assert int(waiting.answer().body) == 5
        assert failure.old.increment("late") == 5
        assert failure.statements("idle") == before
