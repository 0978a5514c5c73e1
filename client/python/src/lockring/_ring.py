"""Ring members, which shard keys across the processes of a service.

Each member has a thread that runs the application's callbacks and sends ring updates. A slot goes
through these steps: the member takes the slot, calls `take_over`, serves requests, waits for the
last request to finish, calls `give_up`, and releases the slot to the next member. If the session is
lost, the member calls `lose` instead of `give_up`.

Because a callback can hang, two more threads do the remaining work. They follow the ring's table,
notify in-flight requests when their slot migrates or is lost, and make the member leave the ring if
it is stalled for too long.

The protocol is specified in `docs/internals/ring-member-specification.md`.
"""

import logging
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any, Callable, NamedTuple, Optional
from urllib.parse import quote

from ._background import Notice, completes_within, run
from ._cluster import Response
from ._durations import check_timeout
from ._errors import Closed, Error, NotServed, Refused, SlotsLost, Stalled
from ._session import Session
from ._sessions import Sessions
from ._slots import SLOTS, Key, Slot, Slots, Table, slot_of

# The delay before a retry, and the longest wait between checks of the member's state, in seconds.
_RETRY_DELAY = 0.5
# How often a member checks whether its session has ended, and whether it is stalled.
_CHECK_INTERVAL = 0.1
# How long a member waits for its session to be closed. After that, closing continues in the
# background.
_CLOSE_TIMEOUT = 3.0
# The exception that `drain` raises for each reason for leaving other than `drained`.
_DRAIN_ERRORS = {"lost": SlotsLost, "stalled": Stalled, "closed": Closed}
_log = logging.getLogger("lockring")


class Route(NamedTuple):
    """Where a request for a key should go, according to the ring's table."""

    #: Whether the key's slot is assigned to this member, even if it is still migrating here.
    is_owner: bool
    #: The owner's entry in the table, if the owner is another member and is not lost.
    other: Optional[dict[str, Any]]
    is_moving: bool


class _SlotActions(NamedTuple):
    """The slots for which each action is due. The dictionaries map slots to their epochs."""

    take: list[int]
    take_over: dict[int, int]
    give_up: dict[int, int]
    release: list[int]


async def _close(session: Session) -> None:
    """Closes a session, and waits briefly for the cluster's response."""
    await completes_within(_CLOSE_TIMEOUT, session.close())


def _ranges(slots: Iterable[int]) -> list[list[int]]:
    ranges: list[list[int]] = []
    for slot in sorted(slots):
        if ranges and ranges[-1][1] == slot - 1:
            ranges[-1][1] = slot
        else:
            ranges.append([slot, slot])
    return ranges


def _do_nothing(_: Slots) -> None:
    pass


