"""A live holder keeps its lock: behind a load balancer, with slow DNS, and in a busy program."""

import re
import socket
import ssl
import subprocess
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from program import LONG_TTL, SOON, until


def connections_are_forgotten(cluster):
    """A holder keeps its lock when a load balancer forgets its connections without closing them."""
    balancer = cluster.start_balancer()
    program = cluster.start_program([balancer.url])
    # These leave idle connections.
    for lock in [program.request(f"short-{n}") for n in range(20)]:
        lock.granted().release()
    lock = program.lock("a", ttl_ms=6_000)
    for _ in range(2):
        # There is a connection for renewals, too.
        time.sleep(3)
        balancer.forget()
        time.sleep(7)
        assert lock.is_valid()
    program.lock("b").release()
    lock.release()


def node_behind_balancer_is_cut_off(cluster):
    """Clients with one address leave a node that cannot serve, despite their idle connections."""
    delay = 0

    def change(data):
        time.sleep(delay)
        return data

    cluster.add_proxies()
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node != leader)
    balancer = cluster.start_balancer(change)
    balancer.switch_to(follower)
    holder, waiter, idle = (cluster.start_program([balancer.url]) for _ in range(3))
    idle.lock("first").release()  # From now on, no caller gives up.
    lock = holder.lock("a", ttl_ms=18_000)
    wait = waiter.wait_for("a", action="campaign", value="next", ttl_ms=LONG_TTL)
    observation = waiter.send("observe", name="a", value="next")
    # Slow requests overlap, so each of them leaves an idle connection.
    delay = 0.2
    for each in [idle.request(f"short-{n}", ttl_ms=LONG_TTL) for n in range(32)]:
        each.granted().send("release")
    delay = 0
    until(lambda: len(cluster.sessions()) == 2)
    with cluster.cut_off(follower):
        time.sleep(6)  # A Service of Kubernetes takes this long to notice.
        balancer.switch_to(leader)
        next_lock = idle.request("c", wait_ms=0)
        time.sleep(12)  # the rest of the TTL
        assert lock.is_valid()
        next_lock.granted().release()
        lock.release()
        wait.granted()
        assert "error" not in waiter.answer(observation)
        wait.release()


def node_behind_balancer_is_frozen(cluster):
    """A holder with one address keeps its lock if seven renewals in a row reach a frozen node."""
    to_freeze = []
    is_over = threading.Event()

    def freeze(data):
        if b"/renew " in data and to_freeze and to_freeze.pop():
            is_over.wait(SOON)
            return b""
        return data

    lock = cluster.start_program([cluster.start_balancer(freeze).url]).lock("a", ttl_ms=10_000)
    time.sleep(1)  # Some clients renew immediately, in order to open the connection.
    to_freeze += [True] * 7
    time.sleep(11)
    is_over.set()
    assert lock.is_valid() and not to_freeze
    lock.release()


def hedging_opens_few_connections(cluster):
    """In a stall, a holder has at most three handshakes open, and one for each other endpoint."""
    for endpoints, most in ((1, 3), (3, 2)):
        gateway = _TlsGateway(cluster, endpoints)
        program = cluster.start_program(gateway.urls, LOCKRING_CACERT=gateway.ca)
        lock = program.lock(f"a{endpoints}", ttl_ms=LONG_TTL // 40)
        time.sleep(6)  # The client has renewed once.
        gateway.flows.clear()
        until(lambda: gateway.stalled)
        counts = []
        end = time.monotonic() + 2.4  # All hedged requests are sent. One retry may follow.
        while time.monotonic() < end:
            counts.append(gateway.count_open())
            time.sleep(0.05)
        # The handshakes need not overlap, because the Rust client gives one up after a second.
        assert len(gateway.stalled) > 1 and max(counts) <= most + 1, counts
        gateway.flows.set()
        lock.run("release")


def intermediate_certificate_is_the_only_ca(cluster):
    """A client accepts the certificate that has signed the server's, without its root."""
    gateway = _TlsGateway(cluster, 1)
    cluster.start_program(gateway.urls, LOCKRING_CACERT=gateway.ca).lock("a").release()


class _TlsGateway:
    """Proxies with TLS, whose certificate is signed by an intermediate CA."""

    def __init__(self, cluster, endpoints):
        def openssl(line):
            command = ["openssl", *line.split()]
            subprocess.run(command, check=True, capture_output=True, cwd=directory)

        directory = cluster.directory
        key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        openssl(f"req -x509 {key} -keyout root.key -out root.pem -subj /CN=root")
        for name, issuer, extensions in [
            ("ca", "root", "basicConstraints=critical,CA:TRUE"),
            ("gateway", "ca", "subjectAltName=IP:127.0.0.1"),
        ]:
            (directory / "extensions").write_text(extensions)
            openssl(f"req {key} -keyout {name}.key -out csr -subj /CN={name}")
            signer = f"-CA {issuer}.pem -CAkey {issuer}.key -CAcreateserial"
            openssl(f"x509 -req -in csr {signer} -out {name}.pem -extfile extensions")
        self.ca = directory / "ca.pem"
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(directory / "gateway.pem", directory / "gateway.key")

        #: While this is not set, neither data nor handshakes make progress.
        self.flows = threading.Event()
        self.flows.set()
        self.stalled = []
        proxies = [cluster.start_balancer(self.forward, tls=self) for _ in range(endpoints)]
        self.urls = [f"https://{proxy.address}" for proxy in proxies]

    def forward(self, data):
        self.flows.wait(2 * SOON)
        return data

    def wrap_socket(self, connection, **options):
        if not self.flows.is_set():
            self.stalled.append(connection)
            self.flows.wait(2 * SOON)
        return self.context.wrap_socket(connection, **options)

    def count_open(self):
        """The number of stalled handshakes whose client has not closed the connection."""
        states = [it.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) for it in self.stalled]
        return states.count(b"\x01")  # established


