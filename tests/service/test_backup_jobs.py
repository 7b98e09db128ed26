"""The service's jobs keep a cluster's last copy and its store. The nodes are fakes."""

from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from unittest.mock import MagicMock

import pytest

from azimuth.cluster.backups.commands.catalog import list_sets, no_report
from azimuth.cluster.backups.commands.create import create_set
from azimuth.cluster.backups.commands.store import DirectoryRepository, StoreAbsent
from azimuth.cluster.control.local import new_cluster
from azimuth.cluster.control.local.cluster_directory import RESTORING_NAME
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.service import operations
from azimuth.cluster.shard.history import HistoryRecord
from tests.backups.fake_nodes import NOW, FakeNodes, keep_settings_in_memory, make_launcher
from tests.support.statuses import node_status


@pytest.fixture
def task(tmp_path, monkeypatch):
    monkeypatch.setattr(operations.Task, "record_settings", lambda self: None)  # the fake nodes have no users
    registry = MagicMock(snapshots=tmp_path / "store")
    registry.cluster().launcher.return_value = make_launcher(tmp_path / "shop")
    arguments = {"snapshot": "final", "options": {}, "days": 1, "daily_at": "01:00"}
    return operations.Task(registry, "shop", arguments, lambda text: None)


def test_resumed_deletion_takes_its_snapshot_again_only_if_clients_could_write_meanwhile(task, monkeypatch):
    launcher, nodes = task.launcher(), FakeNodes(task.launcher())
    launcher.admin, launcher.running = lambda: nullcontext(nodes), launcher.node_ids
    keep_settings_in_memory(monkeypatch)
    monkeypatch.setattr(operations, "using_real_cluster", lambda *_, **__: nullcontext())
    monkeypatch.setattr(operations, "verify_set", verify := MagicMock())
    for stopped_ms, downloads in ((1_800_000_000_001, 2), (1_800_000_000_001, 2), (1_800_000_000_002, 4)):
        operations.make_final_snapshot(task, stopped_ms)
        assert len(nodes.asked) == downloads
    assert verify.call_count == 3


def test_half_restored_cluster_is_kept_if_a_client_has_written(task, monkeypatch):
    (task.launcher().directory / RESTORING_NAME).touch()
    monkeypatch.setattr(new_cluster, "freeze_and_find_writes", lambda launcher: True)
    with pytest.raises(ConfigError, match="stopped but not deleted"):
        operations.create(task)
    assert task.launcher().exists()


@pytest.mark.parametrize("own", [{}, {"snapshots.store": "s3://own"}, {"snapshots.archive_days": "1"}])
def test_change_of_retention_keeps_the_store_of_an_adopted_cluster(task, monkeypatch, own):
    keep_settings_in_memory(monkeypatch).update(own)
    monkeypatch.setattr(operations.settings, "set_schedule", change := MagicMock())
    operations.set_retention(task)
    assert change.call_args.kwargs["store"] == (None if own else str(task.registry.snapshots))


@pytest.mark.parametrize("name", ["master.keys", "snapshots", "other"])
def test_deletion_keeps_a_master_key_or_store_in_the_clusters_directory(task, tmp_path, monkeypatch, name):
    cluster, directory = task.registry.cluster(), tmp_path / "encrypted"
    launcher = make_launcher(directory, encryption=f"file:{directory / 'master.keys'}")
    cluster.directory, cluster.launcher.return_value = directory, launcher
    (directory / name).touch()
    keep_settings_in_memory(monkeypatch)
    monkeypatch.setattr(operations, "delete_cluster", lambda *_: launcher.wipe() or MagicMock())
    for _ in range(2):  # the job is resumed if the service ends before it is recorded as done
        operations.delete(task)
    assert (directory / name).exists() == (name != "other")


@pytest.mark.parametrize(
    ("current_id", "lineage", "kept_days"),
    [(2, "a b c", "2"), (2, "a b", "23"), (3, "a b c", "23"), (0, "a b c", "23"), (None, "", "23")],
)
def test_deletion_keeps_the_last_daily_snapshot_of_a_lost_shard_or_another_copy(
    task, monkeypatch, current_id, lineage, kept_days
):
    launcher, nodes, store = (
        task.launcher(),
        FakeNodes(task.launcher()),
        DirectoryRepository(task.registry.snapshots),
    )
    nodes.histories["0001"] = HistoryRecord(9).encode()
    for day, history_id in enumerate((1, 1, 2)):
        nodes.histories["0002"] = HistoryRecord(history_id).encode()
        name, ids = f"automatic.demo-2026-12-0{day + 1}", partial(tuple, "abc"[: day + 1])
        create_set(store, name, launcher, nodes, no_report, NOW + timedelta(day), commit_lineage=ids)
    if current_id == 2:
        create_set(store, "final", launcher, nodes, no_report, NOW + timedelta(3))
    monkeypatch.setattr(operations, "effective_values", lambda _: {"daily_lineage": lineage})
    nodes.statuses = lambda _: {
        shard: node_status(shard=shard, serving="primary", counters={"history_id": history_id})
        for shard, history_id in (("0001", 9), ("0002", current_id))
    }
    running = [] if current_id is None else launcher.node_ids()
    launcher.admin, launcher.running = lambda **_: nullcontext(nodes), lambda: running
    task.registry.cluster().directory = launcher.directory
    keep_settings_in_memory(monkeypatch)
    monkeypatch.setattr(operations, "delete_cluster", lambda *_: running.clear() or MagicMock())
    operations.delete(task)
    assert [each.name[-1] for each in list_sets(store).sets if each.automatic] == list(kept_days)


def test_new_cluster_does_not_adopt_the_mount_point_of_the_store(task, tmp_path, monkeypatch):
    keep_settings_in_memory(monkeypatch)[f"stores.{task.registry.snapshots}"] = "identity"
    task.registry.launchers.return_value = [task.launcher()]
    task.registry.cluster().launcher.return_value = operations.Launcher(tmp_path / "new")
    with pytest.raises(StoreAbsent):
        operations.create(task)
