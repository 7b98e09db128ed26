"""A shard runs for half an hour with little memory and small disks, while value sizes change and nodes fail.

AZIMUTH_ENDURANCE_S shortens the run. Each node has a memory cgroup and a tmpfs, so the test needs root. The
pages of a tmpfs count against the cgroup, and fit into the part that a node reserves for its own process.
"""

import itertools
import os
import random
import shutil
import threading
import time
from collections import Counter
from contextlib import ExitStack, contextmanager

import psutil
import pytest
import redis

from azimuth.cluster.control.local.up import down
from azimuth.cluster.live.faults.tmpfs import SmallDisk, can_mount
from tests.e2e.small_logs import NODES, SmallLogs
from tests.support.cgroups import memory_cgroups, oom_kills, parent_cgroup, start_with_parent
from tests.support.running_cluster import NO_RETRY
from tests.support.waiting import wait_until

DURATION_S = float(os.environ.get("AZIMUTH_ENDURANCE_S", "1800"))
pytestmark = [
    pytest.mark.e2e,
    pytest.mark.nightly,
    pytest.mark.timeout(DURATION_S + 1800),
    pytest.mark.skipif(not (can_mount() and parent_cgroup()), reason="needs root and a memory cgroup"),
]
MB = 1 << 20
MEMORY_BYTES = 512 * MB  # which gives a `maxmemory` of 170 MB
DISK_MB = 96
LOG_BYTES = 12 * MB  # two segments of this size are reserved for the log
BATCH_BYTES = MB // 2
HANG_S = 6.0
LOG_LINES = 30  # in the report of a node's exit
PAUSE_S = 3.0  # between rounds, so that the test leaves most of the machine to others
# The value size of each round, and whether its values are random. Zeros fill the memory and cost almost no
# disk. Random values fill the disk first. Larger values do not fit into the blocks that smaller ones leave.
VALUES = [(100_000, True), (4_000, False), (30_000, False), (2_000, False), (200_000, False)]
FAULTS = [None, None, "hang primary", "kill zone", "hang replica", "kill zone"]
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
        options = {"election_timeout_ms": (1500, 3000)}
        super().__init__(directory, options=options, log_bytes=LOG_BYTES, size_fraction=1)
        self._cgroups = cgroups
        self._parents = {}  # of the nodes that should be running

    def start(self, node):
        self._parents[node] = start_with_parent(self.launcher, node, self._cgroups[node])

    def kill(self, node):
        self.assert_no_node_has_exited()
        self.kill_az(self.az_of(node))
        self._parents.pop(node).wait()

    def close(self):
        super().close()
        for parent in self._parents.values():
            parent.wait()

    def overview(self):
        self.assert_no_node_has_exited()
        return super().overview()

    def assert_no_node_has_exited(self):
        for node, parent in self._parents.items():
            if (code := parent.poll()) is not None:
                status = f"code {code}" if code < 128 else f"signal {256 - code}"
                lines = (self.data(node) / "node.log").read_text().splitlines()[-LOG_LINES:]
                kills = oom_kills(self._cgroups[node])
                pytest.fail("\n".join([f"{node} has exited with {status} ({kills} OOM kills):", *lines]))


