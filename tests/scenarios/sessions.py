"""Clients reuse sessions, and no acquisition affects the next one.

See `docs/internals/client-specification.md`.
"""

import json
import re
import threading
import time
import urllib.request

from program import LONG_TTL, SOON, until


def ended_handle_stays_invalid(cluster):
    """A handle that was released or lost keeps its fence, and cannot affect the next holder."""
    program = cluster.start_program()
    lost = program.lock("a", ttl_ms=3_000)
    cluster.take_away("a", "break")
    lost.wait_for_loss()
    lost.run("release")
    released = program.lock("a", ttl_ms=LONG_TTL)
    released.release()
    lock = program.lock("a", ttl_ms=LONG_TTL)
    for old in (lost, released):
        assert not old.is_valid()
        old.run("release")
    time.sleep(2)  # longer than a session stays idle
    assert lock.is_valid() and cluster.fences("a") == [lock.fence]
    lock.release()


def steady_use_costs_two_commits(cluster):
    """A free lock costs one commit to take, and one to release. Idle sessions are closed."""
    program = cluster.start_program()

    def costs_two_commits():
        before = cluster.revision()
        for _ in range(3):
            program.lock("a", ttl_ms=LONG_TTL).release()
        return cluster.revision() - before == 3 * 2

    # On a busy machine, a session can be idle for too long.
    until(costs_two_commits)
    until(lambda: not cluster.sessions())
    program.lock("a", ttl_ms=LONG_TTL).release()
    program.run("close")
    assert not cluster.sessions()


def other_settings_get_another_session(cluster):
    """A lock does not get the TTL or the lock delay of the lock before it."""
    program = cluster.start_program()
    settings = [{}, {"ttl_ms": LONG_TTL}, {"ttl_ms": LONG_TTL, "lock_delay_ms": 1}]
    assert len({_use(program, **each) for each in settings}) == len(settings)


def repeated_request_ends_its_session(cluster):
    """A session is not reused if a copy of its acquire or its release could still arrive."""
    to_drop = []

    def change(data):
        # The connection was used before, so an HTTP library may repeat the request by itself.
        return b"" if to_drop and to_drop[0] in data and to_drop.pop() else data

    program = cluster.start_program([cluster.start_balancer(change).url])
    for request in (b"/acquire", b"/release"):
        to_drop.append(request)
        assert _use(program, ttl_ms=LONG_TTL) != _use(program, ttl_ms=LONG_TTL), request
        assert not to_drop


def rate_limit_costs_no_session(cluster):
    """An attempt above the rate limit spoils no session, but a lost attempt before it does."""
    refusal = _refusal(cluster, "requests_per_second")
    to_drop = []
    to_refuse = []

    def change(data):
        if to_drop and to_drop[0] in data:
            to_drop.pop()
            return b""
        if to_refuse and to_refuse[0] in data:
            # The request must have no effect, so it gets a path that does not exist.
            return data.replace(to_refuse.pop(), b"/unknown/path ")
        return refusal if data.startswith(b"HTTP/1.1 404 ") else data

    program = cluster.start_program([cluster.start_balancer(change).url])

    def is_reused_after_refused_acquire():
        to_refuse.append(b"/acquire ")
        return _use(program, ttl_ms=LONG_TTL) == _use(program, ttl_ms=LONG_TTL)

    def is_reused_after_refused_open():
        until(lambda: not cluster.sessions())
        idle = _use(program, ttl_ms=LONG_TTL)
        to_refuse.append(b"/sessions ")
        _use(program, ttl_ms=LONG_TTL + 1)
        return _use(program, ttl_ms=LONG_TTL) == idle

    # On a busy machine, a session can be idle for too long.
    until(is_reused_after_refused_acquire)
    until(is_reused_after_refused_open)

    until(lambda: not cluster.sessions())
    to_drop.append(b"/acquire ")
    assert not is_reused_after_refused_acquire()
    assert not to_refuse


def limit_does_not_change_the_key(cluster):
    """A request keeps its key after status 429, because a gateway may still deliver a copy."""
    refusals = []
    to_refuse = []
    keys = []

    def change(data):
        if to_refuse and to_refuse[0] in data:
            keys.append(re.search(rb"(?i)\nidempotency-key: *(\S+)", data)[1])
            if len(keys) == 1:
                # The request must have no effect, so it gets a path that does not exist.
                return data.replace(to_refuse[0], b"/unknown/path ")
        return refusals[-1] if data.startswith(b"HTTP/1.1 404 ") else data

    program = cluster.start_program([cluster.start_balancer(change).url])
    for limit in ("requests_per_second", "waits"):
        refusals.append(_refusal(cluster, limit))
        for request in (b"/sessions ", b"/acquire ", b"/release "):
            until(lambda: not cluster.sessions())
            keys.clear()
            to_refuse[:] = [request]
            # With a period, the client cannot release the lock by closing its session.
            lock = program.lock("a", ttl_ms=LONG_TTL)
            assert "error" not in lock.run("complete", period_ms=1)
            assert keys[0] == keys[1], (limit, request)


