"""When `verify --to-time latest` fails because a running cluster has stopped archiving."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from azimuth.cluster.archive.commands import staleness
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.runtime.pb.admin_pb2 import ArchiveReply
from tests.backups.fake_nodes import CLUSTER_ID, make_launcher


@pytest.mark.parametrize(
    ("reply", "age_s", "reason"),
    [
        (None, 9_000, ""),
        (ArchiveReply(enabled=True, active=True), 310, ""),
        (ArchiveReply(enabled=True, active=True), 9_000, "has received nothing"),
        (ArchiveReply(enabled=True, active=True, failure="full"), 20, "(full)"),
        (ArchiveReply(), 1, "turned off"),
    ],
)
def test_archive_is_stale_only_if_its_cluster_runs_without_extending_it(
    reply, age_s, reason, tmp_path, monkeypatch
):
    launcher, replies = make_launcher(tmp_path / "cluster"), {} if reply is None else {"0001-001": reply}
    admin = SimpleNamespace(archive=lambda nodes, pause_writes: replies)
    monkeypatch.setattr(Launcher, "admin", lambda launcher: nullcontext(admin))
    monkeypatch.setattr(staleness, "ask", lambda *arguments: replies)
    found = staleness.why_stale(launcher, CLUSTER_ID, age_s)
    assert reason in found and bool(found) == bool(reason)
    assert not staleness.why_stale(launcher, "another cluster", age_s)
