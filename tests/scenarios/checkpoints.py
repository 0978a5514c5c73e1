"""A holder leaves a checkpoint for its successor."""

import re
import threading
import time
import urllib.error
import urllib.request
import uuid

from cluster import Cluster
from program import LONG_TTL, SOON, Lock, until


def checkpoint_reaches_each_successor(cluster: Cluster) -> None:
    """Each kind of grant includes the checkpoint. The empty text differs from none."""
    first, second = cluster.start_program(), cluster.start_program()
    lock = first.lock("a", ttl_ms=LONG_TTL)
    assert lock.checkpoint() is None
    wait = second.wait_for("a", ttl_ms=LONG_TTL)
    lock.save("")
    assert lock.checkpoint() == ""
    lock.release()
    assert wait.granted().checkpoint() == ""
    wait.release()

    # The longest texts, one of which grows to six times its size in JSON.
    previous = ""
    for settings, text in (
        ({}, "\x01" * 4096),
        ({"action": "campaign", "value": "v"}, "\U0001f512" * 1024),
        ({"others": ["b", "0"]}, '"\\\n\u2028<%s> '),
        ({"alternatives": ["b"]}, "null"),
    ):
        lock = first.lock("a", ttl_ms=LONG_TTL, **settings)
        assert lock.checkpoint() == previous, settings
        lock.save(text)
        assert lock.checkpoint() == text == cluster.checkpoint("a"), settings
        lock.release()
        previous = text

    reader = second.lock("a", shared=True, ttl_ms=LONG_TTL)
    assert reader.checkpoint() == previous
    reader.release()
    obstacle = first.lock("b", ttl_ms=LONG_TTL)
    wait = second.request("a", others=["b"], ttl_ms=LONG_TTL)
    until(lambda: cluster.waiting("b"))
    obstacle.release()
    assert wait.granted().checkpoint() == previous
    assert "error" not in wait.run("clear") and wait.checkpoint() is None
    wait.release()
    lock = first.lock("a", ttl_ms=LONG_TTL)
    assert lock.checkpoint() is None
    lock.release()


def invalid_checkpoint_is_not_sent(cluster: Cluster) -> None:
    """An invalid text, or a save without an exclusive lease, fails and leaves the lock held."""
    requests: list[bytes] = []
    balancer = cluster.start_balancer(lambda it: requests.append(it) or it)
    program = cluster.start_program([balancer.url])
    exclusive = program.lock("a", ttl_ms=LONG_TTL)
    shared = program.lock("b", ttl_ms=LONG_TTL, shared=True)
    for lock, text in (
        (exclusive, "secret" + "é" * 2045 + "x"),
        (exclusive, "secret\0"),
        (shared, "secret"),
    ):
        answer = lock.run("save", text=text)
        assert "secret" not in answer["error"] and not answer.get("is_lost"), answer
        assert lock.is_valid() and lock.checkpoint() is None
    assert not any(b"secret" in request for request in requests)
    exclusive.release()
    shared.release()


def former_holder_cannot_save(cluster: Cluster) -> None:
    """A write after a loss has no effect, and reports the loss without waiting for a renewal."""
    first, second = cluster.start_program(), cluster.start_program()
    for action in ("save", "clear", "finish"):
        lost = first.lock("a", ttl_ms=LONG_TTL)
        cluster.take_away("a", "break")
        lost.is_given_up = True  # The program cannot know yet that its lock is gone.
        lock = second.lock("a", ttl_ms=LONG_TTL)
        lock.save(action)
        assert lost.run(action, text="secret").get("is_lost")
        assert not lost.is_valid()
        assert cluster.checkpoint("a") == action and lock.is_valid()
        lost.run("release")
        lock.release()
    assert "secret" not in cluster.warnings()


def save_fails_in_an_outage(cluster: Cluster) -> None:
    """A save that cannot reach a quorum is not acknowledged, and ends with the lease."""
    lock = cluster.start_program().lock("a", ttl_ms=4_000)
    with cluster.outage():
        assert lock.run("save", text="late").get("is_lost")
    lock.run("release")


