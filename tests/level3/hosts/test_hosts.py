"""Runs the clients in real servers and pools. Each test counts under a lock, and loses no update.

One job of each test takes longer than the TTL.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from celery import Celery

from lockring import Client

JOBS = [0, 0, 0, 6] + [0] * 16
# Seconds after which a test counts as hanging.
PATIENCE = 120


@pytest.fixture(autouse=True)
def workplace(lockring_node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOCKRING_ENDPOINTS", lockring_node.endpoint)
    monkeypatch.setenv("LOCKRING_LIFE_DIR", str(tmp_path / "life"))
    Path("counter").write_text("0")
    yield
    with urllib.request.urlopen(f"{lockring_node.endpoint}/v1/locks/counter/history") as history:
        events = {event["event"] for event in json.load(history)["events"]}
    assert events <= {"queued", "granted", "released"}


def until(is_true):
    end = time.monotonic() + PATIENCE
    while not is_true():
        assert time.monotonic() < end
        time.sleep(0.05)


def has_counted():
    return Path("counter").read_text() == str(len(JOBS))


def is_listening(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


@contextmanager
def running(command, port=None, **options):
    with subprocess.Popen(command.split(), start_new_session=True, **options) as process:
        try:
            until(lambda: port is None or is_listening(port))
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


GUNICORN = "gunicorn service --workers=2 --timeout=120 --bind=127.0.0.1:{port}"
UWSGI = "uwsgi --module=service --master --processes=2 --http-socket=127.0.0.1:{port} -H {venv}"
SERVERS = {
    "gunicorn": GUNICORN,
    "gunicorn-threads": f"{GUNICORN} --threads=4",
    "gunicorn-preload": f"{GUNICORN} --preload",
    "gunicorn-gevent": f"{GUNICORN} --worker-class=gevent",
    "gunicorn-gevent-preload": f"{GUNICORN} --worker-class=gevent --preload",
    "uwsgi": UWSGI,
    "uwsgi-threads": f"{UWSGI} --threads=4",
}


@pytest.mark.parametrize("server", SERVERS)
def test_wsgi_server(server, port):
    def request(seconds):
        urllib.request.urlopen(f"http://127.0.0.1:{port}/?{seconds}", timeout=PATIENCE).close()

    with running(SERVERS[server].format(port=port, venv=sys.prefix), port):
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(request, JOBS))
    assert has_counted()


def test_celery(port, monkeypatch, lockring_node):
    monkeypatch.setenv("BROKER", broker := f"redis://127.0.0.1:{port}")
    worker = "celery --app=service.celery worker --concurrency=3 --max-tasks-per-child=4"
    with running(f"redis-server --bind 127.0.0.1 --port {port}", port), running(worker):
        for seconds in JOBS:
            Celery(broker=broker).send_task("increment", [seconds])
        until(lambda: has_counted() and not lockring_node.client.holders("counter"))


POOLS = {
    "fork": "multiprocessing.get_context('fork').Pool(3)",
    "spawn": "multiprocessing.get_context('spawn').Pool(3)",
    "forkserver": "multiprocessing.get_context('forkserver').Pool(3)",
    "processes": "futures.ProcessPoolExecutor(3)",
    "threads": "futures.ThreadPoolExecutor(3)",
}


@pytest.mark.parametrize("pool", POOLS)
def test_pool(pool):
    program = f"""
import multiprocessing, service
from concurrent import futures
with service.client.lock("parent", ttl=4), {POOLS[pool]} as pool:
    list(pool.map(service.increment, {JOBS}))
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=PATIENCE)
    assert has_counted()


@pytest.mark.parametrize("workers", ["cluster", "threads"])
def test_node(workers):
    command = ["node", Path(__file__).with_name("service.mjs"), workers, *map(str, JOBS)]
    subprocess.run(command, check=True, timeout=PATIENCE)
    assert has_counted()


NGINX = """
daemon off; pid nginx.pid; events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server {{
        listen 127.0.0.1:{port};
        location / {{ proxy_pass {node}; }}
        location /lockring/ {{
            if ($request_uri ~ ^/lockring(/.*)) {{ proxy_pass {node}$1; }}
        }}
    }}
}}
"""


@pytest.mark.parametrize("path", ["", "/lockring"])
def test_nginx(path, port, lockring_node, monkeypatch):
    Path("nginx.conf").write_text(NGINX.format(port=port, node=lockring_node.endpoint))
    monkeypatch.setenv("LOCKRING_ENDPOINTS", endpoint := f"http://127.0.0.1:{port}{path}")
    watch = f"{os.environ['LOCKRING_PROGRAM']} watch"
    with running("nginx -p . -e stderr -c nginx.conf", port), open("events", "w") as events:

        def is_watched():
            with Client(endpoint) as client, client.lock("a/b c"):
                return "a/b c" in Path("events").read_text()

        # So few events do not fill a buffer.
        with running(watch, stdout=events):
            assert any(is_watched() or time.sleep(2) for _ in range(5))
        test_pool("threads")
        Path("counter").write_text("0")
        test_node("threads")
