"""A planned failover that does not complete."""

from types import SimpleNamespace

import pytest

from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, free_base_port, plan
from azimuth.cluster.errors import LaunchError
from azimuth.cluster.operations.failover import fail_over
from azimuth.cluster.runtime.pb import admin_pb2
from tests.support.sleep_clock import SleepClock
from tests.support.statuses import node_status

pytestmark = pytest.mark.process

OLD, NEW = "0001-001", "0001-003"


class TargetDiesAtTransfer:
    """An admin client for a shard whose node NEW stops answering at the first transfer."""

    def __init__(self, cluster_id):
        self.cluster_id, self.transfers = cluster_id, 0
        self.clock = SleepClock()

    def statuses(self, nodes):
        return {
            node: node_status(
                cluster_id=self.cluster_id,
                node=node,
                az="az-a",
                serving="primary" if node == OLD else "replica",
                confirmed=True,
            )
            for node in nodes
            if node != NEW or not self.transfers
        }

    def transfer(self, old, new):
        self.transfers += 1
        return admin_pb2.TransferReply(accepted=True, reason=f"handing over to {new}")


def test_transfer_to_a_target_that_has_died_is_not_repeated():
    topology = plan(UpOptions(shards=1, port=free_base_port(1, 2, DEFAULT_AZS))).topology
    launcher = SimpleNamespace(topology=topology, node=topology.node, clock=SleepClock())
    admin = TargetDiesAtTransfer(topology.cluster_id)
    with pytest.raises(LaunchError, match=f"{OLD} still leads .* {NEW} does not answer"):
        fail_over(launcher, admin, "0001", lambda text: None, to=NEW)
    assert admin.transfers == 1
