"""Benchmarks of a router as it is deployed, beside twemproxy and beside a direct connection to the nodes.

The clients reach the router on loopback without TLS, as they do beside an application. twemproxy has no TLS,
login or replicas, and each of its Valkeys syncs one disk, so it does less work.
"""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import NamedTuple

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.errors import counted
from azimuth.cluster.live.bench.azimuth import OurCluster, PausedCluster, our_cluster
from azimuth.cluster.live.bench.baselines import has_twemproxy, twemproxy
from azimuth.cluster.live.bench.load import Load
from azimuth.cluster.live.bench.results import Result
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.targets import Contender
from azimuth.cluster.live.bench.throughput import ops_per_s
from azimuth.cluster.live.bench.workloads import MGET_KEYS, WORKLOADS
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.system.valkey.binary import find_engine

DIRECT = "Azimuth without a router"
NO_TWEMPROXY = "twemproxy is not installed (Debian: nutcracker), so there is no goal"
# A router opens a client's stream to a shard at its first command there, which must not be measured.
STREAM_SETUP_S = 0.007
USER, PASSWORD = "bench", "password-of-a-temporary-cluster"


class Deployment(NamedTuple):
    description: str
    shards: int  # with 1, the cluster is plain
    is_secure: bool  # it has TLS and a user


class RoutedWork(NamedTuple):
    description: str
    load: Load
    target: float  # the least ratio to twemproxy, with one shard
    sharded_target: float  # with three, whose nine nodes share the machine's cores and disk


DEPLOYMENTS = {
    "router-plain": Deployment("a plain cluster", 1, is_secure=False),
    "router-tls": Deployment("a plain cluster with TLS and a user", 1, is_secure=True),
    "router-shards": Deployment("3 shards with TLS and a user", 3, is_secure=True),
}
ROUTED_WORK = {
    "get": RoutedWork("GET", Load(0, "get"), 0.85, 0.6),
    "set": RoutedWork("SET", Load(0, "set"), 0.5, 0.35),
    "get-pipeline": RoutedWork(
        "pipelines of 100 GETs", Load(0, "get", connections=4, pipeline=100), 1.2, 0.7
    ),
    "set-pipeline": RoutedWork(
        "pipelines of 100 SETs", Load(0, "set", connections=4, pipeline=100), 0.5, 0.25
    ),
    "mget": RoutedWork(f"MGET of {MGET_KEYS} keys", Load(0, "mget", connections=20), 0.85, 0.7),
    "connect-get": RoutedWork(
        "a new connection for each GET", Load(0, "reconnect-get", connections=10), 0.3, 0.2
    ),
}


def measure_routing(name: str, run: Run) -> list[Result]:
    """Measure each of ROUTED_WORK through a router in front of the cluster `name` in DEPLOYMENTS."""
    deployment, results = DEPLOYMENTS[name], []
    with our_cluster(deployment.shards, plain=deployment.shards == 1, tls=deployment.is_secure) as cluster:
        ours = _with_user(cluster) if deployment.is_secure else cluster
        with (
            TemporaryRouter(ours.launcher, "--pipeline-order", "slot", requires_tls=False) as router,
            twemproxy(find_engine(None), deployment.shards) if has_twemproxy() else nullcontext() as proxy,
        ):
            routed, direct = PausedCluster(replace(ours, router=router)), PausedCluster(ours, DIRECT)
            for work_name, work in ROUTED_WORK.items():
                peers: list[Contender] = [] if proxy is None else [proxy]
                peers += [direct] if _works_directly(work.load, deployment) else []
                target = work.target if deployment.shards == 1 else work.sharded_target
                description = f"{work.description}, {counted(work.load.connections, 'connection')}"
                description += f", through a router to {deployment.description}"
                setup_s = STREAM_SETUP_S * work.load.connections * deployment.shards
                found = run.compare(
                    f"{name}.{work_name}", description, work.load, [routed, *peers], setup_s=setup_s
                )
                if proxy is None:
                    found = replace(found, note="; ".join(filter(None, [found.note, NO_TWEMPROXY])))
                results.append(found.result(ops_per_s, "ops/s", target if proxy else None, at_least=True))
    return results


@contextmanager
def secure_router(*, requires_tls: bool = False) -> Iterator[OurCluster]:
    """Start and yield a plain cluster with TLS and a user, behind a router whose clients may need TLS too."""
    with our_cluster(1, plain=True, tls=True) as cluster:
        ours = _with_user(cluster)
        with TemporaryRouter(ours.launcher, requires_tls=requires_tls) as router:
            yield replace(ours, router=router)


def _with_user(ours: OurCluster) -> OurCluster:
    """Create a user who may do everything, and return the cluster with that user's login."""
    passwords = [hashlib.sha256(PASSWORD.encode()).hexdigest()]
    change_access(
        ours.launcher, "user create", {"name": USER, "rules": "~* &* +@all", "passwords": passwords}
    )
    return replace(ours, users=f"{USER}:{PASSWORD}")


def _works_directly(load: Load, deployment: Deployment) -> bool:
    """Return whether the load generator can send `load` to the nodes themselves. A node refuses keys in
    several slots, and the generator cannot reconnect with TLS."""
    if load.work == "mget":
        return deployment.shards == 1
    return not (WORKLOADS[load.work].reconnects and deployment.is_secure)
