"""Benchmarks of moving half of all slots: the time, the slowest write, and the throughput of other slots.

Both sides have two shards of three nodes. The peer syncs every write, and uses CLUSTER MIGRATESLOTS. Its
replicas are asynchronous, so its time lasts until they have the data. Our time includes the command's start.
The slots then move back beside a client of another slot, whose load would distort the first two figures.
"""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import cache, partial
from statistics import median
from typing import Any, Final, NamedTuple

from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.live.bench.azimuth import our_cluster
from azimuth.cluster.live.bench.baselines import SHARDED, sharded_valkey
from azimuth.cluster.live.bench.connections import command, connect
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.load_loop import Connection
from azimuth.cluster.live.bench.results import Result, compared
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.targets import WAIT_TIMEOUT_S, wait_until
from azimuth.cluster.live.bench.workloads import Request, encode, joined
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.types import SLOT_COUNT

MOVED: Final = range(SLOT_COUNT // 2)
WAIT_FLOOR_S: Final = 0.1  # a shorter slowest write of the peer counts as this
WRITE_INTERVAL_S: Final = 0.002
PIPELINE: Final = 500
Move = Callable[[int], None]  # moves the slots to the shard with this index


@cache
def _tags() -> dict[int, str]:
    """Return a hash tag for each slot."""
    return {key_slot(b"%d" % number): f"{{{number}}}" for number in range(200_000)}


class Shape(NamedTuple):
    """The data in the moved slots."""

    description: str
    items: int  # keys or list elements
    slots: range
    is_list: bool = False

    def write(self, number: int) -> Request:
        """Return the command that stores the item with `number`."""
        tag = _tags()[self.slots[number % len(self.slots)]].encode()
        if self.is_list:
            return Request(encode(b"RPUSH", tag, os.urandom(1000)), replies=1)
        return Request(encode(b"SET", b"%b:%d" % (tag, number), os.urandom(100)), replies=1)


SHAPES: Final = {
    "spread": Shape("{:,} small keys", 81_920, MOVED),
    "tag": Shape("{:,} keys with one hash tag", 200_000, range(1)),
    "key": Shape("a list of {:,} kB", 50_000, range(1), is_list=True),
}


class MoveFigures(NamedTuple):
    seconds: float
    slowest_write_s: float
    other_percent: float  # of the throughput that a client of another slot has without a move


def measure_resharding(run: Run) -> list[Result]:
    """Compare a move of each of SHAPES with Valkey's. Every round starts new clusters."""
    results = []
    for name, shape in SHAPES.items():
        row, work = (
            f"resharding.{name}",
            f"move of {len(MOVED):,} slots with {shape.description.format(shape.items)}",
        )
        rounds = run.alternate(
            row, [partial(_measure, side, shape, run.settings.seconds) for side in (_azimuth, _valkey)]
        )
        times = [(ours.seconds, peer.seconds) for ours, peer in rounds]
        waits = [(ours.slowest_write_s, max(peer.slowest_write_s, WAIT_FLOOR_S)) for ours, peer in rounds]
        kept, peer_kept = (median(it.other_percent for it in side) for side in zip(*rounds, strict=True))
        floor, peer_note = f"the peer's counts as at least {WAIT_FLOOR_S} s", f"Valkey: {peer_kept:.0f} %"
        results += [
            compared(row, work, "s", 3, False, SHARDED, times),
            compared(f"{row}.wait", f"{work}: slowest write", "s", 2, False, SHARDED, waits, floor),
            Result(
                f"{row}.others", f"{work}: throughput of other slots", kept, "%", 50, True, note=peer_note
            ),
        ]
    return results


class _Client:
    """A cluster client without a backoff, which would lengthen the measured waits."""

    def __init__(self, port: int) -> None:
        self.port = port  # of the owner of the last key
        self._connections: dict[int, Connection] = {}
        self._stack = ExitStack()

    def close(self) -> None:
        self._stack.close()

    def at(self, port: int) -> Connection:
        """Return the connection to the node at `port`."""
        if port not in self._connections:
            self._connections[port] = self._stack.enter_context(connect(Load(port), ("127.0.0.1", port)))
        return self._connections[port]

    def call(self, *words: str) -> Any:
        """Repeat a command through redirects and refusals, and return its reply. Raises BenchError."""
        waiter = Waiter(WAIT_TIMEOUT_S, poll_s=0.005, error=BenchError, clock=time)
        while isinstance(reply := self.at(self.port).exchange(command(*words))[0], Exception):
            if str(reply).startswith("MOVED"):
                self.port = int(str(reply).rpartition(":")[2])
            waiter.sleep_or_raise(f"a reply to {words[0]}", str(reply))
        return reply


def _measure(
    side: Callable[[], AbstractContextManager[tuple[int, Move]]], shape: Shape, idle_s: float
) -> MoveFigures:
    with side() as (port, move), closing(_Client(port)) as client:
        written, other = shape.slots[::16], range(SLOT_COUNT - 1, SLOT_COUNT)
        for slot in written:
            client.call("INCR", _counter(slot))
        for first in range(0, shape.items, PIPELINE):
            numbers = range(first, min(first + PIPELINE, shape.items))
            client.at(client.port).call(joined([*map(shape.write, numbers)]))
        contents = client.call("LLEN", _tags()[0]), client.call("DBSIZE")
        time.sleep(idle_s)  # the replicas catch up
        with _writing(port, written, WRITE_INTERVAL_S) as waits:
            seconds = _time(partial(move, 1))
            time.sleep(idle_s)  # the source deletes its copy
        if (client.call("LLEN", _tags()[0]), client.call("DBSIZE")) != contents:
            raise BenchError("the move has changed the number of keys or elements")
        rates = []
        for action in partial(time.sleep, idle_s), partial(move, 0):
            with _writing(port, other, 0) as writes:
                elapsed_s = _time(action)
            rates.append(len(writes) / elapsed_s)
        return MoveFigures(seconds, max(waits), 100 * rates[1] / rates[0])


def _counter(slot: int) -> str:
    return f"{_tags()[slot]}:counter"


def _time(action: Callable[[], None]) -> float:
    began = time.perf_counter()
    action()
    return time.perf_counter() - began


@contextmanager
def _writing(port: int, slots: range, interval_s: float) -> Iterator[list[float]]:
    """Increment counters in `slots` during the block, and yield a list that receives each write's seconds.
    Raises BenchError if an increment is lost."""
    waits, values, is_over = list[float](), dict[int, int](), threading.Event()

    def write() -> None:
        with closing(_Client(port)) as client:
            while not (waits and is_over.wait(interval_s)):
                slot, began = slots[len(waits) % len(slots)], time.perf_counter()
                if (value := client.call("INCR", _counter(slot))) <= values.get(slot, 0):
                    raise BenchError(f"the move has lost a write to slot {slot}")
                values[slot] = value
                waits.append(time.perf_counter() - began)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield waits
        finally:
            is_over.set()
        writer.result()


@contextmanager
def _azimuth() -> Iterator[tuple[int, Move]]:
    def move(to: int) -> None:
        words = ["slots", "move", f"0-{MOVED[-1]}", "--to", ours.launcher.topology.shards[to].id]
        argv = [sys.executable, "-P", "-m", "azimuth", *words, "--dir", str(ours.launcher.directory)]
        if (done := subprocess.run(argv, capture_output=True, text=True)).returncode:
            raise BenchError(done.stderr.strip())

    with our_cluster(shards=2) as ours:
        yield ours.primary().port, move


@contextmanager
def _valkey() -> Iterator[tuple[int, Move]]:
    def call(port: int, *words: str) -> Any:
        return client.at(port).call(command(*words))[0]

    def offset(port: int) -> int:
        return int(parse_info(call(port, "INFO", "replication"))["master_repl_offset"])

    def has_migrated(port: int) -> bool:
        job = call(port, "CLUSTER", "GETSLOTMIGRATIONS")[0]
        if (state := job[job.index(b"state") + 1]) in (b"failed", b"cancelled"):
            raise BenchError(f"the peer's migration has ended as {state.decode()}")
        return bool(state == b"success")

    def move(to: int) -> None:
        source, (target, *replicas) = shards[1 - to][0], shards[to]
        target_id = call(target, "CLUSTER", "MYID").decode()
        call(source, "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", str(MOVED[-1]), "NODE", target_id)
        wait_until(partial(has_migrated, source), "the peer's migration")
        goal = offset(target)
        wait_until(lambda: all(offset(port) >= goal for port in replicas), "the peer's replicas")

    with sharded_valkey(find_engine(None)) as shards, closing(_Client(shards[0][0])) as client:
        if call(client.port, "COMMAND", "INFO", "cluster|migrateslots") == [None]:
            raise BenchError("the peer needs CLUSTER MIGRATESLOTS: use Valkey 9 or newer as the engine")
        yield client.port, move
