"""A client process of a live run: `python -P -m azimuth.cluster.live.clients.worker`, with a JSON job on
stdin.

| key of the job | meaning |
|---|---|
| `worker` | the process's number, unique among those that run at the same time |
| `via` | `cluster`: redis-py's RedisCluster, unless it lacks a needed feature; `raw`: sockets |
| `addresses` | `[[host, port], …]` of all nodes that clients may connect to |
| `router` | `[host, port]` of a router, to which all clients connect instead; optional |
| `shards` | `{"0001": [[0, 5460]], …}`: the slots of each shard |
| `seed` | the seed of the clients' random choices |
| `clients` | `[{"client": 12, "kind": "register", "ops_per_second": 3.75, "keys": 2}, …]`, see `ClientSpec` |
| `log` | the operation log to write (`cluster/live/clients/oplog.py`); the file must not exist |
| `op_timeout_ms` | the timeout of an operation; default 3000 |
| `mode` | `work` (default) or `final` |
| `final_timeout_s` | how long `final` keeps retrying; default 60 |
| `setup` | the fields of `Setup` (cluster/scenario/workloads/base.py); optional |
| `authority` | the path of the CA certificate, in a cluster with TLS |
| `config` | the path of cluster.toml, if clients must use the nodes' own ports, not the announced ones |

*work*: each client picks a random operation, waits for its reply, and pauses as the simulator's `Driver`
does: intervals are exponential, one operation is in flight at a time, and operations that become due
meanwhile are skipped. When stdin closes, the process finishes the operations in flight and exits with 0.

*final*: performs every final read of the clients' workloads, retrying until each has succeeded once. Exits
with 0, or with 3 on timeout. Each attempt is logged as a separate operation.

Every 250 ms the process prints totals: `{"acked": 17, "failed": 0, "in_doubt": 1}`, plus `"unread"` in
`final`. Errors that no workload should cause go to stderr. The process exits when its parent does. If the log
cannot be written, or on an internal error, the whole process stops with exit code 1. An invalid job gives one
line on stderr and exit code 2.

Each client is a thread with its own connections, so a waiting client blocks no other. Clients of the same
kind share one `Workload`, as in the simulator.
"""

import copy
import itertools
import json
import os
import random
import select
import signal
import sys
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

import redis

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.clients.oplog import OpLog
from azimuth.cluster.live.clients.raw_client import Address, Answer, Caller, RawClient, Security
from azimuth.cluster.live.clients.stock_client import StockClient
from azimuth.cluster.scenario.workloads.base import Request, Setup, Workload
from azimuth.cluster.scenario.workloads.history import Op, Result
from azimuth.cluster.scenario.workloads.kinds import KINDS, find_tags, make_workload
from azimuth.cluster.scenario.workloads.pipelines import PIPELINE, Pipeline
from azimuth.cluster.scenario.workloads.values import ValueSizes
from azimuth.cluster.system.config import load
from azimuth.cluster.types import ShardId, Slot

REPORT_S = 0.25
CONNECT_PAUSE_S = 0.1
RETRY_PAUSE_S = 0.1  # between two attempts at a final read
PRINTED_ERRORS_MAX = 20  # number of unexpected errors printed on stderr; the log has all operations
END_TIMEOUTS = 6  # shutdown waits this many operation timeouts, because redis-py tries several nodes
EXIT_UNREAD = 3
VIAS = ("cluster", "raw")
MODES = ("work", "final")


class BadJob(AzimuthError):
    """The JSON configuration (job) given to a client process is invalid. The message is a single line for the
    user."""


@dataclass(frozen=True, slots=True)
class ClientSpec:
    """The settings of one client thread: its kind of workload, its rate of operations, and its number of
    keys."""

    client: int
    kind: str
    ops_per_second: float
    keys: int  # per shard
    shards: tuple[ShardId, ...] = ()  # the shards that the client uses; empty means all
    reads_only: bool = False
    value_bytes: tuple[int, ...] = ()  # each write draws one of these sizes


