"""The record of a run as JSON: what `scenario run` prints and the report shows.

The verdict and the figures come from `cluster/scenario/result/`. This module adds the timeline and the
description of the cluster. The **recovery time** runs from the end of the last fault until every shard served
and every node had caught up. `acked`, `failed` and `in_doubt` include the operations of the clients' startup
and of the probe clients; the timeline and the throughput do not.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.live.harness.timeouts import Timeouts
from azimuth.cluster.scenario.checkers.common.findings import bounded
from azimuth.cluster.scenario.result import figures
from azimuth.cluster.scenario.result.evaluate import EXPECTATION, NOT_VERIFIED, evaluate
from azimuth.cluster.scenario.result.figures import percentile
from azimuth.cluster.scenario.result.observations import Observations
from azimuth.cluster.scenario.result.proof import proof_lines
from azimuth.cluster.scenario.result.verdict import RunResult
from azimuth.cluster.scenario.steps import is_minority
from azimuth.cluster.scenario.workloads.history import LOST_WRITE, Op, Result, Violation, is_read, is_write
from azimuth.cluster.types import NodeId

__all__ = ["Record", "percentile"]

STEP_MS: Final = 100  # width of a timeline bucket
LEASE_SLACK_US: Final = 100_000  # allows for a cut that takes effect link by link


@dataclass(frozen=True, slots=True)
class CommandRun:
    """One attempt at an operator's command in `azimuth chaos --operations`."""

    began_us: int
    ended_us: int
    command: str
    outcome: str  # done, failed or killed
    is_outdated: bool  # it ran in an outdated copy of the directory
    error: str

    def __str__(self) -> str:
        where, seconds = " in an outdated directory" * self.is_outdated, (self.ended_us - self.began_us) / 1e6
        return f"{self.command}{where}: {self.outcome} after {seconds:.1f} s. {self.error}".rstrip(". ")


