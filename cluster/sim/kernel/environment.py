"""The state that all parts of a run share: configuration, time, network, trace and violations.

`SimCluster` (sim/cluster.py) adds the machines.
"""

import random
import traceback
from collections.abc import Callable
from dataclasses import replace

from azimuth.cluster.az.topology import NodeSpec, Topology, plan_topology
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.scenario.workloads.history import Op, Violation
from azimuth.cluster.shard.routing.members import number_of
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.kernel.network import LinkFaults, Network
from azimuth.cluster.sim.kernel.phases import Phases
from azimuth.cluster.sim.kernel.scheduler import World
from azimuth.cluster.sim.kernel.trace import Sink, Trace
from azimuth.cluster.sim.model.engine import MODEL_VERSION
from azimuth.cluster.types import NodeId, ShardId

BUG = "bug"
INVARIANT = "invariant"
_INVARIANT_FILES = (
    "safety.py",
    "quorums.py",
    "operations.py",
    "shared_state.py",
    "lease_changes.py",
    "acknowledgements.py",
    "slot_owners.py",
    "slot_jobs.py",
    "resting_keys.py",
    "completion_records.py",
    "invariants.py",
)


class Environment:
    def __init__(
        self,
        config: SimConfig,
        deliver: Callable[[NodeId, NodeId, object], None],
        *,
        is_azimuth: bool,
        sink: Sink | None,
    ) -> None:
        self.config = config
        # For Azimuth a violation is a bug and ends the run. For other subjects violations are only counted.
        self.is_azimuth = is_azimuth
        self.world: World = World(f"world {config.seed}")
        self.trace: Trace = Trace(self.world, sink)
        self.phases = Phases(self.trace.marks)
        self.topology: Topology = plan_topology(
            name="sim", cluster_id="sim", shards=config.shards, replicas=config.replicas, azs=config.azs,
            host="sim", base_port=7001, regions=config.regions,
        )  # fmt: skip
        self.first_topology = self.topology
        self.node_at: dict[str, NodeId] = {}  # by client address
        self.fault_rng: random.Random = random.Random(f"faults {config.seed}")
        self.incarnations_rng: random.Random = random.Random(f"lives {config.seed}")
        self.split_rng = random.Random(f"splits {config.seed}")
        self.network = Network(
            self.world,
            random.Random(f"network {config.seed}"),
            tuple(node.id for node in self.topology.nodes),
            LinkFaults(
                config.delay_min_us, max(config.delay_max_us, config.delay_min_us), config.drop_percent,
                config.duplicate_percent, config.reorder_percent, config.damage_percent,
            ),
            deliver,
        )  # fmt: skip
        self.serving_nodes: dict[ShardId, list[NodeId]] = {
            shard.id: [node.id for node in shard.nodes if not node.journal_only]
            for shard in self.topology.shards
        }
        self.client_cut: set[NodeId] = set()
        self.newest_engine = MODEL_VERSION  # newest engine version that any machine has had
        self.history: list[Op] = []
        self.violations: list[Violation] = []
        self.accepting = False
        self.has_run_data_loop = False  # a node has run a turn of the C extension's data thread
        self.lulls = 0  # number of active faults that keep clients from starting operations
        # Set when the liveness phase begins. From then on, faults no longer end by themselves.
        self.faults_are_permanent = False

    def raft_config(self, spec: NodeSpec) -> RaftConfig:
        preferred = number_of(spec.id) == 1
        raft = self.config.raft
        if preferred and self.config.uneven_timeouts:
            # The maximum stays, because the deadlines of the liveness checks are derived from it.
            longer_ms = (raft.election_timeout_min_ms + raft.election_timeout_max_ms) // 2
            lease_ms = raft.lease_ms * longer_ms // raft.election_timeout_min_ms
            raft = replace(raft, election_timeout_min_ms=longer_ms, lease_ms=lease_ms)
        return replace(
            raft,
            preferred=preferred,
            yield_ms=0 if preferred else 300,
            reluctant=spec.journal_only,
        )

    def on_bug(self, node: NodeId, error: Exception) -> None:
        where = traceback.extract_tb(error.__traceback__)[-1]
        kind = INVARIANT if where.filename.endswith(_INVARIANT_FILES) else BUG
        text = f"{node}: {type(error).__name__}: {error} ({where.name}, line {where.lineno})"
        if self.trace.sink is not None:
            self.trace.sink(self.world.now, node, "".join(traceback.format_exception(error)))
        self.violate(Violation(kind, node, text))

    def violate(self, violation: Violation) -> None:
        """Record a violation. If the system under test is Azimuth, the run ends after the current event."""
        self.violations.append(violation)
        self.world.broken = self.world.broken or self.is_azimuth
        self.trace.event("checker", violation.kind, {"text": violation.text})