@dataclass(frozen=True, slots=True)
class Job:
    """The validated configuration of a client process: the cluster's addresses, the clients to run, and the
    file in which to log operations."""

    worker: int
    via: str
    addresses: list[Address]
    shards: dict[ShardId, list[tuple[int, int]]]
    seed: int
    clients: list[ClientSpec]
    log: Path
    op_timeout_s: float
    mode: str
    final_timeout_s: float
    setup: Setup
    authority: str | None
    config: Path | None
    router: Address | None

    @classmethod
    def parse(cls, line: bytes) -> Job:
        """Parse a client process's configuration from a line of JSON. Raises BadJob if a field is missing or
        invalid."""
        try:
            raw = json.loads(line)
            job = cls(
                worker=int(raw["worker"]),
                via=str(raw["via"]),
                addresses=[(str(host), int(port)) for host, port in raw["addresses"]],
                shards={
                    ShardId(str(shard)): [(int(first), int(last)) for first, last in ranges]
                    for shard, ranges in sorted(raw["shards"].items())
                },
                seed=int(raw["seed"]),
                clients=[
                    ClientSpec(
                        int(c["client"]),
                        str(c["kind"]),
                        float(c["ops_per_second"]),
                        int(c["keys"]),
                        tuple(ShardId(str(shard)) for shard in c.get("shards", ())),
                        bool(c.get("reads_only", False)),
                        tuple(int(size) for size in c.get("value_bytes", ())),
                    )
                    for c in raw["clients"]
                ],
                log=Path(raw["log"]),
                op_timeout_s=float(raw.get("op_timeout_ms", 3000)) / 1000,
                mode=str(raw.get("mode", "work")),
                final_timeout_s=float(raw.get("final_timeout_s", 60)),
                setup=Setup(**raw.get("setup", {})),
                authority=raw.get("authority"),
                config=Path(raw["config"]) if raw.get("config") else None,
                router=(str(raw["router"][0]), int(raw["router"][1])) if raw.get("router") else None,
            )
        except KeyError as error:
            raise BadJob(f"the job has no {error}") from None
        except (ValueError, TypeError, AttributeError) as error:
            raise BadJob(f"the job is invalid: {error}") from None
        job.check()
        return job

    def own_port(self, announced: int) -> int:
        """Return the port of the node that announces the port `announced`. Nodes may be added at any time."""
        nodes = () if self.config is None else _nodes_in(self.config, self.config.read_bytes())
        return next((node.port for node in nodes if node.announce_port == announced), announced)

    def check(self) -> None:
        if self.via not in VIAS or self.mode not in MODES:
            raise BadJob(f"via {self.via!r}, mode {self.mode!r}: must be of {VIAS} and {MODES}")
        if not self.addresses or not self.shards or not all(self.shards.values()):
            raise BadJob("the job has no addresses, or shards without slots")
        if not self.clients:
            raise BadJob("the job has no clients")
        for client in self.clients:
            if client.kind not in KINDS:
                raise BadJob(f"client {client.client}: no kind {client.kind!r}")
            if not set(client.shards) <= self.shards.keys():
                raise BadJob(f"client {client.client}: no such shard")
            if client.ops_per_second <= 0 or client.keys < 1:
                raise BadJob(f"client {client.client}: ops_per_second and keys must be positive")


@lru_cache(maxsize=1)
def _nodes_in(config: Path, contents: bytes) -> Sequence[NodeSpec]:
    """Return the nodes in the file `config`. It is parsed again only if its `contents` have changed."""
    return load(config).topology.nodes


class Scene:
    """A source of hash tags and unique values for the requests of a test workload.

    There is one hash tag per shard. The simulator provides the same interface (`Stage`), so its workloads
    also run on a real cluster.
    """

    def __init__(
        self, worker: int, slots: Mapping[ShardId, Sequence[tuple[int, int]]], setup: Setup | None = None
    ) -> None:
        self.setup = setup or Setup()
        self.shards = sorted(slots)
        self.tags = find_tags(self.shards, lambda slot: self._shard_of(slots, slot))
        # The start time keeps values unique when a worker is restarted.
        self._stem = f"w{worker}-{time.monotonic_ns() // 1_000_000:x}"
        self._count = itertools.count()

    def _shard_of(self, slots: Mapping[ShardId, Sequence[tuple[int, int]]], slot: Slot) -> ShardId:
        for shard in self.shards:
            if any(first <= slot <= last for first, last in slots[shard]):
                return shard
        return self.shards[0]  # a slot of a shard that the job leaves out

    def unique(self) -> str:
        return f"{self._stem}-{next(self._count)}"

    def part(self, shards: Sequence[ShardId]) -> Scene:
        """Return a copy that restricts a test workload to the keys of `shards`. Returns `self` if `shards` is
        empty."""
        if not shards:
            return self
        part = copy.copy(self)
        part.shards = sorted(shards)
        return part


