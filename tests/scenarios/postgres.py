"""A PostgreSQL server for a test."""

import os
import shutil
import signal
import socket
import subprocess
import tempfile
from pathlib import Path

from program import until

BIN = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
_HOLDERS = []


def free_port():
    """A port that the system gives to no other program, but that a server can ask for."""
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    _HOLDERS.append(holder)
    return holder.getsockname()[1]


def url_of(address):
    return f"postgresql://postgres@{address}/postgres?sslmode=disable"


class Postgres:
    """Runs until the end of a `with` block. It logs all statements with their parameters."""

    def __init__(self):
        self.directory = Path(tempfile.mkdtemp(prefix="lockring-postgres-"))
        setpriv = ["setpriv", "--pdeathsig", "QUIT"]
        # PostgreSQL refuses to run as root.
        if os.geteuid() == 0:
            shutil.chown(self.directory, "postgres", "postgres")
            setpriv += ["--reuid=postgres", "--regid=postgres", "--clear-groups"]
        self.log = self.directory / "log"
        output = self.log.open("w")
        where = {"cwd": self.directory, "stdout": output, "stderr": output}
        options = ["--username=postgres", "--auth=trust", "--no-sync", "--encoding=UTF8"]
        subprocess.run(
            [*setpriv, BIN / "initdb", *options, "--locale=C", "data"], check=True, **where
        )
        port = free_port()
        self.address = f"127.0.0.1:{port}"
        self.url = url_of(self.address)
        options = ["-h", "127.0.0.1", f"--port={port}", "-k", "", "-F", "--log_statement=all"]
        self.process = subprocess.Popen(
            [*setpriv, BIN / "postgres", "-D", "data", *options], **where
        )
        until(lambda: "ready to accept connections" in self.log.read_text())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.send_signal(signal.SIGQUIT)
        self.process.wait()
        shutil.rmtree(self.directory)

    def run(self, sql):
        """The rows of the result, as lists of strings."""
        psql = [BIN / "psql", "--no-psqlrc", "-Atq", "--set=ON_ERROR_STOP=1", self.url]
        output = subprocess.check_output(psql, input=sql, text=True)
        return [line.split("|") for line in output.splitlines()]