class Member:
    """A member of a ring, which serves a share of the ring's keys.

    Create a member with `Client.join_ring`, which also describes the callbacks. If the member loses
    its session, it rejoins automatically. Used as a context manager, the member is drained at the
    end of the block.
    """

    def __init__(
        self,
        sessions: Sessions,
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
        #: Set when the member has left the ring permanently. The reason is `drained`, `stalled`,
        #: `lost` (the session ended during a drain) or `closed` (the client was closed).
        self.left = Notice()

        self._sessions = sessions
        self._cluster = sessions.cluster
        ring_path = f"/v1/rings/{quote(ring, safe='')}"
        self._watch_path = f"{ring_path}/watch"
        self._path = f"{ring_path}/members/{quote(name, safe='')}"
        self._settings = settings
        self._ttl = ttl
        self._stall_timeout = stall_timeout
        self._take_over = take_over or _do_nothing
        self._give_up = give_up or _do_nothing
        self._lose = lose or _do_nothing

        #: Protects the following fields, and is notified when they change.
        self._changed = threading.Condition()
        #: Set and replaced when the table changes or slots are opened. This is the counterpart of
        #: `_changed` for `asyncio` tasks.
        self._next_change = Notice()
        self._table = Table()
        #: Whether to keep following the table after this member has left, so that `asgi.Sharded`
        #: can continue to forward requests.
        self._forwards = False
        #: The slots that the application has taken over and not given up, with their epochs.
        self._held: dict[int, int] = {}
        #: The held slots that accept requests.
        self._open: set[int] = set()
        #: The slots that may need an action. Only these are examined, because scanning all slots
        #: while holding `_changed` would delay requests.
        self._dirty: set[int] = set()
        #: The requests in progress for each slot.
        self._requests: dict[int, set[Slot]] = {}
        self._wants_drain = False
        self._has_left = False
        #: When the table first showed this member as stalled, or `None` if it is not stalled.
        self._stalled_since: Optional[float] = None
        #: The epoch of the first table that lists this member with its current session.
        self._join_epoch = 0

        self._session = self._join()
        for work in (self._watch_table, self._supervise, self._run):
            threading.Thread(target=work, daemon=True).start()

    @property
    def state(self) -> str:
        """The member's state: `"joined"`, `"lost"` or `"left"`.

        The state is `"lost"` while the session has ended or could not be renewed within its TTL.
        The member then serves no keys, and recovers automatically when it can reach the cluster.
        The state `"left"` is final.
        """
        if self._has_left:
            return "left"
        return "joined" if self._session.remaining() > 0.0 else "lost"

    @contextmanager
    def serve(self, key: Key) -> Iterator[Slot]:
        """Returns a context manager for serving one request for `key`, which yields a `Slot`.

        No other member serves the key until the block exits or this member's session ends. A slow
        request therefore holds up a migration, so limit the duration of each request.

        Raises `NotServed` if this member must not serve the key at the moment.
        """
        slot = slot_of(key)
        with self._changed:
            if not self._accepts(slot):
                owner = self._table.owners[slot]
                entry = self._table.members.get(owner or "", {})
                other = owner if owner != self.name else None
                raise NotServed(other, entry.get("addresses", {}) if other else {})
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
                        self._dirty.add(slot)
                        self._changed.notify_all()

    def drain(self, timeout: Optional[float] = None) -> bool:
        """Hands off all slots to other members, and then leaves the ring.

        Returns `False` if the drain has not finished after `timeout` seconds, in which case it
        continues in the background. Raises `SlotsLost`, `Stalled` or `Closed` if the member leaves
        before the handoff is complete.
        """
        if timeout is not None:
            check_timeout("timeout", timeout)
        with self._changed:
            self._wants_drain = True
            self._changed.notify_all()
        has_left = self.left.wait(timeout)
        reason = self.left.reason
        if reason in _DRAIN_ERRORS:
            text = (
                f"ring member {self.name} left before the drain completed ({reason}); slot "
                "data may not have been saved"
            )
            raise _DRAIN_ERRORS[reason](text)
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

    def _own_entry(self) -> Optional[dict[str, Any]]:
        """Returns this member's entry in the table, if it is active with its current session."""
        entry = self._table.members.get(self.name)
        # The table contains only the first 8 hex characters of each session ID.
        is_on_ring = entry and entry["session"] == self._session.id[:8] and entry["state"] != "lost"
        return entry if is_on_ring and not self._has_left else None

    def _serves(self, slot: int) -> bool:
        """Returns whether the table still shows this member serving a held slot in its epoch."""
        table = self._table
        is_current_owner = table.current_owner(slot) == self.name
        return (
            is_current_owner
            and table.epochs[slot] == self._held[slot]
            and self._own_entry() is not None
        )

    def _accepts(self, slot: int) -> bool:
        """Returns whether a new request for `slot` may start.

        This checks the table as well as `_open`, because `_open` is not updated while a callback is
        running.
        """
        stays = slot in self._open and self._table.owners[slot] == self.name
        return stays and self._serves(slot) and self._session.remaining() > 0.0

    def _route(self, key: Key) -> Route:
        slot = slot_of(key)
        with self._changed:
            owner = self._table.owners[slot]
            entry = self._table.members.get(owner or "")
            is_owner = entry is not None and entry is self._own_entry()
            is_other = entry is not None and not is_owner and entry["state"] != "lost"
            # The table can still list an earlier session of this member, with the same address.
            # Forwarding to that entry would send the request back to this process.
            other = entry if is_other and (owner != self.name or self._has_left) else None
            return Route(is_owner, other, slot in self._table.moving)

    def _announce_change(self) -> None:
        self._changed.notify_all()
        change = self._next_change
        self._next_change = Notice()
        change._set()

    def _notify_requests(self) -> None:
        """Notifies the in-flight requests whose slots are migrating or lost."""
        for slot, requests in self._requests.items():
            if not self._accepts(slot):
                for request in requests:
                    if not self._serves(slot):
                        request._has_ended = True
                    request._warn()

    def _join(self) -> Session:
        """Joins the ring with a new session, waiting while the member's name is in use."""
        session = run(self._sessions.open_member(self._ttl, self.name))
        body = {**self._settings, "session": session.id}
        try:
            while True:
                try:
                    response = self._send_change("PUT", self._path, body)
                    self._join_epoch = int(response.body["epoch"])
                    return session
                except Refused as refused:
                    if refused.code != "held" or self._wants_drain or session.lost.is_set():
                        raise
                time.sleep(_RETRY_DELAY)
        except BaseException:
            # The request may have succeeded despite the error. Close the session, which would
            # otherwise keep the member's name in use.
            run(_close(session))
            raise

    def _send_change(self, method: str, path: str, body: dict[str, Any]) -> Response:
        return run(self._cluster.call(method, path, body, once=True))

    def _watch_table(self) -> None:
        """Keeps the table up to date."""

        def is_needed() -> bool:
            return not self._has_left or (self._forwards and not self._sessions.closed.is_set())

        while is_needed():
            # The first event of each stream contains the full table.
            events = self._cluster.events(self._watch_path)
            try:
                while is_needed():
                    if event := run(events.asend(None)):
                        with self._changed:
                            self._apply(event)
            except Error, LookupError:
                # `LookupError` means that an event lacks a field, so it is not from a lockring
                # node.
                time.sleep(_RETRY_DELAY)
            finally:
                run(events.aclose())

    def _apply(self, event: dict[str, Any]) -> None:
        self._dirty |= self._table.apply(event)
        if not (self._own_entry() or {}).get("stalled"):
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = time.monotonic()
        self._notify_requests()
        self._announce_change()

    def _supervise(self) -> None:
        """Checks for two conditions that no table update signals: expiry and the stall timeout."""
        while not self.left.wait(_CHECK_INTERVAL):
            with self._changed:
                if self._session.remaining() == 0.0:
                    self._notify_requests()
                since = self._stalled_since if self._own_entry() else None
            if since is not None and time.monotonic() - since >= self._stall_timeout:
                _log.error(
                    "ring member %s stalled for %g s, leaving the ring: a callback or request "
                    "keeps failing or does not finish",
                    self.name,
                    self._stall_timeout,
                )
                self._leave("stalled")

    def _leave(self, reason: str) -> None:
        """Stops serving, and then closes the session so that the remaining slots are reassigned."""
        with self._changed:
            if self._has_left:
                return
            self._has_left = True
            self._notify_requests()
            self._announce_change()
        try:
            run(_close(self._session))
        finally:
            self.left._set(reason)

    def _run(self) -> None:
        """Runs the main loop, rejoining after each lost session until the member leaves."""
        try:
            while True:
                self._serve_session()
                if self._was_drained():
                    return self._leave("drained")
                if not self._rejoin():
                    return
        finally:
            self._leave("closed" if self._sessions.closed.is_set() else "lost")

    def _retry_callback(self, callback: Callable[[Slots], None], slots: dict[int, int]) -> bool:
        """Retries a callback until it succeeds.

        Returns `False` if the member leaves first or, except for `lose`, if the session ends.
        """
        while not self._has_left:
            try:
                callback(Slots(slots))
                return True
            except Exception:
                _log.exception("ring member %s: callback failed, retrying", self.name)
            time.sleep(_RETRY_DELAY)
            if callback is not self._lose and self._session.has_ended():
                break
        return False

    def _rejoin(self) -> bool:
        """Joins again after the session was lost. Returns `False` if the member has left."""
        # All slots were lost with the session. Other members may already serve them.
        with self._changed:
            self._open.clear()
            self._notify_requests()
            self._changed.wait_for(lambda: not self._requests or self._has_left)
            lost = self._held
            self._held = {}
        if lost:
            self._retry_callback(self._lose, lost)
        # The session may still exist in the cluster, where it would keep the member's name in use.
        run(_close(self._session))
        while not self._wants_drain and not self._has_left:
            try:
                self._session = self._join()
                return True
            except Closed:
                break
            except Error:
                time.sleep(_RETRY_DELAY)
        return False

    def _serve_session(self) -> None:
        """Runs callbacks and ring updates until the session ends or the table drops this member."""
        # The slots for which `give_up` has succeeded, with their epochs. If such a slot is assigned
        # back to this member, the member must take it again before serving it, because a delayed
        # release request could still arrive.
        released: dict[int, int] = {}
        is_draining = False
        with self._changed:
            self._dirty.update(range(SLOTS))

        while not self._session.has_ended() and not self._has_left:
            if self._wants_drain and not is_draining:
                is_draining = self._request_drain()

            with self._changed:
                if self._session.remaining() == 0.0:
                    # The local deadline has passed, so another member may already have the slots.
                    # Do nothing until a renewal shows whether the session still exists.
                    self._changed.wait(_RETRY_DELAY)
                    continue

                epoch = self._table.epoch
                entry = self._own_entry()
                if entry is None:
                    # An older table predates the join, so it does not show that the member was
                    # removed.
                    if epoch >= self._join_epoch:
                        return
                    self._changed.wait(_RETRY_DELAY)
                    continue
                if entry["state"] == "draining":
                    # This member or an operator has started the drain.
                    self._wants_drain = True
                    is_draining = True

                due = self._reconcile_slots(released)
                should_confirm = entry.get("loading") and not due.take_over
                if not (any(due) or should_confirm):
                    self._changed.wait(_RETRY_DELAY)
                    continue

            # Do one action per iteration. Handing off slots has priority over taking slots.
            if due.release:
                self._send_and_await_table("release", epoch, ranges=_ranges(due.release))
            elif due.give_up:
                if self._retry_callback(self._give_up, due.give_up):
                    released.update(due.give_up)
                    with self._changed:
                        for slot in due.give_up:
                            del self._held[slot]
            elif due.take:
                self._send_and_await_table("take", epoch, ranges=_ranges(due.take))
            elif should_confirm:
                self._send_and_await_table("confirm", epoch)
            elif self._retry_callback(self._take_over, due.take_over):
                with self._changed:
                    self._held.update(due.take_over)

    def _reconcile_slots(self, released: dict[int, int]) -> _SlotActions:
        """Opens and closes the dirty slots, and returns the actions that are due.

        A slot remains dirty for as long as an action is due for it.
        """
        due = _SlotActions(take=[], take_over={}, give_up={}, release=[])
        opened = []
        for slot in self._dirty:
            is_target_owner = self._table.owners[slot] == self.name
            current_owner = self._table.current_owner(slot)
            epoch = self._table.epochs[slot]
            if is_target_owner and current_owner == self.name and self._held.get(slot) == epoch:
                opened.append(slot)
            elif slot in self._held:
                self._open.discard(slot)
                if slot not in self._requests:
                    due.give_up[slot] = self._held[slot]
            elif current_owner == self.name and released.get(slot) != epoch:
                # Call `take_over` even if the slot is already migrating to the next member, because
                # the previous member may have sent the slot's data here.
                due.take_over[slot] = epoch
            elif is_target_owner and current_owner in (None, self.name):
                due.take.append(slot)
            elif current_owner == self.name:
                due.release.append(slot)
        self._dirty = {slot for slots in due for slot in slots}
        if opened:
            self._open.update(opened)
            self._announce_change()
        return due

    def _send_and_await_table(self, action: str, epoch: int, **fields: object) -> None:
        """Sends a take, confirm or release request, and waits until the table reflects it."""
        body = {"session": self._session.id, "epoch": epoch, **fields}
        try:
            response = self._send_change("POST", f"{self._path}/{action}", body)
        except Error:
            time.sleep(_RETRY_DELAY)
            return

        with self._changed:
            while self._table.epoch < response.body["epoch"] and not self._session.has_ended():
                self._changed.wait(_RETRY_DELAY)

    def _request_drain(self) -> bool:
        """Asks the cluster to drain this member. Returns `False` if the request must be retried."""
        try:
            self._send_change("POST", f"{self._path}/drain", {"session": self._session.id})
            return True
        except Refused:
            # The member is no longer on the ring with this session.
            return True
        except Error:
            time.sleep(_RETRY_DELAY)
            return False

    def _was_drained(self) -> bool:
        """Returns whether the member was removed from the table because its drain completed.

        The table alone cannot tell, because both drained and lost members are removed from it. If
        the session still exists, the member was drained and has released all of its slots.
        """
        while not self._session.has_ended():
            try:
                run(self._cluster.call("GET", f"/v1/sessions/{self._session.id}"))
                return True
            except Refused:
                break
            except Error:
                time.sleep(_RETRY_DELAY)
        return False
