"""The lock services, and the libraries that are used with them.

Each server has its own loopback address and the usual ports, because a run has its own network
namespace. All of them sync each change to disk before they confirm it.
"""

import json
import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).absolute().parents[2]
TOOLS = ROOT / "target/faults"
SERVERS = TOOLS / "servers/bin"
JAVA = ["java", "-cp", f"{TOOLS}/java/*:{TOOLS}/classes"]
LOCKRING = os.environ["LOCKRING"]
HOSTS = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
CONSUL_AGENT = "127.0.0.4"
TTL = 4  # seconds. ZooKeeper accepts nothing shorter in its default configuration.
USUAL_FAULTS = "pause", "cut_off", "kill_one", "kill_all", "clock"


@dataclass
class Server:
    """A process. It runs in its own directory, which has these files."""

    name: str
    command: list
    files: dict = field(default_factory=dict)
    is_postgresql: bool = False

    @property
    def host(self):
        return self.name.rpartition("-")[2]


@dataclass
class Service:
    title: str
    servers: list
    addresses: Iterable  # for clients
    prepare: list = field(default_factory=list)  # runs once, when the servers have started
    environment: dict = field(default_factory=dict)  # for adapters


@dataclass
class System:
    """A service with one of its libraries. The adapter does the jobs."""

    service: Service
    library: str
    documentation: str
    adapter: list
    faults: tuple = USUAL_FAULTS


def lockring():
    members = ", ".join(
        f'{{ id = {nth}, api = "http://{host}:7420", peer = "{host}:7421" }}'
        for nth, host in enumerate(HOSTS, 1)
    )
    for nth, host in enumerate(HOSTS, 1):
        config = f"""
            [cluster]
            id = "faults"
            secret = "73cdd5755ee1e63fa4e24851ef5ede8c"
            members = [{members}]
            [node]
            id = {nth}
            data_dir = "data"
            redis_listen = "{host}:7422"
        """
        command = [LOCKRING, "serve", "--config", "lockring.toml"]
        yield Server(f"lockring-{host}", command, {"lockring.toml": config})


