"""How long a holder trusts the times that the cluster has reported."""

import time

from cluster import Cluster
from program import LONG_TTL, until


def deadline_allows_for_a_slow_clock(cluster: Cluster) -> None:
    """A handle is invalid after nine tenths of its TTL or of its maximum hold time."""
    balancer = cluster.start_balancer(lambda data: b"" if b"/renew " in data else data)
    program = cluster.start_program([balancer.url])
    program.lock("first").release()
    requests = [
        program.request("a", ttl_ms=10_000),
        program.request("b", ttl_ms=LONG_TTL, max_hold_ms=10_000),
    ]
    locks = [request.granted() for request in requests]
    time.sleep(9.05)
    for lock in locks:
        assert not lock.is_valid(), lock.name
        lock.run("release")


def failed_refresh_keeps_the_grant(cluster: Cluster) -> None:
    """A client asks again for the hold time of a late grant, and keeps the grant if that fails."""
    grants: list[bytes] = []
    failure = b""

    def change(data: bytes) -> bytes:
        if not _is_grant(data):
            return data
        grants.append(data)
        if len(grants) > 1:
            return failure
        time.sleep(1)  # more than a hundredth of the hold time
        return data

    program = cluster.start_program([cluster.start_balancer(change).url])
    for failure in (cluster.error_response(500, code="internal", certainty="unknown"), b""):
        grants.clear()
        lock = program.lock("a", ttl_ms=LONG_TTL, max_hold_ms=60_000)
        assert len(grants) > 1, "the hold time was not refreshed"
        assert lock.is_valid() and cluster.fences("a") == [lock.fence], failure
        assert b'"fence":%d' % lock.fence in grants[0]
        lock.release()


def refresh_reveals_a_break(cluster: Cluster) -> None:
    """A grant is void if the refresh of its hold time shows that the lease has ended."""
    broken: list[int] = []

    def change(data: bytes) -> bytes:
        if _is_grant(data) and not broken:
            broken.extend(cluster.fences("a"))
            cluster.take_away("a", "break")
            time.sleep(1)  # more than a hundredth of the hold time
        return data

    program = cluster.start_program([cluster.start_balancer(change).url])
    lock = program.lock("a", ttl_ms=LONG_TTL, max_hold_ms=60_000)
    assert lock.fence > broken[0] and cluster.fences("a") == [lock.fence]
    lock.release()


def hold_time_is_too_short(cluster: Cluster) -> None:
    """A call without a time limit fails if its leases keep ending before they arrive."""

    def delay(data: bytes) -> bytes:
        if _is_grant(data):
            time.sleep(0.3)
        return data

    program = cluster.start_program([cluster.start_balancer(delay).url])
    answer = program.request("a", ttl_ms=LONG_TTL, max_hold_ms=50).answer()
    assert "hold" in answer.get("error", "").lower(), answer
    until(lambda: not cluster.sessions())


def _is_grant(data: bytes) -> bool:
    return b'"hold_ends_in_ms"' in data and b'"replayed"' in data
