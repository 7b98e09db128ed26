"""The alternatives that Azimuth is compared with, run on loopback in a temporary directory.

* `plain_valkey`: one server without durability or replication (P3's peer).
* `syncing_valkey`: one server with `appendfsync always` (the peer for job libraries).
* `durable_valkey`: a primary and two replicas, each with `appendonly yes` and `appendfsync always`. With
  `WAITAOF 1 1 0` after a write, its guarantee is the closest to Azimuth's: the write is on disk at the
  primary and at one of the two replicas (P1's peer).
* `redis_cluster`: one shard of three nodes with default settings. With `WAIT 1 0` after a write, the write is
  in the memory of two nodes and on no disk.
* `sharded_valkey`: two shards of three nodes with `appendfsync always` (the peer for slot moves).
* `twemproxy`: that proxy in front of several servers with `appendfsync always` (the peer of a router).

Their data is on the same file system as Azimuth's, so both sides fsync to the same disk. Like Azimuth's
nodes, each server leads its own session, because Linux divides CPU time among sessions.
"""

import os
import shutil
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import redis

from azimuth.cluster.az.topology import even_slot_ranges
from azimuth.cluster.control.local.processes import end_children, uninterrupted
from azimuth.cluster.live.bench.targets import Side, wait_until
from azimuth.cluster.runtime.net.listener import BACKLOG
from azimuth.cluster.system.valkey.modules import ModuleFile
from azimuth.cluster.types import SLOT_COUNT

DURABLE = "Valkey, 3 nodes, appendfsync always, WAITAOF 1 1"
PLAIN = "Valkey alone, not durable"
SYNCING = "Valkey alone, appendfsync always"
SYNC_OPTIONS = ("--save", "", "--appendonly", "yes", "--appendfsync", "always")
REPLICAS_CAUGHT_UP = "the peer's replicas to catch up"
CLUSTER = "Redis Cluster, 3 nodes, WAIT 1, on no disk"
SHARDED = "Valkey Cluster, 2 shards of 3 nodes, appendfsync always"
TWEMPROXY = "twemproxy, without TLS, login or replicas"


