"""The job that changes the number of shards, after an earlier one has failed."""

from unittest.mock import MagicMock

from azimuth.cluster.service import operations
from tests.support.statuses import node_status
from tests.support.topologies import make_topology


def test_shard_that_a_failed_job_has_closed_is_replaced_before_slots_move(monkeypatch) -> None:
    task, steps = MagicMock(arguments={"count": 2}), []
    launcher = task.launcher()
    launcher.topology = make_topology(shards=2)
    with launcher.admin() as admin:
        admin.statuses.return_value = {"0001-001": node_status(shard_changes={"closed": ["0002", "0003"]})}

    def record(step, shards):
        steps.append(step)
        launcher.topology = make_topology(shards=shards)

    monkeypatch.setattr(operations, "is_half_added", lambda _: False)
    monkeypatch.setattr(operations, "remove_shard", lambda _, shard, __: record(f"remove {shard}", 1))
    monkeypatch.setattr(operations, "add_shard", lambda *_: record("add", 2))
    monkeypatch.setattr(operations, "rebalance", lambda *_: steps.append("rebalance"))
    operations.shards(task)
    assert steps == ["remove 0002", "add", "rebalance"]
