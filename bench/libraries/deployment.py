"""Runs servers and the client test programs."""

import json
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

LOCKRING = Path(os.environ["LOCKRING"]).absolute()
JARS = "client/java/tests/target/dependency/*:target/tools/java/*:target/libraries/java/*"
PROGRAMS = {
    "Rust": ["target/libraries/rust"],
    "Go": ["target/libraries/go"],
    "Java": ["java", "-Xmx128m", "-cp", f"target/libraries:{JARS}", "Pairs"],
    "Node.js": ["node", "--expose-gc", "bench/libraries/programs/pairs.mjs"],
    "Python": [sys.executable, "-B", "bench/libraries/programs/pairs.py"],
}
CONFIG = """
[cluster]
id = "bench"
members = [{members}]
{settings}
[node]
id = {id}
data_dir = "{folder}/node {id}"
redis_listen = "127.0.0.1:{redis}"
[tls]
certificate = "{folder}/127.0.0.1.pem"
key = "{folder}/127.0.0.1.key"
ca = "{folder}/ca.pem"
"""
TOKEN = """
[[tokens]]
name = "{file.name}"
file = "{file}"
permissions = ["read", "lock", "operate"]
"""


class Processes(ExitStack):
    """Servers and test programs. Leaving the `with` block kills all of them."""

    def __init__(self):
        super().__init__()
        temporary = tempfile.TemporaryDirectory(prefix="lockring-bench-", dir="/var/tmp")
        self.folder = Path(self.enter_context(temporary))
        self.processes = {}
        self.environment = os.environ | {
            "LOCKRING_LIFE_DIR": str(self.folder / "life"),
            "PYTHONPATH": "client/python/src",
        }

    def reserve_port(self):
        """Reserves a port, so that no outgoing connection takes it while its server is down."""
        reserved = self.enter_context(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        return reserved.getsockname()[1]

    def start(self, name, command, **variables):
        """Starts a process, which the kernel kills when the calling thread exits."""
        with (self.folder / f"{name}.log").open("a") as log:
            process = self.processes[name] = psutil.Popen(
                ["setpriv", "--pdeathsig", "KILL", *command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=self.environment | variables,
                text=True,
            )
        self.callback(process.wait)
        self.callback(lambda: process.poll() is None and process.kill())
        return process

    def request(self, program, *lines):
        print(*lines, sep="\n", file=self.processes[program].stdin, flush=True)

    def answer(self, program):
        """Returns the number that a program has printed for a request, and the seconds it took.

        Raises `Failed` if the client reported an error.
        """
        line = self.processes[program].stdout.readline()
        assert line, f"{program} has exited: {(self.folder / f'{program}.log').read_text()}"
        first, rest = line.split(" ", 1)
        if first == "error":
            raise Failed(f"{program}: {rest.strip()}")
        return int(first), float(rest)


class Deployment(Processes):
    """A cluster with TLS and two access tokens, and its clients.

    `settings` is TOML that is inserted at the end of each node's `[cluster]` section.
    """

    def __init__(self, settings=""):
        super().__init__()
        self.tokens = [secrets.token_hex(), secrets.token_hex()]

        ports = {id: [self.reserve_port() for _ in range(3)] for id in (1, 2, 3)}
        self.api_ports = [api for api, *_ in ports.values()]
        self.redis_ports = [redis for *_, redis in ports.values()]
        self.ca = str(self.folder / "ca.pem")
        self.environment |= {
            "LOCKRING_ENDPOINTS": ",".join(f"https://127.0.0.1:{it[0]}" for it in ports.values()),
            "LOCKRING_TOKEN": self.tokens[0],
            "LOCKRING_CACERT": self.ca,
            "SSL_CERT_FILE": self.ca,
        }

        self.run(LOCKRING, "cert", "127.0.0.1")
        members = ", ".join(
            f'{{ id = {id}, api = "https://127.0.0.1:{api}", peer = "127.0.0.1:{peer}" }}'
            for id, (api, peer, _) in ports.items()
        )
        for nth, token in enumerate(self.tokens):
            (file := self.folder / f"token-{nth}").write_text(token)
            settings += TOKEN.format(file=file)

        for id, redis in zip(ports, self.redis_ports):
            fields = dict(id=id, redis=redis, members=members, settings=settings)
            (self.folder / f"{id}.toml").write_text(CONFIG.format(folder=self.folder, **fields))
            self.start_node(id)

        time.sleep(1)
        self.run(LOCKRING, "cluster", "init")

    def run(self, *command):
        return subprocess.check_output(command, cwd=self.folder, env=self.environment)

    def leader(self):
        for _ in range(100):
            with suppress(subprocess.CalledProcessError):
                if id := json.loads(self.run(LOCKRING, "cluster", "status", "--json"))["leader"]:
                    return id
            time.sleep(0.2)
        raise TimeoutError("the cluster has no leader")

    def start_node(self, id):
        self.start(f"node {id}", [LOCKRING, "serve", "--config", self.folder / f"{id}.toml"])


class Failed(Exception):
    """An error that a client library has reported."""
