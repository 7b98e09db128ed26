"""Short runs in which a router reads from the replicas in its zone. tests/mutants/sim_zone_reads.py has the
bugs that each must find."""

from collections import Counter

import pytest

from azimuth.cluster import native
from azimuth.cluster.sim.faults.swarm import draw_client_config
from azimuth.cluster.sim.faults.zone_reads import in_zone
from azimuth.cluster.sim.kernel.config import (
    LoweredLimit,
    PlannedFault,
    ReferenceLoad,
    SimConfig,
    WorkloadConfig,
)
from azimuth.cluster.sim.limits import LIMITS
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.regressions.stage import MS, SECOND

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

ZONE = "az-c"  # it has no primary at first
IN_ZONE = in_zone(SimConfig(seed=1), ZONE)
RETRIES_SOON = (LoweredLimit("router.zone_reads.RETRY_US", LIMITS["router.zone_reads.RETRY_US"][0]),)


def marks_of(read_from: str, *faults: PlannedFault, shards: int = 1, **settings) -> Counter[str]:
    """Run the simulator, require that replicas answer reads without a violation, and return the marks."""
    usual = {"seed": 1, "duration_us": SECOND, "op_timeout_us": 8 * SECOND, "snapshot_bytes": 1 << 20}
    router = {"router": True, "native": True, "router_zone": ZONE, "read_from": read_from}
    config = SimConfig(faults=faults, shards=shards, plain=shards == 1, **usual | router | settings)
    outcome = Simulation(config).run()
    assert outcome.violations == []
    assert outcome.marks["read_at_replica"]
    return Counter(outcome.marks)


def shared(kind: str, ops_per_second: float, direct_clients: int = 2) -> tuple[WorkloadConfig, ...]:
    return (WorkloadConfig(kind, 4, ops_per_second, keys=1, depth=4, direct_clients=direct_clients),)


def test_seeds_have_both_modes_with_and_without_shards() -> None:
    runs = [run for run in map(draw_client_config, range(500)) if run.reads_at_replicas]
    assert len({(run.read_from, run.plain) for run in runs}) == 4


def test_reads_in_the_zone_are_linearizable_beside_the_writes_of_other_clients() -> None:
    marks_of("zone", workloads=shared("counter", 200), engine_lag_us=10 * MS)


def test_read_does_not_wait_for_a_slow_engine_to_apply_the_writes_of_other_keys() -> None:
    writers = (WorkloadConfig("counter", 2, 200, keys=1, direct_clients=2),)
    readers = {"users": True, "forwarder_checks": ("permission",) * 4}  # nobody writes their keys
    slow = {"engine_lag_us": 100 * MS, "duration_us": 3 * SECOND}  # such an engine can start for a second
    marks = marks_of("zone", workloads=writers, limits=RETRIES_SOON, **slow, **readers)
    assert marks["read_at_replica"] > marks["read_refused_by_replica"]


def test_session_sees_the_writes_that_the_router_has_acknowledged() -> None:
    marks_of("zone-session", workloads=shared("counter", 150, direct_clients=1), engine_lag_us=10 * MS)


def test_session_sees_older_writes_of_others_although_its_replica_is_cut_off() -> None:
    cut = PlannedFault(200 * MS, "isolate", IN_ZONE, SECOND, 0.5)
    marks_of("zone-session", cut, workloads=shared("register", 100))


def test_pipelines_match_the_reference() -> None:
    load = ReferenceLoad(keys=4, commands=300, pipeline_commands_max=10, repeats_max=2)
    marks_of("zone-session", shards=2, reference_load=load, engine_lag_us=5 * MS)


def test_key_does_not_come_back_although_the_replicas_clock_jumps() -> None:
    jump = PlannedFault(500 * MS, "wall_jump", IN_ZONE, 0, 0.99)
    marks = marks_of("zone", jump, forwarder_checks=("expiry",) * 4)
    assert marks["read_refused_by_replica"] and marks["expiry_checked"]


def test_reads_stay_linearizable_while_their_slot_moves() -> None:
    moves = [PlannedFault((200 + step * 200) * MS, "move_slots", step % 2 / 2, 200 * MS) for step in range(4)]
    marks_of("zone", *moves, shards=2, workloads=shared("register", 100))


def test_session_has_no_read_lease_when_a_slot_moves() -> None:
    move = PlannedFault(300 * MS, "move_slots", 0.5, SECOND)
    marks = marks_of("zone-session", move, shards=2, workloads=shared("register", 50), duration_us=1400 * MS)
    assert marks["read_lease_checked"]


def test_replica_applies_the_current_permissions() -> None:
    changes = PlannedFault(0, "change_passwords", 0, SECOND)
    settings = {"users": True, "limits": RETRIES_SOON}  # a replica serves no reads while it gets new users
    marks = marks_of("zone", changes, forwarder_checks=("permission",) * 4, **settings)
    assert marks["permission_checked"] > 5 and marks["read_refused_by_replica"] > 5