def renewal_is_answered_after_release(cluster):
    """A late answer that reports a revocation, or no lease, does not affect the next holder."""
    is_late = threading.Event()
    may_arrive = threading.Event()

    def delay(data):
        if b'"maintenance"' in data:
            is_late.set()
            may_arrive.wait(SOON)
            # As if the release had overtaken the renewal, too.
            missing = b'"leases":0,"missing":[%d]' % old.fence
            longer = len(missing) - len(b'"leases":1')
            data = re.sub(
                rb"(?<=content-length: )\d+", lambda n: b"%d" % (int(n[0]) + longer), data
            )
            return data.replace(b'"leases":1', missing)
        return data

    program = cluster.start_program([cluster.start_balancer(delay).url])
    old = program.lock("a", ttl_ms=15_000)
    cluster.take_away("a", "revoke")
    assert is_late.wait(SOON)
    old.release()
    lock = program.lock("a", ttl_ms=15_000)
    may_arrive.set()
    time.sleep(1)
    assert lock.is_valid() and ("revoked", lock.id) not in program.answers
    lock.release()


def session_holds_another_lease(cluster):
    """Another lease in the holder's session is no loss, and hides none, as after a restore."""
    sessions = []

    def find_session(data):
        sessions.extend(re.findall(rb'"session":"(\w{32})"', data))
        return data

    def acquire(name):
        cluster.get(f"/v1/locks/{name}/acquire", b'{"session": "%s"}' % sessions[0])

    balancer = cluster.start_balancer(find_session)
    lock = cluster.start_program([balancer.url]).lock("a", ttl_ms=6_000)
    acquire("b")
    time.sleep(3)
    assert lock.is_valid()
    cluster.take_away("a", "break")
    acquire("a")
    lock.wait_for_loss()
    lock.run("release")


def reused_session_is_renewed(cluster):
    """A holder in a reused session keeps its lock for longer than the TTL."""
    program = cluster.start_program()
    program.lock("a", ttl_ms=6_000).release()
    lock = program.lock("a", ttl_ms=6_000)
    time.sleep(7)
    assert lock.is_valid()
    lock.release()


def idle_session_has_another_token(cluster):
    """After the token file gets a token with another name, idle sessions cost no new lock."""
    file, other = cluster.add_tokens("first", "second")
    program = cluster.start_program(LOCKRING_TOKEN_FILE=file)
    for lock in [program.lock(name, ttl_ms=LONG_TTL) for name in "abcde"]:
        lock.release()
    file.write_text(other.read_text())
    program.lock("a", ttl_ms=LONG_TTL, wait_ms=0).release()
    program.run("close")


def held_session_has_another_token(cluster):
    """A session that the new token may not renew is lost, and costs no other lock."""
    file, other = cluster.add_tokens("first", "second")
    program = cluster.start_program(LOCKRING_TOKEN_FILE=file)
    old = program.lock("a", ttl_ms=15_000)
    file.write_text(other.read_text())
    # The renewals of the old session fail for longer than this TTL.
    lock = program.lock("b", ttl_ms=6_000)
    old.wait_for_loss()
    assert lock.is_valid()
    lock.release()


def idle_sessions_fill_the_quota(cluster):
    """A program gets a lock although its idle sessions use the whole quota of its token."""
    (file,) = cluster.add_tokens("small", quota="sessions_max = 1")
    program = cluster.start_program(LOCKRING_TOKEN_FILE=file)
    for more in range(3):
        program.lock("a", ttl_ms=LONG_TTL + more, wait_ms=0).release()


def callers_exceed_the_quota(cluster):
    """Callers that wait for a session do not block those that have one."""
    (file,) = cluster.add_tokens("small", quota="sessions_max = 2")
    program = cluster.start_program(LOCKRING_TOKEN_FILE=file)
    program.lock("first").release()  # From now on, no caller gives up.
    locks = [program.request(f"a{nth}", others=[f"b{nth}"], ttl_ms=LONG_TTL) for nth in range(100)]
    until(lambda: sum(it.is_answered() and "fence" in it.answer() for it in locks) == 2)


def holder_gives_up(cluster):
    """The history shows that a holder has given up a session that had not expired."""

    def change(data):
        # The session gets a longer TTL than its client knows of, and no renewal.
        if b"/renew " in data:
            return b""
        if b'"expires_in_ms"' in data:
            return re.sub(rb'("ttl_ms"|"expires_in_ms"):\d{5}\b', rb"\1:10000", data)
        return re.sub(rb'("ttl_ms": ?)10000\b', rb"\g<1>99999", data)

    lock = cluster.start_program([cluster.start_balancer(change).url]).lock("a", ttl_ms=10_000)
    lock.wait_for_loss()
    lock.run("release")
    until(lambda: not cluster.fences("a"))
    cause = cluster.get("/v1/locks/a/history")["events"][-1]["cause"]
    assert cause == "gave_up", cause