def free_ports(count: int) -> list[int]:
    """Return `count` distinct loopback ports that were free a moment ago."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [one.getsockname()[1] for one in sockets]
    finally:
        for one in sockets:
            one.close()


@contextmanager
def running(commands: Sequence[Sequence[str]]) -> Iterator[list[int]]:
    """Start each command in its own temporary directory, and yield the pids. Stop the processes on exit."""
    root = Path(tempfile.mkdtemp(prefix="azimuth-bench-"))
    processes: list[subprocess.Popen[bytes]] = []
    try:
        for number, command in enumerate(commands):
            directory = root / str(number)
            directory.mkdir()
            processes.append(
                subprocess.Popen(
                    command,
                    cwd=directory,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                )
            )
        yield [process.pid for process in processes]
    finally:
        with uninterrupted():
            end_children(processes)
            shutil.rmtree(root, ignore_errors=True)


class Server(NamedTuple):
    port: int
    bus: int  # the cluster bus port
    pid: int


@contextmanager
def plain_valkey(binary: Path, modules: Sequence[ModuleFile] = ()) -> Iterator[Side]:
    """Start and yield a single Valkey server without persistence."""
    options = "--save", "", "--appendonly", "no", "--tcp-backlog", str(BACKLOG)
    with _valkeys(binary, 1, *options, *map(ModuleFile.option, modules)) as servers:
        yield _side(PLAIN, servers)


@contextmanager
def syncing_valkey(binary: Path) -> Iterator[Side]:
    """Start and yield a single Valkey server that fsyncs every write."""
    with _valkeys(binary, 1, *SYNC_OPTIONS) as servers:
        yield _side(SYNCING, servers)


@contextmanager
def durable_valkey(binary: Path, modules: Sequence[ModuleFile] = ()) -> Iterator[Side]:
    """Start and yield a Valkey primary with two replicas, all of which fsync every write."""
    options = ("--repl-diskless-sync-delay", "0", "--hz", "100", *map(ModuleFile.option, modules))
    with _valkeys(binary, 3, *SYNC_OPTIONS, *options) as servers:
        for server in servers[1:]:
            with client(server.port) as replica:
                replica.replicaof("127.0.0.1", str(servers[0].port))
        wait_until(lambda: _is_confirmed(servers[0].port, "WAITAOF 1 2 1000"), REPLICAS_CAUGHT_UP)
        with _requesting_acknowledgements(servers[0].port):
            yield _side(DURABLE, servers, "WAITAOF 1 1 0")


@contextmanager
def _requesting_acknowledgements(port: int) -> Iterator[None]:
    """Make the primary at `port` ask its replicas for their offsets about every 10 ms.

    A replica answers a WAITAOF's request before its own fsync, and reports that fsync only with its next
    answer, or after a second. So if all connections wait at once, the baseline would stall and Azimuth would
    look better than it is. A WAIT for more replicas than there are sends the request, and then times out.
    """
    stopped = threading.Event()

    def request() -> None:
        with suppress(redis.RedisError), client(port) as primary:  # the load generator reports a lost server
            while not stopped.is_set():
                primary.wait(num_replicas=99, timeout=5)

    thread = threading.Thread(target=request, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


@contextmanager
def redis_cluster(binary: Path) -> Iterator[Side]:
    """Start and yield a Redis Cluster of one shard and three nodes, with default settings."""
    with _valkeys(binary, 3, "--cluster-enabled", "yes") as servers:
        first = servers[0]
        with client(first.port) as primary:
            primary.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, SLOT_COUNT - 1)
            primary_id = primary.execute_command("CLUSTER", "MYID")
        for server in servers[1:]:
            with client(server.port) as replica:
                replica.execute_command("CLUSTER", "MEET", "127.0.0.1", first.port, first.bus)
            wait_until(partial(_follows, server.port, primary_id), REPLICAS_CAUGHT_UP)
        wait_until(lambda: _is_confirmed(first.port, "WAIT 2 1000"), REPLICAS_CAUGHT_UP)
        yield _side(CLUSTER, servers, "WAIT 1 0")


@contextmanager
def sharded_valkey(binary: Path) -> Iterator[list[list[int]]]:
    """Start a Valkey cluster of two shards, and yield the three ports of each, with its primary's first."""
    options = ("--cluster-enabled", "yes", "--cluster-allow-replica-migration", "no")
    with _valkeys(binary, 6, *SYNC_OPTIONS, *options, "--repl-diskless-sync-delay", "0") as servers:
        for number, server in enumerate(servers):
            with client(server.port) as node:
                node.execute_command("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
                for other in servers[:number]:
                    node.execute_command("CLUSTER", "MEET", "127.0.0.1", other.port, other.bus)
        shards = [[server.port for server in servers[first::2]] for first in (0, 1)]
        for (port, *replicas), slots in zip(shards, even_slot_ranges(2), strict=True):
            with client(port) as primary:
                primary.execute_command("CLUSTER", "ADDSLOTSRANGE", *slots)
                primary_id = primary.execute_command("CLUSTER", "MYID")
            for replica in replicas:
                wait_until(partial(_follows, replica, primary_id), REPLICAS_CAUGHT_UP)
        wait_until(lambda: all(_is_ready(server.port) for server in servers), "the peer's cluster to form")
        yield shards


def _is_ready(port: int) -> bool:
    """Return whether the cluster node at `port` serves, and as a replica, has its primary's data."""
    with suppress(redis.RedisError), client(port) as node:
        is_linked = node.info("replication").get("master_link_status", "up") == "up"
        return bool(is_linked and node.execute_command("CLUSTER INFO")["cluster_state"] == "ok")
    return False


def has_twemproxy() -> bool:
    return _find_twemproxy() is not None


def _find_twemproxy() -> str | None:
    return shutil.which("nutcracker") or shutil.which("nutcracker", path="/usr/sbin")


@contextmanager
def twemproxy(binary: Path, count: int) -> Iterator[Side]:
    """Start and yield twemproxy, which must be installed, in front of `count` Valkeys that fsync every
    write."""
    with (
        _valkeys(binary, count, *SYNC_OPTIONS) as servers,
        tempfile.NamedTemporaryFile("w", encoding="utf-8") as config,
    ):
        port, statistics_port = free_ports(2)
        config.write(f"pool:\n  listen: 127.0.0.1:{port}\n  redis: true\n")
        config.write("  hash: crc32a\n  distribution: modula\n  servers:\n")
        config.writelines(f"   - 127.0.0.1:{server.port}:1\n" for server in servers)
        config.flush()
        options = ["-c", config.name, "-a", "127.0.0.1", "-s", str(statistics_port)]
        options += ["-o", os.devnull]  # Debian's build exits if it cannot write its log below /var/log
        with running([[str(_find_twemproxy()), *options]]) as pids:
            wait_until(partial(_accepts, port), "twemproxy to start")
            processes = {"servers": [server.pid for server in servers], "proxy": pids}
            yield Side(TWEMPROXY, port, processes, is_proxy=True, server_port=servers[0].port)


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _side(name: str, servers: Sequence[Server], confirm: str = "") -> Side:
    return Side(name, servers[0].port, {"servers": [server.pid for server in servers]}, confirm)


def client(port: int) -> redis.Redis:
    return redis.Redis(host="127.0.0.1", port=port, socket_timeout=10)


@contextmanager
def _valkeys(binary: Path, count: int, *options: str) -> Iterator[list[Server]]:
    """Start `count` Valkey servers, and yield them once they answer PING. `options` are extra command-line
    arguments."""
    ports = free_ports(2 * count)
    pairs = list(zip(ports[::2], ports[1::2], strict=True))
    commands = [
        [str(binary), "--port", str(port), "--cluster-port", str(bus), "--bind", "127.0.0.1", *options]
        for port, bus in pairs
    ]
    with running(commands) as pids:
        for port, _ in pairs:
            wait_until(partial(_answers, port), f"the peer Valkey on port {port} to start")
        yield [Server(port, bus, pid) for (port, bus), pid in zip(pairs, pids, strict=True)]


def _answers(port: int) -> bool:
    with suppress(redis.RedisError), client(port) as one:
        return bool(one.ping())
    return False


def _follows(port: int, primary_id: str) -> bool:
    """Try to make the server at `port` a replica of `primary_id`, and return whether that worked. The server
    refuses until it has learned of the primary through cluster gossip."""
    with suppress(redis.ResponseError), client(port) as one:
        return bool(one.execute_command("CLUSTER", "REPLICATE", primary_id))
    return False


def _is_confirmed(port: int, confirm: str) -> bool:
    """Write a test key to the primary at `port`, and return whether both replicas confirm the write.

    `confirm` is the WAIT or WAITAOF command that is sent after the write.
    """
    with suppress(redis.ResponseError), client(port) as primary:
        primary.set("warm", "up")
        answer = primary.execute_command(*confirm.split())
        return bool((answer[1] if isinstance(answer, list) else answer) >= 2)
    return False
