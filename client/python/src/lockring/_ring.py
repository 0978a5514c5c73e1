"""Members of a hash ring: services that share the keys among them.

A member has a thread that calls the callbacks of the service. For each slot, this is the order of
events: the member takes the slot, `take_over`, requests, the last request ends, `give_up`, and the
slot is released to its next member. If the session is lost, `lose` is called instead of `give_up`.
"""

import hashlib
import logging
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import TYPE_CHECKING, Any, Callable, Optional, Union
from urllib.parse import quote

from ._background import ends_within, run
from ._errors import Closed, Error, NotServed, Refused
from ._session import Session

if TYPE_CHECKING:
    from ._cluster import Answer
    from ._sessions import Sessions

Key = Union[str, bytes]

_SLOTS = 16384
# The time until the next attempt or check, in seconds.
_PAUSE = 0.5
# How long a member waits until its session is closed. This then continues in the background.
_CLOSE_WITHIN = 3.0
_log = logging.getLogger("lockring")


def slot_of(key: Key) -> int:
    """The slot of a key: the first 14 bits of its SHA-1."""
    data = key.encode() if isinstance(key, str) else key
    return int.from_bytes(hashlib.sha1(data).digest()[:2], "big") >> 2


class Slots:
    """Slots that a member gets or loses together. `key in slots` tells whether a key is in one."""

    def __init__(self, epochs: dict[int, int]) -> None:
        self._epochs = epochs

    def __contains__(self, key: Key) -> bool:
        return slot_of(key) in self._epochs

    def __len__(self) -> int:
        return len(self._epochs)

    def epoch(self, key: Key) -> int:
        """The fencing token for writes about this key: higher than that of any earlier member."""
        return self._epochs[slot_of(key)]


class Slot:
    """The right to serve a request for a key."""

    def __init__(self, epoch: int, session: Session) -> None:
        #: The fencing token of the slot: higher than that of any earlier member.
        self.epoch = epoch
        self._session = session

    def is_valid(self) -> bool:
        """Whether this member may still serve the key. Check this before each answer and write."""
        return self._session.remaining() > 0.0


class _Table:
    """The members and the slots of one epoch."""

    def __init__(self) -> None:
        self.epoch = 0
        self.members: dict[str, dict[str, Any]] = {}
        self.owners: list[Optional[str]] = [None] * _SLOTS
        self.epochs = [0] * _SLOTS
        #: The members that still serve moving slots, or `None`.
        self.moving: dict[int, Optional[str]] = {}

    def apply(self, event: dict[str, Any]) -> None:
        """Applies an event: a whole table, or the changes since the last one."""
        table = event["table"]
        self.epoch = table["epoch"]
        self.members = {row["member"]: row for row in event["members"]}
        for first, last, owner in table["ranges"]:
            self.owners[first : last + 1] = [owner] * (last - first + 1)
        for first, last, epoch in table["epochs"]:
            self.epochs[first : last + 1] = [epoch] * (last - first + 1)
        self.moving = {
            slot: row["from"]
            for row in table["moving"]
            for slot in range(row["first"], row["last"] + 1)
        }

    def server(self, slot: int) -> Optional[str]:
        """The only member that may serve a slot now."""
        return self.moving.get(slot, self.owners[slot])


async def _close(session: Session) -> None:
    """Closes a session, and waits a moment for the confirmation."""
    await ends_within(_CLOSE_WITHIN, session.close())


def _nothing(_: Slots) -> None:
    pass


