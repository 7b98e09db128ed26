"""How a bulk load finds out whether a shard has loaded its file. No node is started."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.restore import bulk_load
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.runtime.pb.admin_pb2 import StatusReply

FILE_BYTES = 1000


class FakePrimary:
    """The admin interface of a shard with one node. Time marks of `mark_bytes` precede the upload."""

    def __init__(self, mark_bytes: int) -> None:
        self.status = StatusReply(
            node="0001-001", shard="0001", serving="primary", confirmed=True, commit_offset=500,
            counters={"load_bytes_max": 1 << 30},
        )  # fmt: skip
        self._mark_bytes = mark_bytes

    def statuses(self, *arguments):
        return {self.status.node: NodeStatus.from_reply(self.status)}

    def load(self, node, step):
        if "manifest" in step:
            self.status.commit_offset += self._mark_bytes
        elif "finish" in step:
            self.status.commit_offset += FILE_BYTES
            self.status.counters.update(snapshot_offset=self.status.commit_offset, snapshot_bytes=FILE_BYTES)
        return True


@pytest.mark.parametrize("mark_bytes", [0, 90])
def test_load_is_recognized_after_time_marks_have_advanced_the_offset(mark_bytes, tmp_path, monkeypatch):
    primary = FakePrimary(mark_bytes)
    file = Mock(
        counts={},
        memory=FILE_BYTES,
        **{"manifest.size": FILE_BYTES, "file.pieces.return_value": [bytes(FILE_BYTES)]},
    )
    seeding = SimpleNamespace(functions={}, run=lambda sources, report, mark: {"0001": file})
    monkeypatch.setattr(bulk_load, "Seeding", lambda *arguments: seeding)
    monkeypatch.setattr(bulk_load, "destination_of", lambda launcher, owners: None)
    monkeypatch.setattr(bulk_load, "known_owners", lambda launcher: None)
    monkeypatch.setattr(bulk_load, "memory_limits", lambda launcher: {"0001": 2 * FILE_BYTES})
    launcher = SimpleNamespace(
        config=SimpleNamespace(encryption=""),
        admin=lambda: nullcontext(primary),
        node_ids=lambda: ["0001-001"],
    )

    loading = bulk_load.Loading(launcher, Mock(), {"0001": primary.statuses()["0001-001"]}, tmp_path, Mock())
    loading.run([], Mock(), {}, no_report)
    assert (list(loading.taken), loading.left) == (["0001"], [])