def operator_ends_wait(cluster):
    """A wait fails when an operator ends its session, whether that is new or reused."""
    lock = cluster.start_program().lock("busy", ttl_ms=LONG_TTL)
    program = cluster.start_program()
    for settings in ({}, {}, {"others": ["a"]}):
        wait = program.wait_for("busy", ttl_ms=LONG_TTL, **settings)
        _end_waiter(cluster)
        assert "operator" in wait.answer()["error"]
        _use(program, ttl_ms=LONG_TTL)  # This leaves an idle session.
    lock.release()


def renewal_reports_end_of_wait(cluster):
    """A wait also fails if only a renewal says that an operator has ended its session."""
    connection = threading.local()  # The proxy has a thread for each.

    def hide_cause(data):
        if b" HTTP/1.1\r\n" in data:
            connection.renews = b"/renew " in data
        return b"" if b'"session_gone"' in data and not connection.renews else data

    lock = cluster.start_program().lock("busy", ttl_ms=LONG_TTL)
    balancer = cluster.start_balancer(hide_cause)
    wait = cluster.start_program([balancer.url]).wait_for("busy", ttl_ms=15_000)
    _end_waiter(cluster)
    assert "operator" in wait.answer()["error"]
    lock.release()


def closing_reports_end_of_wait(cluster):
    """A wait also fails if its client misses for a whole TTL that an operator has ended it."""
    closing = threading.Event()

    def hide_cause(data):
        if closing.is_set():
            return data
        if data.startswith(b"DELETE "):
            closing.set()
            return b""
        return b"" if b"ended_by_operator" in data else data

    lock = cluster.start_program().lock("busy", ttl_ms=LONG_TTL)
    balancer = cluster.start_balancer(hide_cause)
    wait = cluster.start_program([balancer.url]).wait_for("busy", ttl_ms=15_000)
    _end_waiter(cluster)
    lock.release()
    until(closing.is_set)
    assert "operator" in wait.answer().get("error", ""), wait.answer()


def operator_ends_campaign(cluster):
    """A campaign begins again when an operator ends its session."""
    lock = cluster.start_program().lock("busy", ttl_ms=LONG_TTL)
    campaign = cluster.start_program().wait_for("busy", action="campaign", ttl_ms=LONG_TTL)
    _end_waiter(cluster)
    lock.release()
    campaign.granted().release()


def operator_ends_idle_session(cluster):
    """The end of an idle session does not cancel the next acquisition."""
    program = cluster.start_program()
    for _ in range(3):
        cluster.end_session(_use(program, ttl_ms=LONG_TTL))


def _refusal(cluster, limit):
    """A response with status 429 for this limit, which asks for a retry at once."""
    with urllib.request.urlopen(cluster.leader()["api"] + "/healthz", timeout=SOON) as response:
        identity = response.headers["lockring-cluster"]

    problem = {
        "type": "about:blank",
        "title": "Too Many Requests",
        "status": 429,
        "code": "limit",
        "limit": limit,
        "detail": "too many requests",
        "certainty": "no_effect",
        "retry_after_ms": 1,
    }
    body = json.dumps(problem)
    headers = f"lockring-cluster: {identity}\r\ncontent-length: {len(body)}\r\nconnection: close"
    return f"HTTP/1.1 429 Too Many Requests\r\n{headers}\r\n\r\n{body}".encode()


def _end_waiter(cluster):
    (waiter,) = cluster.get("/v1/locks/busy")["queue"]
    cluster.end_session(waiter["session"])


def _use(program, **settings):
    """Acquires and releases a lock, and returns its session."""
    lock = program.lock("a", **settings)
    (holder,) = program.cluster.get("/v1/locks/a")["holders"]
    lock.release()
    return holder["session"]


def released_lease_is_granted_again(cluster):
    """A client does not accept a lease that it has released, as a restored cluster may report."""
    first = []

    def restore(data):
        if grant := re.search(rb'"session":"(\w+)"[^}]*"fence":(\d+)[^}]*"replayed"', data):
            first[:] = first or grant.groups()
            if grant[1] == first[0]:
                return data.replace(b'"fence":' + grant[2], b'"fence":' + first[1])
        return data

    program = cluster.start_program([cluster.start_balancer(restore).url])
    program.lock("a", ttl_ms=LONG_TTL).release()
    lock = program.lock("a", ttl_ms=LONG_TTL)
    assert lock.fence > int(first[1])
    lock.release()
