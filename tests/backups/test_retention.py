"""Which daily snapshots expire after a loss of disks, an upgrade, damage, or with a wrong clock."""

from copy import copy
from datetime import timedelta
from pathlib import Path

import pytest

from azimuth.cluster.backups.commands.automatic import create_automatic, why_kept
from azimuth.cluster.backups.commands.catalog import list_sets, no_report
from azimuth.cluster.shard.history import HistoryRecord
from azimuth.cluster.system.config import SnapshotSettings
from tests.backups.fake_nodes import NOW, FakeNodes, make_launcher

FIRST, SECOND = (HistoryRecord(number, precedes_data=True).encode() for number in (1, 2))
OLD_RELEASE, UPGRADED = b"", HistoryRecord(3).encode()


@pytest.fixture
def take(tmp_path, store):
    """Return a function that takes the snapshots of some days, and returns the days that the store has."""
    launcher = make_launcher(tmp_path / "cluster", snapshots=SnapshotSettings(retention_days=2))
    nodes = FakeNodes(launcher)

    def take(history, *days):
        nodes.histories["0002"], nodes.is_old_release = history, history == OLD_RELEASE
        for day in days:
            create_automatic(store, launcher, nodes, no_report, NOW + timedelta(days=day))
        return [round((it.created_ms / 1000 - NOW.timestamp()) / 86_400) for it in list_sets(store).sets]

    return take


@pytest.mark.parametrize("lost", [FIRST, UPGRADED, OLD_RELEASE], ids=["new", "upgraded", "old release"])
def test_last_snapshot_of_a_lost_history_is_kept(take, store, lost):
    take(lost, 0, 1)
    assert take(SECOND, 10, 20, 30) == [1, 20, 30]
    sets = list_sets(store).sets
    last, expiring, newest = (why_kept(each, sets) for each in sets)
    assert "history of shard 0002" in last and not expiring and "newest" in newest


def test_snapshots_from_before_an_upgrade_expire(take):
    take(OLD_RELEASE, 0)
    assert take(UPGRADED, 10, 20) == [10, 20]


def test_damaged_snapshot_does_not_supersede_an_older_one(take, store):
    take(FIRST, 0, 1)
    newest = list_sets(store).sets[-1]
    file = Path(store.location, newest.name, newest.pieces[1].file)
    file.write_bytes(file.read_bytes().upper())
    assert take(SECOND, 10, 20) == [0, 1, 10, 20]


def test_clock_that_is_far_ahead_does_not_expire_all_snapshots(take):
    assert take(FIRST, 0, 1, 1000) == [1, 1000]


def test_each_copy_of_a_cluster_takes_its_own_snapshots_and_keeps_the_last_of_the_others(tmp_path, store):
    launcher = make_launcher(tmp_path / "cluster", snapshots=SnapshotSettings(retention_days=1))

    def take(nodes, day):
        return create_automatic(store, launcher, nodes, no_report, NOW + timedelta(days=day)).made

    take(original := FakeNodes(launcher), 0)
    copies = [copy(original), copy(original), original]
    last = [take(nodes, 1) for nodes in copies]
    assert all(last) and not any(take(nodes, 1) for nodes in copies)
    last[0] = take(copies[0], 10)
    sets = list_sets(store).sets
    assert set(sets) == set(last) and all(why_kept(each, sets) for each in sets)
