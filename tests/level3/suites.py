#!/usr/bin/env python3
"""Runs the tests of Redis lock libraries on Redis and on lockring, and compares the results.

    LOCKRING=target/debug/lockring tests/level3/suites.py [LIBRARY…]

Fails if a test passes on Redis but not on lockring, unless it is in `KNOWN`. Needs Go and
`redis-server`. It downloads the libraries into `target/tools/suites`, and writes its logs there.
"""

import itertools
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

TOOLS = Path(__file__).resolve().parents[2] / "target/tools/suites"
PYTHON = TOOLS / "python/bin/python"
PIP = [PYTHON, "-m", "pip", "--quiet", "--disable-pip-version-check"]
PACKAGES = """pytest==9.2.0 pytest-asyncio==1.5.0 pytest-timeout==2.4.0 process-tests==3.0.0
    gevent==26.9.0 eventlet==0.41.4 mmh3==5.3.2 typing_extensions==4.16.0 redis==8.1.0
    hatchling==1.33.0 setuptools==84.2.1 wheel==0.48.0"""
SUITE_SECONDS = 900
# Many tests measure time, so they can fail on a busy machine.
TRIES = 3
DATABASES = 16

# The package, its version, the files for pytest (none for Go), and how many tests must pass on
# Redis: with fewer, the comparison says too little.
LIBRARIES = {
    "redis-py": ("redis", "8.1.0", ["test_lock.py", "test_asyncio/test_lock.py"], 80),
    "python-redis-lock": ("python-redis-lock", "4.0.1", ["test_redis_lock.py"], 150),
    "pottery": ("pottery", "3.0.1", ["test_redlock.py", "test_aioredlock.py"], 60),
    "redsync": ("github.com/go-redsync/redsync/v4", "v4.18.1", [], 70),
    "redislock": ("github.com/bsm/redislock", "v0.10.0", [], 20),
}

# Why a test fails on lockring, by its library and its name without parameters.
KNOWN = {}

# The source distribution of pottery lacks the fixtures of its tests.
POTTERY_FIXTURES = """
import pytest, redis as sync, redis.asyncio as aio
@pytest.fixture
def redis():
    client = sync.Redis.from_url("redis://localhost:6379/1")
    client.flushdb()
    return client
@pytest.fixture
def aioredis(redis):
    return aio.Redis.from_url("redis://localhost:6379/1")
"""

# redsync connects rueidis to fixed ports, and with a cache, which lockring does not support.
RUEIDIS_IMPORTS = 'import (\n"crypto/tls"\n"net"'
RUEIDIS_OPTIONS = """rueidislib.ClientOption{
    DisableCache: true,
    DialCtxFn: func(context.Context, string, *net.Dialer, *tls.Config) (net.Conn, error) {
        return net.Dial("unix", servers[i+offset].Socket())
    },"""

running = set()


def install_pytest():
    stamp = TOOLS / "python/installed"
    if not stamp.exists() or stamp.read_text() != PACKAGES:
        subprocess.run([sys.executable, "-m", "venv", "--clear", TOOLS / "python"], check=True)
        subprocess.run([*PIP, "install", *PACKAGES.split()], check=True)
        stamp.write_text(PACKAGES)


def download(library):
    """Returns the directory with the source of the library."""
    package, version, files, _ = LIBRARIES[library]
    source = TOOLS / f"{library}-{version}"
    if source.exists():
        return source
    with tempfile.TemporaryDirectory(dir=TOOLS) as directory:
        if files:
            # Only source distributions contain tests. pip runs their build backends to read the
            # metadata. Without build isolation, it uses the backends that `PACKAGES` pins.
            options = ["--no-deps", "--no-binary", package, "--no-build-isolation"]
            command = [*PIP, "download", *options, "--dest", directory, f"{package}=={version}"]
            subprocess.run(command, check=True)
            [archive] = Path(directory).iterdir()
            subprocess.run(["tar", "-xzf", archive, "-C", directory], check=True)
            archive.unlink()
        else:
            command = ["go", "mod", "download", "-json", f"{package}@{version}"]
            module = json.loads(subprocess.check_output(command, cwd=directory))["Dir"]
            shutil.copytree(module, f"{directory}/module")
            subprocess.run(["chmod", "-R", "u+w", directory], check=True)
        next(Path(directory).iterdir()).rename(source)
    return source


