"""The features that all clients have, see the table in `docs/clients`."""

import os
import re
import signal
import ssl
import subprocess
import threading
import time

from cluster import Proxy
from program import LONG_TTL, SOON, until

DAY = 86_400_000


def tasks_share_a_lock(cluster):
    """The threads or tasks of a program exclude each other."""
    assert cluster.start_program().run("count", name="a", tasks=8, rounds=5)["overlaps"] == 0
    assert not cluster.fences("a")


def several_locks_are_acquired(cluster):
    """A program gets all of several locks or none, and waits in the order of their bytes."""
    first = cluster.start_program()
    second = cluster.start_program()
    lock = first.lock("b", ttl_ms=LONG_TTL)
    assert "held" in second.request("c", others=["a", "b"], wait_ms=0, ttl_ms=LONG_TTL).answer()
    until(lambda: not cluster.fences("a"))
    wait = second.request("c", others=["b", "a"], ttl_ms=3_000)
    until(lambda: cluster.waiting("b"))
    assert cluster.fences("a") and not cluster.fences("c")
    lock.release()
    assert [wait.granted().fence] == cluster.fences("c") and cluster.fences("b")
    cluster.take_away("a", "break")
    wait.wait_for_loss()
    wait.run("release")
    until(lambda: not cluster.fences("b"))
    # In UTF-16, these two have the opposite order.
    lock = first.request("\U0001f512", ttl_ms=LONG_TTL)
    lock.answer()
    second.request("\U0001f512", others=["\uff01"])
    until(lambda: cluster.fences("%EF%BC%81"))


def name_is_given_twice(cluster):
    """A name that is given twice counts once."""
    program = cluster.start_program()
    for others in (["a"], ["b", "a", "b"]):
        lock = program.lock("a", others=others)
        assert cluster.fences("a") == [lock.fence]
        lock.release()


def lock_has_a_delay(cluster):
    """A lock with a delay stays delayed after a loss, but not after a release."""
    holder = cluster.start_program()
    other = cluster.start_program()
    holder.lock("a", lock_delay_ms=60_000).release()
    other.lock("a", wait_ms=0).release()
    lock = holder.lock("a", ttl_ms=2_000, lock_delay_ms=60_000)
    plain = holder.lock("b", ttl_ms=2_000)
    with cluster.outage():
        lock.wait_for_loss()
        plain.wait_for_loss()
        releases = [lock.send("release"), plain.send("release")]
    assert all("error" in holder.answer(release) for release in releases)
    until(lambda: not cluster.fences("a") and not cluster.fences("b"))
    # Also without a delay, the history does not show a loss as a release.
    assert cluster.get("/v1/locks/b/history")["events"][-1]["cause"] in ("expired", "gave_up")
    assert "held" in other.request("a", wait_ms=0).answer()


def hold_time_is_limited(cluster):
    """A holder stops before its maximum hold time is over. Its wait is not a part of that time."""
    first = cluster.start_program()
    second = cluster.start_program()
    # On a busy machine, the start of a program can take longer than the hold time.
    second.lock("b").release()
    lock = first.lock("a", ttl_ms=LONG_TTL, max_hold_ms=5_000)
    next_lock = second.wait_for("a", ttl_ms=LONG_TTL, max_hold_ms=4_000)
    assert next_lock.granted().is_valid()
    lock.wait_for_loss()
    cluster.start_program().lock("a").release()
    next_lock.wait_for_loss()


def job_runs_once(cluster):
    """A job that is completed does not run again in its period, unlike one that has failed."""
    program = cluster.start_program()
    program.lock("a").release()
    assert "error" not in program.lock("a", wait_ms=0).run("complete", period_ms=LONG_TTL)
    assert "held" in program.request("a", wait_ms=0).answer()


