"""P1 to P5: the same load on ours and on what people would take instead. P11, P12: what encryption costs."""

from dataclasses import replace
from statistics import median

from azimuth.cluster.live.bench import etcd
from azimuth.cluster.live.bench.azimuth import Resting, our_cluster
from azimuth.cluster.live.bench.baselines import durable_valkey, plain_valkey, redis_cluster
from azimuth.cluster.live.bench.generator import Figures, Load
from azimuth.cluster.live.bench.results import Result, compared
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.targets import Contender
from azimuth.cluster.runtime.valkey.binary import find_engine

NOT_AWAITED = "Valkey, 3 nodes, appendfsync always, replicas not awaited"
ETCD_PUTS_PER_S = 300  # about, to choose how many make a round


def ops_per_s(figures: Figures) -> float:
    return figures.ops_per_s


def p50_ms(figures: Figures) -> float:
    return figures.p50_us / 1000


def p99_ms(figures: Figures) -> float:
    return figures.p99_us / 1000


def p1_durable_set(run: Run) -> list[Result]:
    """SET, 50 connections, every write on disk in a majority of AZs before its answer."""
    work = "SET 100 B, 50 connections, fsynced on a majority"
    engine = find_engine(None)
    with our_cluster(1) as ours, durable_valkey(engine) as valkey, redis_cluster(engine) as cluster:
        found = run.compare("P1", work, Load(port=0), [Resting(ours), valkey, cluster], curve=True)
    return [
        found.result(ops_per_s, "ops/s", 2.0, at_least=True),
        found.result(p99_ms, "ms", 0.7, at_least=False, id="P1.p99", of=": p99"),
    ]


def p11_encrypted_set(run: Run) -> list[Result]:
    """As P1, with encryption at rest and without."""
    work = "SET 100 B, 50 connections, encrypted on all disks"
    with our_cluster(1, encrypted=True) as sealed, our_cluster(1) as plain:
        found = run.compare("P11", work, Load(port=0), [Resting(sealed), Resting(plain)])
    return [found.result(ops_per_s, "ops/s", 0.95, at_least=True)]


def p12_set_with_tls(run: Run) -> list[Result]:
    """As P1, with TLS for clients and between nodes, and without."""
    work = "SET 100 B, 50 connections, TLS everywhere"
    with our_cluster(1, tls=True) as secure, our_cluster(1) as plain:
        found = run.compare("P12", work, Load(port=0), [Resting(secure), Resting(plain)])
    return [found.result(ops_per_s, "ops/s", 0.5, at_least=True)]


def p2_one_connection(run: Run) -> list[Result]:
    """The same with one connection: how long a write takes. The goal is absolute, the peers only noted."""
    work = "SET 100 B, 1 connection, fsynced on a majority"
    load = Load(port=0, connections=1)
    engine = find_engine(None)
    with our_cluster(1) as ours, durable_valkey(engine) as valkey, redis_cluster(engine) as cluster:
        resting = Resting(ours)
        found = run.compare("P2", work, load, [resting, valkey, cluster])
        beside_etcd = against_etcd(run, replace(load, seconds=run.settings.seconds), resting)
    latencies = {name: median(map(p50_ms, rounds)) for name, rounds in found.rounds.items()}
    mine, *others = latencies.values()
    notes = [f"{name}: {each:.2f} ms" for name, each in zip(list(latencies)[1:], others, strict=True)]
    if not beside_etcd:
        notes.append(etcd.MISSING)
    return [Result("P2", f"{work}: p50", mine, "ms", 1.0, False, note="; ".join(notes)), *beside_etcd]


def against_etcd(run: Run, load: Load, ours: Resting) -> list[Result]:
    """One write after the other, ours and etcd's. Nothing if etcd is not installed."""
    if not etcd.is_installed():
        return []
    count = min(etcd.KEYS_MAX, max(10, int(load.seconds * ETCD_PUTS_PER_S)))
    with etcd.etcd_cluster() as address:
        etcd.write_source(address, count)
        copies = (f"copy{number}" for number in range(run.settings.rounds))
        rounds = run.alternate(
            "P2, beside etcd",
            [lambda: ours.run(load).ops_per_s, lambda: 1000 / etcd.put_ms(address, count, next(copies))],
        )
    work = "SET or put, one after the other"
    return [compared("P2.etcd", work, "ops/s", 2.0, True, etcd.NAME, rounds)]


def p3_get(run: Run) -> list[Result]:
    """GET, 50 connections, linearizable; against the same engine alone."""
    work = "GET 100 B, 50 connections, linearizable"
    with our_cluster(1) as ours, plain_valkey(find_engine(None)) as valkey:
        found = run.compare("P3", work, Load(port=0, work="get"), [Resting(ours), valkey], curve=True)
    return [found.result(ops_per_s, "ops/s", 0.9, at_least=True)]


def p4_pipelined_set(run: Run) -> list[Result]:
    """SET in pipelines of 16; the peer fsyncs, but answers without waiting for its replicas."""
    work = "SET 100 B, 50 connections, pipeline 16"
    with our_cluster(1) as ours, durable_valkey(find_engine(None)) as valkey:
        peer = replace(valkey, name=NOT_AWAITED, confirm="")
        found = run.compare("P4", work, Load(port=0, pipeline=16), [Resting(ours), peer])
    return [found.result(ops_per_s, "ops/s", 1.0, at_least=True)]


def p5_mixed(run: Run) -> list[Result]:
    """Four reads for each write, 50 connections; the peer's writes are awaited as in P1."""
    work = "80 % GET, 20 % SET, 50 connections, fsynced on a majority"
    engine = find_engine(None)
    with our_cluster(1) as ours, durable_valkey(engine) as valkey, redis_cluster(engine) as cluster:
        sides: list[Contender] = [Resting(ours), valkey, cluster]
        found = run.compare("P5", work, Load(port=0, work="mixed"), sides, curve=True)
    return [found.result(ops_per_s, "ops/s", 1.5, at_least=True)]
