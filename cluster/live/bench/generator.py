"""A closed-loop load generator: each of N connections repeatedly sends a batch and waits for all its replies.

    python -m azimuth.cluster.live.bench.generator --port 7001 --work set --connections 50 --seconds 3

prints one JSON object. The same program drives both sides of a comparison. It speaks the Redis protocol over
raw sockets, in one loop with two system calls per operation, which costs about as much as redis-benchmark. It
reports its own CPU use: near one core, the generator was the bottleneck. A latency runs from handing a batch
to the socket until its last reply is parsed.

The workloads are `set`, `get`, and `mixed` (80 % GET, 20 % SET). With `--confirm "WAITAOF 1 1 0"`, that
command follows each SET and is awaited too. This is how Valkey gives the guarantee that Azimuth gives by
default.

Like any cluster client, the generator first fetches the slot map. It divides its connections among the
shards.
"""

import argparse
import json
import os
import random
import select
import socket
import ssl
import subprocess
import sys
import time
from array import array
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cache, partial
from statistics import fmean
from typing import Any

import hiredis
import psutil

from azimuth.cluster.control.local.processes import end_children
from azimuth.cluster.live.bench.latencies import Histogram, added, histogram, percentile
from azimuth.cluster.shard.routing.slots import key_slot

WORKS = ("set", "get", "mixed")
READS_OF_MIXED = 0.8
BATCHES = 4096  # number of pre-built batches, shared by all connections
GENERATOR = "generator"  # the generator's own key in `Figures.cpu_us`
FILL_PIPELINE = 100
RECEIVE_BYTES = 1 << 16
POLL_S = 0.1
CONNECT_TIMEOUT_S = 10.0
PROCESSES_MAX = 4
FIRST_REPLY_TIMEOUT_S = 10
HANG_MARGIN_S = 30.0  # a run counts as hung if it overruns by this much


class BenchError(Exception):
    """A measurement failed and has no valid result. The message is a single line for the user."""


@dataclass(frozen=True, slots=True)
class Load:
    """The parameters of one run of the load generator: the server, the mix of commands, the number of
    connections and the duration. Keys are named as in redis-benchmark."""

    port: int
    work: str = "set"
    confirm: str = ""  # a command that follows each SET
    host: str = "127.0.0.1"
    connections: int = 50
    seconds: float = 3.0
    warmup_s: float = 0.5
    value_bytes: int = 100
    key_count: int = 10_000
    pipeline: int = 1
    seed: int = 1
    watch: str = ""  # pids whose CPU time is measured, by role: "nodes:12,13 engines:14"
    tls: str = ""  # path of a CA certificate; if set, connections use TLS


@dataclass(frozen=True, slots=True)
class Figures:
    """The measurements of one run of the load generator: throughput, latency and CPU use.

    Latencies are in µs. With pipelining, they are measured per batch of requests. If a SET is followed by
    WAIT or WAITAOF, the pair counts as one operation.
    """

    ops: int
    seconds: float
    ops_per_s: float
    p50_us: int
    p99_us: int
    max_us: int
    histogram: Histogram
    generator_cores: float  # CPU seconds per second of the busiest generator process
    cpu_us: Mapping[str, float]  # CPU time per operation, for "generator" and each watched role
    failed_before: int = 0  # number of failed runs directly before this one


def encode(*arguments: bytes) -> bytes:
    return b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%s\r\n" % (len(a), a) for a in arguments)


def key_name(number: int) -> bytes:
    return b"key:%012d" % number


def random_value(load: Load, rng: random.Random) -> bytes:
    return b"%0*x" % (load.value_bytes, rng.getrandbits(4 * load.value_bytes))


