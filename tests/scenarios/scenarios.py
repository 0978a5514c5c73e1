"""What all clients must do, above all while something fails. Each scenario has its own cluster.

Three guarantees are checked in all of them: fences rise, no two programs have an exclusive lock at
the same time, and at the end, all locks are soon free, see `Lock.granted` and `Cluster.check`.
"""

import os
import re
import shutil
import signal
import subprocess
import time
from contextlib import suppress

from cluster import LOCKRING
from program import LONG_TTL, SOON, until


def leader_is_killed(cluster):
    """Locks and places in the queue are kept when the leader is killed."""
    _leader_fails(cluster, cluster.kill)


def leader_is_paused(cluster):
    """Locks and places in the queue are kept while the leader is paused."""
    _leader_fails(cluster, cluster.pause)


def leader_is_cut_off(cluster):
    """Locks and places in the queue are kept while only programs reach the leader."""
    cluster.add_proxies()
    _leader_fails(cluster, cluster.cut_off)


def _leader_fails(cluster, fault):
    first, second, third = (cluster.start_program() for _ in range(3))
    lock = first.lock("a", ttl_ms=10_000)
    next_lock = second.wait_for("a", ttl_ms=10_000)
    last_lock = third.wait_for("a", ttl_ms=10_000)
    with fault(cluster.leader()):
        time.sleep(12)  # longer than the TTL
        assert lock.is_valid()
        assert not next_lock.is_answered()
        lock.release()
        next_lock.granted()
    # A leader that was paused or cut off is back.
    next_lock.release()
    last_lock.granted().release()


def grant_is_lost(cluster):
    """A client that does not get the answer to its request acquires the lock once."""
    lock = _start_behind_proxy(cluster, lost_grants=[1]).lock("a", ttl_ms=LONG_TTL)
    assert cluster.fences("a") == [lock.fence]
    lock.release()


def grant_is_lost_before_cancellation(cluster):
    """A cancelled request releases the lock that it was granted without knowing it."""
    lock = _start_behind_proxy(cluster, lost_grants=[1] * 1_000).request("a", ttl_ms=LONG_TTL)
    until(lambda: cluster.fences("a"))
    lock.run("cancel")
    assert "cancelled" in lock.answer()
    until(lambda: not cluster.fences("a"))


def grant_is_lost_and_taken_away(cluster):
    """A client that repeats its request does not get a lease that has ended meanwhile."""
    for how in ("revoke", "break"):
        lost_grants = [1] * 1_000
        # The session is not renewed before its first response, so nothing may start meanwhile.
        other = cluster.start_program()
        other.lock("first").release()
        lock = _start_behind_proxy(cluster, lost_grants).request("a", ttl_ms=5_000)
        until(lambda: cluster.fences("a"))
        successor = other.wait_for("a")
        cluster.take_away("a", how)
        successor.granted()

        # One answer from before the end of the lease can still be in flight.
        left = len(lost_grants)
        until(lambda: cluster.waiting("a") or len(lost_grants) < left)
        lost_grants.clear()

        until(lambda: cluster.waiting("a") or lock.is_answered())
        assert not lock.is_answered(), lock.answer()
        successor.release()
        lock.granted().release()


def session_expires_before_its_answer(cluster):
    """A client opens another session if the first one has expired when it learns of it."""
    delays = [3]

    def change(data):
        if b'"opened"' in data and delays:
            time.sleep(delays.pop())
            return b""
        return data

    program = cluster.start_program([cluster.start_balancer(change).url])
    program.lock("a", action="campaign", ttl_ms=2_000).release()


def _start_behind_proxy(cluster, lost_grants):
    """Starts a program that does not get the answer to a grant, once for each item of the list."""

    def change(data):
        if lost_grants:
            # A renewal would report the grant instead.
            data = data.replace(b'"granted":', b'"ignored":')
        is_grant = b'"fence"' in data and b'"replayed"' in data
        return b"" if is_grant and lost_grants and lost_grants.pop() else data

    return cluster.start_program([cluster.start_balancer(change).url])


def outage_during_wait(cluster):
    """A client still waits after an outage that is longer than its TTL."""
    holder = cluster.start_program()
    waiter = cluster.start_program()
    actions = {"a": "lock", "b": "campaign"}
    locks = [holder.lock(name, ttl_ms=LONG_TTL) for name in actions]
    waits = [waiter.wait_for(name, action=actions[name], ttl_ms=2_000) for name in actions]
    with cluster.outage():
        time.sleep(12)  # A client repeats other requests for only 10 s.
    for lock, wait in zip(locks, waits):
        lock.release()
        wait.granted().release()


def outage_while_held(cluster):
    """A holder learns of its loss during an outage that is longer than its TTL."""
    lock = cluster.start_program().lock("a", ttl_ms=2_000)
    with cluster.outage():
        lock.wait_for_loss()
    cluster.start_program().lock("a").release()
    assert "renew" in cluster.warnings() and "lost" in cluster.warnings()
    assert "error" in lock.run("release")


