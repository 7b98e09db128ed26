"""Sustained writes to a full data set, and the peak memory meanwhile.

The run is long enough to include Azimuth's snapshots and Valkey's AOF rewrites. Each side runs once, and
alone, so that neither pays for the other's memory or background work.
"""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from typing import Final, NamedTuple

import psutil

from azimuth.cluster.live.bench.azimuth import our_cluster
from azimuth.cluster.live.bench.baselines import durable_valkey
from azimuth.cluster.live.bench.latencies import percentile
from azimuth.cluster.live.bench.load import Figures, Load
from azimuth.cluster.live.bench.meter import read_info
from azimuth.cluster.live.bench.recovery import VALUE_BYTES, key_count
from azimuth.cluster.live.bench.results import Comparison, Result
from azimuth.cluster.live.bench.run import WARMUP_SHARE, Run, with_compiled_loop
from azimuth.cluster.live.bench.targets import Contender, Side
from azimuth.cluster.live.bench.throughput import ops_per_s, p99_ms
from azimuth.cluster.system.valkey.binary import find_engine

COPIES: Final = 3  # of the data, on both sides
SAMPLE_S: Final = 1.0
WARMUP_S_MAX: Final = 10.0


class Sustained(NamedTuple):
    name: str
    figures: Figures
    memory_ratio: float  # a node's peak memory, divided by the engine's `used_memory` before the run


def measure_sustained(run: Run) -> list[Result]:
    """Compare random overwrites of 1 kB values on 50 connections with a durable Valkey."""
    megabytes, seconds = run.settings.sustained_mb, run.settings.sustained_seconds
    load, note = with_compiled_loop(
        Load(
            port=0,
            work="overwrite",
            seconds=seconds,
            warmup_s=min(WARMUP_S_MAX, WARMUP_SHARE * seconds),
            value_bytes=VALUE_BYTES,
            key_count=key_count(megabytes),
        )
    )
    with our_cluster(1) as cluster:
        ours = _measure(run, load, cluster, cluster.side())
    with durable_valkey(find_engine(None)) as valkey:
        peer = _measure(run, load, valkey, valkey)
    work = f"SET 1 kB on {megabytes:,} MB for {seconds:g} s, 50 connections, fsynced on a majority"
    found = Comparison("sustained", work, {side.name: [side.figures] for side in (ours, peer)}, note=note)
    run.comparisons.append(found)
    memory = Result(
        "sustained.memory",
        f"{work}: peak memory of a node",
        ours.memory_ratio,
        "× the data",
        1.5,
        at_least=False,
        note=f"{peer.name}: {peer.memory_ratio:.2f} × the data",
    )
    return [
        found.result(ops_per_s, "ops/s", 1.5, at_least=True),
        found.result(p99_ms, "ms", None, at_least=False, id="sustained.p99", of=": p99"),
        found.result(_p999_ms, "ms", 1.0, at_least=False, id="sustained.p99.9", of=": p99.9"),
        memory,
    ]


def _p999_ms(figures: Figures) -> float:
    return percentile(figures.histogram, 99.9) / 1000


def _measure(run: Run, load: Load, system: Contender, side: Side) -> Sustained:
    """Fill `system`, run `load` on it, and sample the memory of the processes in `side` meanwhile."""
    run.say(f"sustained: filling {side.name}")
    system.fill(load)
    data_bytes = int(read_info(load, side.port, "memory")["used_memory"])
    run.say(f"sustained: writing to {side.name}")
    pids = list(chain.from_iterable(side.processes.values()))
    with memory_samples(pids) as samples:
        figures = system.run(load)
    return Sustained(side.name, figures, max(samples) / COPIES / data_bytes)


@contextmanager
def memory_samples(pids: Sequence[int]) -> Iterator[list[int]]:
    """Yield a list to which `memory_bytes(pids)` is appended at the start, and then every second."""
    samples, stopped = [memory_bytes(pids)], threading.Event()

    def sample() -> None:
        while not stopped.wait(SAMPLE_S):
            samples.append(memory_bytes(pids))

    thread = threading.Thread(target=sample, daemon=True)
    thread.start()
    try:
        yield samples
    finally:
        stopped.set()
        thread.join()


def memory_bytes(pids: Sequence[int]) -> int:
    """Return the memory of the processes `pids` and of their descendants, such as forks that write snapshots.

    On Linux this is the proportional set size, which counts a shared page once. Elsewhere it is the RSS.
    """
    processes, total = set[psutil.Process](), 0
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            processes |= {process, *process.children(recursive=True)}
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            total += process.memory_full_info().pss if psutil.LINUX else process.memory_info().rss
    return total