@dataclass(slots=True)
class Shared:
    """The state that the threads of a worker process share."""

    job: Job
    log: OpLog
    stop: threading.Event = field(default_factory=threading.Event)
    drawing: threading.Lock = field(default_factory=threading.Lock)
    error_count: itertools.count[int] = field(default_factory=itertools.count)

    def print_error(self, client: int, command: str, key: str, unexpected_error: str) -> None:
        if next(self.error_count) < PRINTED_ERRORS_MAX:
            print(f"client {client}: {command} {key}: {unexpected_error}", file=sys.stderr, flush=True)


class Client(threading.Thread):
    """The base class of a test client thread, which connects to the cluster and sends requests until it is
    stopped.

    `broken` is true if the thread ended with an internal error.
    """

    def __init__(self, shared: Shared, number: int, workload: Workload) -> None:
        super().__init__(name=f"client {number}", daemon=True)
        self.shared = shared
        self.number = number
        self.workload = workload
        self.rng = random.Random(f"client {shared.job.seed} {number}")
        self.broken = False

    def run(self) -> None:
        try:
            caller = self._connect()
            if caller is not None:
                self.work(caller)
                caller.close()
        except Exception:
            traceback.print_exc()
            self.broken = True
            self.shared.stop.set()

    def work(self, caller: Caller) -> None:
        raise NotImplementedError  # see WorkloadClient and Reading

    def over(self) -> bool:
        return self.shared.stop.is_set()

    def _connect(self) -> Caller | None:
        """Connect to the cluster, retrying until it succeeds. Return None if the client is stopped first."""
        job = self.shared.job
        security = Security(job.setup.users, job.authority)
        if job.router is not None or job.setup.plain:
            forwarders = job.addresses if job.router is None else [job.router]
            return RawClient(forwarders, job.op_timeout_s, self.rng, security, are_forwarders=True)
        # Not every supported redis-py applies its `address_remap` to redirects.
        if job.via == "raw" or job.config or isinstance(self.workload, Pipeline):
            return RawClient(job.addresses, job.op_timeout_s, self.rng, security, job.own_port)
        while not self.over():
            addresses = self.rng.sample(job.addresses, len(job.addresses))
            try:
                return StockClient(addresses, job.op_timeout_s, security)
            except redis.RedisError, redis.exceptions.RedisClusterException:
                self.shared.stop.wait(CONNECT_PAUSE_S)
        return None

    def perform(self, caller: Caller, request: Request, *, final: bool) -> Result:
        """Perform one operation, logging it before it is sent and after it ends, and return its result."""
        log = self.shared.log
        number = log.begin(self.number, self.workload.kind, request, final=final)
        answer = caller.call(request)
        result, reply = answer.result, None
        if result is Result.OK or request.command == PIPELINE:
            result, reply = self._understand(request, answer)
        if answer.subscription is not None:
            log.subscription(number, *answer.subscription)
        log.end(number, result, reply, answer.by)
        if answer.unexpected_error:
            self.shared.print_error(self.number, request.command, request.key, answer.unexpected_error)
        return result

    def _understand(self, request: Request, answer: Answer) -> tuple[Result, object]:
        op = Op(0, self.number, self.workload.kind, request.command, request.key, request.argument, 0)
        try:
            return answer.result, self.workload.understand(op, answer.reply)
        except (ValueError, TypeError, LookupError) as error:
            self.shared.print_error(
                self.number, request.command, request.key, f"{error} in {answer.reply!r:.200}"
            )
            return Result.DOUBT, None


class WorkloadClient(Client):
    """A client thread that sends random operations of one workload, one at a time, at a given mean rate."""

    def __init__(self, shared: Shared, spec: ClientSpec, workload: Workload) -> None:
        super().__init__(shared, spec.client, workload)
        self._mean_s = 1 / spec.ops_per_second

    def work(self, caller: Caller) -> None:
        due = time.monotonic()
        while True:
            due += self.rng.expovariate(1.0) * self._mean_s
            now = time.monotonic()
            if due < now:
                continue  # skip operations that became due while another was in flight
            if self.shared.stop.wait(due - now):
                return
            with self.shared.drawing:
                request = self.workload.draw()
            self.perform(caller, request, final=False)


class Reading(Client):
    """A client thread that reads back a workload's keys at the end of a run. It retries each read until the
    read succeeds or a deadline passes."""

    def __init__(self, shared: Shared, number: int, workload: Workload, deadline: float) -> None:
        super().__init__(shared, number, workload)
        self.unread = workload.final_reads()
        self._deadline = deadline

    def over(self) -> bool:
        return self.shared.stop.is_set() or time.monotonic() > self._deadline

    def work(self, caller: Caller) -> None:
        while self.unread and not self.over():
            if self.perform(caller, self.unread[0], final=True) is Result.OK:
                del self.unread[0]
            else:
                self.shared.stop.wait(RETRY_PAUSE_S)


