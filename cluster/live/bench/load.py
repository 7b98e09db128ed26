"""The input and the output of one measured round: `Load` and `Figures`."""

from collections.abc import Mapping
from dataclasses import dataclass

from azimuth.cluster.live.bench.latencies import Histogram

GENERATOR = "generator"  # the load generator's own key in `Figures.cpu_us`


@dataclass(frozen=True, slots=True)
class Load:
    """The parameters of one run of the load generator: the server, the workload, the number of connections
    and the duration. Each field is also an option of the generator's command line."""

    port: int
    work: str = "set"  # a name in workloads.WORKLOADS or jobs.LIBRARIES
    confirm: str = ""  # a command that follows each round trip that writes
    host: str = "127.0.0.1"
    connections: int = 50  # for a job library, the number of jobs in flight
    seconds: float = 3.0
    warmup_s: float = 0.5
    value_bytes: int = 100
    key_count: int = 10_000
    pipeline: int = 1
    seed: int = 1
    watch: str = ""  # pids whose CPU time is measured, by role: "nodes:12,13 engines:14"
    node_ports: str = ""  # Azimuth nodes whose share of native commands is measured: "7001,7002"
    tls: str = ""  # path of a CA certificate; if set, connections use TLS
    users: str = ""  # the connections log in as these users, in turn: "name:password name:password"
    database: int = 0
    finds_shards: int = 1  # 0 for a proxy that does not know CLUSTER SLOTS
    library: str = ""  # path of the compiled inner loop; if empty, the loop runs in Python


@dataclass(frozen=True, slots=True)
class Figures:
    """The measurements of one run of the load generator: throughput, latency and CPU use.

    Latencies are in µs, and cover all round trips of an operation, including WAIT or WAITAOF. With
    pipelining, they are measured per pipeline. With subscribers, they are those of PUBLISH.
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
    failed_before: int = 0  # number of runs directly before this one in which the primary changed
    native_share: float | None = None  # of the commands that the nodes received, from 0 to 1
