"""Measures the jobs whose cost grows with the keys, beside a stock Valkey. It needs an idle machine.

    python benchmarks/jobs.py KEYS [JOB ...]

The cluster is one shard of three nodes with default timeouts, and is created by importing KEYS strings of 16
bytes. 10 million keys need about 5 GB of memory. Without a JOB, all run.

Each job runs twice. The first run is alone, and gives its time, the CPU time of the command and the nodes,
and the nodes' peak memory. During the second, clients overwrite keys through a router. Their throughput is
compared with that of the time before, which lasts as long as the first run, and at least ten seconds. So with
many keys it includes the snapshots that their writes cause. A failover is a change of a primary's term during
either run.
"""

import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

import psutil
import redis

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, DEFAULT_REPLICAS, free_base_port
from azimuth.cluster.live.bench.baselines import free_ports, running
from azimuth.cluster.live.bench.connections import connect
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.sustained import memory_samples
from azimuth.cluster.live.bench.workloads import Request, encode
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.live.router import THIS_RELEASE, TemporaryRouter
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.shard.routing.slot_ownership import decode_record
from azimuth.cluster.system.valkey.binary import find_engine

VALUE_BYTES, CLIENTS, PIPELINE, BASELINE_S, TIMEOUT_S = 16, 8, 8, 10.0, 900.0


def seconds_of(work: Callable[[], object]) -> float:
    begin = time.monotonic()
    work()
    return time.monotonic() - begin