def refusal_has_a_reason(cluster):
    """A caller can tell a held lock from a delayed one, and learns how long the delay lasts."""
    holder = cluster.start_program()
    program = cluster.start_program()
    running = holder.lock("running", ttl_ms=LONG_TTL)
    assert "error" not in holder.lock("done", ttl_ms=LONG_TTL).run("complete", period_ms=LONG_TTL)
    holder.lock("lost", ttl_ms=LONG_TTL, lock_delay_ms=60_000)
    cluster.take_away("lost", "break")

    expected = {
        "running": (None, 0),
        "done": ("once_per", LONG_TTL),
        "lost": ("lock_delay", 60_000),
    }
    calls = [
        program.request(name, ttl_ms=LONG_TTL, **settings)
        for name in expected
        for settings in ({"wait_ms": 0}, {"wait_ms": 2_000}, {"wait_ms": 0, "others": ["z"]})
    ]
    for call in calls:
        answer = call.answer()
        cause, delay_ms = expected[call.name]
        assert answer.get("held") and answer.get("delay_cause") == cause, (call.name, answer)
        left_ms = answer.get("retry_after_ms") or 0
        assert delay_ms / 100 <= left_ms <= delay_ms, (call.name, answer)
    running.release()


def duration_is_out_of_range(cluster):
    """A client rejects a duration that the cluster would reject, before it sends a request."""
    requests = []
    program = cluster.start_program(
        [cluster.start_balancer(lambda it: requests.append(it) or it).url]
    )
    for field, values in {
        "ttl_ms": (499, 30 * DAY + 1),
        "lock_delay_ms": (60_001,),
        "max_hold_ms": (0, 30 * DAY + 1),
    }.items():
        for value in values:
            answer = program.request("a", **{field: value}).answer()
            assert "must be between" in answer.get("error", ""), (field, value, answer)
    assert not requests

    for period in (0, 366 * DAY + 1):
        lock = program.lock("a", ttl_ms=LONG_TTL)
        answer = lock.run("complete", period_ms=period)
        assert "must be between" in answer.get("error", ""), (period, answer)
        lock.run("release")


def leader_is_observed(cluster):
    """An observer learns of each leader, also after the failure of a node."""
    first, second, observer = (cluster.start_program() for _ in range(3))
    leadership = first.lock("e", action="campaign", value="one")
    observer.run("observe", name="e", value="one")
    candidate = second.wait_for("e", action="campaign", value="two")
    change = observer.send("observe", name="e", value="two")
    cluster.kill(cluster.leader())
    leadership.release()
    candidate.granted()
    assert "error" not in observer.answer(change)
    candidate.release()
    observer.run("observe", name="e", value="")


def lock_is_taken_away(cluster):
    """A holder learns that an operator has revoked or broken its lock, and keeps its others."""
    program = cluster.start_program()
    revoked, broken, kept = (program.lock(name, ttl_ms=6_000) for name in "abc")
    cluster.take_away("a", "revoke")
    cluster.take_away("b", "break")
    assert program.answer(("revoked", revoked.id))["reason"] == "maintenance"
    cluster.start_program().lock("a").release()
    revoked.wait_for_loss()
    broken.wait_for_loss()
    assert kept.is_valid()
    kept.release()


def each_lock_has_its_ttl(cluster):
    """The locks of a program that has stopped expire each after its own TTL."""
    program = cluster.start_program()
    long = program.lock("a", ttl_ms=LONG_TTL)
    program.lock("b", ttl_ms=2_000)
    program.process.send_signal(signal.SIGSTOP)
    until(lambda: not cluster.fences("b"))
    program.process.send_signal(signal.SIGCONT)
    assert long.is_valid()
    long.release()


def client_is_closed(cluster):
    """Closing a client ends its waits, for good. A held lock is lost, but not handed over."""
    holder = cluster.start_program()
    program = cluster.start_program()
    other = holder.lock("a", ttl_ms=LONG_TTL)
    wait = program.wait_for("a", ttl_ms=LONG_TTL)
    lock = program.lock("b", ttl_ms=LONG_TTL)
    program.run("close")
    assert not cluster.waiting("a") and "error" in wait.answer()
    lock.wait_for_loss()
    assert "error" in program.request("c").answer()
    # A new program reports those that seem to be dead.
    cluster.start_program().lock("c").release()
    # The loss has ended an `async with` block, which releases the lock.
    assert cluster.fences("b") == [lock.fence] or cluster.adapter[-1] == "async"
    assert "error" in lock.run("release")
    other.release()


