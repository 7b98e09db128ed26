"""A cluster in the deployed configuration runs for two hours under load and faults, and no process may grow.

The cluster has TLS, users, two shards and a router that reads in its zone. Each node has little memory and a
small disk. A mixed load runs throughout, and checks that no write is lost or doubled. Each minute is a round:

1. The primaries move to random nodes, and a random fault begins.
2. One shard is filled until it refuses writes, with values of another size than in the last round.
3. The fault ends, most of those values are deleted, and the primaries move back.
4. All processes are measured. They have the same roles in every round, so their figures can be compared.

A restart would hide a leak, so the router, one node of each shard and the engine of the first shard's node
run throughout.

AZIMUTH_ENDURANCE_S shortens the run. It has at least 20 rounds, which follow each other without a pause if
necessary. The samples are kept in build/endurance.jsonl.

Each node has a memory cgroup and a tmpfs, so the test needs root. The pages of a tmpfs count against the
cgroup, and fit into the part that a node reserves for its own process.
"""

import hashlib
import itertools
import json
import os
import random
import re
import shutil
import signal
import ssl
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path

import hiredis
import psutil
import pytest
import redis

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.control.local.processes import identify, send_signal
from azimuth.cluster.control.local.status import has_caught_up
from azimuth.cluster.control.local.up import down
from azimuth.cluster.live.faults.tmpfs import SmallDisk, can_mount
from azimuth.cluster.live.harness.crashes import logged_bugs
from azimuth.cluster.live.router import THIS_RELEASE, TemporaryRouter
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.shard.routing.slots import key_slot
from tests.e2e.mixed_load import (
    MixedLoad,
    call,
    expiring_keys,
    probe_p99_us,
    short_connections,
    subscribers,
)
from tests.e2e.plain_clients import plain_client
from tests.e2e.router_metrics import samples as router_samples
from tests.e2e.small_logs import SmallLogs
from tests.support.cgroups import (
    command_in_cgroup,
    memory_cgroups,
    oom_kills,
    parent_cgroup,
    start_with_parent,
)
from tests.support.checked_load import CheckedLoad, RedirectedClient
from tests.support.growth import PID, STOCK, compare_quarters, format_table
from tests.support.stock_engine import Connection, stock_engine, valkey_binary
from tests.support.waiting import DEADLINE_S, wait_until

DURATION_S = float(os.environ.get("AZIMUTH_ENDURANCE_S", "7200"))
pytestmark = [
    pytest.mark.e2e,
    pytest.mark.nightly,
    pytest.mark.timeout(2 * DURATION_S + 3600),
    pytest.mark.skipif(not (can_mount() and parent_cgroup()), reason="needs root and a memory cgroup"),
]
SAMPLES_PATH = Path(__file__).parents[2] / "build" / "endurance.jsonl"
MB = 1 << 20
MEMORY_BYTES = 512 * MB  # which gives a `maxmemory` of 170 MB
ROUTER_MEMORY_BYTES = 128 * MB  # what the chart's sidecar requests
DISK_MB = 96
LOG_BYTES = 12 * MB  # two segments of this size are reserved for the log
BATCH_BYTES = MB // 2
HANG_S = 6.0
LOG_LINES = 30  # in the report of a node's exit
LISTS = 8  # of the checked load
USER, PASSWORD = "app", "secret"

# Only one shard is filled. The other always has few data, so that a small leak shows in its engines.
STEADY_SHARD, FILLED_SHARD = "0001", "0002"
TAGS = {STEADY_SHARD: "{b}", FILLED_SHARD: "{a}"}  # a hash tag of each shard
FILL_TAG = "{x}"  # another slot of the filled shard
NODES = [f"{shard}-00{number}" for shard in TAGS for number in (1, 2, 3)]
# These are the preferred primaries, so the cluster does not move them by itself during a measurement.
USUAL_PRIMARIES = ("0001-001", "0002-001")
ZONE_REPLICA = "0002-002"  # the router is in this node's zone, which has no usual primary
NEVER_RESTARTED = ("0001-001", ZONE_REPLICA)

