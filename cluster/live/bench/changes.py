"""The change feed: its rates, its delay and its memory, its cost for writers, and a key's history.

The readers are `azimuth changes` processes. A rate is that at which one works off a backlog, so it is the
highest that the reader keeps up with when it has a core.
"""

import json
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from statistics import median
from typing import IO, Final

import psutil

from azimuth.cluster.archive.operations import complete_archive
from azimuth.cluster.backups.commands.restore.shard_link import ShardLink, has_errors
from azimuth.cluster.changes.commands.feed import Feed
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.reader import NOW
from azimuth.cluster.changes.to_stream.position import position_key, stream_key
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.live.bench.azimuth import OurCluster, our_cluster
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.load import GENERATOR, Figures, Load
from azimuth.cluster.live.bench.results import Result, compared
from azimuth.cluster.live.bench.run import Run, with_compiled_loop

BLOCK: Final = [encode_command([b"SET", b"key:%08d" % number, b"v" * 100]) for number in range(10_000)]
BLOCK_BYTES: Final = sum(map(len, BLOCK))
BACKLOG_BLOCKS_MAX: Final = 30  # the nodes' logs keep that much
BLOCKS_PER_CHANGE: Final = 20  # of the key whose history is read
DELAYS_PER_ROUND: Final = 100
STREAM: Final = "bench"
_CHANGE: Final = b'{"id"'


def measure_changes(run: Run) -> list[Result]:
    """Measure a reader of one shard's live log."""
    load, _ = with_compiled_loop(Load(port=0, pipeline=16, seconds=run.settings.seconds))
    blocks = min(BACKLOG_BLOCKS_MAX, max(2, round(10 * run.settings.seconds)))
    with our_cluster(1) as ours, closing(_link(ours)) as link:

        def with_reader() -> Figures:
            with _reader(ours, "--key", "none") as (_, output):  # it fetches all, but takes little CPU time
                output.readline()
                return ours.run(load)

        delays = run.alternate("changes.delay", [lambda: _delay_ms(ours, link)])
        loads = run.alternate("changes.writers", [with_reader, lambda: ours.run(load)])
        backlogs = run.alternate("changes", [lambda: _read_backlog(ours, link, blocks)])
    set_rates = [alone.ops_per_s for _, alone in loads]
    pipe_rates, stream_rates, large_mb, small_mb = zip(*(each for (each,) in backlogs), strict=True)
    cpu_us = [tuple(sum(it.cpu_us.values()) - it.cpu_us[GENERATOR] for it in pair) for pair in loads]
    share = median(it.ops_per_s for it, _ in loads) / median(set_rates)

    def rate(name: str, work: str, goal: float, rates: tuple[float, ...]) -> Result:
        pairs = list(zip(rates, set_rates, strict=True))
        return compared(name, work, "a second", goal, True, "the shard's pipelined SET", pairs)

    delay_ms = median(delay for (delay,) in delays)
    return [
        rate("changes", "changes to a pipe", 1.0, pipe_rates),
        rate("changes.stream", "changes into a stream", 0.5, stream_rates),
        Result("changes.delay", "from a write's reply to its line in a pipe: p50", delay_ms, "ms", 20, False),
        compared(
            "changes.writers", "processor time of nodes and engines for a pipelined SET, with a reader",
            "µs", 1.1, False, "without a reader", cpu_us, f"{share:.2f} × the rate, beside the reader",
        ),
        compared(
            "changes.memory", f"a reader's peak memory with a backlog of {blocks * len(BLOCK):,} changes",
            "MB", 1.2, False, "with a quarter of them", list(zip(large_mb, small_mb, strict=True)),
        ),
    ]  # fmt: skip


