"""Tests of the files for TLS, without a cluster."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest.mock import patch

from lockring._settings import Settings, Tls, read_environment


def create_certificate(path: str) -> None:
    create = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=test".split()
    files = ["-keyout", f"{path}.key", "-out", "new"]
    subprocess.run([*create, *files], check=True, capture_output=True)
    os.replace("new", path)


class CertificateTest(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(folder.name)
        create_certificate("ca")
        create_certificate("client")
        self.tls = Tls("ca", "client", "client.key")
        self.first = self.tls.context()
        create_certificate("client")

    def test_certificate_is_reloaded_after_a_change_of_directory(self) -> None:
        os.chdir("/")
        self.assertIsNot(self.tls.context(), self.first)

    def test_certificate_is_reloaded_without_the_ca_file(self) -> None:
        os.remove("ca")
        self.assertIsNot(self.tls.context(), self.first)
        self.assertEqual(self.tls.context().cert_store_stats()["x509"], 1)

    def test_empty_ca_file_does_not_select_the_roots_of_the_system(self) -> None:
        with self.assertRaisesRegex(ValueError, "contains no certificate"):
            Tls(os.devnull, None, None)

    def test_files_and_variables_work_as_they_are_pasted(self) -> None:
        def pasted(text: str) -> str:
            return "\ufeff" + text.replace("\n", " \r\n  ") + " \r\n"

        Path("token").write_text("secret")
        for file in map(Path, ["ca", "client", "client.key", "token"]):
            file.write_text(pasted(file.read_text()))
        values = {"ENDPOINTS": "127.0.0.1:1", "TOKEN": "", "TOKEN_FILE": "token"}
        values |= {"CACERT": "ca", "CERT": "client", "KEY": "client.key"}
        variables = {f"LOCKRING_{name}": pasted(value) for name, value in values.items()}
        with patch.dict(os.environ, variables):
            settings = Settings(**read_environment(), timeout=1)
        self.assertEqual(settings.urls, ["https://127.0.0.1:1"])
        self.assertEqual(settings.headers["authorization"], "Bearer secret")
        self.assertEqual(settings.tls.context().cert_store_stats()["x509"], 1)