def proxy_uses_all_of_http(cluster):
    """A client reads interim responses, chunk extensions and `Chunked`."""

    def change(data):
        if not data.startswith(b"HTTP/1.1 "):
            return data
        head, _, body = data.partition(b"\r\n\r\n")
        head = re.sub(rb"content-length: \d+", b"transfer-encoding: Chunked", head)
        chunks = b"%x;a=b\r\n%s\r\n0\r\n\r\n" % (len(body), body)
        return b"HTTP/1.1 103 Early Hints\r\n\r\n" + head + b"\r\n\r\n" + chunks

    program = cluster.start_program([cluster.start_balancer(change).url])
    for _ in range(2):
        program.lock("a", wait_ms=0).release()


def waiting_request_is_stuck(cluster):
    """A waiter gets its lock although its request is stuck and other connections are healthy."""
    is_over = threading.Event()

    def freeze(data):
        # Only the response to an acquire request has both fields.
        if b'"mode"' in data and b'"replayed"' in data:
            is_over.wait(2 * SOON)
        return data

    lock = cluster.start_program().lock("a", permits=[1, 1], ttl_ms=LONG_TTL)
    program = cluster.start_program([cluster.start_balancer(freeze).url])
    wait = program.wait_for("a", permits=[1, 1], ttl_ms=10_000)
    time.sleep(3)  # Renewals start when the cluster has confirmed the wait.
    lock.release()
    wait.granted()
    is_over.set()
    time.sleep(1)  # The node now finds that the waiting request was abandoned.
    assert wait.answer()["index"] == 0 and wait.is_valid() and cluster.fences("a") == [wait.fence]
    wait.release()


def waiter_keeps_its_place(cluster):
    """A waiter with one address keeps its place if its health checks would reach a frozen node."""
    is_over = threading.Event()

    def freeze(data):
        if data.startswith(b"GET /healthz "):
            is_over.wait(SOON)
        return data

    lock = cluster.start_program().lock("a", ttl_ms=LONG_TTL)
    program = cluster.start_program([cluster.start_balancer(freeze).url])
    first = program.wait_for("a", ttl_ms=LONG_TTL)
    second = cluster.start_program().wait_for("a", ttl_ms=LONG_TTL)
    time.sleep(6)  # longer than the timeout of a health check
    lock.release()
    first.granted().release()
    second.granted().release()
    is_over.set()


def first_request_reaches_a_frozen_node(cluster):
    """With one address, a request that never joined the queue is sent again before 25 s are up."""
    is_over = threading.Event()
    sent_at = []

    def freeze(data):
        if b"/acquire " in data:
            sent_at.append(time.monotonic())
            if len(sent_at) == 1:
                is_over.wait(2 * SOON)
                return b""
        return data

    program = cluster.start_program([cluster.start_balancer(freeze).url])
    program.lock("a", ttl_ms=LONG_TTL).release()
    is_over.set()
    assert sent_at[1] - sent_at[0] < 20


