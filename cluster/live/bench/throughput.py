"""P1 to P5: the same load on Azimuth and on its alternatives. P11 and P12: the cost of encryption and TLS."""

from dataclasses import replace
from statistics import median

from azimuth.cluster.live.bench import etcd
from azimuth.cluster.live.bench.azimuth import PausedCluster, our_cluster
from azimuth.cluster.live.bench.baselines import durable_valkey, plain_valkey, redis_cluster
from azimuth.cluster.live.bench.load import Figures, Load
from azimuth.cluster.live.bench.results import Result, compared
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.targets import Contender
from azimuth.cluster.system.valkey.binary import find_engine

NOT_AWAITED = "Valkey, 3 nodes, appendfsync always, replicas not awaited"
ETCD_PUTS_PER_S = 300  # a rough rate, used to size a round


def ops_per_s(figures: Figures) -> float:
    return figures.ops_per_s


def p50_ms(figures: Figures) -> float:
    return figures.p50_us / 1000


def p99_ms(figures: Figures) -> float:
    return figures.p99_us / 1000


def p1_durable_set(run: Run) -> list[Result]:
    """Measure SET on 50 connections, with every write on disk in a majority of AZs before it is
    acknowledged."""
    work = "SET 100 B, 50 connections, fsynced on a majority"
    engine = find_engine(None)
    with our_cluster(1) as ours, durable_valkey(engine) as valkey, redis_cluster(engine) as cluster:
        found = run.compare("P1", work, Load(port=0), [PausedCluster(ours), valkey, cluster], curve=True)
    return [
        found.result(ops_per_s, "ops/s", 2.0, at_least=True),
        found.result(p99_ms, "ms", 0.7, at_least=False, id="P1.p99", of=": p99"),
    ]


def p11_encrypted_set(run: Run) -> list[Result]:
    """Measure durable SET on 50 connections with and without encryption at rest."""
    work = "SET 100 B, 50 connections, encrypted on all disks"
    with our_cluster(1, encrypted=True) as with_encryption, our_cluster(1) as unencrypted:
        found = run.compare(
            "P11", work, Load(port=0), [PausedCluster(with_encryption), PausedCluster(unencrypted)]
        )
    return [found.result(ops_per_s, "ops/s", 0.95, at_least=True)]


def p12_set_with_tls(run: Run) -> list[Result]:
    """Measure durable SET on 50 connections with and without TLS for clients and between nodes."""
    work = "SET 100 B, 50 connections, TLS everywhere"
    with our_cluster(1, tls=True) as secure, our_cluster(1) as unencrypted:
        sides = [PausedCluster(secure), PausedCluster(unencrypted)]
        found = run.compare("P12", work, Load(port=0), sides, compiled=False)
    return [found.result(ops_per_s, "ops/s", 0.5, at_least=True)]


def p2_one_connection(run: Run) -> list[Result]:
    """Benchmark the latency of a durable SET on one connection.

    The goal is a fixed latency in ms. Valkey and Redis Cluster are measured only for information. If etcd is
    installed, a second result compares Azimuth with etcd.
    """
    work = "SET 100 B, 1 connection, fsynced on a majority"
    load = Load(port=0, connections=1)
    engine = find_engine(None)
    with our_cluster(1) as ours, durable_valkey(engine) as valkey, redis_cluster(engine) as cluster:
        paused = PausedCluster(ours)
        found = run.compare("P2", work, load, [paused, valkey, cluster])
        beside_etcd = against_etcd(run, replace(load, seconds=run.settings.seconds), paused)
    latencies = {name: median(map(p50_ms, rounds)) for name, rounds in found.rounds.items()}
    mine, *others = latencies.values()
    notes = [f"{name}: {each:.2f} ms" for name, each in zip(list(latencies)[1:], others, strict=True)]
    if not beside_etcd:
        notes.append(etcd.MISSING)
    return [Result("P2", f"{work}: p50", mine, "ms", 1.0, False, note="; ".join(notes)), *beside_etcd]


def against_etcd(run: Run, load: Load, ours: PausedCluster) -> list[Result]:
    """Compare the throughput of sequential writes on Azimuth and on etcd. Return one result, or an empty list
    if etcd is not installed."""
    if not etcd.is_installed():
        return []
    count = min(etcd.KEYS_MAX, max(10, int(load.seconds * ETCD_PUTS_PER_S)))
    with etcd.etcd_cluster() as address:
        etcd.write_source(address, count)
        copies = (f"copy{number}" for number in range(run.settings.rounds))
        rounds = run.alternate(
            "set-latency, beside etcd",
            [lambda: ours.run(load).ops_per_s, lambda: 1000 / etcd.put_ms(address, count, next(copies))],
        )
    work = "SET or put, one after the other"
    return [compared("P2.etcd", work, "ops/s", 2.0, True, etcd.NAME, rounds)]


def p3_get(run: Run) -> list[Result]:
    """Compare linearizable GET on 50 connections with a standalone Valkey server."""
    work = "GET 100 B, 50 connections, linearizable"
    with our_cluster(1) as ours, plain_valkey(find_engine(None)) as valkey:
        found = run.compare("P3", work, Load(port=0, work="get"), [PausedCluster(ours), valkey], curve=True)
    return [found.result(ops_per_s, "ops/s", 0.9, at_least=True)]


def p4_pipelined_set(run: Run) -> list[Result]:
    """Compare the throughput of SET in pipelines of 16 with a replicated Valkey. That Valkey fsyncs every
    write, but replies without waiting for its replicas."""
    work = "SET 100 B, 50 connections, pipeline 16"
    with our_cluster(1) as ours, durable_valkey(find_engine(None)) as valkey:
        peer = replace(valkey, name=NOT_AWAITED, confirm="")
        found = run.compare("P4", work, Load(port=0, pipeline=16), [PausedCluster(ours), peer])
    return [found.result(ops_per_s, "ops/s", 1.0, at_least=True)]


def p5_mixed(run: Run) -> list[Result]:
    """Compare the throughput of 80 % GET and 20 % SET on 50 connections with Valkey and Redis Cluster. On
    those two systems, each SET is followed by a wait for one replica."""
    work = "80 % GET, 20 % SET, 50 connections, fsynced on a majority"
    engine = find_engine(None)
    with our_cluster(1) as ours, durable_valkey(engine) as valkey, redis_cluster(engine) as cluster:
        sides: list[Contender] = [PausedCluster(ours), valkey, cluster]
        found = run.compare("P5", work, Load(port=0, work="mixed"), sides, curve=True)
    return [found.result(ops_per_s, "ops/s", 1.5, at_least=True)]
