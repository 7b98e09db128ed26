"""The cluster's metrics in Prometheus' text format, as `azimuth metrics` prints and serves them.

Each scrape polls all nodes in parallel. A node that does not answer has `azimuth_node_up 0`. Names and units
follow Prometheus' conventions: seconds, bytes, and `_total` for counters, which never fall while the exporter
runs (counters.py). docs/reference/metrics.md lists the metrics. MemoryDB's metrics are exported too
(memorydb_metrics.py).
"""

import threading
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric, SummaryMetricFamily
from prometheus_client.registry import Collector

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.control.monitoring.counters import Counters
from azimuth.cluster.control.monitoring.memorydb_metrics import measure
from azimuth.cluster.control.monitoring.poller import Answers, ClusterPoller, ClusterSample, committed_in
from azimuth.cluster.engine.info import fields_of, in_databases, parse_info
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.node_status import NodeStatus

LABELS = ("node", "shard", "az")
DAY_S = 86_400


@dataclass(frozen=True, slots=True)
class Figure:
    """The definition of one metric of a node or its engine."""

    source: str  # a counter of NodeStatus, or a field of INFO
    name: str
    help: str
    kind: Literal["counter", "gauge"] = "counter"
    unit: float = 1  # factor from the source's unit to the unit in the metric's name


NODE = (
    Figure("sessions", "client_connections", "Clients that are connected.", "gauge"),
    Figure("client_errors_contained", "client_errors_contained", "Bugs that closed a client's connection."),
    Figure("client_memory_bytes", "client_memory_bytes", "Memory that is held for clients.", "gauge"),
    Figure("clients_evicted", "clients_evicted", "Clients disconnected to free memory or a connection."),
    Figure("commands", "commands", "Commands of clients."),
    Figure("logins_refused", "logins_refused", "Logins with a wrong name or password."),
    Figure("late_ticks", "late_ticks", "How often the node got too little CPU time."),
    Figure("log_bytes", "log_bytes", "The size of the log on disk.", "gauge"),
    Figure("wal_bytes", "log_written_bytes", "Written to the log."),
    Figure("peer_bytes_sent", "peer_sent_bytes", "Sent to other nodes."),
    Figure("peer_bytes_received", "peer_received_bytes", "Received from other nodes."),
    Figure("peer_messages_dropped", "peer_messages_dropped", "Messages that did not get to other nodes."),
    Figure("snapshots_made", "snapshots_made", "Snapshots that the node has made."),
    Figure("snapshots_failed", "snapshots_failed", "The node's own snapshots that have failed."),
    Figure("daily_snapshots_failed", "daily_snapshots_failed", "Daily snapshots that have failed."),
    Figure("archive_lag_ms", "archive_lag_seconds", "The age of the newest restorable time.", "gauge", 0.001),
    Figure("archive_failures", "archive_failures", "Failed attempts to archive the log."),
    Figure("snapshot_bytes", "snapshot_bytes", "The size of the newest snapshot.", "gauge"),
    Figure("check_keys", "consistency_keys_compared", "Keys that the node has compared with its replicas."),
    Figure("check_passes", "consistency_passes", "Passes of the consistency check over all keys."),
    Figure("check_mismatches", "consistency_mismatches", "Keys that differ between members.", "gauge"),
    Figure("followers", "followers", "Connections that have sent PSYNC or SYNC.", "gauge"),
    Figure("follower_lag_bytes", "follower_lag_bytes", "How far the slowest follower is behind.", "gauge"),
    Figure("follower_full_syncs", "follower_full_syncs", "Snapshots that followers have been sent."),
    Figure("follower_partial_syncs", "follower_partial_syncs", "How often a follower resumed at its offset."),
    Figure("follower_sent_bytes", "follower_sent_bytes", "Sent to followers."),
    Figure("following_stopped", "following_stopped", "Whether the migration has stopped.", "gauge"),
    Figure("following_links_down", "following_links_down", "Source shards that are not followed.", "gauge"),
    Figure("following_links_copying", "following_links_copying", "Source shards being copied.", "gauge"),
    Figure(
        "following_full_copies", "following_full_copies", "Full copies that the migration began.", "gauge"
    ),
    Figure("following_lag_bytes", "following_lag_bytes", "Of the source, and not committed here.", "gauge"),
    Figure("following_lag_ms", "following_lag_seconds", "Age of the oldest missing write.", "gauge", 0.001),
    Figure("engine_deaths", "engine_deaths", "How often the node's engine has ended unexpectedly."),
    Figure("slow_disk", "slow_disk", "Whether the disk is much slower than another member's.", "gauge"),
    Figure("slow_engine", "slow_engine", "Whether the engine is much slower than another member's.", "gauge"),
    Figure("slow_links", "slow_links", "Whether the links are much slower than another member's.", "gauge"),
    Figure(
        "clock_skew_ms", "clock_skew_seconds", "Offset from the other members; 0 if small.", "gauge", 0.001
    ),
    Figure("key_lost", "master_key_lost", "Whether the node could not start again: no master key.", "gauge"),
    Figure("tls_left_s", "certificate_left_seconds", "Time until the certificate expires.", "gauge"),
    Figure("tls_lifetime_s", "certificate_lifetime_seconds", "The certificate's whole validity.", "gauge"),
)
HOST = (
    Figure("disk_bytes", "disk_bytes", "The disk with the node's data.", "gauge"),
    Figure("disk_free_bytes", "disk_free_bytes", "Free space on the node's disk.", "gauge"),
)
ENGINE = (
    Figure("used_memory", "memory_bytes", "The engine's used_memory.", "gauge"),
    Figure("mem_fragmentation_ratio", "memory_fragmentation_ratio", "Resident / used memory.", "gauge"),
    Figure("used_cpu_user", "cpu_user_seconds", "CPU time in user mode."),
    Figure("used_cpu_sys", "cpu_system_seconds", "CPU time in the kernel."),
    Figure("keyspace_hits", "keyspace_hits", "Reads that found their key."),
    Figure("keyspace_misses", "keyspace_misses", "Reads that did not find their key."),
    Figure("expired_keys", "expired_keys", "Keys that have expired."),
    Figure("blocked_clients", "blocked_clients", "Clients that wait in BLPOP and the like.", "gauge"),
)