def outage_during_release(cluster):
    """A lock that is released during an outage is free soon after it."""
    lock = cluster.start_program().lock("a", ttl_ms=LONG_TTL)
    with cluster.outage():
        release = lock.send("release")
        time.sleep(5)
    lock.program.answer(release)


def holder_is_paused(cluster):
    """A program that was paused for longer than its TTL knows that its lock is lost."""
    holder = cluster.start_program()
    lock = holder.lock("a", ttl_ms=2_000)
    holder.process.send_signal(signal.SIGSTOP)
    # This also asks the paused program whether it still has the lock.
    next_lock = cluster.start_program().lock("a")
    holder.process.send_signal(signal.SIGCONT)
    lock.wait_for_loss()
    next_lock.release()


def waiter_is_paused(cluster):
    """A program that gets the lock and loses it again while it is paused continues to wait."""
    holder = cluster.start_program()
    waiter = cluster.start_program()
    lock = holder.lock("a")
    wait = waiter.wait_for("a", ttl_ms=2_000)
    waiter.process.send_signal(signal.SIGSTOP)
    lock.release()
    lock = holder.lock("a")
    waiter.process.send_signal(signal.SIGCONT)
    until(lambda: cluster.waiting("a"))
    lock.release()
    wait.granted().release()


def wait_is_cancelled(cluster):
    """A cancelled request leaves neither a lock nor a place in the queue."""
    holder = cluster.start_program()
    waiter = cluster.start_program()
    for _ in range(20):
        lock = holder.lock("a", ttl_ms=LONG_TTL)
        wait = waiter.wait_for("a", ttl_ms=LONG_TTL)
        # At the same time, so that the lock is often granted to the cancelled request.
        lock.send("release")
        wait.send("cancel")
        if "cancelled" not in wait.answer():
            wait.granted().release()


def wait_times_out(cluster):
    """A request that was not granted in time leaves neither a lock nor a place in the queue."""
    holder = cluster.start_program()
    waiter = cluster.start_program()
    for pause_ms in range(150, 210, 3):
        lock = holder.lock("a", ttl_ms=LONG_TTL)
        wait = waiter.request("a", ttl_ms=LONG_TTL, wait_ms=200)
        # So that the lock is sometimes granted when the time is over.
        time.sleep(pause_ms / 1_000)
        lock.send("release")
        if "held" not in wait.answer():
            wait.granted().release()


def lock_is_shared(cluster):
    """Two programs have a lock together, and an exclusive holder waits for both."""
    first, second, third = (cluster.start_program() for _ in range(3))
    for mode in ({"shared": True}, {"permits": [1, 2]}):
        locks = [first.lock("a", **mode), second.lock("a", **mode)]
        wait = third.wait_for("a")
        for lock in locks:
            assert cluster.waiting("a") == 1
            lock.release()
        wait.granted().release()


def permit_has_an_index(cluster):
    """The handle of one permit has the lowest free index. Other handles have none."""
    program = cluster.start_program()
    permit = {"permits": [1, 3], "ttl_ms": LONG_TTL}

    def index(lock):
        return lock.answer().get("index")

    holders = [program.lock("pool", **permit) for _ in range(3)]
    assert [index(lock) for lock in holders] == [0, 1, 2]

    # The indexes in use survive a failover, and a waiter gets the one that becomes free.
    waiter = program.wait_for("pool", **permit)
    cluster.kill(cluster.leader())
    holders[1].release()
    assert index(waiter.granted()) == 1

    # Multiple locks have separate indexes, after a wait and without one. Here, `a` has index 0.
    both = program.wait_for("pool", others=["a"], **permit)
    holders[2].release()
    assert index(both.granted()) == 2
    both.release()
    both = program.lock("pool", others=["a"], **permit)
    assert index(both) == 2
    for lock in (holders[0], waiter, both):
        lock.release()

    for mode in ({}, {"shared": True}, {"permits": [2, 3]}):
        lock = program.lock("b", **mode)
        assert index(lock) is None, mode
        lock.release()


def lock_is_dropped(cluster):
    """A garbage collector releases no lock, but warns. A destructor releases it."""
    program = cluster.start_program()
    lock = program.lock("leader-for-life", ttl_ms=6_000)
    if lock.run("drop").get("destructor"):
        until(lambda: not cluster.fences(lock.name))
        assert cluster.get(f"/v1/locks/{lock.name}/history")["events"][-1].get("cause") != "expired"
        return
    until(lambda: lock.name in cluster.warnings())
    time.sleep(7)  # longer than the TTL
    assert cluster.fences(lock.name) == [lock.fence]
    assert cluster.warnings().count(lock.name) == 1
    program.run("close")
    until(lambda: not cluster.fences(lock.name))