def redis(hosts):
    for host in hosts:
        options = ["--bind", host, "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
        yield Server(f"redis-{host}", [SERVERS / "redis-server", *options])


def redis_with_sentinel(*options):
    """Example 2 of https://redis.io/docs/latest/operate/oss_and_stack/management/sentinel/"""
    for server in redis(HOSTS):
        server.command += ["--replica-announce-ip", server.host, *options]
        if server.host != HOSTS[0]:
            server.command += ["--replicaof", HOSTS[0], "6379"]
        yield server
        config = f"""
            bind {server.host}
            sentinel announce-ip {server.host}
            sentinel monitor redis {HOSTS[0]} 6379 2
            sentinel down-after-milliseconds redis 5000
            sentinel failover-timeout redis 10000
        """
        command = [SERVERS / "redis-server", "sentinel.conf", "--sentinel"]
        yield Server(f"sentinel-{server.host}", command, {"sentinel.conf": config})


def etcd():
    members = ",".join(f"{host}=http://{host}:2380" for host in HOSTS)
    for host in HOSTS:
        clients = f"http://{host}:2379"
        peers = f"http://{host}:2380"
        options = {
            "name": host,
            "listen-client-urls": clients,
            "advertise-client-urls": clients,
            "listen-peer-urls": peers,
            "initial-advertise-peer-urls": peers,
            "initial-cluster": members,
        }
        words = [f"--{name}={value}" for name, value in options.items()]
        yield Server(f"etcd-{host}", [TOOLS / "bin/etcd", *words])


def zookeeper():
    members = "\n".join(f"server.{nth}={host}:2888:3888" for nth, host in enumerate(HOSTS, 1))
    for nth, host in enumerate(HOSTS, 1):
        config = (
            "tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir=data\nclientPort=2181\n"
            f"clientPortAddress={host}\nadmin.enableServer=false\n{members}\n"
        )
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        files = {"zoo.cfg": config, "data/myid": str(nth)}
        yield Server(f"zookeeper-{host}", [*JAVA, main, "zoo.cfg"], files)


def consul():
    for host in [*HOSTS, CONSUL_AGENT]:
        config = {
            "node_name": f"node-{host[-1]}",
            "bind_addr": host,
            "client_addr": host,
            "data_dir": "data",
            "retry_join": HOSTS,
            "session_ttl_min": f"{TTL}s",
            "server": host != CONSUL_AGENT,
        }
        if host != CONSUL_AGENT:
            config["bootstrap_expect"] = len(HOSTS)
        command = [TOOLS / "bin/consul", "agent", "-config-file=consul.json"]
        yield Server(f"consul-{host}", command, {"consul.json": json.dumps(config)})


def postgresql(host):
    command = [SERVERS / "postgres", "-Ddata", "-k.", f"-h{host}", "-cmax_connections=200"]
    # A connection that is cut off ends within the TTL, and its locks with it.
    for setting, value in {"idle": 1, "interval": 1, "count": TTL - 1}.items():
        command.append(f"-ctcp_keepalives_{setting}={value}")
    yield Server(f"postgresql-{host}", command, is_postgresql=True)


def at(port, hosts=HOSTS):
    return [f"{host}:{port}" for host in hosts]


INIT = [LOCKRING, "cluster", "init", f"--endpoints=http://{HOSTS[0]}:7420"]
REDIS = Service("Redis", list(redis(HOSTS[:1])), at(6379, HOSTS[:1]))
REDLOCK = Service("3 × Redis", list(redis(HOSTS)), at(6379))
AS_REDIS = Service("lockring", list(lockring()), at(7422), INIT, {"SENTINEL": "lockring"})

PYTHON = [TOOLS / "python/bin/python", "-B", "adapters/adapter.py"]
GO = [TOOLS / "bin/go-adapter"]


def on_both(service, library, documentation, adapter):
    """A library for Redis, with the service that it was written for and with lockring."""
    name = library.lower()
    return {
        name: System(service, library, documentation, adapter),
        f"{name}-on-lockring": System(AS_REDIS, library, documentation, adapter),
    }


def redis_py_on(service, *faults):
    documentation = "https://redis.readthedocs.io/en/stable/lock.html"
    return System(service, "redis-py", documentation, [*PYTHON, "redis_py"], faults)


def sentinel(title, *options):
    servers = list(redis_with_sentinel(*options))
    return Service(title, servers, at(26379), environment={"SENTINEL": "redis"})


MIN_REPLICAS = "--min-replicas-to-write 1 --min-replicas-max-lag 2".split()
SYSTEMS = {
    "lockring": System(
        Service("lockring", list(lockring()), at(7420), INIT),
        "client for Python",
        "../../client/python/README.md",
        [*PYTHON, "lockring"],
    ),
    "redis-py": redis_py_on(REDIS, *USUAL_FAULTS),
    "sentinel": redis_py_on(sentinel("Sentinel"), "split"),
    "tuned-sentinel": redis_py_on(sentinel("Sentinel, tuned", *MIN_REPLICAS), "split"),
    "redis-py-on-lockring": redis_py_on(AS_REDIS, *USUAL_FAULTS, "split"),
    **on_both(
        REDIS,
        "Redisson",
        "https://redisson.pro/docs/data-and-services/locks-and-synchronizers/",
        [*JAVA, "Adapter"],
    ),
    **on_both(REDLOCK, "redsync", "https://github.com/go-redsync/redsync", [*GO, "redsync"]),
    **on_both(
        REDLOCK,
        "redlock",
        "https://github.com/mike-marcacci/node-redlock",
        ["node", "adapters/adapter.mjs"],
    ),
    "etcd": System(
        Service("etcd", list(etcd()), at(2379)),
        "concurrency",
        "https://pkg.go.dev/go.etcd.io/etcd/client/v3/concurrency",
        [*GO, "etcd"],
    ),
    "zookeeper": System(
        Service("ZooKeeper", list(zookeeper()), at(2181)),
        "kazoo",
        "https://kazoo.readthedocs.io/en/latest/api/recipe/lock.html",
        [*PYTHON, "kazoo"],
    ),
    "consul": System(
        Service("Consul", list(consul()), at(8500, [CONSUL_AGENT])),
        "api",
        "https://pkg.go.dev/github.com/hashicorp/consul/api#Lock",
        [*GO, "consul"],
    ),
    "postgresql": System(
        Service("PostgreSQL", list(postgresql(HOSTS[0])), at(5432, HOSTS[:1])),
        "advisory locks",
        "https://www.postgresql.org/docs/current/explicit-locking.html#ADVISORY-LOCKS",
        [*PYTHON, "postgresql"],
    ),
}
