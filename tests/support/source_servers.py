"""Stock servers as the source of a live migration: their processes, a write load, and a comparison of
data."""

import random
import subprocess
import tempfile
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import redis

from azimuth.cluster.live.bench.baselines import free_ports
from azimuth.cluster.types import SLOT_COUNT
from tests.support.running_cluster import NO_RETRY, REDIS_ERRORS
from tests.support.waiting import DEADLINE_S, wait_until

HOUR_MS = 3_600_000
SHORT_LIVED = b"short:"  # keys that the load lets expire


class SourceServer:
    """A stock server on a loopback port, without persistence."""

    def __init__(self, binary, directory, *options, password=None):
        self.port, self.bus_port = free_ports(2)
        self.url = f"redis://127.0.0.1:{self.port}"
        self.client = self.connect(password=password)
        directory.mkdir()
        self._log = directory / "log"
        self.command = [
            *(binary, "--port", str(self.port), "--cluster-port", str(self.bus_port), "--bind", "127.0.0.1"),
            *("--dir", str(directory), "--save", "", "--repl-backlog-size", "64mb"),
            *("--repl-diskless-sync-delay", "0", "--logfile", str(self._log)),
            *(() if password is None else ("--requirepass", password)),
            *options,
        ]

    def connect(self, **options):
        return redis.Redis("127.0.0.1", self.port, socket_timeout=DEADLINE_S, retry=NO_RETRY, **options)

    def start(self):
        self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, start_new_session=True)

        def answers():
            assert self.process.poll() is None, self._log.read_text()[-500:]
            with suppress(redis.RedisError):
                return self.client.ping()

        wait_until(answers, "the source server answers")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def full_copies(self):
        return self.client.info("stats")["sync_full"]

    def call(self, *words):
        return self.client.execute_command(*words)


@contextmanager
def source_server(binary, *options, password=None):
    with tempfile.TemporaryDirectory(prefix="azimuth-source-", ignore_cleanup_errors=True) as directory:
        server = SourceServer(binary, Path(directory) / "server", *options, password=password)
        try:
            server.start()
            yield server
        finally:
            server.client.close()
            server.kill()


@contextmanager
def sentinel_of(primary, name="app", quorum=1):
    """Yield a Sentinel that monitors `primary` under `name`, and has found its replicas."""
    with tempfile.TemporaryDirectory(prefix="azimuth-sentinel-") as directory:
        server = SourceServer(primary.command[0], Path(directory) / "server")
        file = Path(directory) / "sentinel.conf"
        file.write_text(
            f"port {server.port}\nbind 127.0.0.1\nlogfile {directory}/server/log\n"
            f"sentinel monitor {name} 127.0.0.1 {primary.port} {quorum}\n"
        )
        server.command = [primary.command[0], str(file), "--sentinel"]
        try:
            server.start()

            def has_found_replicas():
                links = [it["master-link-status"] for it in server.client.sentinel_slaves(name)]
                return set(links) == {"ok"}

            wait_until(has_found_replicas, "Sentinel has found the replicas")
            yield server
        finally:
            server.kill()


def cluster_server(binary):
    return source_server(binary, "--cluster-enabled", "yes", "--cluster-node-timeout", "60000")