def worker_ends(cluster):
    """A fork or a worker can use locks, and its end does not affect those of the program."""
    program = cluster.start_program()
    lock = program.lock("a", ttl_ms=LONG_TTL)
    program.run("worker", name="b")
    # A new program reports those that seem to be dead.
    next_lock = cluster.start_program().lock("b")
    assert next_lock.fence > lock.fence + 1, "the worker has not got its lock"
    next_lock.release()
    assert cluster.fences("a") == [lock.fence] and lock.is_valid()
    lock.release()


def input_ends(cluster):
    """A program that ends in an orderly way leaves neither locks nor places in a queue."""
    holder = cluster.start_program()
    program = cluster.start_program()
    lock = holder.lock("a", ttl_ms=LONG_TTL)
    program.wait_for("a", ttl_ms=LONG_TTL)
    program.lock("b", ttl_ms=LONG_TTL)
    program.process.stdin.close()
    assert program.process.wait(SOON) == 0
    assert not cluster.waiting("a") and not cluster.fences("b")
    lock.release()


def holder_dies(cluster):
    """The lock of a program that was terminated or killed is free when the program starts again."""
    for cause in (signal.SIGTERM, signal.SIGKILL):
        holder = cluster.start_program()
        holder.lock("a", ttl_ms=LONG_TTL)
        holder.process.send_signal(cause)
        holder.process.wait()
        cluster.start_program().lock("a").release()


def holder_dies_after_close(cluster):
    """A lock that was held when its client was closed stays in the liveness file."""
    holder = cluster.start_program()
    holder.lock("a", ttl_ms=LONG_TTL)
    holder.run("close")
    holder.process.kill()
    holder.process.wait()
    cluster.start_program().lock("a").release()


def life_file_is_unlocked(cluster):
    """An unlocked liveness file proves no death while its process can be seen alive."""
    holder = cluster.start_program()
    lock = holder.lock("a", ttl_ms=LONG_TTL)
    _unlock_life_file(holder, lambda line: line)
    cluster.start_program().lock("b").release()
    assert cluster.fences("a") == [lock.fence]

    # The process becomes a zombie.
    holder.process.kill()
    os.waitid(os.P_PID, holder.process.pid, os.WEXITED | os.WNOWAIT)
    cluster.start_program().lock("a").release()


def life_file_names_no_live_process(cluster):
    """A process with the same ID is not the holder. A file of an earlier version has no ID."""
    for name, change in {
        "reused-id": lambda line: re.sub(r"^(process \d+) \d+", r"\1 1", line),
        "other-namespace": lambda line: re.sub(r"pid:\S+", "pid:[1]", line),
        "earlier-version": lambda line: "",
    }.items():
        holder = cluster.start_program()
        holder.lock(name, ttl_ms=LONG_TTL)
        _unlock_life_file(holder, change)
        cluster.start_program().lock("b").release()
        until(lambda: not cluster.fences(name))


def _unlock_life_file(holder, change):
    """Replaces the holder's liveness file, as if the holder had closed its descriptors."""
    for real in (holder.cluster.directory / "life").glob("*-????????"):
        with suppress(FileNotFoundError):  # Other programs delete their files.
            if f"process {holder.process.pid} " in real.read_text():
                break
    _, line, sessions = real.read_text().split("\n", 2)
    real.unlink()
    real.touch()
    real.write_text(f"{real.stat().st_dev} {real.stat().st_ino}\n{change(line)}\n{sessions}")


def life_files_are_forged(cluster):
    """Other files in the directory of liveness files neither end a session nor stop a process."""
    lock = cluster.start_program().lock("a", ttl_ms=LONG_TTL)
    (real,) = (cluster.directory / "life").glob("*-????????")
    copy, fifo, path = (real.with_name(real.name[:-8] + digit * 8) for digit in "012")
    shutil.copy(real, copy)
    os.mkfifo(fifo)
    path.touch()
    session = real.read_text().split()[-1]
    path.write_text(f"{path.stat().st_dev} {path.stat().st_ino}\n{session}?x=\n")
    # A new program looks for dead processes.
    cluster.start_program().lock("b").release()
    assert cluster.fences("a") == [lock.fence]
    lock.release()


def reaper_sees_no_death(cluster):
    """With a reaper on the machine, releases are not recorded as deaths."""
    variables = {**os.environ, "LOCKRING_LIFE_DIR": str(cluster.directory / "life")}
    command = [LOCKRING, "reaper", "--endpoints", cluster.leader()["api"]]
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, env=variables, **output) as reaper:
        try:
            reaper.stdout.readline()
            program = cluster.start_program()
            for _ in range(50):
                program.lock("a").release()
            program.process.stdin.close()
            program.process.wait(SOON)
            assert "died" not in str(cluster.get("/v1/locks/a/history?limit=1000"))
            holder = cluster.start_program()
            for name in "bc":
                holder.lock(name, ttl_ms=LONG_TTL)
            holder.process.kill()
            cluster.check()
        finally:
            reaper.kill()
