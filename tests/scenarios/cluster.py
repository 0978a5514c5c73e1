"""A cluster of three nodes, and the faults that can happen to it."""

import hashlib
import itertools
import json
import os
import re
import selectors
import signal
import socket
import subprocess
import threading
import urllib.error
import urllib.request
from contextlib import contextmanager, nullcontext, suppress
from http import HTTPStatus
from pathlib import Path

from program import SOON, Program, until

ROOT = Path(__file__).absolute().parents[2]
LOCKRING = Path(os.environ.get("LOCKRING", ROOT / "target/debug/lockring")).absolute()


class Cluster:
    """Nodes, and the programs that use them."""

    def __init__(self, directory, adapter, size=3):
        self.size = size
        self.directory = self.data = directory
        self.adapter = adapter
        self.programs = []
        self.locks = []  # all that were granted
        self.states = []  # requests for the states of locks that others have now
        self.cut_off_nodes = set()
        self.headers = {"content-type": "application/json"}
        self.start_nodes(base_port=0)

    def start_nodes(self, base_port):
        options = ["--json", "--exit-with-parent", f"--base-port={base_port}"]
        options.append(f"--nodes={self.size}")
        self.dev = subprocess.Popen(
            [LOCKRING, "dev", *options, f"--data-dir={self.data}"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=(self.directory / "dev.log").open("a"),
        )
        ready = self.dev.stdout.readline()
        assert ready, "the cluster has not started"
        # Each node has the fields `id`, `api` (its address) and `pid`.
        self.nodes = json.loads(ready)["nodes"]

    def stop_nodes(self):
        self.dev.stdin.close()
        self.dev.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for program in self.programs:
            program.process.kill()
            program.process.wait()
        self.stop_nodes()

    def start_program(self, endpoints=None, **variables):
        """Starts a program that uses the client under test, with more environment variables."""
        endpoints = endpoints or [node["api"] for node in self.nodes]
        self.programs.append(Program(self, endpoints, variables))
        return self.programs[-1]

    def start_balancer(self, change=lambda data: data, **options):
        """Starts a proxy between programs and the leader."""

        def rewrite(data):
            # Without tokens, a node refuses names that it does not know.
            data = re.sub(rb"(?i)\nhost: \w+\.test", b"\nhost: localhost", change(data))
            # Otherwise, a client could connect to the leader without the proxy.
            return data.replace(b"lockring-leader", b"hidden-leader")

        return Proxy(self.leader()["api"].split("//")[1], rewrite, **options)

    def warnings(self):
        """What the programs have written to standard error."""
        return (self.directory / "programs.log").read_text()

    def check(self):
        """Checks that no two programs had a lock at the same time, and that all locks are free."""
        for lock, state in self.states:
            is_valid = lock.program.answer(state)["valid"]
            assert not is_valid, f"two programs had the lock {lock.name!r} at the same time"
        for name in {lock.name for lock in self.locks}:
            until(lambda: not self.fences(name) and not self.waiting(name))

    def get(self, path, content=None):
        """Sends a request to one node after the other, until one of them answers."""
        nodes = itertools.cycle(self.nodes)
        headers = self.headers

        def answer():
            request = urllib.request.Request(next(nodes)["api"] + path, content, headers)
            with urllib.request.urlopen(request, timeout=2) as response:
                return json.load(response)

        return until(answer)

    def error_response(self, status, **fields):
        """An error that a proxy can send in place of the leader."""
        with urllib.request.urlopen(self.leader()["api"] + "/healthz", timeout=SOON) as response:
            identity = response.headers["lockring-cluster"]

        title = HTTPStatus(status).phrase
        problem = {"type": "about:blank", "title": title, "status": status, "detail": title}
        body = json.dumps({**problem, **fields})
        head = f"HTTP/1.1 {status} {title}\r\nlockring-cluster: {identity}\r\nconnection: close"
        return f"{head}\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()

    def take_away(self, lock, how):
        """Does what an operator would: `how` is `break` or `revoke`."""
        body = {"reason": "maintenance", **({"deadline_ms": 0} if how == "revoke" else {})}
        self.get(f"/v1/locks/{lock}/{how}", json.dumps(body).encode())

    def end_session(self, session):
        """Ends a session as an operator, unless it has ended before."""
        url = f"{self.leader()['api']}/v1/sessions/{session}?reason=cancelled"
        request = urllib.request.Request(url, None, self.headers, method="DELETE")
        try:
            urllib.request.urlopen(request, timeout=SOON).close()
        except urllib.error.HTTPError as error:
            assert error.code in (404, 410), error

    def create_anew(self):
        """Replaces the cluster by an empty one with the same addresses."""
        self.stop_nodes()
        self.locks.clear()
        self.data = self.directory / "anew"
        self.start_nodes(base_port=self.nodes[0]["api"].split(":")[-1])

    def leader(self):
        leader = until(lambda: self.get("/v1/cluster")["leader"])
        return next(node for node in self.nodes if node["id"] == leader)

    def lock(self, name: str) -> dict:
        """What the cluster reports of a lock."""
        return self.get(f"/v1/locks/{name.replace('/', '%2F')}")

    def fences(self, lock):
        """The fences of the current holders."""
        return [holder["fence"] for holder in self.lock(lock)["holders"]]

    def waiting(self, lock):
        """The number of requests in the queue."""
        return self.lock(lock)["queue_total"]

    def checkpoint(self, lock: str) -> str | None:
        """The checkpoint that the cluster has."""
        rows = self.get(f"/v1/checkpoints?prefix={lock}")["checkpoints"]
        return next((row["text"] for row in rows if row["lock"] == lock), None)

    def sessions(self):
        """The first digits of the ids of all sessions."""
        return [row["session"] for row in self.get("/v1/sessions")["sessions"]]

    def revision(self):
        """A number that rises with each commit."""
        request = urllib.request.Request(self.leader()["api"] + "/v1/locks", None, self.headers)
        with urllib.request.urlopen(request, timeout=SOON) as response:
            return int(response.headers["lockring-revision"])

    def add_tokens(self, *names, quota=""):
        """Restarts the nodes with access tokens, and returns a file with each of them."""
        self.stop_nodes()
        files = [self.directory / f"{name}.token" for name in names]
        for name, file in zip(names, files):
            file.write_text(os.urandom(32).hex())
            # The nodes must not read the file, because scenarios change it.
            digest = hashlib.sha256(file.read_bytes()).hexdigest()
            for node in self.nodes:
                with (self.directory / f"node-{node['id']}.toml").open("a") as settings:
                    settings.write(f'[[tokens]]\nname = "{name}"\nsha256 = "{digest}"\n{quota}\n')
                    settings.write('permissions = ["read", "lock"]\n')
        self.headers["authorization"] = f"Bearer {files[0].read_text()}"
        self.start_nodes(base_port=self.nodes[0]["api"].split(":")[-1])
        return files

    def kill(self, node):
        os.kill(node["pid"], signal.SIGKILL)
        return nullcontext()

    @contextmanager
    def pause(self, *nodes):
        """Pauses nodes. Their connections remain open."""
        for node in nodes:
            os.kill(node["pid"], signal.SIGSTOP)
        try:
            yield
        finally:
            for node in nodes:
                os.kill(node["pid"], signal.SIGCONT)

    def outage(self):
        """Pauses all nodes except for the leader, which can then only reject requests."""
        leader = self.leader()
        return self.pause(*(node for node in self.nodes if node != leader))

    def add_proxies(self):
        """Restarts the nodes with proxies between them, which `cut_off` needs."""
        peers = re.findall('peer = "(.*?)"', (self.directory / "cluster.toml").read_text())
        self.stop_nodes()
        for node in self.nodes:
            with (self.directory / f"node-{node['id']}.toml").open("a") as settings:
                for peer, address in enumerate(peers, 1):
                    proxy = self.start_proxy(address, {node["id"], peer})
                    settings.write(f'dial."{address}" = "{proxy.address}"\n')
        self.start_nodes(base_port=self.nodes[0]["api"].split(":")[-1])

    def start_proxy(self, address, nodes):
        """Starts a proxy between two nodes."""
        return Proxy(address, lambda data: b"" if nodes & self.cut_off_nodes else data)

    @contextmanager
    def cut_off(self, node):
        """Cuts the connections between a node and the others, but not those to programs."""
        self.cut_off_nodes = {node["id"]}
        yield
        self.cut_off_nodes = set()


class Proxy:
    """Forwards connections to an address.

    `change` gets the data, and returns what arrives, or nothing to close the connection.
    If `answer` returns a response for the data, the proxy sends that back instead.
    """

    def __init__(self, target, change, host="127.0.0.1", tls=None, answer=lambda data: None):
        self.target = target.split(":")
        self.change = change
        self.answer = answer
        self.tls = tls
        self.listener = socket.create_server((host, 0), backlog=1024)
        self.port = self.listener.getsockname()[1]
        self.address = f"{host}:{self.port}"
        self.url = f"http://{self.address}"
        self.known = set()
        threading.Thread(target=self.accept, daemon=True).start()

    def switch_to(self, node):
        """Forwards new connections to this node. The present ones stay where they are."""
        self.target = node["api"].split("//")[1].split(":")

    def forget(self):
        """Drops all further data of the present connections, without closing them."""
        self.known = set()

    def disconnect(self):
        """Closes the present connections."""
        for far in self.known.copy():
            with suppress(OSError):
                far.shutdown(socket.SHUT_RDWR)

    def accept(self):
        while True:
            near, _ = self.listener.accept()
            threading.Thread(target=self.serve, args=(near,), daemon=True).start()

    def serve(self, near):
        with suppress(OSError), near, socket.create_connection(self.target) as far:
            for end in (near, far):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            near = self.tls.wrap_socket(near, server_side=True) if self.tls else near
            self.known.add(far)
            with near, selectors.PollSelector() as ends:
                ends.register(near, selectors.EVENT_READ, far)
                ends.register(far, selectors.EVENT_READ, near)
                while all(self.forward(key, far) for key, _ in ends.select()):
                    pass

    def forward(self, source, far):
        """Returns whether the connection goes on."""
        data = source.fileobj.recv(65536)
        if response := self.answer(data):
            source.fileobj.sendall(response)
        elif far in self.known and (data := self.change(data)):
            source.data.sendall(data)
        return data