def answers_are_late(cluster):
    """A holder keeps its lock while each renewal is late, and stops hedging its renewals."""
    renewals = []

    def delay(data):
        if b"/renew " in data:
            renewals.append(data)
            time.sleep(2.5)
        return data

    lock = cluster.start_program([cluster.start_balancer(delay).url]).lock("a", ttl_ms=9_000)
    time.sleep(20)
    # Each round takes at least 2.5 s, and has one retry. Only the first round is hedged.
    assert lock.is_valid() and len(renewals) <= 2 * 9 + 8, len(renewals)
    lock.release()


def names_are_long(cluster):
    """A program keeps locks whose names do not fit into one renewal request."""
    program = cluster.start_program()
    groups = [[f"{group}-{nth:n<500}" for nth in range(128)] for group in range(20)]
    locks = [program.lock(first, others=others, ttl_ms=10_000) for first, *others in groups]
    time.sleep(11)
    assert all(lock.is_valid() for lock in locks)
    program.process.stdin.close()


def program_blocks(cluster):
    """A holder keeps its lock while it works in blocking steps of a fifth of the TTL."""
    program = cluster.start_program()
    lock = program.lock("a", ttl_ms=10_000)
    program.run("block", ms=2_000, steps=12)
    assert lock.is_valid()
    lock.release()


def name_server_is_slow(cluster):
    """A client works if each lookup of a name takes longer than it waits for a connection."""
    _hold_through(cluster, f"http://slow.test:{cluster.start_balancer().port}")


def first_address_is_dead(cluster):
    """A client works if the first address of a name does not answer."""
    port = cluster.start_balancer(host="127.0.0.2").port
    # `two.test` resolves to 127.0.0.3 and 127.0.0.2. On 127.0.0.1, the port could be in use.
    # When the listen queue is full, the kernel drops requests for further connections.
    with socket.create_server(("127.0.0.3", port), backlog=0) as dead:
        with socket.create_connection(dead.getsockname()):
            _hold_through(cluster, f"http://two.test:{port}")


