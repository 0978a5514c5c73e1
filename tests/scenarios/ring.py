"""The ring of a scenario: its members, and the requests that are sent to them."""

import hashlib
import http.client
import itertools
import json
import os
import queue
import select
import signal
import socket
import subprocess
import threading
import time
import urllib.request
from contextlib import contextmanager, suppress

from cluster import Cluster, Proxy
from program import LONG_TTL, SOON, until

SLOTS = 16384
BATCH = 128
# A scenario shortens only the times that it is about.
SETTINGS = {
    **dict.fromkeys(["TTL_MS", "STALL_MS", "HOLD_MS", "FORWARD_MS", "GRACE_MS"], LONG_TTL),
    "BODY_BYTES": 8 << 20,
    "TAKE_OVER": "ok",
    "GIVE_UP": "ok",
}
# How long a scenario watches that something does not happen, in seconds.
A_WHILE = 0.4


def slot_of(key):
    return int.from_bytes(hashlib.sha1(key.encode()).digest()[:2], "big") >> 2


@contextmanager
def connection_breaks():
    with suppress(ConnectionError, http.client.IncompleteRead):
        yield
        raise AssertionError("the response has ended as if it were complete")


class Table:
    """The ring at one time."""

    def __init__(self, ring):
        self.epoch = ring["table"]["epoch"]
        self.rows = {row["member"]: row for row in ring["members"]}
        self.moving = ring["table"]["moving"]
        self.parts = ring["table"]

    def find(self, part, key):
        slot = slot_of(key)
        return next((it for first, last, it in self.parts[part] if first <= slot <= last), None)

    def place(self, key):
        """The member that may serve the key now, and the one that should."""
        slot = slot_of(key)
        owner = self.find("ranges", key)
        moves = (move for move in self.moving if move["first"] <= slot <= move["last"])
        return next((move["from"] for move in moves), owner), owner

    def key(self, server, owner=None):
        """A key that stays with a member, or that moves from it to `owner`."""
        keys = (f"key-{n}" for n in range(10 * SLOTS))
        return next(key for key in keys if self.place(key) == (server, owner or server))

    def slots(self, member):
        return self.rows.get(member, {}).get("slots", 0)


class Ring(Cluster):
    """A cluster with one node and one ring. `clients` are the languages under test."""

    def __init__(self, directory, clients):
        super().__init__(directory, adapter=None, size=1)
        self.clients = clients
        self.turns = itertools.cycle(clients)
        self.name = "test"

    def call(self, method, path, **body):
        content = json.dumps(body).encode() if body else None
        url = f"{self.nodes[0]['api']}/v1{path}"
        headers = {"content-type": "application/json"}
        request = urllib.request.Request(url, content, headers, method=method)
        with urllib.request.urlopen(request, timeout=SOON) as response:
            return json.load(response)

    def table(self):
        return Table(self.get(f"/v1/rings/{self.name}"))

    def wait(self, is_true):
        """Returns the first table with a property. Waits for as long as the ring changes."""
        table = self.table()
        while not is_true(table):
            time.sleep(0.1)
            table = until(lambda old=table: (new := self.table()).epoch != old.epoch and new)
        return table

    def start(self, command, **variables):
        """Starts a process, which ends with the scenario."""
        variables.setdefault("LOCKRING_ENDPOINTS", self.nodes[0]["api"])
        variables["LOCKRING_LIFE_DIR"] = self.directory / "life"
        return subprocess.Popen(
            ["setpriv", "--pdeathsig", "KILL", *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=(self.directory / "programs.log").open("a"),
            env={**os.environ, **{name: str(value) for name, value in variables.items()}},
            text=True,
        )

    def member(self, name="a", **settings):
        """Starts the test program of the next client."""
        return Member(self, name, {**SETTINGS, **settings})

    def first_member(self, **settings):
        """Starts a member, and waits until it serves all slots."""
        member = self.member(**settings)
        self.wait(lambda table: table.slots("a") == SLOTS and not table.rows["a"]["loading"])
        return member

    def second_member(self, **settings):
        """Returns a peer with all slots, and a member to which it has yet to release a batch."""
        peer = Peer(self)
        peer.take()
        member = self.member(**settings)
        # When the member knows a later address of the peer, it has also seen itself in a table.
        peer.listen()
        key = self.table().key("peer")
        until(lambda: member.upgrade(key).answer().headers["Lockring-Owner"] == peer.address)
        return peer, member


class Gate(Proxy):
    """A proxy in front of the node, which holds one kind of request until `opened` is set."""

    def __init__(self, target, action):
        super().__init__(target.address, lambda data: data)
        self.request_line = f"/{action} HTTP/1.1".encode()
        self.held = []
        self.opened = threading.Event()

    def forward(self, source, far):
        if self.request_line in peek(source.fileobj):
            self.held.append(source.fileobj)
            self.opened.wait()
        return super().forward(source, far)

    def count_in_flight(self):
        """The held requests for which a client still waits. A retry does not count again."""
        requests = [peek(it) for it in self.held.copy() if not is_closed(it)]
        bodies = {request.partition(b"\r\n\r\n")[2] for request in requests}
        return len(bodies - {b""})


def peek(connection):
    return connection.recv(65536, socket.MSG_PEEK)


def is_closed(connection):
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))