@dataclass(slots=True)
class _Families:
    """A collection of Prometheus metric families by name, to which the samples of all nodes are added."""

    found: dict[str, Metric] = field(default_factory=dict)

    def gauge(self, name: str, text: str, labels: Iterable[str], value: float) -> None:
        family = self.found.setdefault(name, GaugeMetricFamily(f"azimuth_{name}", text, labels=LABELS))
        assert isinstance(family, GaugeMetricFamily)
        family.add_metric(list(labels), value)

    def counter(self, name: str, text: str, labels: Iterable[str], value: float, *more: str) -> None:
        """Add a sample to the Prometheus counter `name`, whose help text is `text`.

        `labels` holds the values of the labels node, shard and zone, followed by the values of any extra
        labels. `more` holds the names of those extra labels.
        """
        family = self.found.setdefault(
            name, CounterMetricFamily(f"azimuth_{name}", text, labels=[*LABELS, *more])
        )
        assert isinstance(family, CounterMetricFamily)
        family.add_metric(list(labels), value)

    def summary(self, name: str, text: str, labels: Iterable[str], count: int, micros: int) -> None:
        family = self.found.setdefault(name, SummaryMetricFamily(f"azimuth_{name}", text, labels=LABELS))
        assert isinstance(family, SummaryMetricFamily)
        family.add_metric(list(labels), count, micros / 1e6)

    def figure(self, figure: Figure, prefix: str, labels: Iterable[str], value: float) -> None:
        add = self.gauge if figure.kind == "gauge" else self.counter
        add(prefix + figure.name, figure.help, labels, value * figure.unit)


def families(sample: ClusterSample, counters: Counters | None = None) -> Iterator[Metric]:
    """Yield the metric families for all nodes in `sample`. `counters` holds the state of earlier scrapes."""
    counters = counters or Counters()
    return counters.monotonic(_reported(sample, counters), {node.id for node in sample.topology.nodes})


def _reported(sample: ClusterSample, counters: Counters) -> Iterator[Metric]:
    """Yield the metric families with the counter values that the nodes report."""
    found = _Families()
    for shard in sample.topology.shards:
        committed = committed_in(shard, sample.answers)
        voters = _voters(shard, sample.answers)
        for node in shard.nodes:
            labels = (node.id, shard.id, node.az)
            answer, report = sample.answers.get(node.id), sample.reports.get(node.id)
            found.gauge("node_up", "Whether the node answers.", labels, answer is not None)
            found.gauge("voter", "Whether it counts for the shard's majority.", labels, node.id in voters)
            if answer is not None:
                _add_node(found, labels, answer, committed)
            if report is not None:
                _add_host(found, labels, report.host)
                if report.info:
                    _add_engine(found, labels, report.info)
    yield from found.found.values()
    yield from _memorydb(sample, counters)


def _voters(shard: ShardSpec, answers: Answers) -> Collection[str]:
    """Return the shard's voters as reported by its most up-to-date node, or else as configured."""
    own = [answers[node.id] for node in shard.nodes if node.id in answers and answers[node.id].voters]
    if own:
        return max(own, key=lambda answer: (answer.term, answer.commit_index)).voters
    return [node.id for node in shard.nodes if not node.joining]


