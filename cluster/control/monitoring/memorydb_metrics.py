"""MemoryDB's metrics under their CloudWatch names, for each node and for the whole cluster.

A `NodeSample` holds what one node reported at one time. Most MemoryDB metrics describe a period, so they need
two samples: the metric is the increase of a counter, or the ratio of two increases. The first sample covers
the time since the node started. A node has no metric for values that it does not report.

Rules for the whole cluster:

1. Additive values are summed. For a ratio, numerators and denominators are summed before dividing.
2. Replicated data count once: keys only on primaries, and no writes on replicas, which repeat their
   primary's.
3. A host counts once, however many nodes run on it.

`METRICS` lists all metrics. `ReplicationDelayedWriteCommands` is omitted, because every write waits for its
commit.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal, NamedTuple

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.engine.info import fields_of, in_databases
from azimuth.cluster.front.commands.parameters import PARAMETERS
from azimuth.cluster.operations.node_status import ServingState
from azimuth.cluster.types import NodeId


class Calls(NamedTuple):
    """The call count and total time of one command since the engine started."""

    command: str
    categories: frozenset[str]  # ACL categories, such as "@read"
    number: float
    us: float


@dataclass(frozen=True, slots=True)
class NodeSample:
    """One node's statistics at one time: its own `counters`, its engine's INFO fields, and its host's
    statistics."""

    at_s: float = 0.0  # monotonic
    serving: ServingState = ServingState.UNKNOWN
    confirmed: bool = False
    committed: int = 0  # bytes of effects
    lag_s: float = 0.0
    age_s: float = 0.0  # the engine's uptime
    counters: Mapping[str, int] = field(default_factory=dict)
    info: Mapping[str, str] = field(default_factory=dict)
    host: Mapping[str, float] = field(default_factory=dict)
    calls: tuple[Calls, ...] = ()

    def asked(self, *, is_replica: bool) -> NodeSample:
        """Return a copy of the sample that counts only commands sent by clients. For a replica, this drops
        the write commands, because they came from the primary."""
        if not is_replica:
            return self
        calls = tuple(each for each in self.calls if "@write" not in each.categories)
        return replace(self, calls=calls, counters={**self.counters, "replies_waited_us": 0})


Value = Callable[[NodeSample], float]  # raises KeyError if the node does not report the value
Unit = Literal["Bytes", "Count", "Percent", "Seconds", "Milliseconds", "Microseconds", "Bytes/Second", "None"]


class MemoryDbMetric(NamedTuple):
    name: str
    unit: Unit
    value: Value
    per: Value | None = None
    grows: bool = False  # cumulative since the node or engine started; the metric is the increase per period
    across: Callable[[Iterable[float]], float] = sum  # how the values of nodes are combined: sum, max or min
    of: Literal["nodes", "primaries", "hosts"] = "nodes"  # what counts towards the cluster's value
    asked: bool = False  # exclude replicated writes from a replica's own value too
    resets: bool = True  # a cumulative value starts again from zero when the node or engine restarts


class Datum(NamedTuple):
    metric: MemoryDbMetric
    value: float  # for the period
    total: float  # since the start, for cumulative metrics
    node: NodeSpec | None  # None for the whole cluster


def _info(*names: str) -> Value:
    return lambda sample: sum(float(sample.info[name]) for name in names)


def _counter(name: str) -> Value:
    return lambda sample: sample.counters[name]


def _host(name: str) -> Value:
    return lambda sample: sample.host[name]


def _keys(sample: NodeSample) -> float:
    sample.info["used_memory"]  # raises KeyError unless the engine answered
    return in_databases(sample.info, "keys")


def _average_ttl(sample: NodeSample) -> float:
    sample.info["used_memory"]
    return float(fields_of(sample.info.get("db0", "")).get("avg_ttl", 0))


def _calls(*categories: str) -> Value:
    return lambda sample: sum(each.number for each in _among(sample, categories))


def _us(*categories: str) -> Value:
    return lambda sample: sum(each.us for each in _among(sample, categories))


def _among(sample: NodeSample, categories: Sequence[str]) -> Iterator[Calls]:
    if not sample.calls:
        raise KeyError("commandstats")
    calls = (
        each for each in sample.calls if each.command != "memory|usage"
    )  # the consistency check sends it for each key
    return (each for each in calls if not each.categories.isdisjoint(categories))


def _scripts(sample: NodeSample) -> float:
    return sum(
        each.number for each in _among(sample, ["@scripting"]) if each.command.startswith(("eval", "fcall"))
    )


def _memory_limit(sample: NodeSample) -> float:
    return float(sample.info["maxmemory"]) or float(sample.info["total_system_memory"])


def _is_in_sync(sample: NodeSample) -> float:
    if sample.serving == ServingState.JOURNAL:
        raise KeyError("it has no engine")
    if sample.serving == ServingState.PRIMARY:
        return sample.confirmed
    return sample.serving == ServingState.REPLICA


def _lag(sample: NodeSample) -> float:
    if sample.serving in (ServingState.PRIMARY, ServingState.JOURNAL):
        raise KeyError("only replicas have one")
    return sample.lag_s


def _written_us(sample: NodeSample) -> float:
    """Return the total microseconds that a node spent on write commands, including the time that replies
    waited for a commit. All such waiting is attributed to writes, because reads rarely wait."""
    return _us("@write")(sample) + sample.counters["replies_waited_us"]


_Metric = MemoryDbMetric
_TRACKED_MAX: Final = float(PARAMETERS["tracking-table-max-keys"].default)
METRICS: Final = (
    _Metric("ActiveDefragHits", "Count", _info("active_defrag_hits"), grows=True),
    _Metric("AuthenticationFailures", "Count", _counter("logins_refused"), grows=True),
    _Metric("BytesUsedForMemoryDB", "Bytes", _info("used_memory")),
    _Metric(
        "CPUUtilization", "Percent", _host("cpu_busy_seconds"), _host("cpu_seconds"), grows=True, of="hosts"
    ),
    _Metric("CommandAuthorizationFailures", "Count", _info("acl_access_denied_cmd"), grows=True),
    _Metric("CurrConnections", "Count", _counter("sessions")),
    _Metric("CurrItems", "Count", _keys, of="primaries"),
    _Metric("DB0AverageTTL", "Milliseconds", _average_ttl, across=max, of="primaries"),
    _Metric("DatabaseMemoryUsagePercentage", "Percent", _info("used_memory"), _memory_limit),
    _Metric(
        "EngineCPUUtilization",
        "Percent",
        _info("used_cpu_sys_main_thread", "used_cpu_user_main_thread"),
        lambda sample: sample.age_s,
        grows=True,
    ),
    _Metric("ErrorCount", "Count", _info("total_error_replies"), grows=True),
    _Metric("Evictions", "Count", _info("evicted_keys"), grows=True),
    _Metric("FreeableMemory", "Bytes", _host("memory_free_bytes"), of="hosts"),
    _Metric("IsPrimary", "Count", lambda sample: sample.serving == ServingState.PRIMARY),
    _Metric("KeyAuthorizationFailures", "Count", _info("acl_access_denied_key"), grows=True),
    _Metric("KeysTracked", "Percent", _info("tracking_total_keys"), lambda sample: _TRACKED_MAX),
    _Metric("KeyspaceHits", "Count", _info("keyspace_hits"), grows=True),
    _Metric("KeyspaceMisses", "Count", _info("keyspace_misses"), grows=True),
    _Metric(
        "MaxReplicationThroughput",
        "Bytes/Second",
        lambda sample: _info("instantaneous_output_repl_kbps")(sample) * 1024,
        across=max,
        of="primaries",
    ),
    _Metric("MemoryFragmentationRatio", "None", _info("mem_fragmentation_ratio"), across=max),
    _Metric("NetworkBytesIn", "Bytes", _host("network_in_bytes"), grows=True, of="hosts"),
    _Metric("NetworkBytesOut", "Bytes", _host("network_out_bytes"), grows=True, of="hosts"),
    _Metric("NewConnections", "Count", _counter("sessions_opened"), grows=True),
    _Metric("PrimaryLinkHealthStatus", "Count", _is_in_sync, across=min),
    _Metric("Reclaimed", "Count", _info("expired_keys"), grows=True),
    _Metric(
        "ReplicationBytes", "Bytes", lambda sample: sample.committed, grows=True, of="primaries", resets=False
    ),
    _Metric("ReplicationLag", "Seconds", _lag, across=max),
    _Metric("SuccessfulReadRequestLatency", "Microseconds", _us("@read"), _calls("@read"), grows=True),
    _Metric(
        "SuccessfulWriteRequestLatency", "Microseconds", _written_us, _calls("@write"), grows=True, asked=True
    ),
    _Metric("EvalBasedCmds", "Count", _scripts, grows=True),
    _Metric("GeoSpatialBasedCmds", "Count", _calls("@geo"), grows=True),
    _Metric("GetTypeCmds", "Count", _calls("@read"), grows=True),
    _Metric("HashBasedCmds", "Count", _calls("@hash"), grows=True),
    _Metric("HyperLogLogBasedCmds", "Count", _calls("@hyperloglog"), grows=True),
    _Metric("KeyBasedCmds", "Count", _calls("@keyspace"), grows=True),
    _Metric("ListBasedCmds", "Count", _calls("@list"), grows=True),
    _Metric("PubSubBasedCmds", "Count", _calls("@pubsub"), grows=True),
    _Metric("SetBasedCmds", "Count", _calls("@set"), grows=True),
    _Metric("SetTypeCmds", "Count", _calls("@write"), grows=True),
    _Metric("SortedSetBasedCmds", "Count", _calls("@sortedset"), grows=True),
    _Metric("StreamBasedCmds", "Count", _calls("@stream"), grows=True),
    _Metric("StringBasedCmds", "Count", _calls("@string", "@bitmap"), grows=True),
)


class _Part(NamedTuple):
    """One node's contribution to a cluster-wide metric.

    `value` is the measurement for one sampling period. For a ratio, such as latency per command, `value` is
    the numerator and `per` the denominator. `total` is the cumulative value over all periods.
    """

    value: float
    per: float
    total: float

    def result(self, metric: MemoryDbMetric) -> float | None:
        if metric.per is None:
            return self.value
        factor = 100 if metric.unit == "Percent" else 1
        return self.value / self.per * factor if self.per else None


def calls_in(info: Mapping[str, str], categories: Mapping[str, str]) -> tuple[Calls, ...]:
    """Return the call count and time of each command in the engine's INFO fields `info`. `categories` maps
    commands to their ACL categories."""
    found = []
    for name, value in info.items():
        command = name.removeprefix("cmdstat_")
        if command != name and command in categories:
            stats = fields_of(value)
            of = frozenset(categories[command].split())
            found.append(Calls(command, of, float(stats["calls"]), float(stats["usec"])))
    return tuple(found)


def baselines(
    before: Mapping[NodeId, NodeSample], now: Mapping[NodeId, NodeSample], nodes: Iterable[NodeId]
) -> dict[NodeId, NodeSample]:
    """Return the samples with which the next period starts: the last values that each of `nodes` reported.

    A node or engine that has not answered keeps its earlier values. Otherwise everything that it has counted
    since its start would be counted again when it is back.
    """
    found = {}
    for node in nodes:
        old, new = before.get(node), now.get(node)
        if old is not None and new is not None:
            new = replace(new, committed=max(old.committed, new.committed))
            if not new.info:
                new = replace(new, info=old.info, calls=old.calls, age_s=old.age_s, at_s=old.at_s)
            if not new.host:
                new = replace(new, host=old.host)
        if (latest := new or old) is not None:
            found[node] = latest
    return found


def measure(
    topology: Topology, before: Mapping[NodeId, NodeSample], now: Mapping[NodeId, NodeSample]
) -> Iterator[Datum]:
    """Compute the MemoryDB metrics for one sampling period, and yield them per node and for the whole
    cluster.

    `before` and `now` hold the nodes' samples from the start and the end of the period. If a node is missing
    from `before`, its period begins when the node started.
    """
    pairs = {node.id: (before.get(node.id), now[node.id]) for node in topology.nodes if node.id in now}
    asked = {node: _asked(*pair) for node, pair in pairs.items()}
    for metric in METRICS:
        for node in topology.nodes:
            if node.id not in pairs:
                continue
            part = _part(metric, *(asked if metric.asked else pairs)[node.id])
            if part is not None and (value := part.result(metric)) is not None:
                yield Datum(metric, value, part.total, node)
        yield from _of_cluster(metric, topology, asked, before)


def _asked(before: NodeSample | None, now: NodeSample) -> tuple[NodeSample | None, NodeSample]:
    is_replica = now.serving != ServingState.PRIMARY
    return before and before.asked(is_replica=is_replica), now.asked(is_replica=is_replica)


def _part(metric: MemoryDbMetric, before: NodeSample | None, now: NodeSample) -> _Part | None:
    try:
        total = metric.value(now)
        per = 0.0 if metric.per is None else metric.per(now)
    except KeyError:
        return None
    if not metric.grows or before is None:
        return _Part(total, per, total)
    try:
        was, was_per = metric.value(before), 0.0 if metric.per is None else metric.per(before)
    except KeyError:  # the engine was down
        return _Part(total, per, total)
    if not metric.resets:  # a node that is catching up reports less for a while
        return _Part(max(0, total - was), per, max(total, was))
    return _Part(_growth(was, total), _growth(was_per, per), total)


def _growth(before: float, now: float) -> float:
    """Return the increase of a counter. A smaller value than before means that the counter restarted from
    zero."""
    return now - before if now >= before else now


def _shared_baseline(
    metric: MemoryDbMetric, node: NodeSpec, topology: Topology, before: Mapping[NodeId, NodeSample]
) -> NodeSample | None:
    """Return the most recent baseline for a value that `node` shares with the other nodes of its host or
    shard. The node's own baseline may be older, and another node has then reported the increase since."""
    if metric.of == "hosts":
        samples = [before[it.id] for it in topology.nodes if it.host == node.host and it.id in before]
        return max(samples, key=lambda sample: (bool(sample.host), sample.at_s), default=None)
    samples = [before[it.id] for it in topology.nodes if it.shard == node.shard and it.id in before]
    return max(samples, key=lambda sample: sample.committed, default=None)


def _of_cluster(
    metric: MemoryDbMetric,
    topology: Topology,
    pairs: Mapping[NodeId, tuple[NodeSample | None, NodeSample]],
    before: Mapping[NodeId, NodeSample],
) -> Iterator[Datum]:
    parts: dict[str, _Part] = {}
    for node in topology.nodes:
        if node.id not in pairs or (
            metric.of == "primaries" and pairs[node.id][1].serving != ServingState.PRIMARY
        ):
            continue
        start, end = pairs[node.id]
        if metric.grows and metric.of != "nodes":
            start = _shared_baseline(metric, node, topology, before)
        if (part := _part(metric, start, end)) is not None:
            parts.setdefault(node.host if metric.of == "hosts" else node.id, part)
    if not parts:
        return
    added = _Part(*(metric.across(column) for column in zip(*parts.values(), strict=True)))
    if (value := added.result(metric)) is not None:
        yield Datum(metric, value, added.total, None)
