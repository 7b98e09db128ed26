"""Benchmarks of the latency of one client with a low rate, beside a neighbour that does something else.

    python -m azimuth.cluster.live.bench.quiet_client NEIGHBOUR PORT USERS

runs a neighbour until it is killed. It prints a line after its first step.

Each GET is timed from the moment at which it was due, so a stall counts for every request that it delays.
twemproxy has no pub/sub, so its neighbour with messages uses the Valkey behind it.
"""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from statistics import median
from typing import NamedTuple

from azimuth.cluster.control.local.processes import end_children
from azimuth.cluster.live.bench.azimuth import PausedCluster
from azimuth.cluster.live.bench.baselines import has_twemproxy, twemproxy
from azimuth.cluster.live.bench.connections import command, connect
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.latencies import histogram, percentile
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.results import Result, compared
from azimuth.cluster.live.bench.routing import NO_TWEMPROXY, secure_router
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.targets import Side
from azimuth.cluster.system.valkey.binary import find_engine

GETS_PER_S = 500
SUBSCRIBERS = 10
_GET = command("GET", "quiet")


def _reconnect(load: Load) -> Iterator[None]:
    while True:
        with connect(load, (load.host, load.port)) as connection:
            connection.call(_GET)
        yield


def _move_large_values(load: Load) -> Iterator[None]:
    write = command("SET", "large", "x" * 1_000_000)
    with connect(load, (load.host, load.port)) as connection:
        while True:
            connection.call(write)
            connection.call(command("GET", "large"))
            yield


def _publish(load: Load) -> Iterator[None]:
    with ExitStack() as stack:
        address = load.host, load.port
        publisher, *subscribers = (
            stack.enter_context(connect(load, address)) for _ in range(1 + SUBSCRIBERS)
        )
        for subscriber in subscribers:
            subscriber.call(command("SUBSCRIBE", "news"))
        while True:
            publisher.call(command("PUBLISH", "news", "x" * 200))
            for subscriber in subscribers:
                while not list(subscriber.receive()):
                    continue
            yield


class Neighbour(NamedTuple):
    """A client that repeats one step at a fixed rate."""

    description: str
    steps: Callable[[Load], Iterator[None]]  # yields after each step
    steps_per_s: int
    needs_pubsub: bool = False


NEIGHBOURS = {
    "connections": Neighbour("150 new connections a second", _reconnect, 150),
    "large-values": Neighbour("SET and GET of 1 MB, three times a second", _move_large_values, 3),
    "messages": Neighbour(f"100 messages a second to {SUBSCRIBERS} subscribers", _publish, 100, True),
}


def measure_quiet_client(run: Run) -> list[Result]:
    """Compare the p99 latency of GET beside each of NEIGHBOURS, through a router and through twemproxy."""
    results = []
    with (
        secure_router() as cluster,
        twemproxy(find_engine(None), 1) if has_twemproxy() else nullcontext() as proxy,
    ):
        ours = PausedCluster(cluster)
        for name, neighbour in NEIGHBOURS.items():
            row, measure = f"quiet-client.{name}", partial(_p99_ms, name, run.settings.seconds)
            work = f"GET through a router with TLS and a user, beside {neighbour.description}: p99"
            peers = [] if proxy is None else [partial(measure, proxy)]
            rounds = run.alternate(row, [partial(ours.measure, measure), *peers])
            if proxy is None:
                p99_ms = median(one for (one,) in rounds)
                results.append(Result(row, work, p99_ms, "ms", None, False, note=NO_TWEMPROXY))
            else:
                results.append(compared(row, work, "ms", 1.5, False, proxy.name, rounds))
    return results


def _p99_ms(neighbour: str, seconds: float, side: Side) -> float:
    load, latencies_us = Load(side.port, users=side.users), []
    with connect(load, (load.host, load.port)) as connection:
        connection.call(command("SET", "quiet", "1"))
        with _running(neighbour, side):
            began = time.perf_counter()
            for number in range(max(1, int(seconds * GETS_PER_S))):
                due = began + number / GETS_PER_S
                if (wait_s := due - time.perf_counter()) > 0:
                    time.sleep(wait_s)
                    due = time.perf_counter()  # a late wakeup is the client's own delay
                connection.call(_GET)
                latencies_us.append(int((time.perf_counter() - due) * 1e6))
    return percentile(histogram(latencies_us), 99) / 1000


@contextmanager
def _running(neighbour: str, side: Side) -> Iterator[None]:
    """Run a neighbour in its own process during the `with` block. Raises BenchError if it fails."""
    port = (side.server_port or side.port) if NEIGHBOURS[neighbour].needs_pubsub else side.port
    argv = [sys.executable, "-P", "-m", __name__, neighbour, str(port), side.users]
    pipe = subprocess.PIPE
    with subprocess.Popen(argv, stdout=pipe, stderr=pipe, text=True, start_new_session=True) as process:
        try:
            assert process.stdout is not None
            has_started = bool(process.stdout.readline())
            if has_started:
                yield
            if not has_started or process.poll() is not None:
                cause = process.communicate()[1].strip().rpartition("\n")[2]
                raise BenchError(f"the neighbour with {neighbour} failed: {cause}")
        finally:
            end_children([process])


def main() -> None:
    name, port, users = sys.argv[1:]
    neighbour, due = NEIGHBOURS[name], time.perf_counter()
    try:
        for number, _ in enumerate(neighbour.steps(Load(int(port), users=users))):
            if number == 0:
                print("running", flush=True)
            due = max(due + 1 / neighbour.steps_per_s, time.perf_counter() - 0.1)
            time.sleep(max(0, due - time.perf_counter()))
    except BenchError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
