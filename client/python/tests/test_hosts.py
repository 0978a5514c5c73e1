"""Tests of the client in other processes, namespaces and modes of the interpreter."""

import multiprocessing
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from cluster import ENDPOINTS, LONG

from lockring import Client, LockTimeout
from lockring import _liveness

START = f"import lockring; client = lockring.Client({ENDPOINTS})\n"


def work_in_child(client: Client) -> None:
    assert client._settings.timeout == 60
    with client.lock("child"):
        try:
            client.lock("parent", timeout=0).acquire()
        except LockTimeout:
            return
    raise AssertionError("the child has got the lock of its parent")


def read_tls_in_child(client: Client) -> None:
    assert client._settings.tls.context().cert_store_stats()["x509"] == 1
    assert client._settings.headers["authorization"] == "Bearer secret"


class HostsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def assert_runs_in_children(self, function: object, client: Client) -> None:
        for method in multiprocessing.get_all_start_methods():
            child = multiprocessing.get_context(method).Process(target=function, args=(client,))
            child.start()
            child.join()
            self.assertEqual(child.exitcode, 0, method)

    def test_client_that_holds_a_lock_can_be_passed_to_a_process(self) -> None:
        with Client(ENDPOINTS, timeout=60) as client, client.lock("parent", ttl=LONG):
            self.assert_runs_in_children(work_in_child, client)

    def test_client_with_tls_can_be_passed_to_a_process(self) -> None:
        create = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -keyout key -out cert"
        subprocess.run(create.split(), check=True, capture_output=True, cwd=self.directory)
        cert, key = self.directory / "cert", self.directory / "key"
        client = Client("127.0.0.1:1", token="secret", cafile=cert, certfile=cert, keyfile=key)
        self.assert_runs_in_children(read_tls_in_child, client)

    def test_program_with_lazy_imports_exits_quietly(self) -> None:
        for program in (
            "",
            "client.close()",
            "client.lock('lazy')",
            "client.holders('lazy')",
            "client.lock('lazy').acquire().release()",
            "lease = client.lock('lazy', shared=True).acquire()",
            "with client.lock('lazy-block') as held: pass",
            "def leased():\n with client.lock('lazy', shared=True): yield\nnext(block := leased())",
        ):
            life = Path(tempfile.mkdtemp(dir=self.directory))
            ended = subprocess.run(
                [sys.executable, "-X", "lazy_imports=all", "-c", START + program],
                env={**os.environ, "LOCKRING_LIFE_DIR": str(life)},
                capture_output=True,
                text=True,
            )
            self.assertEqual(ended.returncode, 0, ended.stderr)
            self.assertNotRegex(ended.stderr, "Traceback|Exception", program)
            self.assertEqual(len(list(life.glob("*"))), "shared" in program, program)

    def test_start_time_does_not_depend_on_the_time_namespace(self) -> None:
        read_stat = _liveness._read_stat

        def in_namespace(offset: str, ticks: int) -> mock._patch:
            def shifted(process: Path) -> list[bytes]:
                fields = read_stat(process)
                fields[19] = b"%d" % (int(fields[19]) + ticks)
                return fields

            self.enterContext(mock.patch.object(Path, "read_text", return_value=offset))
            return mock.patch.object(_liveness, "_read_stat", shifted)

        namespaces = [
            ("monotonic 5 0\nboottime           0         0\n", 0),
            ("monotonic 0 0\nboottime        1000         0\n", 100_000),
            # The kernel rounds the sum of the start time and the offset.
            ("monotonic 0 0\nboottime        1000  19000000\n", 100_002),
            ("monotonic 0 0\nboottime          -1 500000000\n", -50),
        ]
        for writer in namespaces:
            with in_namespace(*writer):
                line = _liveness._process_line()
            for reader in namespaces:
                with in_namespace(*reader):
                    self.assertTrue(_liveness._is_writer_alive(line), (writer, reader))
            with in_namespace(writer[0], writer[1] + 2):
                self.assertFalse(_liveness._is_writer_alive(line), writer)

    def test_parents_of_the_directory_for_liveness_files_are_created(self) -> None:
        with mock.patch.dict(os.environ, LOCKRING_LIFE_DIR=str(self.directory / "a/b")):
            self.assertTrue(_liveness.directory().is_dir())


if __name__ == "__main__":
    unittest.main()
