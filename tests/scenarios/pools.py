"""A caller takes any free lock of a list."""

from cluster import Cluster
from program import LONG_TTL, Lock, Program, until


def first_free_lock_is_taken(cluster: Cluster) -> None:
    """A caller gets exactly one lock: the first that is free, in the caller's order."""
    program = cluster.start_program()
    pool = {"alternatives": ["a,1", "c", "b"], "ttl_ms": LONG_TTL}
    locks = [program.lock("c", **pool) for _ in range(3)]
    assert [lock.name for lock in locks] == ["c", "a,1", "b"]
    assert all(cluster.fences(lock.name) == [lock.fence] for lock in locks)
    for wait_ms in (0, 2_000):
        assert "held" in program.request("c", wait_ms=wait_ms, **pool).answer()
    for lock in locks:
        lock.release()
    until(lambda: not cluster.sessions())


def list_has_128_locks(cluster: Cluster) -> None:
    """The longest list can wait, and one more name is an error."""
    program = cluster.start_program()
    first, *others = (f"{'x' * 100}{nth}" for nth in range(129))
    assert "128" in program.request(first, alternatives=others).answer()["error"]

    last = program.lock(others[-1], ttl_ms=LONG_TTL)
    rest = program.lock(others[0], others=others[1:-1], ttl_ms=LONG_TTL)
    wait = program.wait_for(others[0], alternatives=others[1:], ttl_ms=LONG_TTL)
    last.release()
    assert wait.granted().name == last.name
    wait.release()
    rest.release()


def list_with_a_stray_space_is_refused(cluster: Cluster) -> None:
    """A name that only looks like that of a held lock is an error, even without a time limit."""
    program = cluster.start_program()
    locks = [program.lock(name, ttl_ms=LONG_TTL) for name in ("env/a", "env/b")]
    for name in (" env/b", "env/b ", "\ufeffenv/b", "env/b\u200b"):
        answer = program.request("env/a", alternatives=[name], ttl_ms=LONG_TTL).answer()
        assert "error" in answer, (name, answer)
    for lock in locks:
        lock.release()
    until(lambda: not cluster.sessions())


def any_wait_is_fair(cluster: Cluster) -> None:
    """A caller waits in each queue beside ordinary waiters, and leaves the others on its grant."""
    program = cluster.start_program()
    a, b = _hold_both(program)
    earlier = program.wait_for("a", ttl_ms=LONG_TTL)
    wait = program.wait_for("a", alternatives=["b"], ttl_ms=LONG_TTL, max_hold_ms=LONG_TTL)
    later = program.wait_for("b", ttl_ms=LONG_TTL)
    a.release()
    earlier.granted()
    b.release()
    assert wait.granted().name == "b" and not cluster.waiting("a") and not later.is_answered()
    for lock in (wait, earlier):
        lock.release()
    later.granted().release()


def any_wait_is_cancelled(cluster: Cluster) -> None:
    """A wait that its caller or an operator cancels leaves all queues, and gets no lock."""
    program = cluster.start_program()
    locks = _hold_both(program)
    wait = program.wait_for("a", alternatives=["b"], ttl_ms=LONG_TTL)
    wait.run("cancel")
    assert "cancelled" in wait.answer()
    until(lambda: not cluster.waiting("a") and not cluster.waiting("b"))

    wait = program.wait_for("a", alternatives=["b"], ttl_ms=LONG_TTL)
    (waiter,) = cluster.get("/v1/locks/b")["queue"]
    cluster.end_session(waiter["session"])
    assert "operator" in wait.answer()["error"]
    for lock in locks:
        lock.release()
    until(lambda: not cluster.sessions())


def any_wait_outlasts_the_leader(cluster: Cluster) -> None:
    """A wait survives the failure of the leader, and ends with one lock."""
    a, b = _hold_both(cluster.start_program())
    wait = cluster.start_program().wait_for("a", alternatives=["b"], ttl_ms=LONG_TTL)
    cluster.kill(cluster.leader())
    b.release()
    assert wait.granted().name == "b"
    a.release()
    assert not cluster.fences("a") and wait.is_valid()
    wait.release()


def any_lock_is_an_ordinary_lease(cluster: Cluster) -> None:
    """A period and a loss apply to the granted lock, and to no other lock of the list."""
    program = cluster.start_program()
    pool = {"alternatives": ["b"], "ttl_ms": 6_000}
    assert "error" not in program.lock("a", **pool).run("complete", period_ms=LONG_TTL)
    lock = program.lock("a", **pool)
    assert lock.name == "b"
    cluster.take_away("b", "break")
    lock.wait_for_loss()
    lock.run("release")

    assert "error" not in program.lock("a", **pool).run("complete", period_ms=LONG_TTL)
    assert program.request("a", wait_ms=0, **pool).answer()["delay_cause"] == "once_per"


def period_on_one_permit_is_refused(cluster: Cluster) -> None:
    """A period on one permit fails and releases the permit, instead of stopping the semaphore."""
    program = cluster.start_program()
    permit = {"permits": [1, 2], "ttl_ms": LONG_TTL}
    assert "error" in program.lock("a", **permit).run("complete", period_ms=LONG_TTL)
    until(lambda: not cluster.fences("a"))
    program.lock("a", wait_ms=0, **permit).release()


def _hold_both(program: Program) -> list[Lock]:
    return [program.lock(name, ttl_ms=LONG_TTL) for name in "ab"]