def form_cluster(primaries, replicas=()):
    """Divide the slots among `primaries`, and make each of `replicas` replicate the primary at its index."""
    servers = [*primaries, *replicas]
    for number, server in enumerate(primaries):
        first, end = (SLOT_COUNT * at // len(primaries) for at in (number, number + 1))
        server.call("CLUSTER", "ADDSLOTSRANGE", first, end - 1)
        server.call("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
    for number, server in enumerate(servers):
        for other in servers[:number]:
            server.call("CLUSTER", "MEET", "127.0.0.1", other.port, other.bus_port)
    ids = [server.call("CLUSTER", "MYID") for server in servers]
    for server in servers:
        wait_until(
            lambda it=server: (
                b"cluster_state:ok" in it.call("CLUSTER", "INFO")
                and all(each in it.call("CLUSTER", "NODES") for each in ids)
            ),
            "the source cluster has formed",
        )
    for replica, primary_id in zip(replicas, ids, strict=False):
        replica.call("CLUSTER", "REPLICATE", primary_id)
        wait_for_replica(replica)


def wait_for_replica(server):
    wait_until(lambda: server.client.info().get("master_link_status") == "up", "the replica is in sync")


def fill(client, count=300):
    """Write `count` keys of each type, some of them with an expiry time."""
    with client.pipeline(transaction=False) as pipeline:
        for number in range(count):
            pipeline.set(
                f"string:{number}", bytes([number % 256]) * number, px=HOUR_MS if number % 3 else None
            )
            pipeline.hset(f"hash:{number}", mapping={"number": number, "text": "\r\n" * number})
            pipeline.rpush(f"list:{number}", *range(number + 1))
            pipeline.sadd(f"set:{number}", number, "member")
            pipeline.zadd(f"zset:{number}", {"low": -number, "high": number + 0.5})
            pipeline.xadd(f"stream:{number}", {"number": number})
        pipeline.execute()


class WriteLoad:
    """A thread that writes counters, lists, transactions and expiring keys. None of them is idempotent, so a
    command that is applied twice, or never, shows in the data."""

    def __init__(self, client):
        self.rounds = 0
        self._client = client
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stopped.set()
        self._thread.join()

    def wait_for_more(self, rounds=50):
        goal = self.rounds + rounds
        wait_until(lambda: self.rounds >= goal, "the load has written more")

    def _run(self):
        rng = random.Random(1)
        while not self._stopped.wait(0.005):
            with suppress(*REDIS_ERRORS):  # the source may be failing over
                self._write(rng.randrange(40))
                self.rounds += 1

    def _write(self, number):
        client = self._client
        client.incr(f"counter:{number}")
        client.rpush(f"queue:{number}", self.rounds, -self.rounds)
        client.lpop(f"queue:{number}")
        with client.pipeline(transaction=True) as transaction:
            transaction.decrby(f"{{account:{number}}}:from", 7)
            transaction.incrby(f"{{account:{number}}}:to", 7)
            transaction.hincrby(f"{{account:{number}}}:log", "transfers")
            transaction.execute()
        client.set(SHORT_LIVED + b"%d" % self.rounds, "x", px=50)
        # The key survives only if a late replay does not let it expire before its time is extended.
        extended = f"extended:{self.rounds % 500}"
        client.set(extended, 5, px=300)
        client.incr(extended)
        client.pexpire(extended, HOUR_MS)


READ_COMMANDS = {
    b"string": ("GET",),
    b"list": ("LRANGE", 0, -1),
    b"hash": ("HGETALL",),
    b"set": ("SMEMBERS",),
    b"zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    b"stream": ("XRANGE", "-", "+"),
}


def read_data(clients):
    """Return the type, value and expiry time of each key on the servers of `clients`, after the short-lived
    keys have expired. A key must be on only one server."""
    data, seen = {}, Counter()
    for client in clients:
        wait_until(lambda it=client: not it.keys(SHORT_LIVED + b"*"), "the short-lived keys have expired")
        keys = list(set(client.scan_iter(count=1000)))
        with client.pipeline(transaction=False) as pipeline:
            for key in keys:
                pipeline.type(key)
            types = pipeline.execute()
            for key, kind in zip(keys, types, strict=True):
                name, *arguments = READ_COMMANDS[kind]
                pipeline.execute_command(name, key, *arguments)
                pipeline.execute_command("PEXPIRETIME", key)
            replies = pipeline.execute()
        data |= dict(zip(keys, zip(types, replies[::2], replies[1::2], strict=True), strict=True))
        seen.update(keys)
    assert [key for key, count in seen.items() if count > 1] == []
    return data


def assert_equal_data(source_clients, target_clients):
    source, target = read_data(source_clients), read_data(target_clients)
    assert source, "the source has keys"
    differing = sorted(key for key in {*source, *target} if source.get(key) != target.get(key))
    assert not differing, (len(differing), [(key, source.get(key), target.get(key)) for key in differing[:3]])
