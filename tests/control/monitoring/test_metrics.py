"""The metrics of `azimuth metrics`, computed from made-up replies. tests/e2e/test_tools.py uses real
nodes."""

from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import Metric
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, free_base_port
from azimuth.cluster.control.local.up import plan as plan_cluster
from azimuth.cluster.control.monitoring import poller
from azimuth.cluster.control.monitoring.memorydb_metrics import METRICS, NodeSample, calls_in, measure
from azimuth.cluster.control.monitoring.metrics import ENGINE, HOST, NODE, families
from azimuth.cluster.control.monitoring.poller import ClusterPoller, ClusterSample
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.system.config import save
from azimuth.cluster.types import NodeId
from tests.az.sample_topology import plan
from tests.support.statuses import node_status

TOPOLOGY = plan(1)
FIRST, SECOND, THIRD = (node.id for node in TOPOLOGY.nodes)
INFO = b"""# Memory\r
used_memory:1000\r
# Commandstats\r
maxmemory:0\r
total_system_memory:4000\r
cmdstat_config|get:calls=3,usec=2000000,usec_per_call=1.00,rejected_calls=0,failed_calls=0\r
# Errorstats\r
errorstat_WRONGTYPE:count=2\r
# Keyspace\r
db0:keys=7,expires=2,avg_ttl=0\r
"""
HOST_VALUES = dict.fromkeys((figure.source for figure in HOST), 5.0)