@dataclass(slots=True, kw_only=True)
class Record(Observations):
    """The observations of a run, and the other facts that its report shows. In a live run, times are
    microseconds of CLOCK_MONOTONIC."""

    means: list[str] = field(default_factory=list)  # how faults were injected
    started: str = ""  # ISO time
    offset_us: int = 0  # wall clock minus CLOCK_MONOTONIC
    digests: dict[str, dict[str, str]] = field(default_factory=dict)
    recovery_ms: int | None = None
    versions: dict[str, str] = field(default_factory=dict)
    timeouts: Timeouts | None = None  # None in the simulator, and for asynchronous replication
    application: dict[str, Any] | None = None  # the JSON of a user's program that ran during the scenario
    commands: list[CommandRun] = field(default_factory=list)

    def read_node_logs(self, logs: Mapping[NodeId, Path]) -> None:
        """Record elections, starts and exits from the nodes' log files. Lines that are not JSON events are
        skipped."""
        for node, path in sorted(logs.items()):
            try:
                lines = path.read_text(errors="replace").splitlines()
            except OSError:
                continue
            for line in lines:
                try:
                    logged = json.loads(line)
                    what, when = logged["event"], datetime.fromisoformat(logged["timestamp"])
                except ValueError, KeyError, TypeError:
                    continue
                self.note(int(when.timestamp() * 1e6) - self.offset_us, node, what, logged)
        self.events.sort(key=lambda event: event.at_us)
        self.primaries.sort(key=lambda seen: seen.at_us)

    def count_minority_acks(self) -> int:
        """Return how many operations the nodes on the minority side of a partition acknowledged.

        An isolated primary may serve until its lease expires, so operations that began before that are
        excluded. So are those whose answering node is unknown.
        """
        raft = self.scenario.raft if self.timeouts is None else self.timeouts.raft
        lease_us = raft.lease_ms * 1000 + LEASE_SLACK_US
        count = 0
        for done in (each for each in self.steps if each.step.action == "isolate"):
            azs = {self.spec(node).az for node in done.nodes}
            if is_minority(self.topology, done.nodes, azs):
                first, last = done.began_us + lease_us, done.until_us or self.ended_us
                count += sum(
                    op.result is Result.OK
                    and op.began_us >= first
                    and op.ended_us <= last
                    and self.answered_by.get(op.number) in done.nodes
                    for op in self.worked
                )
        return count

    def result(self) -> RunResult:
        return evaluate(self)

    def _timeline(self, ops: Sequence[Op]) -> dict[str, Any]:
        count = max(1, (self.at_ms(self.ended_us) + STEP_MS - 1) // STEP_MS)

        def buckets(chosen: Iterable[Op]) -> list[int]:
            found = [0] * count
            for op in chosen:
                place = self.at_ms(op.ended_us) // STEP_MS
                if op.result is Result.OK and 0 <= place < count:
                    found[place] += 1
            return found

        return {
            "step_ms": STEP_MS,
            "acked": buckets(ops),
            "by_shard": {
                shard.id: buckets(op for op in ops if self.shard_of.get(op.number) == shard.id)
                for shard in self.topology.shards
            },
            "reads": buckets(op for op in ops if is_read(op)),
            "writes": buckets(op for op in ops if is_write(op)),
        }

    def _latencies(self, ops: Sequence[Op]) -> dict[str, Any]:
        """Return the latencies of all operations, by kind, and by the phase in which they began."""
        parts = {
            "all": ops,
            "reads": [op for op in ops if is_read(op)],
            "writes": [op for op in ops if is_write(op)],
        }
        for name, periods in figures.phases(self).items():
            parts[name] = [op for op in ops if any(first <= op.began_us < last for first, last in periods)]
        return {name: figures.latency(part) for name, part in parts.items()}

    def _violation(self, violation: Violation) -> dict[str, Any]:
        return {
            "kind": violation.kind,
            "key": violation.key,
            "text": violation.text,
            "ops": list(violation.ops),
            "at_ms": [self.at_ms(self.history[number].began_us) for number in violation.ops],
            "proof": proof_lines(self, violation),
        }

    def _lifetime(self, node: NodeId, first: Topology) -> dict[str, int]:
        """Return when `node` was added, unless it is in the `first` topology, and when it was removed."""
        times = {"removed_ms": self.at_ms(self.removed_us[node])} if node in self.removed_us else {}
        if first.find(node) is None:
            first_us = next((event.at_us for event in self.events if event.node == node), self.began_us)
            times["added_ms"] = max(0, self.at_ms(first_us))
        return times

    def as_json(self) -> dict[str, Any]:
        first = self.scenario.cluster.topology()
        ops = self.worked
        result = self.result()
        unmet = [each for each in result.violations if each.kind in (EXPECTATION, NOT_VERIFIED)]
        findings = [] if self.why_unverifiable else self.violations
        lost = {each.ops[0] for each in findings if each.kind == LOST_WRITE and each.ops}
        return {
            "scenario": self.scenario.name,
            "title": self.scenario.title,
            "story": " ".join(self.scenario.story.split()),
            "on": "live",
            "subject": self.subject,
            "seed": self.seed,
            "means": self.means,
            "timeouts": None if self.timeouts is None else self.timeouts.as_json(),
            "versions": self.versions,
            "cluster": {
                "azs": list(self.topology.azs),
                "regions": {region.name: list(region.azs) for region in self.topology.regions.each},
                "shards": [
                    {
                        "id": shard,
                        "nodes": [
                            {"id": node.id, "az": node.az, **self._lifetime(node.id, first)}
                            for node in self.nodes()
                            if node.shard == shard
                        ],
                    }
                    for shard in sorted({node.shard for node in self.nodes()})
                ],
            },
            "began": self.started,
            "duration_ms": self.scenario.duration_ms,
            "ran_ms": self.at_ms(self.ended_us),
            "steps": [
                {
                    "at_ms": self.at_ms(done.began_us),
                    "until_ms": None if done.until_us is None else self.at_ms(done.until_us),
                    "action": done.step.action,
                    "nodes": list(done.nodes),
                    "line": done.step.line,
                    "hit": list(done.hit),
                    **({"label": done.label} if done.label else {}),
                    "had_effect": not done.why_no_effect,
                }
                for done in self.steps
            ],
            "commands": [
                {
                    "at_ms": self.at_ms(run.began_us),
                    "until_ms": self.at_ms(run.ended_us),
                    "command": run.command,
                    "outcome": run.outcome,
                    "outdated": run.is_outdated,
                    "error": run.error,
                }
                for run in self.commands
            ],
            "events": [
                {
                    "at_ms": self.at_ms(event.at_us),
                    "node": event.node,
                    "shard": self.spec(event.node).shard,
                    "az": self.spec(event.node).az,
                    "what": event.what,
                }
                for event in self.events
                if event.at_us >= self.began_us
            ],
            "primaries": [
                {"at_ms": self.at_ms(seen.at_us), "shard": seen.shard, "node": seen.node}
                for seen in self.primaries
            ],
            "timeline": self._timeline([op for op in ops if not self.is_probe(op)]),
            "latency_ms": self._latencies(ops),
            "write_gap_ms": figures.write_gaps(self),
            "read_gap_ms": figures.read_gaps(self),
            "planned_failover_ms": figures.planned_failovers(self),
            "throughput": figures.throughput(self),
            "recovery_ms": self.recovery_ms,
            **result.as_json(),
            # Includes the findings that the file allows.
            "violations": [self._violation(each) for each in (*bounded(findings), *unmet)],
            "in_doubt_at_ms": [
                self.at_ms(op.began_us) for op in self.history if op.result is Result.DOUBT and not op.final
            ],
            "lost_at_ms": sorted(self.at_ms(self.history[number].began_us) for number in lost),
            "digests": self.digests,
            "minority_acked": self.minority_acked,
            "application": self.application,
            "ok": result.as_expected,
            "report": None,
        }