# The value size of each round, and whether its values are random. Zeros fill the memory and cost almost no
# disk. Random values fill the disk first. Larger values do not fit into the blocks that smaller ones leave.
VALUES = [(100_000, True), (4_000, False), (30_000, False), (2_000, False), (200_000, False)]
# Each quarter of the run has every value size equally often.
ROUNDS = 4 * len(VALUES) * max(1, round(DURATION_S / 60 / (4 * len(VALUES))))
ROUND_S = DURATION_S / ROUNDS
RESTARTING_FAULTS = ("kill", "stop", "kill engine")
FAULTS = (*RESTARTING_FAULTS, "hang", "hang engine", "isolate")
WRITE = "for i, key in ipairs(KEYS) do redis.call('SETRANGE', key, ARGV[1], ARGV[2] .. key) end"
COUNT_INTACT = """
local intact = 0
for i, key in ipairs(KEYS) do
  local is_intact = redis.call('GETRANGE', key, ARGV[1], -1) == ARGV[2] .. key
  intact = intact + (is_intact and 1 or 0)
end
return intact
"""


class WatchedCluster(SmallLogs):
    """A cluster in memory cgroups. Every wait for it fails at once if a node has exited by itself."""

    def __init__(self, directory, cgroups):
        options = {"shards": len(TAGS), "tls": True, "election_timeout_ms": (1500, 3000)}
        super().__init__(directory, options=options, log_bytes=LOG_BYTES, size_fraction=1)
        self._cgroups = cgroups
        self._parents = {}  # of the nodes that should be running

    @cached_property
    def ca(self):
        return self.launcher.config.tls_in(self.launcher.directory) / "ca.crt"

    @cached_property
    def _tls(self):
        return ssl.create_default_context(cafile=self.ca)

    @contextmanager
    def connect(self, address):
        """Yield a connection to a node or a router, on which the user has logged in."""
        with Connection(address, self._tls) as connection:
            call(connection, "AUTH", USER, PASSWORD)
            yield connection

    def stock_client(self, address):
        login = {"username": USER, "password": PASSWORD, "ssl": True, "ssl_ca_certs": str(self.ca)}
        return plain_client(self, address, socket_timeout=DEADLINE_S, **login)

    def start(self, node):
        self._parents[node] = start_with_parent(self.launcher, node, self._cgroups[node])

    def end(self, nodes, *, is_graceful):
        self.assert_no_node_has_exited()
        (self.launcher.stop if is_graceful else self.launcher.kill)(nodes)
        for node in nodes:
            self._parents.pop(node).wait()

    def move_primaries_to(self, nodes):
        """Make each of `nodes` the primary of its shard, by a planned failover if necessary."""

        def is_primary(node):
            if (primary := self.primary(shard_of(node))) != node:
                with suppress(Unreachable):
                    self.admin.transfer(primary, node)
            return primary == node

        for node in nodes:
            wait_until(partial(is_primary, node), f"{node} is a primary")

    def wait_caught_up(self):
        """Wait until all nodes serve, and have applied what is committed now. Under load, the lag of all
        replicas may never be zero at once."""
        targets = {}
        wait_until(lambda: has_caught_up(self.overview()["shards"], targets), "all replicas have caught up")

    def close(self):
        super().close()
        for parent in self._parents.values():
            parent.wait()

    def overview(self):
        self.assert_no_node_has_exited()
        time.sleep(0.2)  # the status of six nodes is expensive, and waits ask for it repeatedly
        return super().overview()

    def assert_no_node_has_exited(self):
        for node, parent in self._parents.items():
            if (code := parent.poll()) is not None:
                status = f"code {code}" if code < 128 else f"signal {256 - code}"
                lines = (self.data(node) / "node.log").read_text().splitlines()[-LOG_LINES:]
                kills = oom_kills(self._cgroups[node])
                pytest.fail("\n".join([f"{node} has exited with {status} ({kills} OOM kills):", *lines]))

    def assert_no_node_has_failed(self):
        """Assert that no node has exited, run out of memory or logged a bug."""
        self.assert_no_node_has_exited()
        for node in NODES:
            reasons = [event["reason"] for event in self.events(node, "engine_died")]
            assert not [reason for reason in reasons if "memory" in reason], node
            assert oom_kills(self._cgroups[node]) == 0, node
            assert list(logged_bugs((self.data(node) / "node.log").read_text())) == [], node


