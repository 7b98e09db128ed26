"""Measures the cost of operator commands on real nodes. It needs an otherwise idle machine.

    python benchmarks/operations.py gaps [ROUNDS [SHARDS]]           write gaps of planned steps
    python benchmarks/operations.py restore [KEYS [KIND [ROUNDS]]]   restore time against pipelined writes of
                                                                     the keys: strings, expiring or hashes
    python benchmarks/operations.py size MEGABYTES [ROUNDS]          a replica's restart, snapshot and memory

The gap of a step is the longest time between two acknowledgements during the command, for a client that
writes one key continuously. All nodes share one disk here, so a disk stall also causes a gap. To tell the two
apart, a thread syncs a separate file meanwhile. Steps with a disk stall still count.

During a restore into a running cluster, a client keeps reading from it.
"""

import json
import os
import selectors
import socket
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Any

from redis import RedisCluster
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, DEFAULT_REPLICAS, down, free_base_port
from azimuth.cluster.live.bench import recovery
from azimuth.cluster.live.bench.azimuth import OurCluster, our_cluster
from azimuth.cluster.live.bench.failover import GapProbe
from azimuth.cluster.live.bench.sustained import memory_samples
from azimuth.cluster.live.bench.workloads import encode, key_name
from azimuth.cluster.live.harness.result import percentile
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slots import key_slot

CONNECTIONS, PIPELINE, VALUE_BYTES = 17, 16, 100  # per shard, for three shards: the load of P4
SYNC_EVERY_S, READ_EVERY_S, LONG_MS = 0.01, 0.01, 50
WRITES = "pipelined writes"
KINDS = {  # command, arguments after the key (b"" stands for a value), and expected reply
    "strings": (b"SET", [b""], b"+OK\r\n"),
    "expiring": (b"SET", [b"", b"EX", b"86400"], b"+OK\r\n"),
    "hashes": (b"HSET", [b"a", b"", b"b", b""], b":2\r\n"),
}


def azimuth(directory: Path, *words: str) -> Any:
    argv = [sys.executable, "-P", "-m", "azimuth.cli.main", *words, "--dir", str(directory), "--json"]
    return json.loads(subprocess.run(argv, stdout=subprocess.PIPE, check=True).stdout)


def longest_sync_ms(ended: threading.Event) -> float:
    """Sync a temporary file repeatedly until `ended` is set, and return the longest sync in ms. Oversleeping
    between syncs counts too, because a whole virtual machine may stall."""
    longest_s, begin = 0.0, time.monotonic()
    with TemporaryFile() as file:
        while not ended.wait(SYNC_EVERY_S):
            os.pwrite(file.fileno(), b"x", 0)
            os.fsync(file.fileno())
            end = time.monotonic()
            longest_s, begin = max(longest_s, end - begin - SYNC_EVERY_S), end
    return 1000 * longest_s


def gap_ms(directory: Path, *words: str) -> float:
    launcher = Launcher(directory)
    nodes = [node for node in map(launcher.node, launcher.running()) if not node.journal_only]
    probe = GapProbe(nodes, nodes[0])
    ended = threading.Event()
    disk = ThreadPoolExecutor(1).submit(longest_sync_ms, ended)
    probe.start()
    try:
        probe.wait_acked_after(0)
        azimuth(directory, *words)
        probe.wait_acked_after(time.monotonic_ns())
    finally:
        ended.set()
        probe.stop()
    if (gap := probe.longest_gap_ms(0)) > LONG_MS:
        print(f"{' '.join(words)}: {gap:.0f} ms; the longest sync of another file: {disk.result():.0f} ms")
    return gap


def gaps(rounds: int = 8, shards: int = 1) -> None:
    found: defaultdict[str, list[float]] = defaultdict(list)
    with our_cluster(shards) as ours:
        ours.wait_caught_up()
        topology = ours.launcher.topology
        shard = ShardMap(topology).owner(key_slot(b"gap"))
        steps = [
            *((f"replica {what}", shard) for what in ("add", "add", "remove", "remove", "remove", "add")),
            ("failover", shard),
            *((f"az {what}", az) for az in topology.azs for what in ("drain", "undrain")),
            ("upgrade", "--all"),
        ]
        for command, what in steps * rounds:
            found[command].append(gap_ms(ours.launcher.directory, *command.split(), what))
    for command, some in found.items():
        print(f"{command:15}", *(f"{gap:.0f}" for gap in some), "ms")
    every = sorted(gap for some in found.values() for gap in some)
    p99 = percentile(every, 99)
    print(f"{len(every)} steps: median {median(every):.0f} ms, p99 {p99:.0f} ms, longest {max(every):.0f} ms")