def lock_of_closed_client_expires(cluster):
    """A client that is closed no longer renews its locks."""
    program = cluster.start_program()
    program.lock("a", ttl_ms=3_000)
    program.run("close")
    cluster.start_program().lock("a").release()


def close_completes_releases(cluster):
    """Closing a client waits for a release that is in flight, and does not cost its period."""
    is_sent = threading.Event()

    def delay(data):
        if b"/release" in data:
            is_sent.set()
            time.sleep(2)
        return data

    program = cluster.start_program([cluster.start_balancer(delay).url])
    program.lock("a", ttl_ms=LONG_TTL).send("complete", period_ms=LONG_TTL)
    assert is_sent.wait(SOON)
    program.run("close")
    program.process.kill()
    refusal = cluster.start_program().request("a", wait_ms=0).answer()
    assert refusal.get("delay_cause") == "once_per", refusal


def close_warns_of_held_locks(cluster):
    """A client that is closed logs the names of the locks that this takes from their holders."""
    program = cluster.start_program()
    lock = program.lock("running-job", ttl_ms=LONG_TTL)
    program.lock("finished-job").release()
    program.run("close")
    until(lambda: "running-job" in cluster.warnings())
    assert "finished-job" not in cluster.warnings()
    assert "releases were acknowledged" not in cluster.warnings()
    lock.run("release")


def variables_configure_the_client(cluster):
    """A client reads the variables of the command line. An empty one counts as unset."""
    (file,) = cluster.add_tokens("first")
    empty = {f"LOCKRING_{name}": "" for name in ("TOKEN_FILE", "CACERT", "CERT", "KEY")}
    endpoints = [f" {node['api'].removeprefix('http://')}" for node in cluster.nodes] + [""]
    cluster.start_program(endpoints, LOCKRING_TOKEN=file.read_text(), **empty).lock("a").release()
    endpoint, tls = _start_tls(cluster, ssl.CERT_REQUIRED)
    endpoints = [endpoint.removeprefix("https://")]
    cluster.start_program(endpoints, LOCKRING_TOKEN_FILE=file, **tls).lock("a").release()
    for wrong in (
        {"LOCKRING_TOKEN": file.read_text(), "LOCKRING_TOKEN_FILE": file},
        {"LOCKRING_KEY": tls["LOCKRING_KEY"]},
        tls,  # with endpoints that are not encrypted
    ):
        assert cluster.start_program(**wrong).process.wait(SOON) != 0


def token_needs_a_scheme_or_loopback(cluster):
    """A client sends no access token to a `HOST:PORT` that is not known to be loopback."""
    requests = []
    port = cluster.start_balancer(lambda it: requests.append(it) or it).port
    # This address reaches the proxy, but is not a loopback address.
    program = cluster.start_program([f"0.0.0.0:{port}"], LOCKRING_TOKEN="secret")
    assert program.process.wait(SOON) != 0 and not requests
    assert f"https://0.0.0.0:{port}" in cluster.warnings()

    for endpoint, variables in {
        f"http://0.0.0.0:{port}": {"LOCKRING_TOKEN": "secret"},
        f"localhost:{port}": {"LOCKRING_TOKEN": "secret"},
        f"[::1]:{port}": {"LOCKRING_TOKEN": "secret"},
        f"0.0.0.0:{port}": {},
    }.items():
        cluster.start_program([endpoint], **variables).run("close")


