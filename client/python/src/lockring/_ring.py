"""Members of a hash ring: services that share the keys among them.

A member has a thread that calls the callbacks of the service. For each slot, this is the order of
events: the member takes the slot, `take_over`, requests, the last request ends, `give_up`, and the
slot is released to its next member. If the session is lost, `lose` is called instead of `give_up`.

A callback can hang. So other threads follow the table, tell requests that their slot moves, and end
the membership if the ring waits too long for this member.
"""

import logging
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import TYPE_CHECKING, Any, Callable, NamedTuple, Optional
from urllib.parse import quote

from ._background import Notice, ends_within, run
from ._errors import Closed, Error, NotServed, Refused, Stalled
from ._session import Session, SessionTerms
from ._slots import Key, Slot, Slots, Table, slot_of

if TYPE_CHECKING:
    from ._cluster import Answer
    from ._sessions import Sessions

# The time until the next attempt or check, in seconds.
_PAUSE = 0.5
# How often a member checks whether its session has ended, and whether it is stalled.
_CHECK_EVERY = 0.1
# How long a member waits until its session is closed. This then continues in the background.
_CLOSE_WITHIN = 3.0
_log = logging.getLogger("lockring")


class Route(NamedTuple):
    """What the table says about a key."""

    #: Whether this member has the slot, or is about to get it.
    is_owner: bool
    #: The row of the owner, if that is another member, and is not lost.
    other: Optional[dict[str, Any]]
    is_moving: bool


async def _close(session: Session) -> None:
    """Closes a session, and waits a moment for the confirmation."""
    await ends_within(_CLOSE_WITHIN, session.close())


