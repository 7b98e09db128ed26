"""Benchmarks of what applications send: scripts, transactions, queues, streams, pub/sub, replica reads,
followers of a plain cluster, routers, the connection handling of client libraries, and job libraries."""

from contextlib import nullcontext
from dataclasses import dataclass, replace

from azimuth.cluster.errors import counted
from azimuth.cluster.live.bench.azimuth import PausedCluster, our_cluster
from azimuth.cluster.live.bench.baselines import durable_valkey, syncing_valkey
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.results import Result
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.throughput import NOT_AWAITED, ops_per_s
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.system.valkey.binary import find_engine


@dataclass(frozen=True, slots=True)
class Application:
    """A workload that is measured on Azimuth and on the primary of three durable Valkeys."""

    work: str  # a name in workloads.WORKLOADS
    description: str
    target: float | None  # the least ratio of Azimuth's throughput to Valkey's
    connections: int = 50
    at_follower: bool = False  # clients connect to a follower of a plain cluster
    through_router: bool = False  # clients connect to a router in front of a plain cluster
    unit: str = "ops/s"
    value_bytes: int = 100
    peer_awaits_replica: bool = True  # WAITAOF stalls with few connections, which would favour Azimuth


APPLICATIONS = {
    "script": Application("script", "EVALSHA of a rate limiter", 2.0),
    "transaction": Application("transaction", "MULTI, HSET, EXPIRE, EXEC", 1.5),
    "watch": Application("watch", "WATCH, GET, then MULTI, SET, EXEC", 1.2),
    "queue": Application("queue", "LPUSH, then BRPOP", 1.2),
    "stream": Application("stream", "XADD, then XREADGROUP BLOCK", 1.2),
    "publish": Application("publish", "PUBLISH without subscribers", 0.5),
    "subscribers": Application(
        "subscribers", "PUBLISH to 50 subscribers", None, connections=10, unit="deliveries/s"
    ),
    "replica-get": Application("replica-get", "GET on a replica", 0.85),
    "follower-set": Application("set", "SET at a follower of a plain cluster", 1.3, at_follower=True),
    "follower-get": Application("get", "GET at a follower of a plain cluster", 0.45, at_follower=True),
    "router-set": Application("set", "SET through a router", 1.3, through_router=True),
    "router-get": Application("get", "GET through a router", 0.45, through_router=True),
    "mixed-sizes": Application(
        "mixed-sizes",
        "SET 1 kB, then INCR, then EXPIRE",
        0.7,
        connections=1,
        value_bytes=1000,
        peer_awaits_replica=False,
    ),
    "ping-get": Application("ping-get", "PING, then GET", 0.85),
    "connect-get": Application("connect-get", "connect, CLIENT SETINFO and GET, close", 0.6, connections=10),
    "tracking-get": Application("tracking-get", "GET with CLIENT TRACKING", 0.5),
}
JOB_LIBRARIES = {"bullmq": "BullMQ, one process", "rq": "RQ, a producer and four workers"}
JOBS_IN_FLIGHT = 50


def measure_application(name: str, run: Run) -> list[Result]:
    """Compare the throughput of the workload `name` in APPLICATIONS with that of a durable Valkey."""
    chosen = APPLICATIONS[name]
    load = Load(port=0, work=chosen.work, connections=chosen.connections, value_bytes=chosen.value_bytes)
    description = f"{chosen.description}, {counted(chosen.connections, 'connection')}"
    with (
        our_cluster(1, plain=chosen.at_follower or chosen.through_router) as ours,
        TemporaryRouter(ours.launcher) if chosen.through_router else nullcontext() as router,
        durable_valkey(find_engine(None)) as valkey,
    ):
        paused = PausedCluster(replace(ours, at_follower=chosen.at_follower, router=router))
        peer = valkey if chosen.peer_awaits_replica else replace(valkey, name=NOT_AWAITED, confirm="")
        found = run.compare(name, description, load, [paused, peer])
    return [found.result(ops_per_s, chosen.unit, chosen.target, at_least=True)]


def measure_jobs(name: str, run: Run) -> list[Result]:
    """Compare the jobs per second of the library `name` on a plain cluster's leader and on one Valkey.

    The libraries do not send WAITAOF, so that Valkey syncs only its own disk and has no replicas.
    """
    load = Load(port=0, work=name, connections=JOBS_IN_FLIGHT)
    description = f"{JOB_LIBRARIES[name]}, {JOBS_IN_FLIGHT} jobs in flight"
    with our_cluster(1, plain=True) as ours, syncing_valkey(find_engine(None)) as valkey:
        found = run.compare(name, description, load, [PausedCluster(ours), valkey])
    return [found.result(ops_per_s, "jobs/s", None, at_least=True)]