class Server:
    """A process that is a member, and serves HTTP at `address`."""

    def send(self, key=None, method="POST", target="/", body=b"", **headers):
        """Sends a request, without waiting for the response."""
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        request = Request(self.address, timeout=SOON)
        request.request(method, target, body, {**headers, **({"Key": key} if key else {})})
        return request

    def ask(self, *arguments, **options):
        return self.send(*arguments, **options).answer()

    def upgrade(self, key):
        return self.send(key, "GET", body=None, Connection="Upgrade", Upgrade="WebSocket")

    @contextmanager
    def paused(self):
        self.process.send_signal(signal.SIGSTOP)
        # Its threads go on until one of them has handled the signal.
        os.waitpid(self.process.pid, os.WUNTRACED)
        yield
        self.process.send_signal(signal.SIGCONT)


class Request(http.client.HTTPConnection):
    def answer(self):
        """The response, with its whole `body`."""
        response = self.getresponse()
        response.body = response.read()
        self.close()
        return response

    def is_held(self):
        poll = select.poll()
        poll.register(self.sock, select.POLLIN)
        return not poll.poll(A_WHILE * 1000)


class Member(Server):
    """The test program of a client, see rings.md."""

    def __init__(self, ring, name, settings):
        self.name = name
        self.lines = []
        self.process = ring.start([*next(ring.turns).program, name], **settings)
        ring.programs.append(self)
        threading.Thread(target=self.read, daemon=True).start()
        [self.address] = self.wait_for("address")

    def read(self):
        for line in self.process.stdout:
            self.lines.append(json.loads(line))

    def said(self, what):
        return [line[what] for line in self.lines if what in line]

    def wait_for(self, what):
        return until(lambda: self.said(what))


class Peer:
    """A member that does only what the scenario says."""

    def __init__(self, ring, weight=1):
        self.ring = ring
        self.weight = weight
        self.session = ring.call("POST", "/sessions", ttl_ms=LONG_TTL)["session"]
        self.requests = queue.Queue()
        self.listen()

    def call(self, method, action, **body):
        path = f"/rings/test/members/peer{action}"
        return self.ring.call(method, path, session=self.session, **body)

    def announce(self, address):
        self.address = address
        self.call("PUT", "", weight=self.weight, addresses={"http": address})

    def listen(self, scheme=""):
        """Moves to a new port."""
        self.listener = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self.accept, args=(self.listener,), daemon=True).start()
        self.announce(f"{scheme}127.0.0.1:{self.listener.getsockname()[1]}")

    def stop_listening(self):
        """Refuses connections, but keeps the port from other scenarios."""
        self.listener.shutdown(socket.SHUT_RDWR)
        self.reserved = socket.socket()
        self.reserved.bind(("127.0.0.1", 0))
        self.announce(f"127.0.0.1:{self.reserved.getsockname()[1]}")

    def accept(self, listener):
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                threading.Thread(target=self.serve, args=(connection,), daemon=True).start()

    def serve(self, connection):
        closed = threading.Event()
        with suppress(OSError), connection, connection.makefile("rb") as stream:
            while line := stream.readline():
                self.requests.put(Received(line, stream, connection, closed))
        closed.set()

    def receive(self):
        return self.requests.get(timeout=SOON)

    def receives_nothing(self):
        time.sleep(A_WHILE)
        return self.requests.empty()

    def change(self, action, is_due):
        table = self.ring.table()
        ranges = [[move["first"], move["last"]] for move in table.moving if is_due(move)]
        return ranges and self.call("POST", action, epoch=table.epoch, ranges=ranges)

    def release(self):
        self.change("/release", lambda move: move["from"] == "peer")

    def take(self):
        if taken := self.change("/take", lambda move: (move["from"], move["to"]) == (None, "peer")):
            self.call("POST", "/confirm", epoch=taken["epoch"])

    def cooperate(self, is_done):
        """Releases and takes slots until a condition is true."""
        until(lambda: self.release() or self.take() or is_done())

    def fail(self):
        self.ring.call("DELETE", f"/sessions/{self.session}")


class Received:
    """A request that the peer has received."""

    def __init__(self, line, stream, connection, closed):
        self.method, self.target, _ = line.decode().split()
        self.headers = http.client.parse_headers(stream)
        self.body = stream.read(int(self.headers.get("Content-Length", 0)))
        if self.headers["Transfer-Encoding"]:
            while size := int(stream.readline(), 16):
                self.body += stream.read(size + 2)[:-2]
            stream.readline()
        self.connection = connection
        self.closed = closed

    def begin(self, status, *headers, body=b""):
        lines = [f"HTTP/1.1 {status} Status", *headers, "", ""]
        self.connection.sendall("\r\n".join(lines).encode() + body)

    def answer(self, status=200, *headers, body=b"peer"):
        # In one write, because a member may close the connection once it has read a refusal.
        self.begin(status, f"Content-Length: {len(body)}", *headers, body=body)

    def send_chunk(self, data):
        self.connection.sendall(b"%x\r\n%s\r\n" % (len(data), data))

    def send_until_closed(self):
        def send():
            with suppress(OSError):
                while True:
                    self.send_chunk(b"x" * 1_000_000)

        threading.Thread(target=send, daemon=True).start()
        assert self.closed.wait(SOON), "the connection stays open"

    def hang_up(self):
        self.connection.shutdown(socket.SHUT_RDWR)
