"""Saves whose calls are still waiting when the next save, a release or a close is called."""

import re
import threading
import time

from cluster import Cluster
from program import LONG_TTL, SOON, Lock, until

# Seconds that a thread of an adapter gets to enter its call. Nothing shows that a save is queued.
_START_TIME = 0.7


def queued_saves_are_merged(cluster: Cluster) -> None:
    """A newer text replaces a queued one, and the calls of both complete with its write."""
    gate = _Gate(cluster)
    lock = gate.program.lock("a", ttl_ms=LONG_TTL)
    saves = gate.queue(lock, "first", *(f"older {nth}" for nth in range(100)), "newest")
    gate.open()
    gate.assert_success(*saves)
    assert cluster.checkpoint("a") == lock.checkpoint() == "newest"
    assert gate.texts == {"first", "newest"}, gate.texts
    lock.release()


def release_completes_pending_saves(cluster: Cluster) -> None:
    """The next holder gets the newest text whose save was called before the release."""
    gate = _Gate(cluster)
    successor = cluster.start_program()
    for texts in (["only"], ["first", "older", "newest"]):
        lock = gate.program.lock("a", ttl_ms=LONG_TTL)
        wait = successor.wait_for("a", ttl_ms=LONG_TTL)
        calls = [*gate.queue(lock, *texts), lock.send("release")]
        gate.open()
        gate.assert_success(*calls)
        assert wait.granted().checkpoint() == texts[-1]
        wait.release()


def release_follows_saves_at_once(cluster: Cluster) -> None:
    """A save that was started just before the release is stored, or else its call fails."""
    program = cluster.start_program()
    for nth in range(10):
        lock = program.lock("a", ttl_ms=LONG_TTL)
        save = lock.send("save", text=str(nth))
        lock.release()
        # A thread can be overtaken before it has entered the call. A task or a promise cannot.
        if cluster.adapter[0] == "node" or cluster.adapter[-1] == "async":
            assert "error" not in program.answer(save), program.answer(save)
        if "error" not in program.answer(save):
            assert cluster.checkpoint("a") == str(nth)


def period_follows_pending_saves(cluster: Cluster) -> None:
    """A release with a period first stores the newest text."""
    gate = _Gate(cluster)
    lock = gate.program.lock("a", ttl_ms=LONG_TTL)
    saves = gate.queue(lock, "first", "older", "newest")
    completion = lock.send("complete", period_ms=LONG_TTL)
    gate.open()
    gate.assert_success(*saves, completion)
    assert cluster.checkpoint("a") == "newest"
    assert gate.program.request("a", wait_ms=0).answer().get("delay_cause") == "once_per"


def last_write_replaces_pending_saves(cluster: Cluster) -> None:
    """A release that carries a text replaces the queued texts, whose calls complete with it."""
    gate = _Gate(cluster)
    lock = gate.program.lock("a", ttl_ms=LONG_TTL)
    calls = [*gate.queue(lock, "first", "older"), lock.send("finish", text="last")]
    gate.open()
    gate.assert_success(*calls)
    assert cluster.checkpoint("a") == "last"
    assert "older" not in gate.texts or _release_consumes_handle(cluster), gate.texts


def close_completes_pending_saves(cluster: Cluster) -> None:
    """Closing a client stores the newest text before it reports the lock as lost."""
    gate = _Gate(cluster)
    lock = gate.program.lock("a", ttl_ms=LONG_TTL)
    saves = gate.queue(lock, "first", "older", "newest")
    close = gate.program.send("close")
    gate.open()
    gate.assert_success(close)
    assert cluster.checkpoint("a") == "newest"
    gate.assert_success(*saves)
    lock.wait_for_loss()
    lock.run("release")


def pending_save_fails_the_release(cluster: Cluster) -> None:
    """If the newest save fails, the lock is released without a period, and the release fails."""
    gate = _Gate(cluster)
    for action, texts in (
        ("release", ["fails"]),
        ("release", ["first", "fails"]),
        ("complete", ["first", "fails"]),
    ):
        lock = gate.program.lock("a", ttl_ms=LONG_TTL, wait_ms=0)
        saves = gate.queue(lock, *texts)
        period_ms = 1 if _release_consumes_handle(cluster) else LONG_TTL
        release = lock.send(action, **({"period_ms": period_ms} if action == "complete" else {}))
        gate.open()
        assert "error" in gate.program.answer(saves[-1])
        answer = gate.program.answer(release)
        assert "error" in answer or _release_consumes_handle(cluster), (action, texts)
        assert not answer.get("is_lost"), answer
        until(lambda: not cluster.sessions())

    # The failure of an older save does not matter once the newest text is stored.
    lock = gate.program.lock("a", ttl_ms=LONG_TTL, wait_ms=2_000)
    older, newest = gate.queue(lock, "fails", "newest")
    release = lock.send("release")
    gate.open()
    gate.assert_success(newest, release)
    assert "error" in gate.program.answer(older) and cluster.checkpoint("a") == "newest"

    # Nor does a failure that the application already knows of.
    lock = gate.program.lock("a", ttl_ms=LONG_TTL)
    assert "error" in lock.run("save", text="fails")
    lock.release()


def pending_save_fails_the_close(cluster: Cluster) -> None:
    """If the newest save fails, closing the client fails or logs a warning."""
    gate = _Gate(cluster)
    lock = gate.program.lock("a", ttl_ms=LONG_TTL)
    gate.queue(lock, "first", "fails")
    close = gate.program.send("close")
    gate.open()
    answer = gate.program.answer(close)
    until(lambda: "error" in answer or "checkpoint" in cluster.warnings())
    lock.wait_for_loss()
    lock.run("release")


class _Gate:
    """A program behind a proxy that can delay writes, and that refuses the text `fails`."""

    def __init__(self, cluster: Cluster) -> None:
        #: The texts that the program has sent.
        self.texts: set[str] = set()
        self._flows = threading.Event()
        self._flows.set()
        self._has_write = threading.Event()
        self._failure = cluster.error_response(500, code="internal", certainty="unknown")
        self.program = cluster.start_program([cluster.start_balancer(answer=self._inspect).url])

    def queue(self, lock: Lock, first: str, *others: str) -> list[int]:
        """Starts saves, and returns their commands. The first one stays in flight until `open`."""
        self._flows.clear()
        self._has_write.clear()
        saves = [lock.send("save", text=first)]
        assert self._has_write.wait(SOON)

        for texts in filter(None, (others[:-1], others[-1:])):
            saves += [lock.send("save", text=text) for text in texts]
            time.sleep(_START_TIME)
        return saves

    def open(self) -> None:
        """Lets the writes pass, once the latest command has had time to start."""
        time.sleep(_START_TIME)
        self._flows.set()

    def assert_success(self, *commands: int) -> None:
        for command in commands:
            assert "error" not in self.program.answer(command), self.program.answer(command)

    def _inspect(self, data: bytes) -> bytes | None:
        match = re.search(rb'"text":"(.*?)"', data)
        if not match or data.startswith(b"HTTP/1.1 "):
            return None
        self.texts.add(match[1].decode())
        self._has_write.set()
        self._flows.wait(SOON)
        return self._failure if match[1] == b"fails" else None


def _release_consumes_handle(cluster: Cluster) -> bool:
    """Whether no save can be pending at a release. Rust's adapter awaits the saves first."""
    return "examples/adapter" in cluster.adapter[0]