def mistake_prints_no_secret(cluster):
    """An error in the configuration does not repeat a password, an access token or a key."""
    files = _create_certificates(cluster.directory / "tls")
    secret = "hunter2"
    address = cluster.leader()["api"].removeprefix("http://")
    one_line = cluster.directory / "one-line.key"
    one_line.write_text(f"-----BEGIN PRIVATE KEY----- {secret} -----END PRIVATE KEY-----\n")
    for endpoint, variables in (
        (f"http://user:{secret}@{address}", {}),
        (f"http://user:{secret}@{address}", files),
        (f"http://user:{secret},more@{address}", {}),
        (f"user:{secret}@{address}", {"LOCKRING_TOKEN": "token"}),
        (f"http://{address}/?token={secret}", {}),
        (address, {"LOCKRING_TOKEN": f"{secret}\n{secret}"}),
        (address, {"LOCKRING_TOKEN_FILE": secret}),
        (address, {**files, "LOCKRING_KEY": one_line.read_text()}),
        (address, {**files, "LOCKRING_KEY": one_line}),
    ):
        assert cluster.start_program([endpoint], **variables).process.wait(SOON) != 0
        for text in (secret, str(list(secret.encode()))[1:-1]):
            assert text not in cluster.warnings(), (endpoint, variables)


def owner_is_host_and_process(cluster):
    """By default, others see which process has a lock."""
    program = cluster.start_program()
    lock = program.lock("a")
    (holder,) = cluster.get("/v1/locks/a")["holders"]
    assert holder["owner"] == f"{os.uname().nodename}/{program.process.pid}", holder
    lock.release()


def endpoint_has_a_path(cluster):
    """A client reaches the nodes through a proxy that serves them below a path."""

    def remove_path(data):
        is_request = re.match(rb"(GET|POST|PUT|DELETE) ", data)
        if is_request and not data.startswith(b"/lock/ring/", is_request.end()):
            return b""
        return data.replace(b" /lock/ring/", b" /")

    program = cluster.start_program([f"{cluster.start_balancer(remove_path).url}/lock/ring/"])
    lock = program.lock("a", action="campaign", value="one", ttl_ms=3_000)
    program.run("observe", name="a", value="one")
    time.sleep(4)
    assert lock.is_valid()
    lock.release()


def leader_must_be_configured(cluster):
    """A client follows `Lockring-Leader` to its own endpoints, and to no other address."""

    def start_node(received):
        def change(data):
            if b" HTTP/1.1\r\n" in data:
                received.append(data)
            header = f"lockring-leader: {leader.url}".encode()
            return re.sub(rb"lockring-leader: \S+", header, data)

        return Proxy(cluster.leader()["api"].removeprefix("http://"), change)

    at_leader = []
    leader = start_node(at_leader)
    follower = start_node([])

    program = cluster.start_program([follower.url])
    lock = program.lock("a", action="campaign", value="one")
    program.run("observe", name="a", value="one")
    lock.release()
    assert not at_leader, at_leader[0]

    program = cluster.start_program([follower.url, leader.url])

    def acquires_at_leader():
        program.lock("a").release()
        return any(b"/acquire " in request for request in at_leader)

    until(acquires_at_leader)


def token_is_replaced(cluster):
    """A holder keeps its lock when its token file is replaced, and the old token stops working."""
    file = cluster.directory / "token"
    valid = [b"first"]
    file.write_text("first\n")

    def check_token(data):
        is_request = re.match(rb"(GET|POST|DELETE) /v1/", data)
        return b"" if is_request and b"Bearer " + valid[0] + b"\r\n" not in data else data

    balancer = cluster.start_balancer(check_token)
    program = cluster.start_program([balancer.url], LOCKRING_TOKEN_FILE=file)
    lock = program.lock("a", ttl_ms=4_000)
    # The file is not replaced in one step.
    file.write_text("")
    program.lock("b").release()
    file.write_text("second\n")
    valid[0] = b"second"
    time.sleep(6)
    assert lock.is_valid()
    lock.release()


def token_is_wrong(cluster):
    """A client with a wrong token says so, instead of waiting."""
    (file,) = cluster.add_tokens("first")
    file.write_text("0" * 64)
    answer = cluster.start_program(LOCKRING_TOKEN_FILE=file).request("a").answer()
    assert "token" in answer["error"], answer


def client_has_a_certificate(cluster):
    """A client proves who it is with a certificate."""
    endpoint, files = _start_tls(cluster, ssl.CERT_REQUIRED)
    cluster.start_program([endpoint], **files).lock("a").release()


