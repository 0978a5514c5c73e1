"""How long calls wait for a cluster that does not serve them. See `docs/clients/timeouts.md`."""

import time

from program import LONG_TTL, SOON, until

# Seconds for which a client retries, unless its caller wants to wait for longer.
RETRY_TIME = 10


def no_node_has_ever_answered(cluster):
    """With wrong endpoints, calls without a time limit retry for 10 s, and then fail."""
    program = cluster.start_program(["http://127.0.0.1:1"])
    begun = time.monotonic()
    limited = program.request("a", wait_ms=LONG_TTL)
    calls = [program.send(it, name="a", value="one") for it in ("lock", "campaign", "observe")]
    until(lambda: program.answers)
    # A client does not begin a pause that ends too late.
    assert time.monotonic() - begun > RETRY_TIME - 2
    for call in calls:
        assert "error" in program.answer(call)
    time.sleep(2)
    assert not limited.is_answered(), limited.answer()


def outage_before_call(cluster):
    """Calls without a time limit outlast an outage if a node has answered, even with an error."""
    used = cluster.start_program()
    used.lock("a").release()
    unused = cluster.start_program([cluster.leader()["api"]])
    until(lambda: not cluster.sessions())
    locks = []
    observations = {}
    with cluster.outage():
        for name, program in {"used": used, "unused": unused}.items():
            locks.append(program.request(f"lock-{name}"))
            locks.append(program.request(name, action="campaign", value="one"))
            observations[program] = program.send("observe", name=name, value="one")
        time.sleep(RETRY_TIME + 5)
    for lock in locks:
        lock.granted()
    for program, observation in observations.items():
        assert "error" not in program.answer(observation)
    for lock in locks:
        lock.release()


def outage_outlasts_time_limit(cluster):
    """An outage ends calls with a time limit, which do not report the lock as held."""
    program = cluster.start_program()
    lock = program.lock("a", ttl_ms=LONG_TTL)
    # One of these sessions expires during the outage.
    calls = [program.wait_for("a", wait_ms=10_000, ttl_ms=ttl) for ttl in (4_000, 30_000)]
    with cluster.outage():
        calls += [program.request("b", wait_ms=wait) for wait in (0, 0, 2_000)]
        for call in calls:
            assert "error" in call.answer(), call.answer()
    until(lambda: not cluster.waiting("a"))
    lock.release()


def outage_during_close(cluster):
    """Closing gives up long before the TTL, tells its caller or its log, and delays no exit."""
    cluster.start_program().lock("a", ttl_ms=LONG_TTL)
    program = cluster.start_program()
    program.wait_for("a", ttl_ms=LONG_TTL)

    with cluster.outage():
        answer = program.answer(program.send("close"))
        until(lambda: "error" in answer or "releases were acknowledged" in cluster.warnings())
        program.process.stdin.close()
        program.process.wait(SOON)

    cluster.locks.clear()  # The waiter may stay until its TTL has passed.


def commits_are_slow(cluster):
    """A client keeps up with 200 calls per second although each response takes 400 ms."""

    def delay(data):
        if data.startswith(b"HTTP/1.1 "):
            time.sleep(0.4)
        return data

    program = cluster.start_program([cluster.start_balancer(delay).url])
    program.lock("first").release()
    calls = []
    for nth in range(3_000):
        calls.append(program.request(f"a{nth}", ttl_ms=LONG_TTL, wait_ms=0))
        time.sleep(0.005)
    # With 32 requests in flight, most calls would use up their time in the client's queue.
    for call in calls:
        assert "fence" in call.answer(), call.answer()
    program.process.stdin.close()
    assert program.process.wait(300) == 0


def quota_of_sessions_is_used_up(cluster):
    """If no session can be opened, calls with a time limit fail, and the others warn and wait."""
    (file,) = cluster.add_tokens("small", quota="sessions_max = 1")
    lock = cluster.start_program(LOCKRING_TOKEN_FILE=file).lock("a", ttl_ms=LONG_TTL)
    program = cluster.start_program(LOCKRING_TOKEN_FILE=file)
    wait = program.request("b")
    for call in [program.request("c", wait_ms=limit) for limit in (0, 2_000)]:
        assert "limit" in call.answer().get("error", ""), call.answer()
    time.sleep(2)
    until(lambda: "quota" in cluster.warnings())
    lock.release()
    wait.granted().release()


def quota_of_waits_is_used_up(cluster):
    """A call without a time limit retries until there is room in the queue."""
    (file,) = cluster.add_tokens("small", quota="waits_max = 1")
    program = cluster.start_program(LOCKRING_TOKEN_FILE=file)
    lock = program.lock("a", ttl_ms=LONG_TTL)
    queued = program.wait_for("a", ttl_ms=LONG_TTL)
    refused = program.request("a", action="campaign", ttl_ms=LONG_TTL)
    time.sleep(RETRY_TIME + 2)
    lock.release()
    queued.granted().release()
    refused.granted().release()
