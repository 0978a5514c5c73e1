"""Checks the client against `tests/vectors/clients.json`, without a cluster."""

import inspect
import json
import os
import tempfile
import unittest
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Callable
from unittest import mock

from lockring import Client, LockLost
from lockring import _acquisition, _batcher, _checkpoint, _cluster, _renewer, _session
from lockring._clock import boot_time
from lockring._cluster import Request, Response

TABLES = json.loads((Path(__file__).parents[3] / "tests/vectors/clients.json").read_text())


def default(function: Callable[..., object], parameter: str) -> Any:
    return inspect.signature(function).parameters[parameter].default


def rows(table: str) -> list[dict[str, Any]]:
    return [row for row in TABLES[table] if "python" not in row.get("except", ())]


def from_environment(**variables: str) -> Client:
    variables = {f"LOCKRING_{name.upper()}": value for name, value in variables.items()}
    with mock.patch.dict(os.environ, variables, clear=True):
        return Client.from_env()


class FakeCluster:
    """Grants each lock with the fencing token 7, and accepts all other requests."""

    def __init__(self) -> None:
        self.client = Client("http://127.0.0.1:1", timeout=60)
        self.requests: list[Request] = []
        #: Functions that replace the responses, by HTTP method.
        self.overrides: dict[str, Callable[[Request], Response]] = {}
        sessions = self.client._sessions()
        sessions.cluster.send = self._send  # type: ignore[method-assign]
        sessions.renewer = mock.Mock(connect=lambda: None)
        sessions._liveness = mock.Mock()
        sessions._report_deaths = mock.AsyncMock()  # type: ignore[method-assign]

    def __enter__(self) -> "FakeCluster":
        return self

    def __exit__(self, *_: object) -> None:
        self.client.close()

    async def _send(self, _: object, request: Request, **options: Any) -> Response:
        self.requests.append(request)
        options["operation"].doubts += 1
        if override := self.overrides.get(request.method):
            return override(request)
        is_acquire = "open" in json.loads(request.content or "{}")
        grant = {"lock": "a", "fence": 7, "opened": {"expires_in_ms": 3_600_000}}
        return Response(200, grant if is_acquire else {}, boot_time())


class VectorsTest(unittest.TestCase):
    @contextmanager
    def expect(self, row: dict[str, Any]) -> Iterator[None]:
        """Expects the row's error, if it has one."""
        with self.subTest(row=row):
            if "error" not in row:
                yield
                return
            with self.assertRaises(ValueError) as raised:
                yield
            self.assertIn(row["error"], str(raised.exception))
            if "secret" in row:
                self.assertNotIn(row["secret"], str(raised.exception))

    def test_constants(self) -> None:
        self.maxDiff = None
        ours = {
            "default_endpoints": default(Client, "endpoints"),
            "default_ttl_ms": default(Client.lock, "ttl") * 1000,
            "call_timeout_ms": default(Client, "timeout") * 1000,
            "attempt_timeout_ms": _cluster.ATTEMPT_TIMEOUT * 1000,
            "close_timeout_ms": default(Client.from_env, "timeout") * 1000,
            "health_check_interval_ms": _cluster._PROBE_INTERVAL * 1000,
            "health_check_timeout_ms": _cluster.ATTEMPT_TIMEOUT * 1000,
            "stream_silence_ms": _cluster._STREAM_IDLE_TIMEOUT * 1000,
            "renewal_due_divisor": _session._DUE_DIVISOR,
            "renewal_joins_divisor": _session._JOINS_DIVISOR,
            "renewal_timeout_divisor": _renewer._TIMEOUT_DIVISOR,
            "sessions_per_renewal_max": _renewer._REQUEST_BYTES_MAX // _renewer._SESSION_BYTES,
            "hedges_max": _renewer._HEDGES_MAX,
            "open_hedges_max": _renewer._OPEN_HEDGES_MAX,
            "hedge_interval_ms": _renewer._HEDGE_INTERVAL * 1000,
            "unbatched_writes_max": _batcher._UNBATCHED_MAX,
            "batches_max": _batcher._BATCHES_MAX,
            "batches_with_extra_max": _batcher._WITH_EXTRA_MAX,
            "extra_batch_delay_ms": _batcher._EXTRA_DELAY * 1000,
            "hold_refresh_divisor": _acquisition._HOLD_REFRESH_DIVISOR,
            "checkpoint_bytes_max": _checkpoint._TEXT_BYTES_MAX,
        }
        self.assertEqual(ours, TABLES["constants"])

    def test_endpoints(self) -> None:
        self.enterContext(mock.patch("lockring._settings.Tls"))
        for row in rows("endpoints"):
            text = row["text"]
            token = "token" if row.get("token") else None
            ca = "ca.pem" if row.get("tls") else None
            for create in (
                lambda: Client(text, token=token, cafile=ca),
                lambda: Client([text], token=token, cafile=ca),
                lambda: from_environment(endpoints=text, token=token or "", cacert=ca or ""),
            ):
                with self.expect(row):
                    nodes = create()._sessions().cluster.nodes
                    self.assertEqual([node.url for node in nodes], row["urls"])
                    for node in nodes:
                        self.assertEqual(node._tls is not None, node.url.startswith("https://"))

    def test_tokens(self) -> None:
        file = Path(self.enterContext(tempfile.TemporaryDirectory()), "token")
        for row in rows("tokens"):
            file.write_bytes(row["text"].encode())
            for create in (lambda: Client(token=row["text"]), lambda: Client(token_file=file)):
                with self.expect(row):
                    header = create()._settings.headers["authorization"]
                    self.assertEqual(header, f"Bearer {row['token']}")

    def test_durations(self) -> None:
        fields = {"period": "once_per_ms"}
        for row in rows("durations"):
            setting, seconds = row["setting"], row["ms"] / 1000
            expected = row if "sent_ms" in row else {**row, "error": "must be between"}
            with FakeCluster() as cluster, self.expect(expected):
                if setting == "period":
                    cluster.client.lock("a").acquire().complete(seconds)
                else:
                    cluster.client.lock("a", **{setting: seconds}).acquire().release()
                field = fields.get(setting, f"{setting}_ms")
                sent = "".join(request.content for request in cluster.requests)
                self.assertRegex(sent, f'"{field}":{row["sent_ms"]}[,}}]')

    def test_deadlines(self) -> None:
        for row in rows("deadlines"):
            with self.subTest(row=row), mock.patch("lockring._validity.boot_time", lambda: 5.0):
                for kind in _session.SessionKind:
                    owner = mock.Mock(process=os.getpid())
                    renewed, limited = (_session.Session(owner, 1.0, kind) for _ in range(2))
                    renewed.start(5.0, row["reported_ms"])
                    limited.shorten(5.0, row["reported_ms"], "")
                    for session in (renewed, limited):
                        self.assertAlmostEqual(session.remaining() * 1000, row["valid_ms"], 3)

    def test_closes(self) -> None:
        for row in rows("closes"):
            with self.subTest(row=row), FakeCluster() as cluster:
                cluster.overrides["DELETE"] = lambda *_: Response(row["status"], row["body"], 0.0)
                lease = cluster.client.lock("a").acquire()
                if row["result"] == "lost":
                    self.assertRaises(LockLost, lease.release)
                else:
                    lease.release()


if __name__ == "__main__":
    unittest.main()
