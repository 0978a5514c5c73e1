"""`Client`, the entry point of the package."""

import os
from collections.abc import Iterable
from typing import Any, Callable, Optional, Union
from urllib.parse import quote

from ._acquisition import LockOptions, path_of
from ._background import Call, call_soon, can_wait, create_detached_task, run
from ._checkpoint import let_saves_start
from ._durations import LOCK_DELAY, MAX_HOLD, TTL, check_timeout
from ._election import Observer
from ._endpoints import DEFAULT_ENDPOINTS
from ._errors import Refused
from ._lock import Lock
from ._ring import Member
from ._sessions import Sessions
from ._settings import File, Settings, read_environment
from ._slots import Slots

_ANY_LOCKS_MAX = 128


class Client:
    """A client for a lockring cluster.

    Threads, `asyncio` tasks and forked processes can share a client. Used as a context manager, the
    client is closed at the end of the block. A pickled client, such as an argument of
    `multiprocessing.Process`, arrives as a new client with the same settings and without locks.

    - `endpoints`: the API addresses of all nodes or of a load balancer, as a list or as a string
      like that in `LOCKRING_ENDPOINTS`. Behind a reverse proxy, an endpoint can include a path. The
      default is the cluster of `lockring dev`.
    - `token`: the access token. Surrounding whitespace is ignored.
    - `token_file`: a file that contains the access token, as an alternative to `token`. The file is
      read for each request, so the token can be rotated without a restart.
    - `cafile`: a PEM file with the CA certificate of the nodes, for `https://` endpoints. By
      default, the nodes are verified against the system's root certificates.
    - `certfile`, `keyfile`: PEM files with a client certificate and its private key. These files
      can also be rotated without a restart.
    - `timeout`: the timeout for each request including its retries, in seconds.
    """

    def __init__(
        self,
        endpoints: Union[str, list[str]] = DEFAULT_ENDPOINTS,
        *,
        token: Optional[str] = None,
        token_file: Optional[File] = None,
        cafile: Optional[File] = None,
        certfile: Optional[File] = None,
        keyfile: Optional[File] = None,
        timeout: float = 10.0,
    ) -> None:
        self._settings = Settings(endpoints, token, token_file, cafile, certfile, keyfile, timeout)
        self._by_process: dict[int, Sessions] = {}

    @classmethod
    def from_env(cls, *, timeout: float = 10.0) -> "Client":
        """Creates a client from the environment variables that the `lockring` command uses.

        The variables are `LOCKRING_ENDPOINTS`, `LOCKRING_TOKEN` or `LOCKRING_TOKEN_FILE`,
        `LOCKRING_CACERT`, `LOCKRING_CERT` and `LOCKRING_KEY`. If `LOCKRING_ENDPOINTS` is not set,
        the client connects to the cluster of `lockring dev`.
        """
        return cls(**read_environment(), timeout=timeout)

    def lock(
        self,
        name: str,
        *others: str,
        ttl: float = 10.0,
        timeout: Optional[float] = None,
        shared: bool = False,
        permits: Optional[tuple[int, int]] = None,
        lock_delay: float = 0.0,
        max_hold: Optional[float] = None,
        owner: Optional[str] = None,
        value: str = "",
    ) -> Lock:
        """Returns a lock object, to be acquired with `with`, `async with` or `Lock.acquire`.

        Locks are exclusive by default, and are not reentrant. With multiple names, either all of
        the locks are acquired or none of them. Duplicate names are merged, except with `permits`,
        where they raise `ValueError`. All durations are in seconds.

        - `ttl`: how long the lease lasts without a renewal, and therefore how long other clients
          wait if this host fails. A background thread renews the lease.
        - `timeout`: how long to wait for the lock before raising `LockTimeout`. `None` waits
          indefinitely, and 0 tries once. During an outage, the client keeps retrying for its own
          `timeout` in addition to this one, and then raises `Unavailable`.
        - `shared`: acquires the read side of a read-write lock. Multiple clients can hold a lock in
          shared mode at the same time.
        - `permits`: treats the lock as a semaphore. For example, `(1, 3)` acquires 1 of 3 permits.
        - `lock_delay`: how long the lock stays unavailable if it is lost rather than released.
        - `max_hold`: how long the lock can be held, even if the client keeps renewing it.
        - `owner`: a label for the holder that other clients can see. The default is `HOST/PID`.
        - `value`: a string that other clients can read, such as the holder's address.
        """
        TTL.check(ttl)
        LOCK_DELAY.check(lock_delay)
        if max_hold is not None:
            MAX_HOLD.check(max_hold)
        if timeout is not None:
            timeout = check_timeout("timeout", timeout)

        names = tuple(dict.fromkeys((name, *others)))
        mode: object = "shared" if shared else "exclusive"
        if permits is not None:
            if len(names) <= len(others):
                raise ValueError(
                    f"a semaphore must not be listed twice, got {[name, *others]}; "
                    "pass the number of permits in `permits` instead"
                )
            mode = {"permits": permits[0], "of": permits[1]}
        options = LockOptions(names, mode, ttl, timeout, lock_delay, max_hold, owner, value)
        return Lock(self._sessions, options)

    def lock_any(
        self,
        names: Iterable[str],
        *,
        ttl: float = 10.0,
        timeout: Optional[float] = None,
        lock_delay: float = 0.0,
        max_hold: Optional[float] = None,
        owner: Optional[str] = None,
        value: str = "",
    ) -> Lock:
        """Returns a lock object that acquires exactly one of up to 128 locks, exclusively.

        The caller gets the first lock in `names` that is free, or else waits for all of them and
        gets the first that becomes free. `Lease.name` is that lock. The options are those of
        `lock`.
        """
        if isinstance(names, str):
            raise TypeError(f"names must be a list of lock names, got the string {names!r}")
        distinct = list(dict.fromkeys(names))
        if not 1 <= len(distinct) <= _ANY_LOCKS_MAX:
            raise ValueError(f"names must have 1 to {_ANY_LOCKS_MAX} locks, got {len(distinct)}")
        lock = self.lock(
            *distinct,
            ttl=ttl,
            timeout=timeout,
            lock_delay=lock_delay,
            max_hold=max_hold,
            owner=owner,
            value=value,
        )
        return Lock(self._sessions, lock._options._replace(is_any=True))

    def campaign(
        self, name: str, value: str = "", *, ttl: float = 10.0, owner: Optional[str] = None
    ) -> Lock:
        """Returns the lock object of an election. The holder of the lock is the leader.

        `value` is published to observers, and is typically the leader's address. Unlike a wait for
        an ordinary lock, a campaign continues if an operator terminates its session.
        """
        options = self.lock(name, ttl=ttl, owner=owner, value=value)._options
        return Lock(self._sessions, options._replace(is_campaign=True))

    def observe(self, name: str) -> Observer:
        """Returns an iterator over the leaders of an election, for `for` or `async for`."""
        return Observer(self._sessions(), name)

    def close(self) -> None:
        """Cancels all waits in this process, and completes the saves and releases in progress.

        A lock that is still held is reported to its holder as lost and is no longer renewed. Other
        clients can acquire it once its lease is released or expires.

        Subsequent calls raise `Closed`. If a save fails, or if the client's `timeout` passes, this
        method logs a warning and returns, and the releases continue in the background.
        """
        if can_wait():
            return run(self._sessions().close())
        call_soon(lambda: create_detached_task(self._sessions().close()))

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> "Client":
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await let_saves_start()
        finally:
            await Call(self._sessions().close())

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_by_process": {}}

    def holders(self, name: str) -> list[dict[str, Any]]:
        """Returns the current holders of a lock, each with its `owner`, `value` and `fence`."""
        holders: list[dict[str, Any]] = self._get(path_of(name))["holders"]
        return holders

    def is_current(self, name: str, fence: int) -> bool:
        """Asks the cluster whether the lease with the fencing token `fence` is still valid."""
        try:
            self._get(f"{path_of(name)}/check?fence={fence}")
        except Refused as refused:
            if refused.code == "fence_stale":
                return False
            raise
        return True

    def join_ring(
        self,
        ring: str,
        member: str,
        *,
        addresses: Optional[dict[str, str]] = None,
        ttl: float = 10.0,
        weight: int = 1,
        stall_timeout: float = 20.0,
        take_over: Optional[Callable[[Slots], None]] = None,
        give_up: Optional[Callable[[Slots], None]] = None,
        lose: Optional[Callable[[Slots], None]] = None,
    ) -> Member:
        """Joins a ring as the member named `member`, which serves a share of the ring's keys.

        Rings are experimental: their API can change in any 0.1.x release.

        If another live session is using the member's name, this method waits until that session
        ends. `addresses` tells other processes how to reach the member, and is keyed by purpose,
        such as `"http"`. `ttl` is the TTL of the member's session in seconds, and `weight`, from 1
        to 16, determines the member's relative share of the slots.

        The callbacks run one at a time in a dedicated thread, while other threads serve requests.
        If a callback raises an exception, the exception is logged and the callback is retried.

        - `take_over(slots)` is called before the member serves the slots, and typically loads their
          data. Replace any data that this process still has for the slots, because other members
          may have changed it.
        - `give_up(slots)` is called when the slots migrate to another member, and typically saves
          their data. The next member takes over after the callback has returned.
        - `lose(slots)` is called instead of `give_up` if the session was lost. Discard the data
          without saving it, because another member may already be serving the slots.

        If the ring has been waiting for this member for 10 seconds, for example because a callback
        hangs or keeps failing, it reports the member as stalled. After another `stall_timeout`
        seconds, the member stops serving and leaves the ring permanently (see `Member.left`). The
        process should then exit.
        """
        TTL.check(ttl)
        stall_timeout = check_timeout("stall_timeout", stall_timeout)
        settings = {"weight": weight, "addresses": addresses or {}}
        return Member(
            self._sessions(), ring, member, settings, ttl, stall_timeout, take_over, give_up, lose
        )

    def look_up(self, ring: str, key: str) -> Optional[str]:
        """Asks the cluster for the name of the ring member that currently serves `key`.

        Returns `None` if no member serves the key, as happens briefly while the key migrates to
        another member.
        """
        path = f"/v1/rings/{quote(ring, safe='')}/lookup?key={quote(key, safe='')}"
        member: Optional[str] = self._get(path)["member"]
        return member

    def _get(self, path: str) -> dict[str, Any]:
        sessions = self._sessions()
        sessions.check_open()
        return run(sessions.cluster.call("GET", path)).body

    def _sessions(self) -> Sessions:
        process = os.getpid()
        existing = self._by_process.get(process)
        return existing or self._by_process.setdefault(process, Sessions(self._settings))
