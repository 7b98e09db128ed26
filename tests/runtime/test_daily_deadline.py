"""Test that a daily snapshot which hangs counts as failed."""

import asyncio
from datetime import date

import pytest

from azimuth.cluster.backups.process import daily_snapshot
from azimuth.cluster.system import child_command
from azimuth.cluster.system.config import SnapshotSettings
from azimuth.cluster.types import NullLog

pytestmark = pytest.mark.process


def test_child_that_neither_prints_nor_computes_is_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(child_command, "STALL_S", 0.3)
    settings = SnapshotSettings(retention_days=1)
    daily = daily_snapshot.DailySnapshots(lambda: settings, tmp_path, tmp_path, "n", lambda: True, NullLog())
    daily._argv = ["/bin/sh", "-c", "exec sleep 600"]
    asyncio.run(daily._make(date(2026, 1, 1), settings))
    assert daily.problems() == ["the daily snapshot failed (it made no progress for 0.3 s)"]


def test_child_that_may_be_idle_is_not_ended(monkeypatch):
    monkeypatch.setattr(child_command, "STALL_S", 0.02)
    argv = ["/bin/sh", "-c", "sleep 0.2; echo done"]
    assert asyncio.run(child_command.run_child(argv, may_be_idle=True)) == "done"
