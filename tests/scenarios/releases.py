"""The response to a release says whether the lease lasted until the release was called."""

import re
import threading
import time

from cluster import Cluster
from program import LONG_TTL, Lock, Program, until


def break_is_reported_after_a_partition(cluster: Cluster) -> None:
    """A release reports a break, even if it only arrives after the session has expired."""
    program, is_cut_off = _start_behind_partition(cluster, b"")
    lock = program.lock("a", ttl_ms=4_000)
    is_cut_off.set()
    cluster.take_away("a", "break")
    release = lock.send("release")
    until(lambda: not cluster.sessions())
    is_cut_off.clear()
    assert program.answer(release).get("is_lost"), program.answer(release)


def break_is_reported_on_a_retry(cluster: Cluster) -> None:
    """A repeated release reports a break, also if the cluster has forgotten its first response."""
    lost_responses: list[bool] = []
    forgets = False

    def change(data: bytes) -> bytes:
        if forgets and data.startswith(b"DELETE "):
            return re.sub(rb"(?i)\r\n(idempotency-key|lockring-seen):[^\r]*", b"", data)
        return b"" if b'"released"' in data and lost_responses and lost_responses.pop() else data

    program = cluster.start_program([cluster.start_balancer(change).url])
    for forgets in (False, True):
        for broken in (None, "a", "b"):
            lock = program.lock("a", others=["b"], ttl_ms=LONG_TTL)
            if broken:
                cluster.take_away(broken, "break")
            lost_responses.append(True)
            answer = lock.run("release")
            assert answer.get("is_lost") if broken else "error" not in answer, (forgets, answer)
            until(lambda: not lost_responses)


def lease_runs_out_during_release(cluster: Cluster) -> None:
    """A TTL or a maximum hold time that runs out after the release was called is no loss."""
    for dropped, settings in (
        (b"", {"ttl_ms": 4_000}),
        (b"DELETE ", {"ttl_ms": LONG_TTL, "max_hold_ms": 4_000}),
        # A client that still renews the session learns that the lease is missing.
        (b"DELETE ", {"ttl_ms": 6_000, "max_hold_ms": 4_000}),
    ):
        program, is_cut_off = _start_behind_partition(cluster, dropped)
        lock = program.lock("a", **settings)
        is_cut_off.set()
        release = lock.send("release")
        until(lambda: not cluster.fences("a"))
        is_cut_off.clear()
        assert "error" not in program.answer(release), (settings, program.answer(release))
        assert ("lost", lock.id) not in program.answers, settings


def forgotten_release_is_not_confirmed(cluster: Cluster) -> None:
    """If the cluster no longer knows how a session has ended, the release reports a loss."""
    unknown = cluster.error_response(
        410, code="session_gone", cause="never_existed", certainty="no_effect"
    )
    balancer = cluster.start_balancer(lambda data: unknown if b'"released"' in data else data)
    answer = cluster.start_program([balancer.url]).lock("a", ttl_ms=LONG_TTL).run("release")
    assert answer.get("is_lost"), answer


def period_starts_despite_a_broken_lock(cluster: Cluster) -> None:
    """If one of several locks was broken, the others still get their period."""
    if "examples/adapter" in cluster.adapter[0]:
        return  # Rust has no period for several locks.
    program = cluster.start_program()
    lock = program.lock("a", others=["b"], ttl_ms=LONG_TTL)
    cluster.take_away("a", "break")
    assert lock.run("complete", period_ms=LONG_TTL).get("is_lost")
    assert program.request("b", wait_ms=0).answer().get("delay_cause") == "once_per"


def refusal_follows_the_partial_release(cluster: Cluster) -> None:
    """A call that has got only some of its locks waits briefly for their release."""
    answered_early: list[bool] = []

    def delay(data: bytes) -> bytes:
        if data.startswith(b"DELETE "):
            time.sleep(0.2)
            answered_early.append(wait.is_answered())
        return data

    def waits_for_release() -> bool:
        nonlocal wait
        answered_early.clear()
        wait = program.request("a", others=["b"], ttl_ms=LONG_TTL, wait_ms=2_000)
        assert "held" in wait.answer(), wait.answer()
        until(lambda: not cluster.fences("a"))
        return answered_early[:1] == [False]

    obstacle = cluster.start_program().lock("b", ttl_ms=LONG_TTL)
    program = cluster.start_program([cluster.start_balancer(delay).url])
    wait: Lock
    # On a busy machine, the release can take longer than the call waits.
    until(waits_for_release)
    obstacle.release()


def close_has_one_time_limit(cluster: Cluster) -> None:
    """Releases that are acknowledged one by one do not extend the time limit of a close."""
    # When each lock's release gets through. The last one would keep the close waiting for 42 s.
    arrivals: dict[bytes, float] = {}

    def change(data: bytes) -> bytes:
        is_early = any(path in data and time.monotonic() < at for path, at in arrivals.items())
        return b"" if is_early else data

    program = cluster.start_program([cluster.start_balancer(change).url])
    locks = [program.lock(f"a{nth}", ttl_ms=LONG_TTL) for nth in range(7)]
    arrivals = {b"/a%d/" % nth: time.monotonic() + 6 * (nth + 1) for nth in range(7)}
    for lock in locks:
        lock.send("complete", period_ms=1)
    time.sleep(0.5)
    close = program.send("close")
    until(lambda: close in program.answers)
    cluster.locks.clear()  # A lock may stay until its TTL has passed.


def _start_behind_partition(cluster: Cluster, prefix: bytes) -> tuple[Program, threading.Event]:
    """Starts a program. While the event is set, data that starts with `prefix` does not arrive."""
    is_cut_off = threading.Event()
    balancer = cluster.start_balancer(
        lambda data: b"" if is_cut_off.is_set() and data.startswith(prefix) else data
    )
    return cluster.start_program([balancer.url]), is_cut_off