def adapt(library, source, port):
    """Makes a copy of the tests use the server at `port`."""
    if library == "pottery":
        (source / "tests/conftest.py").write_text(POTTERY_FIXTURES)
    for path in [*source.glob("tests/*.py"), *source.glob("*_test.go")]:
        text = re.sub(r"\b6379\b", str(port), path.read_text())
        if library == "pottery":
            # On a busy machine, the winner's 200 ms end before all the others have tried.
            text = text.replace("=masters, auto_release_time=.2", "=masters, auto_release_time=10")
        if path.name == "redsync_test.go":
            text = text.replace("import (", RUEIDIS_IMPORTS)
            text = text.replace("rueidislib.ClientOption{", RUEIDIS_OPTIONS)
        path.write_text(text)


def stop(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGTERM)


def interrupt(*_):
    for process in running.copy():
        stop(process)
    sys.exit("Interrupted.")


def start(stack, command, **options):
    """Starts a process, which ends with all its children when `stack` is closed."""
    process = subprocess.Popen(command, text=True, start_new_session=True, **options)
    running.add(process)
    stack.callback(process.wait)
    stack.callback(running.remove, process)
    stack.callback(stop, process)
    return process


def start_server(stack, server, directory):
    """Returns the port of a server that runs until `stack` is closed."""
    if server == "lockring":
        options = ["dev", "--nodes", "1", "--base-port", "0", "--ephemeral", "--json"]
        # Some locks last 20 ms, which is less than a busy disk needs for a write.
        env = os.environ | ({"TMPDIR": "/dev/shm"} if Path("/dev/shm").is_dir() else {})
        process = start(stack, [os.environ["LOCKRING"], *options], stdout=subprocess.PIPE, env=env)
        return int(json.loads(process.stdout.readline())["nodes"][0]["redis"].split(":")[-1])
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = ["--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    process = start(stack, ["redis-server", *options], stdout=subprocess.PIPE, cwd=directory)
    if not any("Ready to accept" in line for line in process.stdout):
        sys.exit("redis-server did not start.")
    return port


def copy_stream(source, target):
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
    source.close()


def connect(port, *commands):
    server = socket.create_connection(("127.0.0.1", port))
    server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for command in commands:
        words = "".join(f"${len(word)}\r\n{word}\r\n" for word in command.split())
        server.sendall(f"*{len(command.split())}\r\n{words}".encode())
        assert server.recv(5, socket.MSG_WAITALL) == b"+OK\r\n", command
    return server


def stand_in(ports, directory, *arguments):
    """Is the `redis-server` that a suite starts: forwards a Unix socket to the next database."""
    words = sys.stdin.read().split() if arguments == ("-",) else [a.lstrip("-") for a in arguments]
    databases = itertools.product(json.loads(ports), range(DATABASES))
    for number, (port, database) in enumerate(itertools.cycle(databases)):
        with suppress(FileExistsError):
            Path(directory, f"stand-in-{number}").mkdir()
            connect(port, f"SELECT {database}", "FLUSHDB").close()
            break
    listener = socket.create_server(words[words.index("unixsocket") + 1], family=socket.AF_UNIX)
    print("Ready to accept connections", flush=True)
    while True:
        client = listener.accept()[0]
        server = connect(port, f"SELECT {database}")
        for ends in (client, server), (server, client):
            threading.Thread(target=copy_stream, args=ends, daemon=True).start()


def test_command(files, only):
    if not files:
        names = "|".join(sorted({test.split("/")[0] for test in only})) or ".*"
        # A test of redsync never ends if one of its requests is late.
        return ["go", "test", "-v", "-vet=off", "-timeout=240s", "-run", f"^({names})$"]
    options = ["--verbosity=1", "--tb=short", "--timeout=120", "--asyncio-mode=auto", "--color=no"]
    options += ["-o", "asyncio_default_fixture_loop_scope=function"]
    return [PYTHON, "-m", "pytest", *options, *(only or [f"tests/{file}" for file in files])]


def results(output):
    """Returns for each test whether it has passed. Tests with subtests are left out."""
    found = re.findall(r"^(tests/\S+::\S+) (PASSED|FAILED|ERROR)", output, re.MULTILINE)
    found = [(result, test) for test, result in found]
    found += re.findall(r"^ *--- (PASS|FAIL): (\S+)", output, re.MULTILINE)
    failed = {test for result, test in found if not result.startswith("PASS")}
    parents = {test.rpartition("/")[0] for _, test in found}
    return {test: test not in failed for _, test in found if test not in parents}


def run(library, server, attempt=1, only=()):
    """Runs the suite, or `only` some of its tests, on a new server."""
    log = TOOLS / f"{library}.{server}.{attempt}.log"
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lockring-")))
        # redsync needs 48 independent servers at once. Each of them is a database.
        count = 48 // DATABASES if library == "redsync" else 1
        ports = [start_server(stack, server, directory) for _ in range(count)]
        source = shutil.copytree(download(library), directory / "source")
        adapt(library, source, ports[0])
        words = [sys.executable, Path(__file__).resolve(), "--stand-in", ports, directory]
        script = directory / "redis-server"
        script.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, words))} "$@"\n')
        script.chmod(0o755)
        env = os.environ | {
            "PATH": f"{directory}:{os.environ['PATH']}",
            "PYTHONPATH": f"{source}:{source}/src",
            "REDIS_URL": f"redis://localhost:{ports[0]}/0",
            "TMPDIR": str(directory),
        }
        command = test_command(LIBRARIES[library][2], only)
        output = stack.enter_context(log.open("w"))
        with suppress(subprocess.TimeoutExpired):
            process = start(stack, command, cwd=source, env=env, stdout=output, stderr=output)
            process.wait(SUITE_SECONDS)
    return results(log.read_text(errors="replace"))