def measure_history(run: Run) -> list[Result]:
    """Measure how fast one key's changes are read from an archive in a directory. Only the parts of the log
    that contain the key's name are parsed, so a key that changes more often is slower."""
    changes = max(1, (run.settings.data_mb << 20) // 4 // (BLOCKS_PER_CHANGE * BLOCK_BYTES))
    blocks = changes * BLOCKS_PER_CHANGE
    size_mb = blocks * BLOCK_BYTES / 1e6
    with our_cluster(1, archive_days=1) as ours, closing(_link(ours)) as link:
        _write(link, 1)
        complete_archive(ours.admin, ours.launcher.topology.shards, run.say)  # it now reaches back to here
        start_ms = time.time_ns() // 1_000_000
        for number in range(changes):
            run.say(f"history: writing, {number / changes:.0%}")
            link.run([("SET", "cart:42", number)])
            _write(link, BLOCKS_PER_CHANGE)
        complete_archive(ours.admin, ours.launcher.topology.shards, run.say)

        def read(key: bytes, written: int) -> float:
            with Feed(ours.launcher, None, KeyFilter(names=[key]), start_ms) as feed:
                began = time.monotonic()
                _check_count(sum(map(len, feed.batches(NOW))), written)
                return size_mb / (time.monotonic() - began)

        sides = [partial(read, b"cart:42", changes), partial(read, b"key:00000042", blocks)]
        rate, busy_rate = map(median, zip(*run.alternate("history", sides), strict=True))
    work = f"the {changes} changes of one key, from {size_mb:,.0f} MB of archive"
    return [Result("history", work, rate, "MB/s", 500, True, note=f"{busy_rate:,.0f} with {blocks} changes")]


def _link(ours: OurCluster) -> ShardLink:
    return ShardLink(ours.launcher.topology.shards[0], threading.Event())


def _write(link: ShardLink, blocks: int) -> None:
    for _ in range(blocks):
        if has_errors(link.run(BLOCK, raw=True)):
            raise BenchError("the cluster has refused a write")


def _check_count(found: int, written: int) -> None:
    if found != written:
        raise BenchError(f"the feed has {found:,} changes, but {written:,} were written")


@contextmanager
def _reader(ours: OurCluster, *options: str) -> Iterator[tuple[psutil.Popen, IO[bytes]]]:
    """Run `azimuth changes`, and yield it with its output. Raises BenchError if it has failed."""
    command = [sys.executable, "-P", "-m", "azimuth", "changes", "--dir", str(ours.launcher.directory)]
    with psutil.Popen([*command, *options], stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        assert process.stdout is not None
        try:
            yield process, process.stdout
            if process.wait() if "--until" in options else process.poll():
                raise BenchError(f"`azimuth changes {' '.join(options)}` has failed")
        finally:
            with suppress(psutil.NoSuchProcess):
                process.kill()


def _delay_ms(ours: OurCluster, link: ShardLink) -> float:
    delays = []
    with _reader(ours) as (_, output):
        output.readline()
        for number in range(DELAYS_PER_ROUND):
            time.sleep(number % 10 / 1000)  # out of step with any timer of the reader or the nodes
            link.run(BLOCK[:1], raw=True)
            replied = time.monotonic()
            _check_count(any(line.startswith(_CHANGE) for line in output), 1)
            delays.append((time.monotonic() - replied) * 1000)
    return median(delays)


def _token(ours: OurCluster) -> str:
    with _reader(ours, "--until", "now") as (_, output):
        lines = output.readlines()
    return str(json.loads(lines[-1])["token"])


def _read_backlog(ours: OurCluster, link: ShardLink, blocks: int) -> tuple[float, float, float, float]:
    """Return the rates to a pipe and into a stream, and the peak memory for all and for a quarter of it."""
    first, last_blocks = _token(ours), max(1, blocks // 4)
    _write(link, blocks - last_blocks)
    later = _token(ours)
    _write(link, last_blocks)
    ours.wait_caught_up()
    pipe_rate, large_mb = _read_to_pipe(ours, first, blocks * len(BLOCK))
    _, small_mb = _read_to_pipe(ours, later, last_blocks * len(BLOCK))
    seconds = 0.0
    for _ in range(2):  # the second run passes over the first one's appends, as a reader that follows must
        with _reader(ours, "--to-stream", STREAM, "--from", first, "--until", "now") as (_, output):
            times = [time.monotonic() for _ in output]  # it prints a line at its start, and one at its end
        seconds += times[-1] - times[0]
    length, _ = link.run([("XLEN", stream_key(STREAM)), ("DEL", stream_key(STREAM), position_key(STREAM))])
    _check_count(length, blocks * len(BLOCK))
    return pipe_rate, length / seconds, large_mb, small_mb


def _read_to_pipe(ours: OurCluster, token: str, written: int) -> tuple[float, float]:
    """Return the changes a second after the reader's first line, and its peak memory in MB."""
    found = peak_bytes = 0
    with _reader(ours, "--from", token, "--until", "now") as (process, output):
        output.readline()
        began = ended = time.monotonic()
        for line in output:
            if line.startswith(_CHANGE):
                found += 1
            else:
                ended = time.monotonic()
                with suppress(psutil.NoSuchProcess):
                    peak_bytes = max(peak_bytes, process.memory_info().rss)
    _check_count(found, written)
    return found / (ended - began), peak_bytes / 1e6