def exported(
    answers: Mapping[NodeId, NodeStatus], infos: Mapping[NodeId, bytes]
) -> dict[tuple[str, str], float]:
    """Export the metrics as text, parse them back, and return the values by name and node. Other labels are
    ignored."""

    class Once(Collector):
        def collect(self) -> Iterator[Metric]:
            reports = {
                node: admin_pb2.EngineInfoReply(info=info, host=HOST_VALUES) for node, info in infos.items()
            }
            yield from families(ClusterSample(TOPOLOGY, answers, reports, {}, {}))

    registry = CollectorRegistry()
    registry.register(Once())
    text = generate_latest(registry).decode()
    return {
        (sample.name, sample.labels["node"]): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_silent_node_has_only_up_and_voter_metrics() -> None:
    values = exported({}, {})
    nodes = (FIRST, SECOND, THIRD)
    voters = {("azimuth_voter", node): 1 for node in nodes}
    assert values == {("azimuth_node_up", node): 0 for node in nodes} | voters


def test_lag_is_what_the_primary_has_committed_and_an_engine_has_not_applied() -> None:
    answers = {
        FIRST: node_status(serving="primary", commit_offset=100, applied_offset=120, engine_pid=1),
        SECOND: node_status(serving="replica", commit_offset=90, applied_offset=70, engine_pid=1),
        THIRD: node_status(serving="journal", commit_offset=90),
    }
    values = exported(answers, {})
    assert values["azimuth_lag_bytes", FIRST] == 0
    assert values["azimuth_lag_bytes", SECOND] == 30
    assert ("azimuth_lag_bytes", THIRD) not in values, "it has no engine"
    assert [values["azimuth_primary", node] for node in (FIRST, SECOND, THIRD)] == [1, 0, 0]


def test_times_are_in_seconds_and_counters_end_in_total() -> None:
    counters = {
        "replies_waited": 4,
        "replies_waited_us": 2_000,
        "wal_batches": 2,
        "wal_write_us": 5_000_000,
        "tls_left_s": 172_800,
        "commands": 9,
    }
    values = exported({FIRST: node_status(uptime_ms=1_500, counters=counters)}, {})
    assert values["azimuth_commit_wait_seconds_sum", FIRST] == 0.002
    assert values["azimuth_commit_wait_seconds_count", FIRST] == 4
    assert values["azimuth_log_write_seconds_sum", FIRST] == 5
    assert values["azimuth_certificate_left_seconds", FIRST] == 172_800
    assert values["azimuth_commands_total", FIRST] == 9
    assert values["azimuth_uptime_seconds", FIRST] == 1.5


def test_engine_metrics_come_from_info() -> None:
    values = exported({}, {FIRST: INFO, SECOND: b""})
    assert values["azimuth_engine_memory_bytes", FIRST] == 1000
    assert values["azimuth_engine_memory_limit_bytes", FIRST] == 4000, "without maxmemory, all that there is"
    assert values["azimuth_engine_keys", FIRST] == 7
    assert values["azimuth_engine_expiring_keys", FIRST] == 2
    assert values["azimuth_engine_calls_total", FIRST] == 3
    assert values["azimuth_engine_call_seconds_total", FIRST] == 2
    assert values["azimuth_engine_errors_total", FIRST] == 2
    assert ("azimuth_engine_keys", SECOND) not in values, "it has none now"


@pytest.mark.parametrize(("policy", "keys"), [("noeviction", 0), ("volatile-ttl", 2), ("allkeys-lru", 7)])
def test_evictable_keys_follow_from_the_policy(policy: str, keys: int) -> None:
    values = exported({}, {FIRST: INFO + f"maxmemory_policy:{policy}\r\n".encode()})
    assert values["azimuth_engine_evictable_keys", FIRST] == keys


def test_every_metric_is_documented() -> None:
    counters = {figure.source: 1 for figure in NODE} | dict.fromkeys(("replies_waited", "wal_batches"), 1)
    answer = node_status(serving="primary", engine_pid=1, counters=counters)
    info = INFO + "".join(f"{figure.source}:1\r\n" for figure in ENGINE).encode()
    explained = (Path(__file__).parents[3] / "docs" / "reference" / "metrics.md").read_text()
    for name, _ in exported({FIRST: answer}, {FIRST: info}):
        assert f"`{name.removesuffix('_sum').removesuffix('_count')}`" in explained


# -- MemoryDB's names --------------------------------------------------------------------------------------

CATEGORIES = {"get": "@read @string", "set": "@write @string", "eval": "@scripting", "ping": "@connection"}


def node_sample(*, role: str = "primary", gets: int = 0, sets: int = 0, **more: Any) -> NodeSample:
    info = {
        "cmdstat_get": f"calls={gets},usec={gets * 5},usec_per_call=5.00",
        "cmdstat_set": f"calls={sets},usec={sets * 10},usec_per_call=10.00",
        "cmdstat_ping": "calls=1000,usec=1000,usec_per_call=1.00",
        **more.pop("info", {}),
    }
    return NodeSample(serving=role, info=info, calls=calls_in(info, CATEGORIES), **more)


def measured(before: dict[NodeId, NodeSample], now: dict[NodeId, NodeSample]) -> dict[tuple[str, str], float]:
    """Return the MemoryDB metrics by name and node. The cluster's own values have an empty node id."""
    return {
        (metric.name, "" if node is None else node.id): value
        for metric, value, _, node in measure(TOPOLOGY, before, now)
    }


def test_counters_give_the_increase_per_period_and_handle_engine_restarts() -> None:
    values = measured({FIRST: node_sample(gets=10, sets=7)}, {FIRST: node_sample(gets=25, sets=3)})
    assert values["GetTypeCmds", FIRST] == 15
    assert values["SetTypeCmds", FIRST] == 3, "fewer than before: another engine"
    assert values["StringBasedCmds", FIRST] == (25 + 3) - 0 - 17


def test_replicated_writes_count_once_for_the_cluster() -> None:
    now = {
        FIRST: node_sample(gets=1, sets=100, info={"used_memory": "50", "db0": "keys=9,expires=0,avg_ttl=0"}),
        SECOND: node_sample(
            role="replica", gets=4, sets=100, info={"used_memory": "60", "db0": "keys=9,expires=0"}
        ),
    }
    values = measured({}, now)
    assert values["SetTypeCmds", SECOND] == 100, "as its engine counts"
    assert values["SetTypeCmds", ""] == 100
    assert values["GetTypeCmds", ""] == 5
    assert values["CurrItems", ""] == 9
    assert values["BytesUsedForMemoryDB", ""] == 110


def test_write_latency_includes_the_commit_wait() -> None:
    counters = {"replies_waited_us": 4_000}
    now = {
        FIRST: node_sample(gets=3, sets=4, counters=counters),
        SECOND: node_sample(role="replica", sets=4, counters=counters),
    }
    values = measured({}, now)
    assert values["SuccessfulReadRequestLatency", FIRST] == 5
    assert values["SuccessfulWriteRequestLatency", FIRST] == 1_010
    assert values["SuccessfulWriteRequestLatency", ""] == 1_010
    assert ("SuccessfulWriteRequestLatency", SECOND) not in values, "no client writes there"


def test_shared_host_counts_once() -> None:
    host = {"cpu_busy_seconds": 30.0, "cpu_seconds": 40.0, "memory_free_bytes": 7.0}
    values = measured({}, {FIRST: node_sample(host=host), SECOND: node_sample(role="replica", host=host)})
    assert values["FreeableMemory", SECOND] == 7
    assert values["FreeableMemory", ""] == 7
    assert values["CPUUtilization", ""] == 75


def test_only_replicas_have_lag_and_the_cluster_reports_the_maximum() -> None:
    now = {
        FIRST: node_sample(),
        SECOND: node_sample(role="replica", lag_s=3.0),
        THIRD: node_sample(role="rebuilding", lag_s=9.0),
    }
    values = measured({}, now)
    assert ("ReplicationLag", FIRST) not in values
    assert values["ReplicationLag", ""] == 9
    assert [values["PrimaryLinkHealthStatus", node] for node in (SECOND, THIRD, "")] == [1, 0, 0]


def test_journal_only_node_has_no_engine_metrics() -> None:
    assert not {name for name, node in measured({}, {FIRST: NodeSample(serving="journal")}) if node} - {
        "IsPrimary",
        "ReplicationBytes",
    }


def test_node_without_command_categories_has_no_command_metrics_rather_than_zeros() -> None:
    info = {"cmdstat_get": "calls=3,usec=9,usec_per_call=3.00"}
    values = measured({}, {FIRST: NodeSample(serving="primary", info=info, calls=calls_in(info, {}))})
    assert ("GetTypeCmds", FIRST) not in values


def test_every_memorydb_metric_is_documented() -> None:
    explained = (Path(__file__).parents[3] / "docs" / "reference" / "metrics.md").read_text()
    assert [metric.name for metric in METRICS if f"`{metric.name}`" not in explained] == []


@pytest.mark.process
def test_replica_lag_is_the_age_of_the_first_unapplied_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This also holds while the replica's engine is rebuilt, which restarts at offset 0."""
    port = free_base_port(1, 2, DEFAULT_AZS)
    save(plan_cluster(UpOptions(shards=1, port=port)), tmp_path / "cluster.toml")
    clock = iter(range(1000))
    monkeypatch.setattr(poller, "time", SimpleNamespace(monotonic=lambda: next(clock), sleep=lambda _: None))
    monkeypatch.setattr(
        Launcher, "admin", lambda *_, **__: nullcontext(SimpleNamespace(engine_reports=lambda nodes: {}))
    )
    watcher, lags = ClusterPoller(tmp_path), []
    for committed, applied in ((100, 100), (200, 200), (300, 200), (400, 200), (400, 0), (400, 400)):
        answers = {
            FIRST: node_status(
                node=FIRST, serving="primary", commit_offset=committed, applied_offset=committed
            ),
            SECOND: node_status(
                node=SECOND, serving="replica", commit_offset=committed, applied_offset=applied
            ),
        }
        monkeypatch.setattr(poller, "ask", lambda *_, answers=answers: answers)
        lags.append(watcher.poll().now[SECOND].lag_s)
    assert lags[0] == lags[1] == lags[-1] == 0
    assert 0 < lags[2] < lags[3] < lags[4]
