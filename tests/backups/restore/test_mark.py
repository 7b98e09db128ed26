"""The mark of an unfinished restore, against shards that keep their record as a node does."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from azimuth.cluster.backups.commands.restore import mark as mark_module
from azimuth.cluster.backups.commands.restore.mark import RestoreMark
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.migration.commands.report import (
    describe,
    incomplete_reason,
    migration_for_status,
    summary,
)
from azimuth.cluster.migration.completeness import (
    UNFINISHED_RESTORE,
    incomplete_reason_of,
    restored_record,
)
from azimuth.cluster.runtime.pb import admin_pb2
from tests.support.statuses import node_status

SHARDS = ("0001", "0002")


class Cluster:
    def __init__(self):
        self.records = {shard: admin_pb2.ReplicationStatus(state="none") for shard in SHARDS}
        self.down = set()
        self.config = SimpleNamespace(durability="sync")
        self.topology = SimpleNamespace(shards=[SimpleNamespace(id=shard) for shard in SHARDS])

    def primaries(self):
        return {
            shard: node_status(node=shard, confirmed=True, replication=record)
            for shard, record in self.records.items()
        }

    def statuses(self):
        return {**self.primaries(), "replica": node_status()}

    def change(self, shard, request):
        if shard in self.down:
            raise AzimuthError("no primary")
        if request.action == "mark_incomplete":
            record = restored_record(request.id, request.reason)
            fields = {"state": record.state.value, "id": request.id, "reason": record.reason}
            self.records[shard] = admin_pb2.ReplicationStatus(**fields)
        elif self.records[shard].id == request.id:
            self.records[shard].reason = ""

    def reasons(self):
        return set(map(incomplete_reason, self.records.values()))


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(mark_module, "open_target", nullcontext)
    return Cluster()


def interrupt_restore(cluster, *, leaves_data):
    """Run a restore that is interrupted, and return the notes of its error."""
    with (
        pytest.raises(KeyboardInterrupt) as caught,
        RestoreMark(cluster, "").while_restoring(lambda: leaves_data),
    ):
        raise KeyboardInterrupt
    return " ".join(getattr(caught.value, "__notes__", ()))


@pytest.mark.parametrize("final_reason", ["", "the backup was marked"])
def test_shards_and_their_files_are_marked_until_the_restore_succeeds(cluster, final_reason):
    mark = RestoreMark(cluster, final_reason)
    with mark.while_restoring(lambda: True):
        assert cluster.reasons() == {UNFINISHED_RESTORE} == {incomplete_reason_of(mark.encoded, [])}
        assert UNFINISHED_RESTORE in summary(migration_for_status(cluster.primaries()))
    assert cluster.reasons() == {final_reason}


def test_finished_restore_is_not_reported_as_a_migration(cluster):
    before = describe(cluster.primaries())
    with RestoreMark(cluster, "").while_restoring(lambda: True):
        pass
    assert (describe(cluster.primaries()), migration_for_status(cluster.primaries())) == (before, None)


def test_failed_restore_leaves_its_mark_only_with_its_data(cluster):
    assert (interrupt_restore(cluster, leaves_data=False), cluster.reasons()) == ("", {""})
    assert "--accept-incomplete" in interrupt_restore(cluster, leaves_data=True)
    assert cluster.reasons() == {UNFINISHED_RESTORE}
    interrupt_restore(cluster, leaves_data=False)
    assert cluster.reasons() == {UNFINISHED_RESTORE}, "the earlier mark is put back"
    with RestoreMark(cluster, "").while_restoring(lambda: True):
        pass
    assert cluster.reasons() == {""}


def test_restore_does_not_remove_the_mark_of_another_one(cluster):
    with RestoreMark(cluster, "").while_restoring(lambda: True):
        interrupt_restore(cluster, leaves_data=True)
    assert cluster.reasons() == {UNFINISHED_RESTORE}


def test_nothing_is_restored_unless_every_shard_is_marked(cluster):
    cluster.down.add("0002")
    with (
        pytest.raises(AzimuthError, match="no primary"),
        RestoreMark(cluster, "").while_restoring(lambda: False),
    ):
        pytest.fail("the restore has begun")
    assert cluster.reasons() == {""}


def test_mark_that_cannot_be_removed_fails_the_restore(cluster):
    with pytest.raises(AzimuthError, match="restored and verified"):  # noqa: SIM117
        with RestoreMark(cluster, "").while_restoring(lambda: True):
            cluster.down.add("0002")


def test_new_cluster_that_started_from_files_is_marked_only_after_a_failure(cluster):
    with pytest.raises(KeyboardInterrupt), RestoreMark(cluster, "").after_failure():
        assert cluster.reasons() == {""}
        raise KeyboardInterrupt
    assert cluster.reasons() == {UNFINISHED_RESTORE}


def test_asynchronous_cluster_is_not_marked(cluster):
    cluster.config.durability = "async"
    assert (interrupt_restore(cluster, leaves_data=True), cluster.reasons()) == ("", {""})