def _memorydb(sample: ClusterSample, counters: Counters) -> Iterator[Metric]:
    """Yield the Prometheus metrics that mirror Amazon MemoryDB's CloudWatch metrics. Cumulative metrics are
    exported as totals since the start, for use with Prometheus' `rate`."""
    found: dict[str, Metric] = {}
    for metric, value, total, node in measure(sample.topology, sample.before, sample.now):
        name = f"memorydb_{metric.name}" if node else f"memorydb_cluster_{metric.name}"
        is_total = metric.grows and metric.per is None
        if is_total and node is None:  # the sum of the nodes' totals would fall when one of them is down
            total = counters.add(name, value)
        family_of = CounterMetricFamily if is_total else GaugeMetricFamily
        text = f"{metric.name} of {'a node' if node else 'the cluster'}, {metric.unit}."
        family = found.setdefault(name, family_of(name, text, labels=LABELS if node else ["cluster"]))
        labels = [node.id, node.shard, node.az] if node else [sample.topology.name]
        family.add_metric(labels, total if is_total else value)  # type: ignore[attr-defined]  # both have it
    yield from found.values()


def _add_node(found: _Families, labels: tuple[str, ...], answer: NodeStatus, committed: int | None) -> None:
    found.gauge("primary", "Whether it serves as its shard's primary.", labels, answer.is_primary)
    found.gauge("term", "The Raft term, which rises with each election.", labels, answer.term)
    found.gauge("uptime_seconds", "How long the node has run.", labels, answer.uptime_ms / 1000)
    found.gauge("commit_offset_bytes", "Bytes of committed effects.", labels, answer.commit_offset)
    if answer.engine_pid and committed is not None:
        text = "Committed, and not applied by this engine yet."
        found.gauge("lag_bytes", text, labels, max(0, committed - answer.applied_offset))
    counters = answer.counters
    for figure in NODE:
        if figure.source in counters:
            found.figure(figure, "", labels, counters[figure.source])
    for name in sorted(counters):
        if name.startswith("fallbacks_"):
            text = "Commands that Python handled instead of the native path."
            with_reason = (*labels, name.removeprefix("fallbacks_"))
            found.counter("native_fallbacks", text, with_reason, counters[name], "reason")
    if "replies_waited" in counters:
        count, micros = counters["replies_waited"], counters.get("replies_waited_us", 0)
        found.summary("commit_wait_seconds", "How long replies waited for a commit.", labels, count, micros)
        count, micros = counters.get("wal_batches", 0), counters.get("wal_write_us", 0)
        found.summary("log_write_seconds", "How long synced log writes took.", labels, count, micros)


def _add_host(found: _Families, labels: tuple[str, ...], host: Mapping[str, float]) -> None:
    for figure in HOST:
        if figure.source in host:
            found.figure(figure, "", labels, host[figure.source])


def _add_engine(found: _Families, labels: tuple[str, ...], info: bytes) -> None:
    fields = parse_info(info)
    if "maxmemory" in fields:
        limit = float(fields["maxmemory"]) or float(fields["total_system_memory"])
        found.gauge("engine_memory_limit_bytes", "maxmemory, or all that the machine has.", labels, limit)
    for figure in ENGINE:
        if figure.source in fields:
            found.figure(figure, "engine_", labels, float(fields[figure.source]))
    found.gauge("engine_keys", "Keys.", labels, in_databases(fields, "keys"))
    expiring = in_databases(fields, "expires")
    found.gauge("engine_expiring_keys", "Keys that have a time to live.", labels, expiring)
    scope = fields.get("maxmemory_policy", "").partition("-")[0]
    evictable = {"allkeys": in_databases(fields, "keys"), "volatile": expiring}.get(scope, 0)
    found.gauge("engine_evictable_keys", "Keys that maxmemory-policy may evict.", labels, evictable)
    for name, value in fields.items():
        kind, _, which = name.partition("_")
        if kind == "cmdstat":
            stats = fields_of(value)
            own = (*labels, which)
            found.counter("engine_calls", "Calls by command.", own, float(stats["calls"]), "command")
            seconds = float(stats["usec"]) / 1e6
            found.counter("engine_call_seconds", "Processor time by command.", own, seconds, "command")
        elif kind == "errorstat":
            count = float(fields_of(value)["count"])
            found.counter("engine_errors", "Errors by their code.", (*labels, which), count, "error")


class ClusterCollector(Collector):
    """A Prometheus collector that polls the cluster on every scrape."""

    def __init__(self, watcher: ClusterPoller) -> None:
        self._watcher = watcher
        self._counters = Counters()
        self._lock = threading.Lock()  # samples must reach the counters in order

    def collect(self) -> Iterator[Metric]:
        found: list[Metric] = []
        with self._lock, suppress(ConfigError):  # deleted meanwhile
            found = list(families(self._watcher.poll(), self._counters))
        yield from found
