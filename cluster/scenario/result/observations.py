"""The facts that a simulated or live run records. `evaluate` computes the run's result from them alone."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from statistics import median_high
from typing import Final

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.scenario.effects import StepDone
from azimuth.cluster.scenario.result.verdict import Check, StepOutcome
from azimuth.cluster.scenario.schema import Scenario
from azimuth.cluster.scenario.workloads.history import Op, Violation
from azimuth.cluster.types import NodeId, ShardId

# The log events that a report lists.
EVENTS: Final = frozenset(
    {
        "became_leader",
        "became_primary",
        "demoted",
        "disk_failed",
        "engine_booted",
        "engine_died",
        "log_compacted",
        "member_slow",
        "node_started",
        "node_stopped",
        "quorum_lost",
        "durable_quorum_lost",
        "snapshot_received",
        "takeover",
        "transfer_started",
        "wal_corrupt",
        "log_set_aside",
        "wal_torn_tail_cut",
    }
)
NOTED_EVENTS: Final = EVENTS | {
    "became_candidate",
    "began_anew",
    "failover_started",
    "serving_changed",
    "snapshot_transfer_replaced",
}
UNNOTICED_SKEW_US: Final = 4_000_000  # twice the limit for clocks that agree: one jump within it may follow
PRIMARY_LATE_US: Final = 50_000  # a new primary may be recorded this long after its first reply


@dataclass(frozen=True, slots=True)
class PrimarySeen:
    at_us: int
    shard: ShardId
    node: NodeId


@dataclass(frozen=True, slots=True)
class Event:
    at_us: int
    node: NodeId
    what: str


@dataclass(frozen=True, slots=True)
class AppFigures:
    """The experience of a user's program that ran during the scenario."""

    longest_pause_ms: int
    errors: int  # error replies, commands without a reply, and idle connections that it lost
    failovers: int  # of the shards that it used


@dataclass(slots=True, kw_only=True)
class Observations:
    """The steps, node events, client operations and violations of one run. Times are in microseconds."""

    scenario: Scenario
    seed: int
    topology: Topology
    subject: str = "azimuth"
    began_us: int = 0  # start of the workloads; reported times are relative to it
    ended_us: int = 0  # end of the workloads
    steps: list[StepDone] = field(default_factory=list)
    step_outcomes: list[StepOutcome] = field(default_factory=list)
    primaries: list[PrimarySeen] = field(default_factory=list)  # in order of time
    events: list[Event] = field(default_factory=list)
    history: list[Op] = field(default_factory=list)
    shard_of: Mapping[int, ShardId] = field(default_factory=dict)  # by operation number
    answered_by: Mapping[int, NodeId] = field(default_factory=dict)  # by operation number, if known
    violations: list[Violation] = field(default_factory=list)  # all that the checkers found
    known: Mapping[NodeId, NodeSpec] = field(default_factory=dict)  # also added and removed nodes
    removed_us: Mapping[NodeId, int] = field(default_factory=dict)  # when nodes left the cluster
    handed_over: list[tuple[int, ShardId]] = field(default_factory=list)  # start times of planned failovers
    elected_itself: bool = False  # an unplanned election began
    replicas_compared: bool = False  # the run got as far as comparing the replicas' digests
    minority_acked: int = 0  # replies of an isolated minority after its leases had expired
    no_primary_ms: int = 0  # the longest time in which a shard had no primary; known in the simulator
    # When the simulator's probes were acknowledged. The probes of a live run are in the history instead.
    probe_writes_us: Mapping[ShardId, Sequence[int]] = field(default_factory=dict)
    probe_reads_us: Mapping[ShardId, Sequence[int]] = field(default_factory=dict)
    client_timeout_us: int = 2_000_000  # covers a timeout and a retry of the workloads' clients
    timeouts_scaled_by: float = 1.0  # on a slow machine
    is_real_time: bool = False  # a busy machine may have caused elections
    why_unverifiable: str = ""  # why the history proves nothing, as after a FLUSHALL by a user's program
    app_figures: AppFigures | None = None
    extra_checks: list[Check] = field(default_factory=list)  # such as the exit code of a user's program

    def spec(self, node: NodeId) -> NodeSpec:
        return self.known.get(node) or self.topology.node(node)

    def nodes(self) -> list[NodeSpec]:
        """Return every node that has been a member, sorted by id."""
        known = {node.id: node for node in self.topology.nodes} | dict(self.known)
        return [known[node] for node in sorted(known)]

    def note(self, at_us: int, node: NodeId, what: str, fields: Mapping[str, object]) -> None:
        """Record the log event `what` of a node. Events that are not in `NOTED_EVENTS` are ignored."""
        if what in EVENTS:
            self.events.append(Event(at_us, node, what))
        if what == "became_candidate" and at_us >= self.began_us and not fields.get("transfer"):
            self.elected_itself = True
        if what == "failover_started":
            self.handed_over.append((at_us, self.spec(node).shard))
        if what == "serving_changed" and fields.get("new") == "primary":
            self.primaries.append(PrimarySeen(at_us, self.spec(node).shard, node))

    def at_ms(self, us: int) -> int:
        return (us - self.began_us) // 1000

    @property
    def worked(self) -> list[Op]:
        """The operations that began during the workloads, without those of the clients' startup and the final
        reads."""
        return [op for op in self.history if not op.final and op.began_us >= self.began_us]

    def is_probe(self, op: Op) -> bool:
        """Return whether `op` belongs to a client that only measures a shard's gaps, and to no workload."""
        workloads = self.scenario.workloads
        return bool(workloads) and op.client >= sum(work.clients for work in workloads)

    @property
    def faults(self) -> list[StepDone]:
        """The repetitions of steps that had an effect, without those that repair."""
        return [done for done in self.steps if done.is_fault]

    def fault_lasts(self) -> bool:
        return any(done.lasts and done.until_us is None for done in self.faults)

    def last_fault_us(self) -> int | None:
        return max((done.until_us or done.began_us for done in self.faults), default=None)

    def clock_skew_us(self, write: Op, read: Op) -> int:
        """Return by how much `clock_jump` steps moved the wall clocks of a shard's primaries apart, from the
        start of `write` to the end of `read`. A primary's clock may be only slightly ahead of a majority's.
        It may be far behind, because the earliest clock serves if no majority agrees."""
        jumps = [done for done in self.steps if done.step.action == "clock_jump"]
        if not jumps:
            return 0
        seen = [each for each in self.primaries if each.shard == self.shard_of[write.number]]
        nodes = [each.node for each in seen if each.at_us <= write.began_us][-1:]
        nodes += [
            each.node for each in seen if write.began_us < each.at_us <= read.ended_us + PRIMARY_LATE_US
        ]

        def offsets_of(node: NodeId) -> list[int]:
            own = [done for done in jumps if node in done.nodes and done.began_us <= read.ended_us]
            before = sum(done.began_us + done.took_us < write.began_us for done in own)
            return [*accumulate((done.step.options.jump_ms * 1000 for done in own), initial=0)][before:]

        members = [spec.id for spec in self.nodes() if spec.shard == self.shard_of[write.number]]
        latest_us = median_high(max(offsets_of(it)) for it in members) + UNNOTICED_SKEW_US
        offsets_us = [
            min(latest_us, offset_us) for node in nodes or members for offset_us in offsets_of(node)
        ]
        return max(offsets_us) - min(offsets_us)