def _hold_through(cluster, endpoint):
    library = cluster.directory / "resolver.so"
    source = Path(__file__).with_name("resolver.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    program = cluster.start_program([endpoint], LD_PRELOAD=library, GODEBUG="netdns=cgo")
    lock = program.lock("a", ttl_ms=4_000, wait_ms=0)
    time.sleep(6)
    assert lock.is_valid()
    lock.release()


def cluster_is_created_anew(cluster):
    """A client returns an error instead of waiting for a cluster that no longer exists."""
    program = cluster.start_program()
    program.lock("a").release()
    cluster.create_anew()
    for action in ("lock", "campaign"):
        assert "cluster" in program.request("a", action=action).answer()["error"]


def stranger_answers_200(cluster):
    """A success from another service at one of the endpoints is no grant."""
    _stranger_answers(cluster, 200)


def stranger_answers_404(cluster):
    """An error from another service at one of the endpoints is no refusal."""
    _stranger_answers(cluster, 404)


def _stranger_answers(cluster, status):
    class Stranger(BaseHTTPRequestHandler):
        def answer(self):
            self.rfile.read(int(self.headers.get("content-length", 0)))
            self.send_response_only(status)
            self.send_header("content-type", "application/json")
            self.end_headers()
            self.wfile.write(b'{"message": "hello"}')

        do_GET = do_POST = do_DELETE = answer

    stranger = ThreadingHTTPServer(("127.0.0.1", 0), Stranger)
    threading.Thread(target=stranger.serve_forever, daemon=True).start()
    endpoints = [f"http://127.0.0.1:{stranger.server_port}", cluster.leader()["api"]]

    # Each program begins at the stranger.
    holder = cluster.start_program(endpoints)
    lock = holder.lock("a", action="campaign", value="one", ttl_ms=LONG_TTL)
    assert cluster.fences("a") == [lock.fence]
    assert "held" in cluster.start_program(endpoints).request("a", wait_ms=0).answer()
    cluster.start_program(endpoints).run("observe", name="a", value="one")
    lock.release()


def gateway_answers_probes(cluster):
    """A wait keeps its connection, and so its place, if a gateway answers `/healthz` itself."""
    responses = [
        b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok",
        b"HTTP/1.1 204 No Content\r\n\r\n",
        b"HTTP/1.1 404 Not Found\r\ncontent-length: 2\r\n\r\nno",
    ]
    probes = []  # since the last acquire request

    def answer(data):
        if b"/acquire" in data:
            probes.clear()
        if not data.startswith(b"GET /healthz "):
            return None
        probes.append(data)
        return responses[len(probes) % len(responses)]

    lock = cluster.start_program().lock("a", ttl_ms=LONG_TTL)
    gateways = [cluster.start_balancer(answer=answer).url for _ in range(2)]
    wait = cluster.start_program(gateways).wait_for("a", ttl_ms=LONG_TTL)
    until(lambda: len(probes) > len(responses))

    lock.release()
    wait.granted().release()


def many_locks_are_held(cluster):
    """A program with 1,024 descriptors requests 10,000 locks at once, and keeps them for 60 s."""
    renewals = []

    def count(data):
        renewals.extend([time.monotonic()] * data.count(b"/renew HTTP/"))
        return data

    program = cluster.start_program([cluster.start_balancer(count).url])
    locks = [program.lock("earlier")] + [program.request(f"many/{n}") for n in range(10_000)]
    for lock in locks:
        assert "fence" in lock.answer(), lock.answer()
    renewals.clear()
    time.sleep(60)
    # A round takes a third of the TTL, which is 10 s.
    for begin in renewals:
        assert sum(begin <= at < begin + 10 / 3 for at in renewals) <= 10, renewals
    states = [lock.send("state") for lock in locks]
    assert all(program.answer(state)["valid"] for state in states)
    program.process.stdin.close()
    assert program.process.wait(300) == 0
    until(lambda: not cluster.get("/v1/locks?limit=1")["locks"])


def many_locks_outlast_the_leader(cluster):
    """A program keeps 10,000 locks for 60 s, with few threads, while the leader is killed."""
    program = cluster.start_program()
    locks = [program.request(f"many/{n}") for n in range(10_000)]
    for lock in locks:
        assert "fence" in lock.answer(), lock.answer()
    for second in range(60):
        if second == 20:
            cluster.kill(cluster.leader())
        # The threads of the runtime do not count: their number depends on the machine.
        names = []
        for thread in Path(f"/proc/{program.process.pid}/task").iterdir():
            with suppress(OSError):
                names.append((thread / "comm").read_text())
        assert sum(name.startswith(("lockring", "HttpClient")) for name in names) < 50, names
        time.sleep(1)
    states = [lock.send("state") for lock in locks]
    assert all(program.answer(state)["valid"] for state in states)


def many_requests_wait(cluster):
    """A holder keeps its lock while more requests wait than its program has descriptors."""
    busy = cluster.start_program().lock("busy", ttl_ms=LONG_TTL)
    program = cluster.start_program()
    lock = program.lock("a")
    waits = [program.request("busy", shared=True, ttl_ms=LONG_TTL) for _ in range(1_100)]
    time.sleep(12)
    assert lock.is_valid()
    lock.release()
    busy.release()
    for wait in waits:
        assert "fence" in wait.answer(), wait.answer()
    program.process.stdin.close()
    assert program.process.wait(300) == 0


def grant_ends_between_renewals(cluster):
    """A waiter without a connection tries again if it has missed its whole lease."""
    other = cluster.start_program()
    busy, job = (other.lock(name, ttl_ms=LONG_TTL) for name in ("busy", "job"))
    program = cluster.start_program()
    for _ in range(600):
        program.request("busy", shared=True, ttl_ms=LONG_TTL)
    until(lambda: cluster.waiting("busy") == 600)
    time.sleep(5)
    wait = program.wait_for("job", ttl_ms=LONG_TTL, max_hold_ms=2_000)
    time.sleep(3)
    job.release()
    time.sleep(45)
    assert "fence" in wait.answer()
    program.process.kill()
    busy.release()
    cluster.locks.clear()  # The waiters may stay until their TTL has passed.


def first_of_a_burst_have_connections(cluster):
    """If a burst has more waiters than connections, its first waiters do not need renewals."""
    busy = cluster.start_program().lock("busy", ttl_ms=LONG_TTL)
    program = cluster.start_program()
    program.lock("first").release()
    waits = [program.request("busy", ttl_ms=LONG_TTL) for _ in range(600)]
    until(lambda: cluster.waiting("busy") == 600)
    time.sleep(3)
    busy.release()
    released = time.monotonic()
    for _ in range(8):
        until(lambda: any(wait.is_answered() for wait in waits))
        waits.remove(lock := next(wait for wait in waits if wait.is_answered()))
        lock.granted().release()
    assert time.monotonic() - released < 15, "a waiter has needed its recheck after 25 s"
    program.process.kill()
    cluster.locks.clear()  # The waiters may stay until their TTL has passed.