def late_write_loses(cluster: Cluster) -> None:
    """A failed save that arrives late neither overwrites nor obstructs the next write."""
    withheld: list[bytes] = []
    failure = cluster.error_response(500, code="internal", certainty="unknown")

    def withhold(data: bytes) -> bytes | None:
        if b'"text":"old"' not in data:
            return None
        withheld.append(data[data.index(b"{") :])
        return failure

    def deliver() -> int:
        headers = {**cluster.headers, "idempotency-key": uuid.uuid4().hex}
        url = cluster.leader()["api"] + "/v1/locks/a/checkpoint"
        request = urllib.request.Request(url, withheld.pop(), headers, method="PUT")
        try:
            return urllib.request.urlopen(request, timeout=SOON).status
        except urllib.error.HTTPError as error:
            return error.code

    program = cluster.start_program([cluster.start_balancer(answer=withhold).url])
    lock = program.lock("a", ttl_ms=LONG_TTL)
    for action, expected in (("clear", None), ("save", "new")):
        assert "error" in lock.run("save", text="old")
        assert "error" not in lock.run(action, text="new")
        assert deliver() == 412 and cluster.checkpoint("a") == expected

    for action in ("save", "finish"):
        assert "error" in lock.run("save", text="old") and lock.checkpoint() != "old"
        assert deliver() == 200
        assert "error" not in lock.run(action, text=action)
        assert cluster.checkpoint("a") == action


def saves_outlast_the_leader(cluster: Cluster) -> None:
    """No acknowledged save is lost when the leader fails, and the waiter gets the last one."""
    lock = cluster.start_program().lock("a", ttl_ms=LONG_TTL)
    wait = cluster.start_program().wait_for("a", ttl_ms=LONG_TTL)
    leader = cluster.leader()
    for count in range(20):
        save = lock.send("save", text=str(count))
        if count == 10:
            cluster.kill(leader)
        # On a busy machine, the election can take longer than the client retries.
        if "error" not in lock.program.answer(save):
            assert cluster.checkpoint("a") == str(count)
    lock.save("last")
    lock.release()
    assert wait.granted().checkpoint() == "last"
    wait.release()


def renewal_reports_checkpoint(cluster: Cluster) -> None:
    """A grant that only a renewal reports includes the checkpoint, also for any lock of a list."""
    connection = threading.local()  # The proxy has a thread for each.
    is_awaited = threading.Event()

    def hide_grant(data: bytes) -> bytes:
        if b" HTTP/1.1\r\n" in data:
            connection.acquires = b"/acquire" in data
        if re.search(rb'"awaited":"a"|"awaits_any":true', data):
            is_awaited.set()
        return b"" if data.startswith(b"HTTP/1.1 200") and connection.acquires else data

    holder = cluster.start_program()
    program = cluster.start_program([cluster.start_balancer(hide_grant).url])
    obstacle = holder.lock("b", ttl_ms=LONG_TTL)
    for name, settings in (("a", {}), ("b", {"alternatives": ["a"]})):
        lock = holder.lock("a", ttl_ms=LONG_TTL)
        is_awaited.clear()
        wait = program.wait_for(name, ttl_ms=9_000, **settings)
        assert is_awaited.wait(SOON)
        assert "error" not in lock.run("finish", text=f"for {name}")
        assert wait.granted().name == "a" and wait.checkpoint() == f"for {name}"
        wait.save("next")
        wait.release()
    obstacle.release()


def checkpoints_share_batches(cluster: Cluster) -> None:
    """Writes and grants carry checkpoints in batches too, even if a response is lost."""
    batches: list[bytes] = []

    def change(data: bytes) -> bytes:
        if data.startswith((b"POST ", b"PUT ")):
            time.sleep(0.1)  # lets the requests overlap
        if b'"responses"' in data:
            batches.append(data)
            return b"" if len(batches) == 1 else data
        return data

    def acquire_all() -> list[Lock]:
        locks = [program.request(f"a{nth}", ttl_ms=LONG_TTL) for nth in range(100)]
        return [lock.granted() for lock in locks]

    program = cluster.start_program([cluster.start_balancer(change).url])
    locks = acquire_all()
    for action in ("save", "finish"):
        batches.clear()
        for write in [lock.send(action, text=f"{action} {lock.name}") for lock in locks]:
            assert "error" not in program.answer(write), program.answer(write)
        assert batches

    batches.clear()
    locks = acquire_all()
    assert batches and all(lock.checkpoint() == f"finish {lock.name}" for lock in locks)
    for release in [lock.send("release") for lock in locks]:
        program.answer(release)


