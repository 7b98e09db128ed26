"""How many writes a second a cluster applies while it follows a stock Valkey (`azimuth replication`).

The source gets a burst of writes that is faster than the cluster can follow. The figure is the number of
writes divided by the time until the cluster has committed the last one, so it is the highest rate that the
cluster keeps up with. The source and its load run on the same machine.
"""

import random
import socket
import time
from statistics import median
from typing import Final

import redis

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.live.bench.azimuth import our_cluster
from azimuth.cluster.live.bench.baselines import client, plain_valkey
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.results import Result
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.migration.commands.progress import CatchUpWaiter, wait_until_caught_up
from azimuth.cluster.migration.commands.start import plan_start, start
from azimuth.cluster.migration.commands.target import Target
from azimuth.cluster.migration.process.config import Address, SourceConfig
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.types import NodeId

GOAL_PER_S: Final = 20_000
BURST_PER_S: Final = 50_000  # writes in a burst, for each second of `--seconds`
BLOCK_WRITES: Final = 10_000
KEYS: Final = 10_000
VALUE_BYTES: Final = 100
TIMEOUT_S: Final = 60.0
COUNTER: Final = b"{counter}"


def measure_following(run: Run) -> list[Result]:
    return [_measure(run, "following", 1), _measure(run, "following.shards", 3)]


def _measure(run: Run, name: str, shards: int) -> Result:
    blocks = max(1, round(run.settings.seconds * BURST_PER_S / BLOCK_WRITES))
    with plain_valkey(find_engine(None)) as source, our_cluster(shards) as ours, client(source.port) as admin:
        admin.config_set("repl-diskless-sync-delay", "0")
        admin.config_set("client-output-buffer-limit", "replica 0 0 0")
        target, rates = Target(ours.launcher, ours.admin), []
        try:
            start(target, plan_start(target, SourceConfig(Address("127.0.0.1", source.port))), _ignore)
            _catch_up(target)
            for number in range(run.settings.rounds):
                run.say(f"{name}: round {number + 1} of {run.settings.rounds}")
                block = _block(random.Random(number))
                began = time.monotonic()
                _write(source.port, block, blocks)
                _catch_up(target)
                rates.append(blocks * BLOCK_WRITES / (time.monotonic() - began))
        except AzimuthError as error:
            raise BenchError(str(error)) from None
        expected = run.settings.rounds * blocks * BLOCK_WRITES // 2
        if (counted := _read_counter(target)) != expected:
            raise BenchError(f"the cluster has applied {counted:,} of {expected:,} increments")
    work = f"SET and INCR of a followed Valkey, applied by {shards} shard{'' if shards == 1 else 's'}"
    note = f"rounds: {', '.join(f'{rate:,.0f}' for rate in rates)}"
    return Result(name, work, median(rates), "writes/s", GOAL_PER_S, True, note=note)


def _block(rng: random.Random) -> bytes:
    """Return BLOCK_WRITES encoded commands: SETs of random keys, each followed by an INCR of COUNTER."""
    sets = (
        [b"SET", b"key:%d" % rng.randrange(KEYS), rng.randbytes(VALUE_BYTES)]
        for _ in range(BLOCK_WRITES // 2)
    )
    return b"".join(encode_command(words) + encode_command([b"INCR", COUNTER]) for words in sets)


def _write(port: int, block: bytes, times: int) -> None:
    """Send `block` repeatedly without reading replies, and wait until the server has executed it."""
    with socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT_S) as connection:
        connection.sendall(encode_command([b"CLIENT", b"REPLY", b"OFF"]))
        for _ in range(times):
            connection.sendall(block)
        connection.sendall(encode_command([b"CLIENT", b"REPLY", b"ON"]))
        connection.recv(16)


def _catch_up(target: Target) -> None:
    wait_until_caught_up(target, CatchUpWaiter(TIMEOUT_S, _ignore))


def _read_counter(target: Target) -> int:
    nodes = [target.launcher.node(NodeId(status.node)) for status in target.wait_for_primaries().values()]
    with redis.RedisCluster(nodes[0].host, nodes[0].port) as cluster:
        return int(cluster.get(COUNTER) or 0)


def _ignore(text: str) -> None:
    """Discard a progress message."""
