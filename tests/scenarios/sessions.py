"""Each acquisition has its own session, which its first request opens.

See `docs/internals/client-specification.md`.
"""

import json
import re
import threading
import time
import urllib.request
import uuid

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
    time.sleep(1)
    assert lock.is_valid() and cluster.fences("a") == [lock.fence]
    lock.release()


def lock_costs_two_commits(cluster):
    """A lock costs one request and one commit to take, also after a pause or a short wait."""
    requests = []

    def count(data):
        requests.extend(re.findall(rb"^(?:POST|DELETE) /v1/\w+", data))
        return data

    program = cluster.start_program([cluster.start_balancer(count).url])
    program.lock("first").release()

    def free_lock_costs_two_commits():
        time.sleep(1.5)
        requests.clear()
        before = cluster.revision()
        program.lock("a", ttl_ms=LONG_TTL).release()
        expected = [b"POST /v1/locks", b"DELETE /v1/sessions"]
        return requests == expected and cluster.revision() == before + 2

    def short_wait_costs_two_commits():
        before = cluster.revision()
        lock = program.lock("a", ttl_ms=LONG_TTL)
        wait = program.wait_for("a", ttl_ms=LONG_TTL)
        lock.release()
        wait.granted().release()
        return cluster.revision() == before + 2 * 2

    # On a busy machine, a request can time out, and a wait can be long.
    until(free_lock_costs_two_commits)
    until(short_wait_costs_two_commits)
    assert not cluster.sessions()


def request_arrives_after_cancellation(cluster):
    """A request that is delayed until its caller has left does not acquire the lock."""
    delayed = []

    def withhold(data):
        if b'"open"' in data:
            delayed.append(data[data.index(b"{") :])
            return b""
        return data

    closed = threading.Event()

    def notice_close(data):
        if b'"never_existed"' in data:
            closed.set()
        return withhold(data)

    lock = cluster.start_program([cluster.start_balancer(notice_close).url]).request("a")
    until(lambda: delayed)
    lock.run("cancel")
    assert closed.wait(SOON)

    headers = {**cluster.headers, "idempotency-key": uuid.uuid4().hex}
    url = cluster.leader()["api"] + "/v1/locks/a/acquire"
    body = json.dumps({**json.loads(delayed[0]), "wait_ms": 0}).encode()
    try:
        urllib.request.urlopen(urllib.request.Request(url, body, headers), timeout=SOON)
    except urllib.error.HTTPError as error:
        assert error.code == 410, error
    assert not cluster.fences("a")


def concurrent_calls_share_batches(cluster):
    """Concurrent calls are batched, and each keeps its idempotency key if a batch is lost."""
    batches = []

    def change(data):
        if data.startswith(b"POST "):
            time.sleep(0.1)  # lets the requests overlap
        if b'"responses"' in data:
            batches.append(data)
            return b"" if len(batches) == 1 else data
        return data

    program = cluster.start_program([cluster.start_balancer(change).url])
    program.lock("first").release()
    locks = [program.request(f"a{nth}", ttl_ms=LONG_TTL, wait_ms=0) for nth in range(200)]
    too_long = program.request("a" * 5_000)
    for lock in locks:
        lock.granted()
    assert "error" in too_long.answer()
    assert len(batches) > 1 and cluster.get("/v1/sessions?limit=1000")["sessions"][199:200]
    for release in [lock.send("release") for lock in locks]:
        assert "error" not in program.answer(release)
    assert not cluster.sessions()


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
        for request in (b"/acquire ", b"/release "):
            until(lambda: not cluster.sessions())
            keys.clear()
            to_refuse[:] = [request]
            # With a period, the client cannot release the lock by closing its session.
            lock = program.lock("a", ttl_ms=LONG_TTL)
            assert "error" not in lock.run("complete", period_ms=1)
            assert keys[0] == keys[1], (limit, request)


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
    """A wait fails when an operator ends its session."""
    lock = cluster.start_program().lock("busy", ttl_ms=LONG_TTL)
    program = cluster.start_program()
    for settings in ({}, {"others": ["a"]}):
        wait = program.wait_for("busy", ttl_ms=LONG_TTL, **settings)
        _end_waiter(cluster)
        assert "operator" in wait.answer()["error"]
    lock.release()


def completion_goes_first(cluster):
    """A release with a period overtakes the requests that are queued in the client."""
    flows = threading.Event()
    releases = []

    def change(data):
        if b"/release" in data:
            releases.append(data)
        flows.wait(SOON)
        return data

    flows.set()
    program = cluster.start_program([cluster.start_balancer(change).url])
    job = program.lock("job", ttl_ms=LONG_TTL)
    flows.clear()
    locks = []
    for nth in range(60):
        locks.append(program.request(f"a{nth}", ttl_ms=LONG_TTL, wait_ms=0))
        time.sleep(0.02)
    completion = job.send("complete", period_ms=1)
    time.sleep(0.3)
    flows.set()
    assert "error" not in program.answer(completion)
    assert b"/acquire" not in releases[0].partition(b"/release")[0]
    for lock in locks:
        lock.granted().release()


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
    time.sleep(3)  # Renewals start when the cluster has confirmed the wait.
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
    time.sleep(3)  # Renewals start when the cluster has confirmed the wait.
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


def _refusal(cluster, limit):
    """A response with status 429 for this limit, which asks for a retry at once."""
    return cluster.error_response(
        429, code="limit", limit=limit, certainty="no_effect", retry_after_ms=1
    )


def _end_waiter(cluster):
    (waiter,) = cluster.get("/v1/locks/busy")["queue"]
    cluster.end_session(waiter["session"])
