"""A follower that has lost acknowledged writes elects no member that lacks them, and recovers by itself."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation
from tests.sim.regressions.stage import MS, SECOND

pytestmark = pytest.mark.ci

FLIP, ZEROS, RESTARTED, RUNNING = 0.2137, 0.8137, 0.1, 0.9  # values of a fault's `amount`


def run(kind, amount=0.0, lasts_us=SECOND, **settings):
    """Run one shard with a fault in the zone of its last member, and return the finished simulation."""
    config = SimConfig(
        seed=1,
        shards=1,
        victim=1,
        snapshot_bytes=1 << 20,
        duration_us=lasts_us + 300 * MS,
        workloads=(WorkloadConfig("counter", 2, 40.0, keys=1),),
        faults=(PlannedFault(100 * MS, kind, 0.0, lasts_us, amount),),
        **settings,
    )
    sim = Simulation(config)
    sim.run()
    assert not sim.violations
    assert all(machine.node.raft.is_log_complete for machine in sim.machines_in_order)
    return sim


@pytest.mark.parametrize("amount", [FLIP, ZEROS])
@pytest.mark.parametrize("settings", [{}, {"encrypted": True, "native": native.core is not None}])
def test_damaged_last_batch_loses_no_write(amount, settings):
    marks = run("damage_last_batch", amount, **settings).trace.marks
    assert marks["last_batch_damaged"] == 1 and not marks["vanished_batch"]


@pytest.mark.parametrize("amount", [RESTARTED, RUNNING])
def test_old_copy_of_a_disk_loses_no_write(amount):
    assert run("restore_old_disk", amount, 3 * SECOND).trace.marks["old_disk_restored"] == 1


def test_two_of_five_voters_recover_from_the_loss_of_their_disks():
    sim = run("wipe_zone", replicas=4)
    assert [machine.incarnations for machine in sim.machines_in_order].count(2) == 2