class Filler:
    """A client that fills one shard, and its record of the acknowledged keys. Each value ends with the name
    of its key."""

    def __init__(self, cluster, client):
        self.keys = {}  # by round: the size of the values, and the keys
        self.written_bytes = 0
        self._cluster = cluster
        self._numbers = itertools.count()
        self._random = random.Random(1)
        self._client = client

    def call(self, *command):
        """Send an idempotent command until it succeeds. Raises OutOfMemoryError."""
        replies = []

        def is_answered():
            self._cluster.assert_no_node_has_exited()
            try:
                replies.append(self._client.execute_command(*command))
            except redis.OutOfMemoryError:
                raise
            except redis.RedisError:
                pass
            return bool(replies)

        wait_until(is_answered, f"{command[0]} is answered")
        return replies[0]

    def write_batch(self, number, size, is_random):
        """Write new keys in round `number`, and return whether they were accepted."""
        keys = [f"{FILL_TAG}{next(self._numbers)}" for _ in range(BATCH_BYTES // size)]
        try:
            if is_random:
                pairs = [(key, self._random.randbytes(size) + b"=" + key.encode()) for key in keys]
                self.call("MSET", *itertools.chain(*pairs))
            else:
                self.call("EVAL", WRITE, len(keys), *keys, size, "=")
        except redis.OutOfMemoryError:
            self.call("DEL", *keys)  # an earlier attempt may have been executed
            return False
        self.keys.setdefault(number, (size, []))[1].extend(keys)
        self.written_bytes += BATCH_BYTES
        return True

    def lengthen_log_of_steady_shard(self):
        """Write so much that the steady shard takes a snapshot in every other round, but keeps few data."""
        for _ in range(LOG_BYTES // 2 // BATCH_BYTES):
            self.call("SET", f"{TAGS[STEADY_SHARD]}large", self._random.randbytes(BATCH_BYTES), "PX", 100)

    def wait_until_writes_are_accepted(self, number, size, is_random):
        attempts = itertools.count(1)

        def is_accepted():
            if self.write_batch(number, size, is_random):
                return True
            time.sleep(0.5)
            if next(attempts) % 20 == 0:  # no free block is large enough: do what `azimuth status` advises
                self.delete_most(everything=False)
            return False

        wait_until(is_accepted, "writes are accepted again")

    def fill(self, number, size, is_random):
        """Write until writes stay refused."""
        refusals = 0
        while refusals < 5:
            refusals = 0 if self.write_batch(number, size, is_random) else refusals + 1
            time.sleep(0.2 if refusals else 0.01)

    def assert_nothing_is_lost(self):
        for number, (size, keys) in self.keys.items():
            for some in batches(keys):
                assert self.call("EVAL_RO", COUNT_INTACT, len(some), *some, size, "=") == len(some), number

    def assert_no_deleted_key_exists(self):
        cluster, tag, replies = self._cluster, FILL_TAG.encode(), []

        def is_listed():
            address = cluster.address(cluster.primary(FILLED_SHARD))
            with suppress(OSError, hiredis.ReplyError), cluster.connect(address) as connection:
                replies.append(call(connection, "CLUSTER", "GETKEYSINSLOT", key_slot(tag), 1_000_000))
            return bool(replies)

        wait_until(is_listed, "the primary has listed its keys")
        found = {key.decode() for key in replies[0] if key.startswith(tag)}  # the mixed load uses all slots
        assert found == {key for _, keys in self.keys.values() for key in keys}

    @property
    def key_count(self):
        return sum(len(keys) for _, keys in self.keys.values())

    def delete_most(self, *, everything):
        """Delete three of every four keys, or all keys."""
        for number, (size, keys) in list(self.keys.items()):
            kept = [] if everything else keys[3::4]
            for some in batches(sorted(set(keys) - set(kept))):
                self.call("DEL", *some)
            self.keys[number] = size, kept


def batches(keys):
    return (keys[start : start + 1000] for start in range(0, len(keys), 1000))


@contextmanager
def small_disk(directory):
    """Move the stopped node's `directory` to a tmpfs."""
    aside = directory.rename(directory.with_suffix(".aside"))
    with SmallDisk(directory, DISK_MB) as disk:
        shutil.copytree(
            aside, directory, dirs_exist_ok=True, ignore=shutil.ignore_patterns("admin", "*engine")
        )
        try:
            yield disk
        finally:
            shutil.copy(directory / "node.log", aside)  # for the report of a failure


@contextmanager
def least_free_bytes(disks):
    """Yield a list whose only element is the least free space that any of `disks` has had so far."""
    least, is_over = [DISK_MB * MB], threading.Event()

    def watch():
        while not is_over.wait(0.02):
            least[0] = min(least[0], *(disk.free_bytes for disk in disks))

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield least
    finally:
        is_over.set()
        thread.join()


def draw_faults(chance):
    """Yield faults without end, each kind equally often."""
    while True:
        yield from chance.sample(FAULTS, len(FAULTS))


@contextmanager
def injected(fault, cluster, chance):
    """Inject `fault` into a random node or its whole zone, and yield a description.

    Nodes that have ended start again after the `with` block, so they have much to catch up on. Other faults
    end after `HANG_S`. A node that must not restart hangs instead.
    """
    launcher, restarts = cluster.launcher, fault in RESTARTING_FAULTS
    candidates = [node for node in NODES if not (restarts and node in NEVER_RESTARTED)]
    primaries = [cluster.primary(shard) for shard in TAGS]
    (target,) = chance.choices(candidates, [4 if node in primaries else 1 for node in candidates])
    zone = cluster.az_of(target)
    victims = launcher.nodes_of_az(zone) if fault == "isolate" or chance.random() < 0.5 else [target]
    description = f"{fault} " + ", ".join(f"{node}{' (primary)' * (node in primaries)}" for node in victims)
    hanging = [node for node in victims if fault == "hang" or (restarts and node in NEVER_RESTARTED)]
    victims = [node for node in victims if node not in hanging]
    with ExitStack() as repairs, ThreadPoolExecutor() as timers:

        def repair_later(repair, *arguments):
            repairs.callback(timers.submit(lambda: (time.sleep(HANG_S), repair(*arguments))).result)

        if fault in ("kill", "stop"):
            cluster.end(victims, is_graceful=fault == "stop")
            for node in victims:
                repairs.callback(cluster.start, node)
        elif fault == "isolate":
            launcher.isolate(zone, cut=True)
            repair_later(launcher.isolate, zone, False)
        else:
            for engine in [identify(cluster.engine_pid(node)) for node in victims]:
                send_signal(engine, signal.SIGKILL if restarts else signal.SIGSTOP)
                repair_later(send_signal, engine, signal.SIGCONT)
        if hanging:
            launcher.pause(hanging)
            repair_later(launcher.resume, hanging)
        yield description


def measure_latencies(cluster, router, stock, duration_s):
    """Return the p99 of reads at every server, and of writes where they are accepted, by server and figure.
    Raises OSError or hiredis.ReplyError if a command fails."""
    with ExitStack() as stack:
        # Each server's connection, and the shard that it is probed with
        servers = {node: (cluster.connect(cluster.address(node)), shard_of(node)) for node in NODES}
        servers["router"] = cluster.connect(router.address), FILLED_SHARD
        servers[STOCK] = stock.connect(), STEADY_SHARD
        probes = {}
        for server, (opening, shard) in servers.items():
            connection, key = stack.enter_context(opening), f"{TAGS[shard]}probe"
            probes[server, "read_p99_us"] = connection, ("GET", key)
            if server in NODES and server not in USUAL_PRIMARIES:
                call(connection, "READONLY")
            else:
                probes[server, "write_p99_us"] = connection, ("SET", key, 1, "EX", 10)
        return probe_p99_us(probes, duration_s)


def take_sample(cluster, router, stock, disks):
    """Measure all processes while the usual primaries serve. Returns the figures by process."""
    latencies = {}

    def is_measured():
        cluster.move_primaries_to(USUAL_PRIMARIES)
        with suppress(OSError, hiredis.ReplyError):  # a busy machine can cause an election
            latencies.update(measure_latencies(cluster, router, stock, ROUND_S / 3))
        return bool(latencies)

    wait_until(is_measured, "all servers have answered the probes")
    pids = {"router": router.program.pid}
    for node, process in cluster.launcher.running().items():
        pids |= {node: process.pid, engine_of(node): cluster.engine_pid(node)}
    sample = {name: resources_of(pid) for name, pid in pids.items()} | {STOCK: {}}
    for node, disk in disks.items():
        sample[node]["disk_mb"] = round(DISK_MB - disk.free_bytes / MB, 2)
    for (server, figure), value in latencies.items():
        sample[server][figure] = value
    return sample


def engine_of(node):
    return f"{node} engine"


def resources_of(pid):
    process = psutil.Process(pid)
    memory = process.memory_info()
    return {
        PID: pid,
        # The kernel drops the pages of mapped files when the cgroup is full, which could hide a leak.
        "memory_mb": round((memory.rss - memory.shared) / MB, 2),
        "descriptors": process.num_fds(),
        "threads": process.num_threads(),
    }


def start_cluster(stack, directory):
    """Start the cluster and create its user. Returns the cluster, and its disks by node. The ExitStack
    `stack` removes them."""
    cgroups = stack.enter_context(memory_cgroups(NODES, MEMORY_BYTES))
    mounts = stack.enter_context(ExitStack())  # unmounted after the nodes have ended
    cluster = stack.enter_context(WatchedCluster(directory, cgroups))
    down(cluster.launcher)
    disks = {node: mounts.enter_context(small_disk(cluster.data(node))) for node in NODES}
    for node in NODES:
        cluster.start(node)
    cluster.launcher.wait_serving()
    user = {
        "name": USER,
        "rules": "~* &* +@all",
        "passwords": [hashlib.sha256(PASSWORD.encode()).hexdigest()],
    }
    change_access(cluster.launcher, "user create", user)
    return cluster, disks


def start_router(stack, cluster):
    """Start a router like the chart's sidecar, and return it. The ExitStack `stack` ends it."""
    (cgroup,) = stack.enter_context(memory_cgroups(["router"], ROUTER_MEMORY_BYTES)).values()
    arguments = [f"{host}:{port}" for host, port in cluster.addresses]
    arguments += ["--ca", str(cluster.ca), "--metrics-port", "0", "--pipeline-order", "slot"]
    arguments += ["--zone", cluster.az_of(ZONE_REPLICA), "--read-from", "zone"]
    arguments += ["--primary-wait-ms", "15000"]  # elections take longer here than by default
    command = command_in_cgroup(cgroup, THIS_RELEASE)
    return stack.enter_context(TemporaryRouter(cluster.launcher, *arguments, azimuth=command))


def make_loads(stack, cluster, router):
    """Return the checked load and the mixed load. Both use the router, and also the nodes directly."""
    clients = [
        stack.enter_context(cluster.stock_client(router.address)),
        RedirectedClient(cluster.addresses, ca=cluster.ca, username=USER, password=PASSWORD),
    ]
    to_router = partial(cluster.connect, router.address)
    to_primary = partial(cluster.connect, cluster.address(USUAL_PRIMARIES[0]))
    activities = {
        "expiring keys": (partial(expiring_keys, to_router), 0.25),
        "subscribers": (partial(subscribers, to_router), 0.5),
        "connections to the router": (partial(short_connections, to_router), 0.5),
        "connections to a node": (partial(short_connections, to_primary, TAGS[STEADY_SHARD]), 1.0),
    }
    return CheckedLoad(clients, lists=LISTS, may_fail=True, pause_s=0.3), MixedLoad(activities)


def fill_during_fault(cluster, filler, number, fault, chance):
    """Run the part of round `number` before its measurement, and return a description of it."""
    size, is_random = VALUES[number % len(VALUES)]
    before = filler.written_bytes
    cluster.move_primaries_to([chance.choice([one for one in NODES if shard_of(one) == s]) for s in TAGS])
    filler.lengthen_log_of_steady_shard()
    filler.wait_until_writes_are_accepted(number, size, is_random)
    cluster.wait_caught_up()  # a replica that misses a snapshot would replace its engine
    with injected(fault, cluster, chance) as description:
        filler.fill(number, size, is_random)
        filler.assert_nothing_is_lost()  # reads go on while writes are refused
    # Random values reach the end of the disk only if they begin with free memory.
    filler.delete_most(everything=is_random or (number + 1) % len(VALUES) == 0)
    filler.wait_until_writes_are_accepted(number, size, is_random)
    cluster.wait_caught_up()
    cluster.move_primaries_to(USUAL_PRIMARIES)
    filler.assert_no_deleted_key_exists()
    return f"{(filler.written_bytes - before) // MB} MB in values of {size} bytes; {description}"


def assert_limits_were_reached(cluster, router, least_free_bytes, errors):
    """Assert that the load has used the mechanisms that it is meant to test."""
    assert least_free_bytes < DISK_MB * MB // 2, "the load has not used the disks"
    events = Counter()
    for node, name in itertools.product(NODES, ("fragmentation_limit_set", "snapshot_made")):
        events[shard_of(node), name] += len(cluster.events(node, name))
    assert any("maxmemory" in error for error in errors), "the load has not filled the memory"
    with cluster.connect(cluster.address(ZONE_REPLICA)) as connection:
        has_jemalloc = b"mem_allocator:jemalloc" in call(connection, "INFO", "memory")
    # jemalloc returns the pages between the remaining values, so its heap stays below the limit.
    assert has_jemalloc or events[FILLED_SHARD, "fragmentation_limit_set"], events
    assert all(events[shard, "snapshot_made"] for shard in TAGS), events
    assert router_samples(router, "reads_total")[cluster.az_of(ZONE_REPLICA)] > ROUNDS


def test_engine_stays_within_its_share_while_it_replays_many_writes_and_deletions(tmp_path):
    with ExitStack() as stack:
        cluster, _ = start_cluster(stack, tmp_path / "c")
        filler = Filler(
            cluster, stack.enter_context(cluster.stock_client(start_router(stack, cluster).address))
        )
        for number, values in enumerate(VALUES[1:]):  # these need little log, so no snapshot is taken
            filler.wait_until_writes_are_accepted(number, *values)
            filler.fill(number, *values)
            filler.delete_most(everything=False)
        cluster.end([ZONE_REPLICA], is_graceful=False)
        cluster.start(ZONE_REPLICA)
        cluster.wait_caught_up()
        status = Path(f"/proc/{cluster.engine_pid(ZONE_REPLICA)}/status").read_text(encoding="utf-8")
        assert MEMORY_BYTES // 4 < int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]) << 10 < MEMORY_BYTES // 2
        cluster.assert_no_node_has_failed()


def test_no_write_is_lost_and_no_process_grows_during_hours_of_load_and_faults(tmp_path, capsys):
    chance, samples = random.Random(1), []
    SAMPLES_PATH.parent.mkdir(exist_ok=True)
    with ExitStack() as stack:
        samples_file = stack.enter_context(SAMPLES_PATH.open("w", encoding="utf-8"))
        cluster, disks = start_cluster(stack, tmp_path / "c")
        least_free = stack.enter_context(least_free_bytes(disks.values()))
        router = start_router(stack, cluster)
        stock = stack.enter_context(stock_engine(valkey_binary()))
        filler = Filler(cluster, stack.enter_context(cluster.stock_client(router.address)))
        checked, mixed = make_loads(stack, cluster, router)
        with checked, mixed:
            began = time.monotonic()
            for number, fault in zip(range(ROUNDS), draw_faults(chance), strict=False):
                description = fill_during_fault(cluster, filler, number, fault, chance)
                checked.wait_for_progress()
                mixed.wait_for_progress()
                # The measurement takes the last third of the round.
                time.sleep(max(0, began + (number + 2 / 3) * ROUND_S - time.monotonic()))
                samples.append(take_sample(cluster, router, stock, disks))
                line = {"round": number, "at_s": round(time.monotonic() - began), "load": description}
                line["errors"] = checked.errors + mixed.errors
                print(json.dumps(line | {"processes": samples[-1]}), file=samples_file, flush=True)
                print(f"round {number}: {description}; least free disk: {least_free[0] // MB} MB")

                cluster.assert_no_node_has_failed()
                assert router.bugs() == []
                assert least_free[0] > 0, "a disk was full"
                # A node of the filled shard may replace an engine that has fallen too far behind.
                for name in (*NEVER_RESTARTED, engine_of(USUAL_PRIMARIES[0])):
                    assert samples[-1][name][PID] == samples[0][name][PID], f"{name} has restarted"

        filled_engines = [engine_of(node) for node in NODES if shard_of(node) == FILLED_SHARD]
        comparisons = compare_quarters(samples, fluctuating=filled_engines)
        with capsys.disabled():
            print(f"\n{format_table(comparisons)}\nsamples: {SAMPLES_PATH}")
            print(f"checked writes: {checked.acknowledged} acknowledged, {len(checked.in_doubt)} in doubt")
            print(f"steps of the mixed load: {dict(mixed.steps)}\nits errors: {dict(mixed.errors)}")

        checked.verify()
        filler.assert_nothing_is_lost()
        wait_until(lambda: filler.call("DBSIZE") == filler.key_count + LISTS, "the expiring keys are gone")
        cluster.assert_replicas_agree()
        assert_limits_were_reached(cluster, router, least_free[0], checked.errors)
        assert [one for one in comparisons if one.has_grown] == []