def make_batches(
    load: Load, rng: random.Random, count: int, keys: Sequence[bytes] | None = None
) -> list[tuple[bytes, int]]:
    """Build `count` batches of `load.pipeline` operations on random keys. Return each as (request bytes,
    number of replies)."""
    keys = keys or [key_name(number) for number in range(load.key_count)]
    confirm = encode(*load.confirm.encode().split()) if load.confirm else b""

    def one() -> tuple[bytes, int]:
        key = rng.choice(keys)
        if load.work == "get" or (load.work == "mixed" and rng.random() < READS_OF_MIXED):
            return encode(b"GET", key), 1
        return encode(b"SET", key, random_value(load, rng)) + confirm, 2 if confirm else 1

    def batch() -> tuple[bytes, int]:
        requests, replies = zip(*(one() for _ in range(load.pipeline)), strict=True)
        return b"".join(requests), sum(replies)

    return [batch() for _ in range(count)]


def is_good(reply: object) -> bool:
    """Return whether a server's `reply` to the load generator indicates success.

    Error replies are failures. A WAIT or WAITAOF reply is a failure if it reports zero acknowledgements.
    """
    if isinstance(reply, list):
        return len(reply) == 2 and reply[0] >= 1 and reply[1] >= 1
    if isinstance(reply, int):
        return reply >= 1
    return not isinstance(reply, hiredis.ReplyError)


class Connection:
    """A client connection of the load generator. It sends pre-built batches of requests in rotation."""

    __slots__ = ("_at", "_batches", "_missing", "_reader", "_sent_ns", "_socket")

    def __init__(
        self, address: tuple[str, int], batches: Sequence[tuple[bytes, int]], start: int, tls: str
    ) -> None:
        self._batches = batches
        self._at = start
        self._reader = hiredis.Reader()
        self._missing = 0
        self._sent_ns = 0
        self._socket = connect(address, tls)

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self) -> None:
        batch, self._missing = self._batches[self._at]
        self._at = (self._at + 1) % len(self._batches)
        self._sent_ns = time.monotonic_ns()
        self._socket.sendall(batch)

    def receive(self) -> int:
        """Read the replies that have arrived for the current batch of pipelined requests.

        Returns the batch's latency in ns once all its replies have arrived. Returns 0 while replies are
        missing. Raises BenchError if a reply indicates failure.
        """
        reader = self._reader
        reader.feed(self._socket.recv(RECEIVE_BYTES) or _closed())
        while (reply := reader.gets()) is not False:
            if type(reply) is not bytes and reply is not None and not is_good(reply):
                raise BenchError(f"the server answered {reply!r}")
            self._missing -= 1
        return 0 if self._missing else time.monotonic_ns() - self._sent_ns

    def close(self) -> None:
        self._socket.close()


def connect(address: tuple[str, int], tls: str) -> socket.socket:
    try:
        made = socket.create_connection(address, timeout=CONNECT_TIMEOUT_S)
        if tls:
            made = context_of(tls).wrap_socket(made, server_hostname=address[0])
    except OSError as error:
        raise BenchError(f"cannot connect to {address[0]}:{address[1]}: {error.strerror or error}") from None
    made.settimeout(None)
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return made


@cache
def context_of(authority: str) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=authority)


def _closed() -> bytes:
    raise BenchError("the server closed a connection")


def shards_of(load: Load) -> list[tuple[tuple[str, int], Callable[[bytes], bool]]]:
    """Return, for each shard, its primary's address and a function that tests whether a key belongs to the
    shard."""
    with connect((load.host, load.port), load.tls) as one:
        reader = hiredis.Reader()
        one.settimeout(CONNECT_TIMEOUT_S)
        one.sendall(encode(b"CLUSTER", b"SLOTS"))
        while (answer := reader.gets()) is False:
            reader.feed(one.recv(RECEIVE_BYTES) or _closed())
    if isinstance(answer, hiredis.ReplyError):  # not a cluster: this server has all keys
        return [((load.host, load.port), lambda key: True)]
    ranges: dict[tuple[str, int], list[range]] = {}
    for first, last, primary, *_ in answer:
        address = (primary[0].decode() or load.host, primary[1])
        ranges.setdefault(address, []).append(range(first, last + 1))
    return [(address, partial(_is_within, slots)) for address, slots in ranges.items()]


