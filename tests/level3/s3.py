#!/usr/bin/env python3
"""Runs `docs/guides/fencing-s3.md` with SeaweedFS, and shows that `If-Match` is not fencing.

Needs micromamba. It installs SeaweedFS from conda-forge, and boto3, into `target/tools`.
"""

import itertools
import json
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from contextlib import ExitStack
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SEAWEEDFS = ROOT / "target/tools/seaweedfs-4.18"
BOTO3 = ROOT / "target/tools/boto3-1.45.8"
BUCKET = "shop"
READY_WITHIN_SECONDS = 180


def install():
    if not (SEAWEEDFS / "bin/weed").exists():
        if not shutil.which("micromamba"):
            sys.exit("This test needs micromamba, to install SeaweedFS from conda-forge.")
        create = ["micromamba", "create", "--quiet", "--yes", "--prefix", SEAWEEDFS]
        subprocess.run([*create, "--channel", "conda-forge", "seaweedfs=4.18"], check=True)
    if not (BOTO3 / "boto3").exists():
        # `tests/setup` has created this environment.
        pip = [ROOT / "target/tools/python/bin/pip", "install", "--quiet", "--target", BOTO3]
        options = ["--disable-pip-version-check", "--no-warn-conflicts"]
        subprocess.run([*pip, *options, "boto3==1.45.8", "botocore==1.45.8"], check=True)


install()
sys.dont_write_bytecode = True
sys.path[:0] = [str(BOTO3), str(ROOT / "client/python/src")]

import boto3  # noqa: E402
from botocore.config import Config  # noqa: E402
from botocore.exceptions import BotoCoreError, ClientError  # noqa: E402
from lockring import LockLost  # noqa: E402

recipe = {}
page = (ROOT / "docs/guides/fencing-s3.md").read_text()
exec(page.split("```python\n")[1].split("```")[0], recipe)


def free_ports(names):
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in names]
        return {name: bound.getsockname()[1] for name, bound in zip(names, sockets)}


def start_seaweedfs(stack):
    """Returns a client of a server that has the bucket, and runs until `stack` is closed."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lockring-")))
    services = itertools.product(["master", "volume", "filer", "s3"], ["port", "port.grpc"])
    ports = free_ports([".".join(service) for service in services])
    user = {"name": "test", "actions": ["Admin"]}
    user["credentials"] = [{"accessKey": "test", "secretKey": "test"}]
    (directory / "s3.json").write_text(json.dumps({"identities": [user]}))

    command = ["setpriv", "--pdeathsig", "KILL", SEAWEEDFS / "bin/weed", "server", "-dir=."]
    command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    command += ["-master.volumeSizeLimitMB=8", "-volume.max=32", "-volume.minFreeSpace=0"]
    command += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]
    command += ["-s3.localSocket=s3.socket", "-filer.localSocket=filer.socket"]
    command += [f"-{name}={port}" for name, port in ports.items()]

    log = stack.enter_context((directory / "log").open("w"))
    server = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
    for name in ["master", "volume", "filer", "s3"]:
        # It has no option for the paths of these sockets.
        left = Path(f"/tmp/seaweedfs-{name}-grpc-{ports[f'{name}.port.grpc']}.sock")
        stack.callback(left.unlink, missing_ok=True)
    stack.callback(server.wait)
    stack.callback(server.kill)

    s3 = boto3.client(
        "s3",
        endpoint_url=f"http://127.0.0.1:{ports['s3.port']}",
        region_name="us-east-1",
        aws_access_key_id="test",
        aws_secret_access_key="test",
        config=Config(retries={"total_max_attempts": 1}, proxies={}),
    )

    deadline = time.monotonic() + READY_WITHIN_SECONDS
    while server.poll() is None and time.monotonic() < deadline:
        try:
            if not s3.list_buckets().get("Buckets"):
                s3.create_bucket(Bucket=BUCKET)
            s3.put_object(Bucket=BUCKET, Key="ready", Body="yes")
            return s3
        except BotoCoreError, ClientError:
            time.sleep(0.2)
    raise RuntimeError(f"SeaweedFS has not started:\n{(directory / 'log').read_text()}")


class S3(unittest.TestCase):
    """Alice has the fence 33, and is paused. Bob has the fence 34."""

    @classmethod
    def setUpClass(cls):
        stack = ExitStack()
        cls.addClassCleanup(stack.close)
        cls.s3 = start_seaweedfs(stack)

    def get(self):
        return self.s3.get_object(Bucket=BUCKET, Key=self.id())

    def put(self, body, **options):
        self.s3.put_object(Bucket=BUCKET, Key=self.id(), Body=body, **options)

    def append(self, fence, name, pause=None):
        """Appends a name to the data. `pause` runs between the first read and its write."""
        pauses = [pause] if pause else []

        def change(names):
            if pauses:
                pauses.pop()()
            return [*(names or []), name]

        recipe["update"](self.s3, BUCKET, self.id(), fence, change)

    def assert_data(self, *names):
        self.assertEqual(json.load(self.get()["Body"])["data"], list(names))

    def test_if_match_alone_accepts_an_earlier_holder_that_reads_late(self):
        self.put("first")
        stale = self.get()["ETag"]
        for holder in ["Bob", "Alice"]:
            self.put(holder, IfMatch=self.get()["ETag"])
        # The server does check the condition.
        with self.assertRaisesRegex(ClientError, "PreconditionFailed"):
            self.put("stale", IfMatch=stale)
        self.assertEqual(self.get()["Body"].read(), b"Alice")

    def test_fence_in_the_metadata_does_not_fail_the_write_of_an_earlier_holder(self):
        self.put("first", Metadata={"fence": "33"})
        read_by_alice = self.get()["ETag"]
        self.put("first", Metadata={"fence": "34"}, IfMatch=read_by_alice)
        self.put("Alice", Metadata={"fence": "33"}, IfMatch=read_by_alice)
        self.assertEqual(self.get()["Body"].read(), b"Alice")

    def test_earlier_holder_that_reads_late_is_refused(self):
        self.append(34, "Bob")
        with self.assertRaises(LockLost):
            self.append(33, "Alice")
        self.assert_data("Bob")

    def test_earlier_holder_that_writes_late_is_refused(self):
        self.append(32, "first")
        with self.assertRaises(LockLost):
            self.append(33, "Alice", pause=lambda: self.append(34, "Bob"))
        self.assert_data("first", "Bob")

    def test_earlier_holder_that_creates_late_is_refused(self):
        with self.assertRaises(LockLost):
            self.append(33, "Alice", pause=lambda: self.append(34, "Bob"))
        self.assert_data("Bob")

    def test_later_holder_keeps_what_an_earlier_one_has_written_meanwhile(self):
        self.append(32, "first")
        self.append(34, "Bob", pause=lambda: self.append(33, "Alice"))
        self.assert_data("first", "Alice", "Bob")


unittest.main()