def _ranges(slots: Iterable[int]) -> list[list[int]]:
    ranges: list[list[int]] = []
    for slot in sorted(slots):
        if ranges and ranges[-1][1] == slot - 1:
            ranges[-1][1] = slot
        else:
            ranges.append([slot, slot])
    return ranges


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
        stall_timeout: float,
        take_over: Optional[Callable[[Slots], None]],
        give_up: Optional[Callable[[Slots], None]],
        lose: Optional[Callable[[Slots], None]],
    ) -> None:
        self.name = name
        #: Set when the membership has ended for good. The reason is `drained`, `stalled`, or
        #: `closed` if the client was closed.
        self.left = Notice()
        self._sessions = sessions
        self._cluster = sessions.cluster
        ring_path = f"/v1/rings/{quote(ring, safe='')}"
        self._watch_path = f"{ring_path}/watch"
        self._path = f"{ring_path}/members/{quote(name, safe='')}"
        self._settings = settings
        self._ttl = ttl
        self._stall_timeout = stall_timeout
        self._take_over = take_over or _nothing
        self._give_up = give_up or _nothing
        self._lose = lose or _nothing
        #: Locks the following fields, and is notified when they change.
        self._changed = threading.Condition()
        #: Set and replaced when the table or the open slots change. Tasks wait for this.
        self._next_change = Notice()
        self._table = Table()
        #: Whether the table is still needed after this member has left, to forward requests.
        self._forwards = False
        #: The slots that the service has taken over and not given up, with their epochs.
        self._held: dict[int, int] = {}
        #: The held slots that accept requests.
        self._open: set[int] = set()
        #: The requests in progress for each slot.
        self._requests: dict[int, set[Slot]] = {}
        self._drains = self._has_left = False
        #: Since when the table shows this member as stalled.
        self._stalled_since: Optional[float] = None
        #: The epoch of the first table with this member and its session.
        self._joined_at = 0
        self._session = self._join()
        for work in (self._follow, self._supervise, self._run):
            threading.Thread(target=work, daemon=True).start()

    @property
    def state(self) -> str:
        """`joined`; `lost` while the cluster cannot be reached; or `left`, which is final."""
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
            if not self._accepts(slot):
                owner = self._table.owners[slot]
                row = self._table.members.get(owner or "", {})
                other = owner if owner != self.name else None
                raise NotServed(other, row.get("addresses", {}) if other else {})
            request = Slot(self._held[slot], self._session)
            self._requests.setdefault(slot, set()).add(request)
        try:
            yield request
        finally:
            with self._changed:
                request._has_ended = True
                self._requests[slot].remove(request)
                if not self._requests[slot]:
                    del self._requests[slot]
                    if slot not in self._open:
                        self._changed.notify_all()

    def drain(self, timeout: Optional[float] = None) -> bool:
        """Gives up all slots and leaves the ring. Returns whether that was done in time.

        Raises `Stalled` if the member has left without handing over its slots for this reason.
        """
        with self._changed:
            self._drains = True
            self._changed.notify_all()
        has_left = self.left.wait(timeout)
        if self.left.reason == "stalled":
            raise Stalled(f"ring member {self.name} was stalled, and has lost its slots")
        return has_left

    def __enter__(self) -> "Member":
        return self

    def __exit__(
        self,
        kind: Optional[type[BaseException]],
        error: Optional[BaseException],
        trace: Optional[TracebackType],
    ) -> None:
        self.drain()

    def _row(self) -> Optional[dict[str, Any]]:
        """The row of this member, if it is on the ring with its present session."""
        row = self._table.members.get(self.name)
        # Tables have only the first 8 digits of a session.
        is_on_ring = row and row["session"] == self._session.id[:8] and row["state"] != "lost"
        return row if is_on_ring and not self._has_left else None

    def _serves(self, slot: int) -> bool:
        """Whether the table still has this member as the server of a held slot."""
        table = self._table
        is_server = table.server(slot) == self.name and table.epochs[slot] == self._held[slot]
        return is_server and self._row() is not None

    def _accepts(self, slot: int) -> bool:
        """Whether a request may begin. `_open` lags behind the table while a callback runs."""
        stays = slot in self._open and self._table.owners[slot] == self.name
        return stays and self._serves(slot) and self._session.remaining() > 0.0

    def _route(self, key: Key) -> Route:
        slot = slot_of(key)
        with self._changed:
            owner = self._table.owners[slot]
            row = self._table.members.get(owner or "")
            is_owner = row is not None and row is self._row()
            is_other = row is not None and not is_owner and row["state"] != "lost"
            # An earlier session of this member can still be in the table, with the same address.
            other = row if is_other and (owner != self.name or self._has_left) else None
            return Route(is_owner, other, slot in self._table.moving)

    def _announce_change(self) -> None:
        self._changed.notify_all()
        change, self._next_change = self._next_change, Notice()
        change._set()

    def _warn_requests(self) -> None:
        """Tells the requests in progress if their slots move or are lost."""
        for slot, requests in self._requests.items():
            if not self._accepts(slot):
                for request in requests:
                    request._has_ended |= not self._serves(slot)
                    request.moving._set("moving" if request.is_valid() else "lost")

    def _join(self) -> Session:
        """Joins with a new session. Waits while another session has the name of this member."""
        session = run(self._sessions.open(SessionTerms(self._ttl, self.name), returns=True))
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

        def is_needed() -> bool:
            return not self._has_left or (self._forwards and not self._sessions.closed.is_set())

        while is_needed():
            # The first event of each connection has the whole table.
            events = self._cluster.events(self._watch_path)
            try:
                while is_needed():
                    if event := run(events.asend(None)):
                        with self._changed:
                            self._apply(event)
            except (Error, LookupError):
                # `LookupError`: the response is that of another service.
                time.sleep(_PAUSE)
            finally:
                run(events.aclose())

    def _apply(self, event: dict[str, Any]) -> None:
        self._table.apply(event)
        if not (self._row() or {}).get("stalled"):
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = time.monotonic()
        self._warn_requests()
        self._announce_change()

    def _supervise(self) -> None:
        """Reacts to what no table announces: the end of the session, and the stall timeout."""
        while not self.left.wait(_CHECK_EVERY):
            with self._changed:
                if self._session.remaining() == 0.0:
                    self._warn_requests()
                since = self._stalled_since if self._row() else None
            if since is not None and time.monotonic() - since >= self._stall_timeout:
                _log.error(
                    "ring member %s was stalled for %g s and leaves the ring: a callback or a "
                    "request fails or does not end",
                    self.name,
                    self._stall_timeout,
                )
                self._leave("stalled")

    def _leave(self, reason: str) -> None:
        """Stops serving, and then closes the session, so that others get the remaining slots."""
        with self._changed:
            if self._has_left:
                return
            self._has_left = True
            self._warn_requests()
            self._announce_change()
        try:
            run(_close(self._session))
        finally:
            self.left._set(reason)

    def _run(self) -> None:
        """Calls the callbacks and changes slots, until the member is drained."""
        try:
            self._serve_session()
            while self._join_again():
                self._serve_session()
        finally:
            self._leave("drained" if self._drains else "closed")

    def _call(self, callback: Callable[[Slots], None], slots: dict[int, int]) -> bool:
        """Calls a callback until it succeeds. Returns `False` if the session is lost before."""
        while not self._has_left:
            try:
                callback(Slots(slots))
                return True
            except Exception:
                _log.exception("a callback of ring member %s failed, trying again", self.name)
            time.sleep(_PAUSE)
            if callback is not self._lose and self._session.has_ended():
                break
        return False

    def _join_again(self) -> bool:
        """Joins again after the session was lost. Returns `False` if the member has left."""
        # All slots were lost with the session. Other members may already serve them.
        with self._changed:
            self._open.clear()
            self._warn_requests()
            self._changed.wait_for(lambda: not self._requests or self._has_left)
            lost, self._held = self._held, {}
        if lost:
            self._call(self._lose, lost)
        # The cluster may still have the session. It would then keep the name of this member.
        run(_close(self._session))
        while not self._drains and not self._has_left:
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
        while not self._session.has_ended() and not self._has_left:
            if self._drains and drains_since is None:
                drains_since = self._ask_to_drain()
            with self._changed:
                if self._session.remaining() == 0.0:
                    # Another member may have the slots already.
                    self._changed.wait(_PAUSE)
                    continue
                epoch, row = self._table.epoch, self._row() or {}
                is_on_ring = bool(row)
                if not is_on_ring and drains_since is not None and drains_since <= epoch:
                    return
                if is_on_ring and row["state"] == "draining":
                    # This member or an operator has started the drain.
                    self._drains, drains_since = True, epoch
                ours, to_take, leaving = self._assigned(released) if is_on_ring else ({}, [], {})
                # Without this member in the table, others may have its slots already.
                held = self._held if is_on_ring else {}
                self._set_open({slot for slot, since in held.items() if ours.get(slot) == since})
                kept = self._open | self._requests.keys()
                to_give_up = {slot: since for slot, since in held.items() if slot not in kept}
                # A slot that is already moving on is taken over, too: its data may be here.
                absent = {slot: at for slot, at in {**ours, **leaving}.items() if slot not in held}
                to_take_over = {slot: at for slot, at in absent.items() if released.get(slot) != at}
                to_release = {slot: at for slot, at in absent.items() if released.get(slot) == at}
                to_take = [slot for slot in to_take if slot not in held]
                confirms = row.get("loading") and not to_take_over
                is_idle = not (to_give_up or to_take_over or to_release or to_take or confirms)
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
                self._report("release", epoch, ranges=_ranges(to_release))
            elif to_take:
                self._report("take", epoch, ranges=_ranges(to_take))
            elif confirms:
                self._report("confirm", epoch)
            elif self._call(self._take_over, to_take_over):
                with self._changed:
                    self._held.update(to_take_over)

    def _set_open(self, slots: set[int]) -> None:
        if slots != self._open:
            self._open = slots
            self._announce_change()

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

    def _report(self, how: str, epoch: int, **more: object) -> None:
        """Takes, confirms or releases slots, and waits for the table that shows it."""
        body = {"session": self._session.id, "epoch": epoch, **more}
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