def _is_within(ranges: Sequence[range], key: bytes) -> bool:
    slot = key_slot(key)
    return any(slot in each for each in ranges)


def open_connections(load: Load) -> list[Connection]:
    rng = random.Random(load.seed)
    keys = [key_name(number) for number in range(load.key_count)]
    shards = shards_of(load)
    found = []
    for number, (address, has) in enumerate(shards):
        count = len(range(number, load.connections, len(shards)))
        batches = make_batches(load, rng, BATCHES // len(shards), [key for key in keys if has(key)])
        found += [Connection(address, batches, rng.randrange(len(batches)), load.tls) for _ in range(count)]
    return found


def drive(load: Load) -> Figures:
    """Generate `load` from this process, and return the measured throughput, latency and CPU use.

    Raises BenchError on an error reply or a closed connection.
    """
    connections = open_connections(load)
    try:
        poll = polled(connections)
        for connection in connections:
            connection.send()
        answer_until(time.monotonic_ns() + int(load.warmup_s * 1e9), poll, connections)
        watched = processes_of(load.watch)
        before, begin_ns = processor_times(watched), time.monotonic_ns()
        latencies = answer_until(begin_ns + int(load.seconds * 1e9), poll, connections)
        seconds = (time.monotonic_ns() - begin_ns) / 1e9
        after = processor_times(watched)
    finally:
        for connection in connections:
            connection.close()
    if not latencies:
        raise BenchError("no operation completed in the measured time")
    ops = len(latencies) * load.pipeline
    counted = histogram(latency // 1000 for latency in latencies)
    return Figures(
        ops=ops,
        seconds=seconds,
        ops_per_s=ops / seconds,
        p50_us=percentile(counted, 50),
        p99_us=percentile(counted, 99),
        max_us=max(latencies) // 1000,
        histogram=counted,
        generator_cores=(after[GENERATOR] - before[GENERATOR]) / seconds,
        cpu_us={role: (after[role] - before[role]) * 1e6 / ops for role in before},
    )


def fill(load: Load) -> None:
    """Populate the server with all keys that the benchmark `load` uses, in pipelined batches."""
    rng = random.Random(load.seed)
    for address, has in shards_of(load):
        requests = [
            encode(b"SET", key, random_value(load, rng))
            for key in map(key_name, range(load.key_count))
            if has(key)
        ]
        batches = [requests[at : at + FILL_PIPELINE] for at in range(0, len(requests), FILL_PIPELINE)]
        connection = Connection(address, [(b"".join(each), len(each)) for each in batches], 0, load.tls)
        for _ in batches:
            connection.send()
            while not connection.receive():
                pass
        connection.close()


def polled(connections: Sequence[Connection]) -> Callable[[], list[tuple[int, int]]]:
    """Return a function that polls `connections` and returns (descriptor, events) for the readable ones."""
    if sys.platform == "linux":
        waiting, timeout = select.epoll(), POLL_S
    else:
        waiting, timeout = select.poll(), POLL_S * 1000
    for connection in connections:
        waiting.register(connection.fileno(), select.POLLIN)
    return partial(waiting.poll, timeout)


def answer_until(
    end_ns: int, poll: Callable[[], list[tuple[int, int]]], connections: Sequence[Connection]
) -> "array[int]":
    """Send batches of requests until the time `end_ns`, and return the latency of each batch in ns.

    Each connection has one batch in flight at a time. `poll` returns (descriptor, events) for the readable
    connections. If the server has not answered any batch by `end_ns`, this waits up to FIRST_REPLY_TIMEOUT_S
    longer.
    """
    by_number = {connection.fileno(): connection for connection in connections}
    latencies = array("q")
    while (now := time.monotonic_ns()) < end_ns or (
        not latencies and now < end_ns + FIRST_REPLY_TIMEOUT_S * 1e9
    ):
        for number, _ in poll():
            connection = by_number[number]
            if latency := connection.receive():
                latencies.append(latency)
                connection.send()
    return latencies


def processes_of(watch: str) -> dict[str, list[psutil.Process]]:
    found = {GENERATOR: [psutil.Process()]}
    for role, _, pids in (word.partition(":") for word in watch.split()):
        found[role] = [psutil.Process(int(pid)) for pid in pids.split(",")]
    return found


def processor_times(watched: Mapping[str, Sequence[psutil.Process]]) -> dict[str, float]:
    """Return the CPU seconds used so far by each group of processes in `watched`, such as "nodes" or
    "engines".

    The totals include exited child processes, because snapshots are written by child processes.
    """
    try:
        return {role: sum(sum(each.cpu_times()[:4]) for each in group) for role, group in watched.items()}
    except psutil.NoSuchProcess:
        raise BenchError("a server ended") from None


def run_generator(load: Load) -> Figures:
    """Generate `load` from several child processes, and return their combined measurements.

    One process is started for every two cores. Raises BenchError on failure.
    """
    count = min(max((os.cpu_count() or 1) // 2, 1), PROCESSES_MAX, load.connections)
    shares = [len(range(number, load.connections, count)) for number in range(count)]
    running: list[subprocess.Popen[str]] = []
    try:
        for seed, connections in enumerate(shares, load.seed):
            running.append(start_process(replace(load, connections=connections, seed=seed)))
        return merged([answer_of(process, load) for process in running])
    finally:
        end_children(running)


def start_process(load: Load) -> "subprocess.Popen[str]":
    """Start a load generator process for `load`, in a new process session.

    Linux divides CPU time equally among sessions. A separate session gives the generator the same share as
    each server under test.
    """
    argv = [sys.executable, "-P", "-m", "azimuth.cluster.live.bench.generator"]
    for name, value in asdict(load).items():
        argv += [f"--{name.replace('_', '-')}", str(value)]
    return subprocess.Popen(
        argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
    )


def answer_of(process: "subprocess.Popen[str]", load: Load) -> Figures:
    try:
        out, stderr_text = process.communicate(timeout=load.warmup_s + load.seconds + HANG_MARGIN_S)
    except subprocess.TimeoutExpired:
        raise BenchError("the load generator hung") from None
    if process.returncode != 0:
        raise BenchError(
            (stderr_text.strip().splitlines() or ["the load generator failed without an error message"])[-1]
        )
    return figures_of(json.loads(out))


def merged(parts: Sequence[Figures]) -> Figures:
    """Combine the measurements of several load generator processes that ran concurrently against the same
    servers."""
    ops = sum(part.ops for part in parts)
    counted = added(part.histogram for part in parts)
    spent_us = {role: sum(part.cpu_us[role] * part.ops for part in parts) for role in parts[0].cpu_us}
    return Figures(
        ops=ops,
        seconds=fmean(part.seconds for part in parts),
        ops_per_s=sum(part.ops_per_s for part in parts),
        p50_us=percentile(counted, 50),
        p99_us=percentile(counted, 99),
        max_us=max(part.max_us for part in parts),
        histogram=counted,
        generator_cores=max(part.generator_cores for part in parts),
        # Each process measured the servers' total CPU time, but only its own share of the generator's.
        cpu_us={
            role: spent / ops / (1 if role == GENERATOR else len(parts)) for role, spent in spent_us.items()
        },
    )


def figures_of(raw: dict[str, Any]) -> Figures:
    """Build Figures from a generator's JSON output, converting the histogram's keys back to integers."""
    return Figures(**{**raw, "histogram": {int(us): count for us, count in raw["histogram"].items()}})


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m azimuth.cluster.live.bench.generator", description="Load, as fast as it is answered."
    )
    for name, field in Load.__dataclass_fields__.items():
        is_port = name == "port"
        parser.add_argument(
            f"--{name.replace('_', '-')}",
            type=int if is_port else type(field.default),
            default=None if is_port else field.default,
            required=is_port,
            choices=WORKS if name == "work" else None,
        )
    try:
        found = drive(Load(**vars(parser.parse_args())))
    except BenchError as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
    print(json.dumps(asdict(found)))


if __name__ == "__main__":
    main()