def certificate_is_renewed(cluster):
    """A new connection uses the present certificate and key, or the last pair that matched."""
    old, new = (_create_certificates(cluster.directory / name) for name in ("old", "new"))
    balancer = cluster.start_balancer(tls=_require_certificate(old, old))
    program = cluster.start_program([f"https://{balancer.address}"], **old)
    lock = program.lock("a", ttl_ms=LONG_TTL)
    before, after, later = (_require_certificate(old, client) for client in (old, new, new))

    for variable, text, tls in (
        ("LOCKRING_CERT", new["LOCKRING_CERT"].read_text(), before),
        ("LOCKRING_KEY", new["LOCKRING_KEY"].read_text(), after),
        ("LOCKRING_CERT", "", later),
    ):
        old[variable].write_text(text)
        balancer.tls = tls
        balancer.disconnect()
        program.lock("b", ttl_ms=LONG_TTL).release()
    lock.release()


def system_roots_are_used(cluster):
    """A client without a CA trusts the roots of the system, and nothing else."""
    endpoint, files = _start_tls(cluster, ssl.CERT_NONE)
    refused = cluster.start_program([endpoint]).request("b", wait_ms=0)
    # Without this option, Node.js has its own list of roots.
    roots = {"SSL_CERT_FILE": files["LOCKRING_CACERT"], "NODE_OPTIONS": "--use-openssl-ca"}
    if cluster.adapter[0] == "java":
        # The JVM has its roots in a trust store.
        store = cluster.directory / "roots"
        option = "-Djavax.net.ssl.trustStore"
        add = ["keytool", "-importcert", "-noprompt", "-storepass", "secret", "-keystore", store]
        subprocess.run([*add, "-file", files["LOCKRING_CACERT"]], check=True, capture_output=True)
        roots = {"JAVA_TOOL_OPTIONS": f"{option}={store} {option}Password=secret"}
    cluster.start_program([endpoint], **roots).lock("a").release()
    assert "error" in refused.answer()


def tls_mistake_is_explained(cluster):
    """If the scheme is wrong or the CA is not set, the error says what to change."""
    secure, files = _start_tls(cluster, ssl.CERT_NONE)
    # What a node with TLS answers to plain HTTP.
    body = b"This port needs TLS: use https://\n"
    head = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n"
    response = head + b"content-length: %d\r\n\r\n" % len(body) + body
    needs_tls = cluster.start_balancer(answer=lambda data: data and response)
    plain = cluster.leader()["api"].replace("http://", "https://")

    programs = {
        "use https://": cluster.start_program([needs_tls.url]),
        "use http://": cluster.start_program([plain], **files),
        "LOCKRING_CACERT": cluster.start_program([secure]),
    }
    calls = {advice: program.request("a", wait_ms=0) for advice, program in programs.items()}
    for advice, call in calls.items():
        assert advice in call.answer()["error"], call.answer()


def _start_tls(cluster, verify_mode):
    """Starts a proxy with TLS. Returns its endpoint, and the variables that name its files."""
    files = _create_certificates(cluster.directory / "tls")
    tls = _require_certificate(files, files)
    tls.verify_mode = verify_mode
    return f"https://{cluster.start_balancer(tls=tls).address}", files


def _create_certificates(directory):
    """Creates a CA and a certificate. Returns the variables that name their files."""
    directory.mkdir()
    files = {f"LOCKRING_{name}": directory / name for name in ("CACERT", "CERT", "KEY")}
    ca, certificate, key = files.values()
    create = ["openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048"]
    for options in (
        ["-subj", f"/CN={directory.name}", "-keyout", f"{ca}.key", "-out", ca]
        + ["-addext", "keyUsage=keyCertSign"],
        ["-subj", "/CN=test", "-keyout", key, "-out", certificate]
        + ["-CA", ca, "-CAkey", f"{ca}.key"]
        + ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"],
    ):
        subprocess.run([*create, *options], check=True, capture_output=True)
    return files


def _require_certificate(server, client):
    """The TLS settings of a proxy that trusts only the CA of `client`."""
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=client["LOCKRING_CACERT"])
    tls.verify_mode = ssl.CERT_REQUIRED
    tls.load_cert_chain(server["LOCKRING_CERT"], server["LOCKRING_KEY"])
    return tls