class Workload:
    """One client, and its record of the acknowledged keys. Each value ends with the name of its key."""

    def __init__(self, cluster):
        self.keys = {}  # by round: the size of the values, and the keys
        self.written_bytes = 0
        self._cluster = cluster
        self._numbers = itertools.count()
        self._random = random.Random(1)
        self._clients = [
            redis.Redis(host, port, socket_timeout=4, retry=NO_RETRY) for host, port in cluster.addresses
        ]

    def close(self):
        for client in self._clients:
            client.close()

    def call(self, *command):
        """Send an idempotent command to each node in turn until it succeeds. Raises OutOfMemoryError."""
        replies = []

        def is_answered():
            self._cluster.assert_no_node_has_exited()
            try:
                replies.append(self._clients[0].execute_command(*command))
            except redis.OutOfMemoryError:
                raise
            except redis.RedisError:
                self._clients.append(self._clients.pop(0))
            return bool(replies)

        wait_until(is_answered, f"{command[0]} is answered")
        return replies[0]

    def write_batch(self, number, size, is_random):
        """Write new keys in round `number`, and return whether they were accepted."""
        keys = [f"{{k}}{next(self._numbers)}" for _ in range(BATCH_BYTES // size)]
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

    def fill(self, number, size, is_random, on_started):
        """Wait until writes are accepted, call `on_started`, and write until they stay refused."""
        attempts = itertools.count(1)

        def is_accepted():
            if self.write_batch(number, size, is_random):
                return True
            time.sleep(0.5)
            if next(attempts) % 20 == 0:  # no free block is large enough: do what `azimuth status` advises
                self.delete_most(everything=False)
            return False

        wait_until(is_accepted, "writes are accepted again")
        on_started()
        refusals = 0
        while refusals < 5:
            refusals = 0 if self.write_batch(number, size, is_random) else refusals + 1
            time.sleep(0.2 if refusals else 0.01)

    def assert_nothing_is_lost(self):
        for number, (size, keys) in self.keys.items():
            for some in batches(keys):
                assert self.call("EVAL_RO", COUNT_INTACT, len(some), *some, size, "=") == len(some), number
        assert self.call("DBSIZE") == sum(len(keys) for _, keys in self.keys.values())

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


def inject(fault, cluster, repairs):
    """Start `fault`, and add its repair to the ExitStack `repairs`. The first node is never killed, so that a
    leak has the whole run to show."""
    launcher, primary = cluster.launcher, cluster.primary()
    if fault == "kill zone":
        victim = primary if primary != NODES[0] else NODES[1]
        cluster.kill(victim)
        repairs.callback(cluster.start, victim)
    elif fault is not None:
        victim = primary if fault == "hang primary" else next(node for node in NODES if node != primary)
        launcher.pause([victim])
        timer = threading.Timer(HANG_S, launcher.resume, [[victim]])
        timer.start()
        repairs.callback(timer.join)


def assert_levels_off(samples, what, slack):
    """Assert that the peak of the last third of `samples` is at most `slack` above the earlier peak."""
    split = 2 * len(samples) // 3
    assert max(samples[split:]) <= max(samples[:split]) + slack, f"{what} keeps growing: {samples}"


def test_shard_with_little_memory_and_disk_survives_changing_values_and_faults(tmp_path):
    with ExitStack() as stack:
        cgroups = stack.enter_context(memory_cgroups(NODES, MEMORY_BYTES))
        mounts = stack.enter_context(ExitStack())  # unmounted after the nodes have ended
        cluster = stack.enter_context(WatchedCluster(tmp_path / "c", cgroups))
        down(cluster.launcher)
        disks = [mounts.enter_context(small_disk(cluster.data(node))) for node in NODES]
        least_free = stack.enter_context(least_free_bytes(disks))
        for node in NODES:
            cluster.start(node)
        cluster.launcher.wait_serving()
        workload = Workload(cluster)
        stack.callback(workload.close)
        memory, descriptors = {node: [] for node in NODES}, {node: [] for node in NODES}
        end = time.monotonic() + DURATION_S
        for number in itertools.count():
            (size, is_random), fault = VALUES[number % len(VALUES)], FAULTS[number % len(FAULTS)]
            before = workload.written_bytes
            with ExitStack() as repairs:
                start_fault = lambda fault=fault: inject(fault, cluster, repairs)  # noqa: E731
                workload.fill(number, size, is_random, start_fault)
                workload.assert_nothing_is_lost()  # reads go on while writes are refused
            # Random values reach the end of the disk only if they begin with free memory.
            workload.delete_most(everything=is_random or (number + 1) % len(VALUES) == 0)
            cluster.wait_caught_up()
            time.sleep(PAUSE_S)

            cluster.assert_no_node_has_exited()
            for node, process in cluster.launcher.running().items():
                memory[node].append(psutil.Process(process.pid).memory_info().rss // MB)
                descriptors[node].append(psutil.Process(process.pid).num_fds())
                reasons = [event["reason"] for event in cluster.events(node, "engine_died")]
                assert not [reason for reason in reasons if "memory" in reason], node
                assert oom_kills(cgroups[node]) == 0, node
            assert least_free[0] > 0, "a disk was full"
            print(
                f"round {number}: {(workload.written_bytes - before) // MB} MB in values of {size} bytes, "
                f"fault: {fault}, least free disk: {least_free[0] // MB} MB, "
                f"nodes: {[memory[node][-1] for node in NODES]} MB, "
                f"{[descriptors[node][-1] for node in NODES]} descriptors"
            )
            if number + 1 >= len(FAULTS) and time.monotonic() >= end:
                break

        workload.assert_nothing_is_lost()
        cluster.assert_replicas_agree()
        events = Counter()
        for node in NODES:
            assert_levels_off(memory[node], f"the memory of {node}", slack=24)
            assert_levels_off(descriptors[node], f"the number of descriptors of {node}", slack=12)
            events.update(
                {
                    name: len(cluster.events(node, name))
                    for name in ("fragmentation_limit_set", "snapshot_made")
                }
            )
        assert least_free[0] < DISK_MB * MB // 2, "the load has not used the disks"
        assert all(events.values()), f"the load has not reached its limits: {events}"