def make_clients(shared: Shared) -> Sequence[Client]:
    job = shared.job
    scene = Scene(job.worker, job.shards, job.setup)
    if job.mode == "final":
        return _make_readers(shared, scene)
    workloads: dict[tuple[object, ...], Workload] = {}
    clients: list[Client] = []
    for spec in job.clients:
        about = (spec.kind, spec.keys, spec.shards, spec.reads_only, spec.value_bytes)
        if about not in workloads:
            seed = f"{job.seed} {job.worker} {spec.kind} {spec.keys} {spec.shards}"
            sizes = ValueSizes(spec.value_bytes)
            workloads[about] = make_workload(spec.kind, scene.part(spec.shards), spec.keys, sizes, seed)
            if spec.reads_only:
                workloads[about].write_percent = 0
        clients.append(WorkloadClient(shared, spec, workloads[about]))
    return clients


def _make_readers(shared: Shared, scene: Scene) -> Sequence[Reading]:
    """Create the client threads that read all keys back for verification at the end of a run.

    There is one thread per kind of workload. Each thread reuses the client id of that workload's first client
    in the operation log.
    """
    deadline = time.monotonic() + shared.job.final_timeout_s
    readers: list[Reading] = []
    for kind in sorted({spec.kind for spec in shared.job.clients}):
        specs = [spec for spec in shared.job.clients if spec.kind == kind]
        workload = KINDS[kind](scene, max(spec.keys for spec in specs), random.Random(0))
        readers.append(Reading(shared, specs[0].client, workload, deadline))
    return readers


class Supervisor:
    """The main loop of a client process. It starts the client threads, prints operation counts and decides
    when to stop."""

    def __init__(self, shared: Shared, clients: Sequence[Client]) -> None:
        self._shared = shared
        self._clients = clients
        self._parent = os.getppid()
        self._final = shared.job.mode == "final"

    def run(self) -> int:
        """Run the clients until it is time to stop, and return the process's exit code."""
        for client in self._clients:
            client.start()
        while not self._wait_for_stop():
            self._report()
        self._shared.stop.set()
        join_deadline = time.monotonic() + END_TIMEOUTS * self._shared.job.op_timeout_s
        for client in self._clients:
            client.join(max(0.0, join_deadline - time.monotonic()))  # unfinished operations stay in doubt
        self._report()
        if any(client.broken for client in self._clients):
            return 1
        return EXIT_UNREAD if self._final and self._unread() else 0

    def _wait_for_stop(self) -> bool:
        """Wait up to REPORT_S, then return whether this client process should stop.

        It should stop in any of these cases:

        * The parent process has closed stdin or exited.
        * A client thread has requested a stop.
        * The verification reads at the end of a run have finished.
        """
        if self._final:
            for client in self._clients:
                client.join(REPORT_S / len(self._clients))
            done = not any(client.is_alive() for client in self._clients)
        else:
            done = bool(select.select([0], [], [], REPORT_S)[0]) and not os.read(0, 4096)
        return done or os.getppid() != self._parent or self._shared.stop.is_set()

    def _unread(self) -> int:
        return sum(len(client.unread) for client in self._clients if isinstance(client, Reading))

    def _report(self) -> None:
        totals = self._shared.log.totals()
        shown = {
            "acked": totals[Result.OK],
            "failed": totals[Result.FAIL],
            "in_doubt": totals[Result.DOUBT],
        }
        if self._final:
            shown["unread"] = self._unread()
        if not select.select([], [1], [], 0)[1]:
            return  # nobody is reading stdout; skip the report instead of blocking
        try:
            os.write(1, json.dumps(shown).encode() + b"\n")
        except BrokenPipeError:
            self._shared.stop.set()


def main() -> int:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C, and then closes stdin
    try:
        job = Job.parse(_read_line())
        log = OpLog(job.log)
    except (BadJob, OSError) as error:
        print(f"worker: {error}", file=sys.stderr)
        return 2
    shared = Shared(job, log)
    return Supervisor(shared, make_clients(shared)).run()


def _read_line() -> bytes:
    """Read the first line of stdin, unbuffered so that `select` can later detect the end of the input."""
    line = b""
    while not line.endswith(b"\n"):
        data = os.read(0, 65536)
        if not data:
            break
        line += data
    return line


if __name__ == "__main__":
    sys.exit(main())
