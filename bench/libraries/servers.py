"""Starts the systems that `compare.py` measures. Each function returns the port of the leader."""

import json
import os
import socket
import time
import urllib.request
from collections.abc import Callable
from contextlib import suppress

from deployment import LOCKRING, Processes

ZOOKEEPER = ["java", "-cp", "/usr/share/java/zookeeper.jar"]


def leader_of(ports: list[int], is_leader: Callable[[int], bool]) -> int:
    for _ in range(300):
        for port in ports:
            with suppress(OSError, KeyError):
                if is_leader(port):
                    return port
        time.sleep(0.2)
    raise TimeoutError(f"none of the ports {ports} has a leader")


def get(port: int, path: str, body: bytes | None = None) -> dict:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", body, timeout=2) as response:
        return json.load(response)


def lockring(processes: Processes) -> int:
    options = ["--json", "--exit-with-parent", "--base-port=0"]
    command = [LOCKRING, "dev", *options, f"--data-dir={processes.folder}/lockring"]
    nodes = json.loads(processes.start("lockring", command).stdout.readline())["nodes"]
    ids = {int(node["api"].rsplit(":", 1)[1]): node["id"] for node in nodes}
    return leader_of(list(ids), lambda port: get(port, "/v1/cluster")["leader"] == ids[port])


def etcd(processes: Processes) -> int:
    ports = [processes.reserve_port() for _ in range(3)]
    peers = [f"http://127.0.0.1:{processes.reserve_port()}" for _ in ports]
    members = ",".join(f"{nth}={peer}" for nth, peer in enumerate(peers))
    for nth, (port, peer) in enumerate(zip(ports, peers)):
        url = f"http://127.0.0.1:{port}"
        options = f"""--name {nth} --data-dir {processes.folder}/etcd-{nth} --log-level error
            --listen-client-urls {url} --advertise-client-urls {url} --initial-cluster {members}
            --listen-peer-urls {peer} --initial-advertise-peer-urls {peer}"""
        processes.start(f"etcd {nth}", [os.environ["ETCD"], *options.split()])

    def is_leader(port: int) -> bool:
        status = get(port, "/v3/maintenance/status", b"{}")
        return status["leader"] == status["header"]["member_id"]

    return leader_of(ports, is_leader)


def zookeeper(processes: Processes) -> int:
    ports = [processes.reserve_port() for _ in range(3)]
    members = "".join(
        f"server.{nth}=127.0.0.1:{processes.reserve_port()}:{processes.reserve_port()}\n"
        for nth in (1, 2, 3)
    )
    for nth, port in enumerate(ports, 1):
        (data := processes.folder / f"zookeeper-{nth}").mkdir()
        (data / "myid").write_text(str(nth))
        settings = f"""tickTime=2000 initLimit=10 syncLimit=5 dataDir={data} clientPort={port}
            clientPortAddress=127.0.0.1 admin.enableServer=false 4lw.commands.whitelist=srvr"""
        (data / "zoo.cfg").write_text("\n".join([*settings.split(), members]))
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        processes.start(f"ZooKeeper {nth}", [*ZOOKEEPER, main, data / "zoo.cfg"])

    def is_leader(port: int) -> bool:
        with socket.create_connection(("127.0.0.1", port), timeout=2) as connection:
            connection.sendall(b"srvr")
            return b"Mode: leader" in connection.makefile("rb").read()

    return leader_of(ports, is_leader)


def redis(processes: Processes) -> int:
    port = processes.reserve_port()
    options = f"""--port {port} --bind 127.0.0.1 --dir {processes.folder} --logfile redis.log
        --appendonly yes --appendfsync always"""
    processes.start("Redis", ["redis-server", "--save", "", *options.split()])
    return leader_of([port], lambda port: not socket.create_connection(("127.0.0.1", port)).close())


SERVERS = {"lockring": lockring, "etcd": etcd, "ZooKeeper": zookeeper, "Redis": redis}
