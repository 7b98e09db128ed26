"""A change of the number of shards, after an earlier one has failed."""

from unittest.mock import MagicMock

from azimuth.cluster.operations import scaling
from tests.support.statuses import node_status
from tests.support.topologies import make_topology


def test_shard_that_a_failed_job_has_closed_is_replaced_before_slots_move(monkeypatch) -> None:
    launcher, steps = MagicMock(), []
    launcher.topology = make_topology(shards=2)
    with launcher.admin() as admin:
        admin.statuses.return_value = {"0001-001": node_status(shard_changes={"closed": ["0002", "0003"]})}

    def record(step, shards):
        steps.append(step)
        launcher.topology = make_topology(shards=shards)

    monkeypatch.setattr(scaling, "is_half_added", lambda _: False)
    monkeypatch.setattr(scaling, "remove_shard", lambda _, shard, __: record(f"remove {shard}", 1))
    monkeypatch.setattr(scaling, "add_shard", lambda *_: record("add", 2))
    monkeypatch.setattr(scaling, "rebalance_slots", lambda *_: steps.append("rebalance"))
    scaling.scale_shards(launcher, 2, print)
    assert steps == ["remove 0002", "add", "rebalance"]