class Member:
    """A member of a ring. `Client.join_ring` creates it, and describes the callbacks."""

    def __init__(
        self,
        sessions: "Sessions",
        ring: str,
        name: str,
        settings: dict[str, Any],
        ttl: float,
        take_over: Optional[Callable[[Slots], None]],
        give_up: Optional[Callable[[Slots], None]],
        lose: Optional[Callable[[Slots], None]],
    ) -> None:
        self.name = name
        self._sessions = sessions
        self._cluster = sessions.cluster
        ring_path = f"/v1/rings/{quote(ring, safe='')}"
        self._watch_path = f"{ring_path}/watch"
        self._path = f"{ring_path}/members/{quote(name, safe='')}"
        self._settings = settings
        self._ttl = ttl
        self._take_over = take_over or _nothing
        self._give_up = give_up or _nothing
        self._lose = lose or _nothing
        #: Locks the following fields, and is notified when they change.
        self._changed = threading.Condition()
        self._table = _Table()
        #: The slots that the service has taken over and not given up, with their epochs.
        self._held: dict[int, int] = {}
        #: The held slots that accept requests.
        self._open: set[int] = set()
        #: The number of requests in progress for each slot.
        self._requests: Counter[int] = Counter()
        self._drains = self._has_left = False
        #: The epoch of the first table with this member and its session.
        self._joined_at = 0
        self._session = self._join()
        threading.Thread(target=self._follow, daemon=True).start()
        self._worker = threading.Thread(target=self._run, daemon=True)
        self._worker.start()

    @property
    def state(self) -> str:
        """`joined`; `lost` while the cluster cannot be reached; or `left` after a drain."""
        if self._has_left:
            return "left"
        return "joined" if self._session.remaining() > 0.0 else "lost"

    @contextmanager
    def serve(self, key: Key) -> Iterator[Slot]:
        """The right to serve a request for a key, for a `with` statement.

        No other member serves the key before the end of the block, or of the session. So limit the
        time of each request. Raises `NotServed` if this member must not serve the key now.
        """
        slot = slot_of(key)
        with self._changed:
            session = self._session
            if slot not in self._open or session.remaining() == 0.0:
                owner = self._table.owners[slot]
                row = self._table.members.get(owner or "", {})
                other = owner if owner != self.name else None
                raise NotServed(other, row.get("addresses", {}) if other else {})
            self._requests[slot] += 1
            epoch = self._held[slot]
        try:
            yield Slot(epoch, session)
        finally:
            with self._changed:
                self._requests[slot] -= 1
                if self._requests[slot] == 0:
                    del self._requests[slot]
                    self._changed.notify_all()

    def drain(self, timeout: Optional[float] = None) -> bool:
        """Gives up all slots and leaves the ring. Returns whether that was done in time."""
        with self._changed:
            self._drains = True
            self._changed.notify_all()
        self._worker.join(timeout)
        return not self._worker.is_alive()

    def __enter__(self) -> "Member":
        return self

    def __exit__(
        self,
        kind: Optional[type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        self.drain()

    def _join(self) -> Session:
        """Joins with a new session. Waits while another session has the name of this member."""
        session = run(self._sessions.open(self._ttl, self.name, returns=True))
        body = {**self._settings, "session": session.id}
        try:
            while True:
                try:
                    answer = self._change("PUT", self._path, body)
                    self._joined_at = int(answer.body["epoch"])
                    return session
                except Refused as refused:
                    if refused.code != "held" or self._drains or session.lost.is_set():
                        raise
                time.sleep(_PAUSE)
        except BaseException:
            # The call may have succeeded. An open session would then keep the name of this member.
            run(_close(session))
            raise

    def _change(self, method: str, path: str, body: dict[str, Any]) -> "Answer":
        return run(self._cluster.call(method, path, body, once=True))

    def _follow(self) -> None:
        """Keeps the table up to date."""
        while not self._has_left:
            # The first event of each connection has the whole table.
            events = self._cluster.events(self._watch_path)
            try:
                while not self._has_left:
                    if event := run(events.asend(None)):
                        with self._changed:
                            self._table.apply(event)
                            self._changed.notify_all()
            except (Error, LookupError):
                # `LookupError`: the response is that of another service.
                time.sleep(_PAUSE)
            finally:
                run(events.aclose())

    def _run(self) -> None:
        """Calls the callbacks and changes slots, until the member is drained."""
        try:
            self._serve_session()
            while self._join_again():
                self._serve_session()
        finally:
            self._has_left = True
            run(_close(self._session))

    def _call(self, callback: Callable[[Slots], None], slots: dict[int, int]) -> bool:
        """Calls a callback until it succeeds. Returns `False` if the session is lost before."""
        while True:
            try:
                callback(Slots(slots))
                return True
            except Exception:
                _log.exception("a callback of ring member %s failed, trying again", self.name)
            time.sleep(_PAUSE)
            if callback is not self._lose and self._session.has_ended():
                return False

    def _join_again(self) -> bool:
        """Joins again after the session was lost. Returns `False` if the member was drained."""
        # All slots were lost with the session. Other members may already serve them.
        with self._changed:
            self._open.clear()
            self._changed.wait_for(lambda: not self._requests)
            lost, self._held = self._held, {}
        if lost:
            self._call(self._lose, lost)
        # The cluster may still have the session. It would then keep the name of this member.
        run(_close(self._session))
        while not self._drains:
            try:
                self._session = self._join()
                return True
            except Closed:
                break
            except Error:
                time.sleep(_PAUSE)
        return False

    def _serve_session(self) -> None:
        """Serves until the session is lost or the member is drained."""
        # The slots that were given up, with their epochs. The member serves them again only after
        # it has taken them again.
        released: dict[int, int] = {}
        drains_since: Optional[int] = None
        while not self._session.has_ended():
            if self._drains and drains_since is None:
                drains_since = self._ask_to_drain()
            with self._changed:
                if self._session.remaining() == 0.0:
                    # Another member may have the slots already.
                    self._changed.wait(_PAUSE)
                    continue
                epoch = self._table.epoch
                row = self._table.members.get(self.name, {})
                # Tables have only the first 8 digits of a session.
                is_on_ring = row.get("session") == self._session.id[:8] and row["state"] != "lost"
                if not is_on_ring and drains_since is not None and drains_since <= epoch:
                    return
                if is_on_ring and row["state"] == "draining":
                    # This member or an operator has started the drain.
                    self._drains, drains_since = True, epoch
                ours, to_take, leaving = self._assigned(released) if is_on_ring else ({}, [], {})
                # Without this member in the table, others may have its slots already.
                held = self._held if is_on_ring else {}
                self._open = {slot for slot, since in held.items() if ours.get(slot) == since}
                kept = self._open | self._requests.keys()
                to_give_up = {slot: since for slot, since in held.items() if slot not in kept}
                # A slot that is already moving on is taken over, too: its data may be here.
                absent = {slot: at for slot, at in {**ours, **leaving}.items() if slot not in held}
                to_take_over = {slot: at for slot, at in absent.items() if released.get(slot) != at}
                to_release = {slot: at for slot, at in absent.items() if released.get(slot) == at}
                to_take = [slot for slot in to_take if slot not in held]
                is_idle = not (to_give_up or to_take_over or to_release or to_take)
                if is_idle:
                    self._changed.wait(_PAUSE)
            if is_idle:
                if not is_on_ring and epoch >= self._joined_at and self._was_drained():
                    self._drains, drains_since = True, epoch
            elif to_give_up:
                if self._call(self._give_up, to_give_up):
                    released.update(to_give_up)
                    with self._changed:
                        for slot in to_give_up:
                            del self._held[slot]
            elif to_release:
                self._change_slots("release", to_release, epoch)
            elif to_take:
                self._change_slots("take", to_take, epoch)
            elif self._call(self._take_over, to_take_over):
                with self._changed:
                    self._held.update(to_take_over)

    def _assigned(
        self, released: dict[int, int]
    ) -> tuple[dict[int, int], list[int], dict[int, int]]:
        """The slots that this member serves, those that it can take, and those that leave it."""
        table = self._table
        ours, to_take, leaving = {}, [], {}
        for slot, owner in enumerate(table.owners):
            server, epoch = table.server(slot), table.epochs[slot]
            if owner == self.name and server == self.name and released.get(slot) != epoch:
                ours[slot] = epoch
            elif owner == self.name and server in (None, self.name):
                to_take.append(slot)
            elif server == self.name:
                leaving[slot] = epoch
        return ours, to_take, leaving

    def _change_slots(self, how: str, slots: Iterable[int], epoch: int) -> None:
        """Takes or releases slots, and waits for the table that shows it."""
        ranges: list[list[int]] = []
        for slot in sorted(slots):
            if ranges and ranges[-1][1] == slot - 1:
                ranges[-1][1] = slot
            else:
                ranges.append([slot, slot])
        body = {"session": self._session.id, "epoch": epoch, "ranges": ranges}
        try:
            answer = self._change("POST", f"{self._path}/{how}", body)
            with self._changed:
                self._changed.wait_for(lambda: self._table.epoch >= answer.body["epoch"], _PAUSE)
        except Error:
            time.sleep(_PAUSE)

    def _ask_to_drain(self) -> Optional[int]:
        """Asks the cluster to move the slots of this member to others.

        Returns the epoch in which this began, or `None` if the call failed.
        """
        try:
            body = {"session": self._session.id}
            answer = self._change("POST", f"{self._path}/drain", body)
            return int(answer.body["epoch"])
        except Refused:
            # The member is no longer on the ring with this session.
            return 0
        except Error:
            time.sleep(_PAUSE)
            return None

    def _was_drained(self) -> bool:
        """Whether a member that is in no table was drained.

        It leaves at once if it has no slots. If its session is gone, it must join again instead.
        """
        try:
            run(self._cluster.call("GET", f"/v1/sessions/{self._session.id}"))
            return True
        except Error:
            return False