def fill_s(ours: OurCluster, keys: int, kind: str) -> float:
    """Write `keys` keys of `kind` in pipelines, and return the seconds taken. Building the commands is not
    timed."""
    name, words, reply = KINDS[kind]
    owners, left = ShardMap(ours.launcher.topology), defaultdict[str, list[bytes]](list)
    for key in map(key_name, range(keys)):
        rest = [word or os.urandom(VALUE_BYTES // words.count(b"")) for word in words]
        left[owners.owner(key_slot(key))].append(encode(name, key, *rest))
    waiting, awaited = selectors.DefaultSelector(), dict[Any, bytes]()

    def send(link: Any, commands: list[bytes]) -> None:
        awaited[link] = reply * min(PIPELINE, len(commands))
        link.sendall(b"".join(commands[-PIPELINE:]))
        del commands[-PIPELINE:]

    primaries, begin = [ours.primary(shard) for shard in left], time.monotonic()
    for primary in primaries * CONNECTIONS:
        link: Any = socket.create_connection((primary.host, primary.port))
        waiting.register(link, selectors.EVENT_READ, left[primary.shard])
        send(link, left[primary.shard])
    while any(awaited.values()):
        for ready, _ in waiting.select():
            link = ready.fileobj
            received = link.recv(4096)
            if not received or not awaited[link].startswith(received):
                sys.exit(f"a write failed, try again on a quieter machine: {received[:100]!r}")
            awaited[link] = awaited[link][len(received) :]
            if not awaited[link]:
                send(link, ready.data)
    return time.monotonic() - begin


@contextmanager
def read_from(ours: OurCluster) -> Iterator[None]:
    """Read from the cluster during the `with` block, and print the longest wait. The client never retries, so
    an error ends the benchmark."""
    node, ended = ours.launcher.topology.nodes[0], threading.Event()

    def longest_wait_s() -> float:
        longest_s = 0.0
        for key in map(key_name, count()):
            if ended.wait(READ_EVERY_S):
                break
            begin = time.monotonic()
            client.exists(key)
            longest_s = max(longest_s, time.monotonic() - begin)
        return longest_s

    with RedisCluster(node.host, node.port, retry=Retry(NoBackoff(), 0), socket_timeout=None) as client:
        reading = ThreadPoolExecutor(1).submit(longest_wait_s)
        try:
            yield
        finally:
            ended.set()
        print(f"a client of {len(ours.launcher.topology.shards)} shards waited {reading.result():.1f} s")


def restore_round(keys: int, kind: str) -> dict[str, float]:
    """Write `keys` keys, snapshot them and restore them in four ways. Return the seconds taken, by step
    name."""
    with TemporaryDirectory() as store:
        words, new = ("snapshot", "restore", "all", "--store", store), Path(store) / "new"
        with our_cluster(3) as ours:
            took = {WRITES: fill_s(ours, keys, kind)}
            azimuth(ours.launcher.directory, "snapshot", "create", "all", "--store", store)
        for shards in (3, 2):
            port = free_base_port(shards, DEFAULT_REPLICAS, DEFAULT_AZS)
            done = azimuth(new, *words, "--shards", str(shards), "--port", str(port))
            down(Launcher(new), wipe=True)
            took[f"restore into {shards} new shards"] = done["seconds"]
            with our_cluster(shards) as ours, read_from(ours):
                done = azimuth(ours.launcher.directory, *words)
            took[f"restore into {shards} running shards"] = done["seconds"]
    return took


def restore(keys: int = 1_000_000, kind: str = "strings", rounds: int = 3) -> None:
    took = [restore_round(keys, kind) for _ in range(rounds)]
    print(f"{kind}, {WRITES + ':':32} {median(one[WRITES] for one in took):5.1f} s")
    for what in list(took[0])[1:]:
        seconds, ratios = median(one[what] for one in took), [one[WRITES] / one[what] for one in took]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"{kind}, {what + ':':32} {seconds:5.1f} s, {median(ratios):.2f} times the writes ({spread})")


def size(megabytes: int, rounds: int = 3) -> None:
    """Fill one shard, and print the medians of a replica's times and memory."""
    found: defaultdict[str, list[float]] = defaultdict(list)
    with our_cluster(1) as ours:
        recovery.write(ours, recovery.key_count(megabytes), seed=0)
        for seed in range(rounds):
            recovery.write(ours, 1, seed)  # so that the next snapshot has something new
            ours.wait_caught_up()
            replica = max(set(ours.launcher.node_ids()) - {ours.primary().id})
            with memory_samples([ours.launcher.running()[replica].pid]) as samples:
                begin = time.monotonic()
                recovery.take_snapshot(ours.admin, replica)
                found["a user snapshot, s"].append(time.monotonic() - begin)
            found["memory before it, MB"].append(samples[0] / 1e6)
            found["peak memory during it, MB"].append(max(samples) / 1e6)
            found["restart, s"].append(recovery.restart_s(ours, replica))
    for what, some in found.items():
        print(f"{what:26} {median(some):8.1f} ({min(some):.1f} to {max(some):.1f})")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["gaps", *numbers]:
            gaps(*map(int, numbers))
        case ["restore", number, kind, *numbers] if kind in KINDS and len(numbers) < 2:
            restore(int(number), kind, *map(int, numbers))
        case ["restore", *numbers] if len(numbers) < 2:
            restore(*map(int, numbers))
        case ["size", *numbers] if 1 <= len(numbers) <= 2:
            size(*map(int, numbers))
        case _:
            sys.exit(__doc__)