def cpu_seconds(pids: list[int]) -> float:
    """Return the CPU time of the processes `pids` with their descendants, and of our own ended commands."""
    total_s = sum(psutil.Process().cpu_times()[2:4])
    for parent in map(psutil.Process, pids):
        for process in (parent, *parent.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                total_s += sum(process.cpu_times()[:4])
    return total_s


def wait_until(condition: Callable[[], object], goal: str) -> None:
    Waiter(TIMEOUT_S, poll_s=0.01, clock=time).until(lambda: bool(condition()), goal)


def is_serving(server: redis.Redis) -> bool:
    try:
        return bool(server.ping())
    except redis.ConnectionError:
        return False


@contextmanager
def stock_valkey(directory: Path, *options: str) -> Iterator[redis.Redis]:
    """Start a Valkey that loads the file dump.rdb in `directory`, and yield a client once it serves."""
    (port,) = free_ports(1)
    directory.mkdir(exist_ok=True)
    words = ["--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory), "--save", ""]
    words += ["--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0", *options]
    with running([[str(find_engine(None)), *words]]):
        server = redis.Redis(port=port, host="127.0.0.1", socket_timeout=None, retry=None)
        wait_until(partial(is_serving, server), "a stock Valkey")
        yield server


def measure_stock(directory: Path, keys: int) -> dict[str, float]:
    """Save `keys` keys as dump.rdb in `directory`, and return the seconds of Valkey's own jobs by name."""
    with stock_valkey(directory) as server:
        server.execute_command("DEBUG", "POPULATE", keys, "key", VALUE_BYTES)
        save_s = seconds_of(server.save)
    begin = time.monotonic()
    with stock_valkey(directory) as server:
        stock_s = {"load": time.monotonic() - begin}
        stock_s["save and load"] = save_s + stock_s["load"]
        stock_s["DEBUG DIGEST"] = seconds_of(partial(server.execute_command, "DEBUG", "DIGEST"))
        scan = "local at = 0 repeat at = redis.call('SCAN', at, 'COUNT', 1000)[1] until at == '0'"
        stock_s["SCAN of all names"] = seconds_of(partial(server.eval, scan, 0))
        with stock_valkey(directory / "replica") as replica:
            begin = time.monotonic()
            replica.replicaof("127.0.0.1", server.info("server")["tcp_port"])
            wait_until(lambda: replica.info("replication")["master_link_status"] == "up", "a full sync")
            stock_s["full sync"] = time.monotonic() - begin
    return stock_s


class Writers:
    """Clients that overwrite random keys in pipelines during a `with` block, and count the replies."""

    def __init__(self, port: int, keys: int) -> None:
        self.longest_wait_s = 0.0
        self._load, self._keys = Load(port), keys
        self._written, self._failed = [0] * CLIENTS, [0] * CLIENTS
        self._stopped = threading.Event()

    def __enter__(self) -> Writers:
        threads = ThreadPoolExecutor(CLIENTS)
        self._clients = [threads.submit(self._write, number) for number in range(CLIENTS)]
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for client in self._clients:
            client.result()

    @property
    def errors(self) -> int:
        return sum(self._failed)

    def rate_during(self, work: Callable[[], object]) -> tuple[float, float]:
        """Run `work`, and return the acknowledged writes a second and the seconds that it took."""
        before, seconds = sum(self._written), seconds_of(work)
        return (sum(self._written) - before) / seconds, seconds

    def _write(self, number: int) -> None:
        rng = Random(number)
        with connect(self._load, (self._load.host, self._load.port)) as connection:
            while not self._stopped.is_set():
                keys = (b"key:%d" % rng.randrange(self._keys) for _ in range(PIPELINE))
                data = b"".join(encode(b"SET", key, rng.randbytes(VALUE_BYTES)) for key in keys)
                begin = time.monotonic()
                written = connection.exchange(Request(data, replies=PIPELINE)).count(b"OK")
                self.longest_wait_s = max(self.longest_wait_s, time.monotonic() - begin)
                self._written[number] += written
                self._failed[number] += PIPELINE - written


@dataclass(slots=True)
class Bench:
    """The cluster that the jobs work on, and the times of a stock Valkey with the same keys."""

    directory: Path
    keys: int
    stock_s: dict[str, float]
    router_port: int = 0

    def azimuth(self, *words: object) -> None:
        argv = [*THIS_RELEASE, *map(str, words), "--dir", str(self.directory)]
        if (done := subprocess.run(argv, capture_output=True, text=True, check=False)).returncode:
            sys.exit(f"azimuth {' '.join(map(str, words))} failed: {done.stderr or done.stdout}")

    def terms(self) -> dict[str, int]:
        launcher = Launcher(self.directory)
        with launcher.admin() as admin:
            primaries = primaries_by_shard(admin.statuses(launcher.node_ids(), 10).values())
        return {shard: primary.term for shard, primary in primaries.items()}

    def failovers_since(self, terms: dict[str, int]) -> str:
        """Return "no failover", or the cluster's events if a primary's term has changed."""
        if self.terms() == terms:
            return "no failover"
        argv = [*THIS_RELEASE, "events", "--dir", str(self.directory)]
        return f"FAILOVER\n{subprocess.run(argv, capture_output=True, text=True, check=False).stdout}"

    def describe(self, name: str, seconds: float, stock: str) -> str:
        stock_s = self.stock_s[stock]
        return f"{name:24}{seconds:7.1f} s = {seconds / stock_s:4.1f} x {stock} ({stock_s:.2f} s)"

    def measure(
        self, name: str, stock: str, job: Callable[[], object], between: Callable[[], object] = tuple
    ) -> None:
        """Run `job` alone and beside clients, and print a line that compares it with Valkey's job `stock`.
        `between` is not timed, and undoes what would keep the job from running again."""
        terms = self.terms()
        nodes = [it.pid for it in Launcher(self.directory).running().values()]
        with memory_samples(nodes) as memory:
            cpu_before_s, seconds = cpu_seconds(nodes), seconds_of(job)
            cpu_s = cpu_seconds(nodes) - cpu_before_s
        between()
        with Writers(self.router_port, self.keys) as writers:
            usual_rate, _ = writers.rate_during(partial(time.sleep, max(BASELINE_S, seconds)))
            rate, loaded_s = writers.rate_during(job)
        print(
            f"{self.describe(name, seconds, stock)}, CPU {cpu_s:.1f} s, memory {memory[0] / 1e6:,.0f} to "
            f"{max(memory) / 1e6:,.0f} MB; with clients {loaded_s:.1f} s, at {rate / usual_rate:.0%} of "
            f"{usual_rate:,.0f} writes/s, longest wait {1000 * writers.longest_wait_s:.0f} ms, "
            f"{writers.errors} errors; {self.failovers_since(terms)}",
            flush=True,
        )


def check(bench: Bench) -> None:
    bench.measure("check", "DEBUG DIGEST", partial(bench.azimuth, "check"))


def list_slots(bench: Bench) -> None:
    bench.measure("slots list", "SCAN of all names", partial(bench.azimuth, "slots", "list"))


def create_snapshot(bench: Bench) -> None:
    with redis.Redis("127.0.0.1", bench.router_port) as client:
        client.set("key:0", bytes(VALUE_BYTES))  # so that no node has a current snapshot already
    create = partial(bench.azimuth, "snapshot", "create", "all")
    delete = partial(bench.azimuth, "snapshot", "delete", "all")
    bench.measure("snapshot create", "save and load", create, between=delete)


def move_slots(name: str, slots: str, stock: str, bench: Bench) -> None:
    """Measure a move of `slots` to an empty shard, until the source has deleted their keys."""
    launcher = Launcher(bench.directory)
    if len(launcher.topology.shards) == 1:
        bench.azimuth("shard", "add")
        launcher.reload()

    def are_primaries_spread() -> bool:
        with launcher.admin() as admin:
            primaries = primaries_by_shard(admin.statuses(launcher.node_ids(), 10).values())
        return len({primary.az for primary in primaries.values()}) == 2

    # Otherwise the planned failover that spreads them would be counted.
    Waiter(TIMEOUT_S, poll_s=1, clock=time).until(are_primaries_spread, "primaries in two zones")

    def has_leftovers() -> bool:
        with launcher.admin() as admin:
            return any(
                decode_record(it.record).leftovers for it in admin.slots(launcher.node_ids(), 10).values()
            )

    def move(to: str) -> None:
        bench.azimuth("slots", "move", slots, "--to", to)
        Waiter(TIMEOUT_S, poll_s=0.1, clock=time).until(lambda: not has_leftovers(), "the old keys' deletion")

    bench.measure(name, stock, partial(move, "0002"), between=partial(move, "0001"))


# They run in this order, because the slots stay where the moves leave them.
JOBS: dict[str, Callable[[Bench], None]] = {
    "check": check,
    "list": list_slots,
    "snapshot": create_snapshot,
    "few": partial(move_slots, "move of 10 slots", "0-9", "SCAN of all names"),
    "half": partial(move_slots, "move of half the slots", "8192-16383", "full sync"),
}


def main(keys: int, names: list[str]) -> None:
    with TemporaryClusters() as temporary:
        stock = temporary.directory / "stock"
        bench = Bench(temporary.launcher().directory, keys, measure_stock(stock, keys))
        port = free_base_port(1, DEFAULT_REPLICAS, DEFAULT_AZS)
        words = ("snapshot", "import", stock / "dump.rdb", "--shards", 1, "--port", port)
        seconds = seconds_of(partial(bench.azimuth, *words))
        print(f"{bench.describe('snapshot import', seconds, 'load')}, with the cluster's start", flush=True)
        with TemporaryRouter(temporary.launcher()) as router:
            bench.router_port = router.address[1]
            for name, job in JOBS.items():
                if name in names:
                    job(bench)


if __name__ == "__main__":
    match sys.argv[1:]:
        case [number, *wanted] if number.isdigit() and int(number) and set(wanted) <= {"import", *JOBS}:
            main(int(number), wanted or list(JOBS))
        case _:
            sys.exit(f"{__doc__}\nJobs: import, {', '.join(JOBS)}")
