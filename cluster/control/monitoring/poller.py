"""Polls a cluster repeatedly for its metrics.

Nodes are polled on request, in parallel, and keep no state for it. This module remembers the previous sample
and how long each replica has lagged.
"""

import threading
import time
from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from azimuth.cluster.az.topology import ShardSpec, Topology
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.layout_refresh import refresh_layout
from azimuth.cluster.control.local.status import OFFSET_ANSWER_S
from azimuth.cluster.control.monitoring.memorydb_metrics import NodeSample, baselines, calls_in
from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.cluster_status import primary_of
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.types import NodeId, ShardId

MARKS_KEPT: Final = 500
Answers = Mapping[NodeId, NodeStatus]
Reports = Mapping[NodeId, admin_pb2.EngineInfoReply]


@dataclass(frozen=True, slots=True)
class ClusterSample:
    """The statuses and statistics from one poll of a cluster's nodes.

    Nodes that did not answer are left out. `before` holds the statistics that each node reported last before
    this poll, for computing rates.
    """

    topology: Topology
    answers: Answers
    reports: Reports
    before: Mapping[NodeId, NodeSample]
    now: Mapping[NodeId, NodeSample]


def committed_in(shard: ShardSpec, answers: Answers) -> int | None:
    """Return the commit offset that the shard's primary reports, or None if no primary answered."""
    primary = primary_of(answers[node.id] for node in shard.nodes if node.id in answers)
    return None if primary is None else primary.commit_offset


class ClusterPoller:
    """A poller that samples a cluster and remembers the previous sample. Thread-safe."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        self._before: dict[NodeId, NodeSample] = {}
        # Each shard's (time, commit offset) history. A replica's lag is the age of the first mark it lacks.
        self._marks: defaultdict[ShardId, deque[tuple[float, int]]] = defaultdict(
            partial(deque, maxlen=MARKS_KEPT)
        )

        self._reached: dict[NodeId, int] = {}  # the highest offset that each node's engine has applied

    def poll(self) -> ClusterSample:
        """Poll all nodes and return a sample. Raises ConfigError if the cluster was deleted."""
        with self._lock:
            launcher = refresh_layout(self._directory)
            topology = launcher.topology
            with launcher.admin(allow_expired_certificate=True) as admin:
                answers = self._ask(topology, admin)
                reports = admin.engine_reports(list(answers))
            now = {
                node.id: self._sample_node(shard.id, answers[node.id], reports.get(node.id))
                for shard in topology.shards
                for node in shard.nodes
                if node.id in answers
            }
            before = self._before
            self._before = baselines(before, now, [node.id for node in topology.nodes])
            return ClusterSample(topology, answers, reports, before, now)

    def _ask(self, topology: Topology, admin: AdminClient) -> Answers:
        """Return the status of each node that answers.

        If a replica seems to lag, the nodes are polled again. The lag may be false, because a node's reply
        carries the applied offset that the node read from its engine during the previous poll.
        """
        nodes = [node.id for node in topology.nodes]
        answers = ask(topology, admin, nodes)
        self._mark(topology, answers)
        if any(answer.applied_offset < answer.commit_offset for answer in answers.values()):
            time.sleep(OFFSET_ANSWER_S)
            answers = ask(topology, admin, list(answers))
            self._mark(topology, answers)
        return answers

    def _mark(self, topology: Topology, answers: Answers) -> None:
        for shard in topology.shards:
            if (committed := committed_in(shard, answers)) is not None:
                self._marks[shard.id].append((time.monotonic(), committed))

    def _sample_node(
        self, shard: ShardId, answer: NodeStatus, report: admin_pb2.EngineInfoReply | None
    ) -> NodeSample:
        at_s, node = time.monotonic(), answer.node
        # A rebuilt engine restarts at offset 0. Lag counts from when the node stopped making progress.
        self._reached[node] = reached = max(self._reached.get(node, 0), answer.applied_offset)
        info = {} if report is None else parse_info(report.info)
        since = (at for at, committed in self._marks[shard] if committed > reached)
        return NodeSample(
            at_s=at_s,
            serving=answer.serving,
            confirmed=answer.confirmed,
            committed=answer.commit_offset,
            lag_s=at_s - next(since, at_s),
            age_s=self._engine_age_s(node, info, at_s),
            counters=answer.counters,
            info=info,
            host={} if report is None else dict(report.host),
            calls=() if report is None else calls_in(info, report.categories),
        )

    def _engine_age_s(self, node: NodeId, info: Mapping[str, str], at_s: float) -> float:
        """Return the engine's uptime in seconds. INFO reports only whole seconds, so after the first poll the
        uptime is advanced by the local clock."""
        before = self._before.get(node)
        if before is not None and info and before.info.get("run_id") == info.get("run_id"):
            return before.age_s + at_s - before.at_s
        return float(info.get("uptime_in_seconds", 0))
