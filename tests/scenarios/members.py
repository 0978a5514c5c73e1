"""Scenarios for ring members that fail, and for members in different languages."""

import itertools
import time

from forwarding import FIRST
from program import until
from ring import A_WHILE, BATCH, SLOTS, Gate, Peer, connection_breaks, slot_of


def _assert_stalls_and_leaves(ring, member):
    ring.wait(lambda table: table.rows["a"]["stalled"])
    assert member.wait_for("left") == ["stalled"]
    ring.wait(lambda table: "a" not in table.rows or table.rows["a"]["state"] == "lost")


def _assert_stays_away(ring, member, peer):
    """The peer gets all slots, and the member forwards to it without another callback."""
    peer.cooperate(lambda: ring.table().slots("peer") == SLOTS)
    lines = list(member.lines)
    request = member.send("k")
    peer.receive().answer()
    assert request.answer().body == b"peer" and peer.receives_nothing()
    assert list(ring.table().rows) == ["peer"]
    assert member.lines == lines and not member.said("lose")


def take_over_fails(ring):
    """The member gets only one batch, is shown as stalled, and leaves for good."""
    peer, member = ring.second_member(TAKE_OVER="fail", STALL_MS=2000)
    peer.cooperate(lambda: ring.table().rows["a"]["stalled"])
    row = ring.table().rows["a"]
    assert (row["slots"], row["loading"]) == (BATCH, True)
    _assert_stalls_and_leaves(ring, member)
    assert set(member.said("take_over")) == {BATCH}
    _assert_stays_away(ring, member, peer)


def take_over_hangs(ring):
    """The member leaves without waiting for its callback."""
    peer, member = ring.second_member(TAKE_OVER="hang", STALL_MS=2000)
    peer.release()
    _assert_stalls_and_leaves(ring, member)
    _assert_stays_away(ring, member, peer)


def give_up_hangs(ring):
    """The member keeps its slots until it leaves. Its drain fails, and its requests end."""
    member = ring.first_member(GIVE_UP="hang", STALL_MS=2000)
    peer = Peer(ring)
    member.wait_for("give_up")
    stream = member.send(ring.table().key("a"), body=b"x", Do="hang").getresponse()
    member.process.terminate()
    assert ring.wait(lambda table: table.rows["a"]["stalled"]).slots("a") == SLOTS
    _assert_stalls_and_leaves(ring, member)
    assert member.wait_for("drained") == [False]
    with connection_breaks():
        stream.read()
    _assert_stays_away(ring, member, peer)


def member_confirms_each_batch(ring):
    """So it gets further ones. An operator can then drain it."""
    peer, member = ring.second_member()
    peer.cooperate(lambda: ring.table().slots("a") >= 3 * BATCH)
    ring.call("POST", "/rings/test/members/a/drain")
    peer.cooperate(lambda: member.said("left"))
    assert member.said("left") == ["drained"]
    assert sum(member.said("give_up")) == sum(member.said("take_over")) >= 3 * BATCH


def one_take_and_one_release_are_in_flight(ring):
    """Slots that become due meanwhile wait for the next request."""
    takes = Gate(ring.start_balancer(), "take")
    releases = Gate(takes, "release")
    peer, member = ring.second_member(LOCKRING_ENDPOINTS=releases.url)
    table = ring.table()
    key = table.key("peer", "a")
    slot = slot_of(key)

    # The peer releases one slot before the others.
    peer.call("POST", "/release", epoch=table.epoch, ranges=[[slot, slot]])
    until(takes.count_in_flight)
    peer.release()
    time.sleep(A_WHILE)
    assert takes.count_in_flight() <= 1

    takes.opened.set()
    until(lambda: sum(member.said("take_over")) >= BATCH)

    # A request keeps one slot for longer than the others.
    stream = member.send(key, body=b"x", Do="repeat").getresponse()
    member.process.terminate()
    until(releases.count_in_flight)
    stream.close()
    time.sleep(A_WHILE)
    assert releases.count_in_flight() <= 1

    releases.opened.set()
    peer.cooperate(lambda: member.said("left"))
    assert member.said("left") == ["drained"]


def member_joins_again_after_its_session_has_ended(ring):
    """It loses its data, and serves with a higher epoch."""
    member = ring.first_member(TTL_MS=6000)
    epoch = int(member.ask("k").headers["Epoch"])
    session = ring.table().rows["a"]["session"]
    ring.call("DELETE", f"/sessions/{session}?reason=test")
    until(lambda: len(member.said("take_over")) == 2)
    assert int(member.ask("k").headers["Epoch"]) > epoch
    assert (member.said("lose"), member.said("give_up")) == ([SLOTS], [])


def session_is_lost_during_a_drain(ring):
    """The drain fails, and a request ends without the rest of its grace period."""
    member = ring.first_member()
    stream = member.send(FIRST, body=b"x", Do="hang").getresponse()
    member.process.terminate()
    member.wait_for("give_up")
    ring.call("DELETE", f"/sessions/{ring.table().rows['a']['session']}?reason=test")
    with connection_breaks():
        stream.read()
    assert member.wait_for("drained") == [False]
    assert member.wait_for("left") == ["lost"]


def mixed_members_forward_to_each_other(ring):
    """Each member forwards to each other one, while slots move."""
    members = [ring.member(f"member-{n}") for n in range(max(2, len(ring.clients)))]
    ring.wait(lambda table: all(table.slots(member.name) for member in members))
    for entry, owner in itertools.product(members, members):

        def is_served(entry=entry, owner=owner):
            key = ring.wait(lambda table: table.slots(owner.name)).key(owner.name)
            response = entry.ask(key, body=b"hello")
            assert (response.status, response.body) == (200, b"hello")
            return response.headers["Member"] == owner.name

        until(is_served)