def compare(library):
    """Prints the results of the library, and returns whether they are as expected."""
    _, version, files, at_least = LIBRARIES[library]
    if files:
        install_pytest()
    source = download(library)
    if not files:
        # Otherwise both runs would compile the same dependencies.
        subprocess.run(["go", "test", "-vet=off", "-c", "-o", os.devnull], cwd=source, check=True)
    with ThreadPoolExecutor() as pool:
        redis, lockring = pool.map(run, [library] * 2, ["redis", "lockring"])
    expected = [test for test, has_passed in redis.items() if has_passed]
    failed = {test for test in expected if not lockring.get(test)}
    known = {test: KNOWN.get((library, test.split("::")[-1].split("[")[0])) for test in failed}
    notes = [f"fails on Redis: {test}" for test in redis if test not in expected]
    for attempt in range(2, TRIES + 1):
        if again := sorted(test for test in failed if not known[test]):
            lockring = run(library, "lockring", attempt, again)
            notes += [f"passes in try {attempt}: {test}" for test in again if lockring.get(test)]
            failed -= {test for test in again if lockring.get(test)}
    notes += [f"known: {test}: {known[test]}" for test in sorted(failed) if known[test]]
    errors = [f"FAILS on lockring: {test}" for test in sorted(failed) if not known[test]]
    if len(expected) < at_least:
        errors.append(f"FAILS: at least {at_least} tests should pass on Redis")
    counts = f"{len(expected)} pass on Redis, {len(expected) - len(failed)} of them on lockring"
    print(f"{library} {version}: {counts}", *notes, *errors, sep="\n    ", flush=True)
    return not errors


def main(libraries):
    if "LOCKRING" not in os.environ or not set(libraries) <= set(LIBRARIES):
        sys.exit(f"{__doc__}\nLibraries: {', '.join(LIBRARIES)}")
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, interrupt)
    TOOLS.mkdir(parents=True, exist_ok=True)
    outcomes = [compare(library) for library in libraries or LIBRARIES]
    if not all(outcomes):
        sys.exit(f"The logs are in {TOOLS}.")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--stand-in"]:
        stand_in(*sys.argv[2:])
    else:
        main(sys.argv[1:])
