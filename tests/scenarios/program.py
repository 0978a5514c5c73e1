"""Programs that use the client under test, and their locks."""

import json
import os
import subprocess
import threading
import time
from contextlib import suppress

# Seconds within which a client or the cluster must react. It usually takes less than one.
SOON = 30
# No scenario lasts as long. So a lock with this TTL is only free if its client has released it.
LONG_TTL = 600_000


def until(is_true):
    """Waits until a condition is true, and returns its value. Failed requests count as false."""
    deadline = time.monotonic() + SOON
    while time.monotonic() < deadline:
        with suppress(OSError):
            if value := is_true():
                return value
        time.sleep(0.02)
    raise AssertionError(f"the condition was false for {SOON} s")


class Program:
    """A process that runs commands with the client under test, see README.md."""

    def __init__(self, cluster, endpoints, variables):
        self.cluster = cluster
        self.commands = 0
        self.answers = {}
        self.changed = threading.Condition()
        self.process = subprocess.Popen(
            # The usual limit. Node.js would raise it if it were only the soft one.
            ["prlimit", "--nofile=1024", *cluster.adapter],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=(cluster.directory / "programs.log").open("a"),
            env={
                **os.environ,
                "LOCKRING_ENDPOINTS": ",".join(endpoints),
                "LOCKRING_LIFE_DIR": str(cluster.directory / "life"),
                **{name: str(value) for name, value in variables.items()},
            },
            text=True,
        )
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        for line in self.process.stdout:
            answer = json.loads(line)
            with self.changed:
                # Only the reports of a loss and of a revocation have no `id`.
                kind = "lost" if "lost" in answer else "revoked"
                self.answers[answer.get("id") or (kind, answer[kind])] = answer
                self.changed.notify_all()

    def send(self, action, **arguments):
        """Sends a command, and returns its id."""
        self.commands += 1
        command = {"id": self.commands, "do": action, **arguments}
        self.process.stdin.write(json.dumps(command) + "\n")
        self.process.stdin.flush()
        return self.commands

    def answer(self, command):
        """Waits for the answer to a command, for as long as the program answers others."""
        with self.changed:
            while command not in self.answers:
                assert self.changed.wait(SOON), f"the program has not answered {command}"
        return self.answers[command]

    def run(self, action, **arguments):
        """Sends a command that must succeed, and returns its answer."""
        answer = self.answer(self.send(action, **arguments))
        assert "error" not in answer, answer
        return answer

    def request(self, name, action="lock", **settings):
        """Requests a lock, without waiting for it."""
        return Lock(self, name, action, settings)

    def wait_for(self, name, **settings):
        """Requests a lock that others have, and returns when the request is in the queue."""
        waiting = self.cluster.waiting(name)
        lock = self.request(name, **settings)
        until(lambda: self.cluster.waiting(name) > waiting)
        return lock

    def lock(self, name, **settings):
        """Acquires a lock."""
        return self.request(name, **settings).granted()


class Lock:
    """A lock that a program has requested."""

    def __init__(self, program, name, action, settings):
        self.program = program
        self.name = name
        self.is_exclusive = settings.keys().isdisjoint({"shared", "permits"})
        self.is_given_up = False
        self.id = program.send(action, name=name, **settings)

    def is_answered(self):
        return self.id in self.program.answers

    def answer(self):
        """Waits for the answer to the request."""
        return self.program.answer(self.id)

    def granted(self):
        """Waits until the program has the lock. Its fence must be higher than those before.

        Asks earlier holders whether they still use the lock. `Cluster.check` reads the answers at
        the end, because a program can be paused now.
        """
        answer = self.answer()
        assert "fence" in answer, answer
        self.fence = answer["fence"]
        self.name = answer.get("lock", self.name)
        cluster = self.program.cluster
        for earlier in cluster.locks:
            if earlier.name == self.name:
                assert earlier.fence < self.fence, "the fence has not risen"
                is_alive = earlier.program.process.poll() is None
                if self.is_exclusive and is_alive and not earlier.is_given_up:
                    cluster.states.append((earlier, earlier.send("state")))
        cluster.locks.append(self)
        return self

    def send(self, action, **arguments):
        """Sends a command for this lock, and returns its id."""
        self.is_given_up |= action in ("release", "drop", "complete", "finish")
        return self.program.send(action, of=self.id, **arguments)

    def run(self, action, **arguments):
        """Sends a command for this lock, and waits for the answer."""
        return self.program.answer(self.send(action, **arguments))

    def release(self):
        answer = self.run("release")
        assert "error" not in answer, answer

    def save(self, text):
        answer = self.run("save", text=text)
        assert "error" not in answer, answer

    def checkpoint(self):
        """The checkpoint that the handle reports."""
        return self.run("state").get("checkpoint")

    def is_valid(self):
        state = self.run("state")
        assert state["fence"] == self.answer()["fence"], "the fence of a handle has changed"
        return state["valid"]

    def wait_for_loss(self):
        """Waits until the client reports that the lock is lost."""
        self.program.answer(("lost", self.id))
        assert not self.is_valid()
