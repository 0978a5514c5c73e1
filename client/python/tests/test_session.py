"""Tests of the limiter, and of sessions and their renewal, without a cluster."""

import asyncio
import itertools
import json
import unittest
from typing import Any, Callable
from unittest import mock

from lockring._background import Call, with_timeout
from lockring._clock import boot_time
from lockring._cluster import Request, Response
from lockring._limiter import Limiter
from lockring._session import Session
from lockring._sessions import Sessions
from lockring._settings import Settings

LONG = 3600.0


class LimiterTest(unittest.IsolatedAsyncioTestCase):
    async def order(self, limiter: Limiter) -> list[int]:
        order = []

        async def call(number: int) -> None:
            await limiter.acquire(lambda: LONG)
            order.append(number)
            limiter.release()

        calls = asyncio.gather(*map(call, range(6)))
        await asyncio.sleep(0)
        limiter.release()
        await calls
        return order

    async def test_oldest_goes_first(self) -> None:
        self.assertEqual(await self.order(Limiter(0)), [0, 1, 2, 3, 4, 5])


class SessionTest(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        self.sessions = Sessions(Settings("http://127.0.0.1:1", None, None, None, None, None, LONG))
        self.sessions.cluster.send = self.send  # type: ignore[method-assign]
        self.sessions.renewer.connect = mock.Mock()  # type: ignore[method-assign]
        self.sessions._report_deaths = mock.AsyncMock()  # type: ignore[method-assign]
        self.addAsyncCleanup(self.close)
        self.ids = itertools.count(1)
        self.clock: Callable[[], float] = boot_time
        #: The sessions of each renewal, and what its answer has for each.
        self.renewals: list[list[str]] = []
        self.row: Callable[[], dict[str, Any]] = lambda: {"expires_in_ms": LONG * 1000, "leases": 0}

    async def close(self) -> None:
        await Call(self.sessions.close())

    async def send(self, _: object, request: Request, **__: object) -> Response:
        sent = self.clock()
        body = json.loads(request.content or "{}")
        if request.method == "DELETE":
            return Response(200, {"released_total": 0}, sent)
        self.renewals.append(body["sessions"])
        rows = [{"session": session, **self.row()} for session in body["sessions"]]
        return Response(200, {"sessions": rows, "omitted": 0}, sent)

    async def open(self, ttl: float) -> Session:
        async def open() -> Session:
            session = await self.sessions.create(ttl)
            session.id = str(next(self.ids))
            self.sessions.start(session, self.clock(), {"expires_in_ms": ttl * 1000})
            return session

        return await Call(open())

    async def until(self, is_true: Callable[[], object]) -> None:
        async def wait() -> None:
            while not is_true():
                await asyncio.sleep(0.01)

        await with_timeout(60, wait())

    async def test_answer_of_another_service_renews_nothing_and_is_logged_once(self) -> None:
        self.row = dict
        session = await self.open(LONG)
        renewed = session.schedule.renewed
        with mock.patch("lockring._renewer.log") as log:
            for _ in range(3):
                await Call(self.sessions.renewer._attempt([session]))
        # The clients of earlier tests can log, too.
        own = [call for call in log.call_args_list if "127.0.0.1:1:" in str(call)]
        self.assertEqual((session.schedule.renewed, len(own)), (renewed, 1))

    async def test_forbidden_session_fails_alone_and_is_tried_again(self) -> None:
        forbidden = await self.open(LONG)
        other = await self.open(LONG)
        opened = other.schedule.renewed
        row = self.row()
        rows = iter([{"error": "forbidden", "expires_in_ms": 0, "leases": 0}])
        self.row = lambda: next(rows, row)
        await Call(self.sessions.renewer._attempt([forbidden, other]))
        self.assertGreater(forbidden.remaining(), 0.0)
        await self.until(lambda: forbidden.schedule.renewed > other.schedule.renewed > opened)
        self.assertEqual(self.renewals[:2], [["1", "2"], ["1"]])

    async def test_session_that_expires_before_its_response_is_replaced(self) -> None:
        gone = Response(410, {"code": "session_gone", "cause": "expired"}, 0.0)
        opened = Response(201, {"session": "2", "expires_in_ms": 9000}, boot_time())
        with mock.patch.object(self.sessions.cluster, "send", side_effect=[gone, opened]):
            self.assertEqual((await Call(self.sessions.open_member(9.0, ""))).id, "2")

    async def test_one_request_renews_all_sessions_soon_after_a_suspension(self) -> None:
        suspended = 0.0
        self.clock = lambda: boot_time() + suspended
        with (
            mock.patch("lockring._session.boot_time", self.clock),
            mock.patch("lockring._renewer.boot_time", self.clock),
            mock.patch("lockring._renewer._CHECK_INTERVAL", 0.01),
            mock.patch("lockring._renewer._REQUEST_BYTES_MAX", 3 * 140),
        ):
            for ttl in (LONG, LONG, LONG, LONG * 2, LONG * 10):
                await self.open(ttl)
            suspended = LONG / 2
            await self.until(lambda: len(self.renewals) == 2)
        self.assertEqual(sorted(sum(self.renewals, [])), ["1", "2", "3", "4"])

    async def test_renewals_do_not_extend_a_revoked_lease(self) -> None:
        session = await self.open(LONG)
        row = self.row()

        async def renew() -> None:
            lease = {"lock": "a", "fence": 1, "ends_in_ms": 100, "reason": "why"}
            session.apply(boot_time(), {**row, "revoked": [lease]})
            session.apply(boot_time(), row)
            # The grant arrives last.
            session.leases.add([{"lock": "a", "fence": 1}])

        await Call(renew())
        self.assertLessEqual(session.remaining(), 0.1)
        await with_timeout(60, session.lost)
        self.assertEqual(session.revoked.reason, "why")
        self.assertEqual(session.lost.reason, "the lease was revoked: why")


if __name__ == "__main__":
    unittest.main()