def release_carries_last_write(cluster: Cluster) -> None:
    """The last write and the release are one request. A renewal that overtakes it is no loss."""
    requests: list[bytes] = []
    connection = threading.local()
    is_overtaken = threading.Event()

    def delay_response(data: bytes) -> bytes:
        if b" HTTP/1.1\r\n" in data:
            requests.append(data)
            connection.releases = b"/release " in data
        elif b'"missing"' in data:
            is_overtaken.set()
        elif data.startswith(b"HTTP/1.1 ") and connection.releases:
            # A client may also stop renewing the session, so the wait is limited.
            is_overtaken.wait(4)
            is_overtaken.set()
            time.sleep(0.2)
        return data

    program = cluster.start_program([cluster.start_balancer(delay_response).url])
    lock = program.lock("a", ttl_ms=9_000)
    wait = cluster.start_program().wait_for("a", ttl_ms=LONG_TTL)
    answer = lock.run("finish", text="done")
    assert "error" not in answer, answer
    assert wait.granted().checkpoint() == "done"
    assert not lock.is_valid() and not any(it.startswith(b"PUT ") for it in requests)
    wait.release()
    until(lambda: not cluster.sessions())
    assert ("lost", lock.id) not in program.answers and "lost" not in cluster.warnings()


def last_write_has_unknown_outcome(cluster: Cluster) -> None:
    """A handle is invalid after a release with a last write that may have taken effect."""
    connection = threading.local()
    failure = cluster.error_response(500, code="internal", certainty="unknown")

    def hide_outcome(data: bytes) -> bytes:
        if b" HTTP/1.1\r\n" in data:
            connection.releases = b"/release " in data
        return failure if data.startswith(b"HTTP/1.1 ") and connection.releases else data

    program = cluster.start_program([cluster.start_balancer(hide_outcome).url])
    lock = program.lock("a", ttl_ms=LONG_TTL)
    assert "error" in lock.run("finish", text="done")
    assert not lock.is_valid()
    until(lambda: not cluster.sessions())


def close_completes_last_write(cluster: Cluster) -> None:
    """Closing a client waits for a release that is in flight, and does not cost its checkpoint."""
    is_sent = threading.Event()

    def delay(data: bytes) -> bytes:
        if b"/release" in data:
            is_sent.set()
            time.sleep(2)
        return data

    program = cluster.start_program([cluster.start_balancer(delay).url])
    program.lock("a", ttl_ms=LONG_TTL).send("finish", text="done")
    assert is_sent.wait(SOON)
    program.run("close")
    program.process.kill()
    assert cluster.checkpoint("a") == "done" and not cluster.fences("a")


def quota_refuses_checkpoint(cluster: Cluster) -> None:
    """A full quota refuses growth without retries. It releases no lock, and allows other writes."""
    (file,) = cluster.add_tokens("small", quota="stored_mib_max = 1")
    refusals: list[bytes] = []

    def count(data: bytes) -> bytes:
        refusals.extend(re.findall(rb"^HTTP/1.1 429", data))
        return data

    program = cluster.start_program([cluster.start_balancer(count).url], LOCKRING_TOKEN_FILE=file)
    locks = [program.request(f"a{nth:03}", ttl_ms=LONG_TTL) for nth in range(256)]
    assert all("fence" in lock.answer() for lock in locks)
    saved, cleared, refused, *others = locks
    for lock in (saved, cleared):
        lock.save("x" * 4096)
    for save in [lock.send("save", text="x" * 4096) for lock in others]:
        program.answer(save)

    refusals.clear()
    assert "error" in refused.granted().run("save", text="x" * 4096)
    assert len(refusals) == 1 and refused.is_valid()
    answer = refused.run("finish", text="x" * 4096)
    assert not answer.get("is_lost") and len(refusals) == 2, answer
    assert cluster.checkpoint(refused.name) is None
    # In Rust, the call consumes the guard.
    if "examples/adapter" not in cluster.adapter[0]:
        assert refused.is_valid() and cluster.fences(refused.name) == [refused.fence]
        assert "error" not in cleared.run("clear")
        assert "error" not in refused.run("finish", text="fits")
    assert "error" not in saved.run("finish", text="y" * 4096)
    for release in [lock.send("release") for lock in locks]:
        program.answer(release)
