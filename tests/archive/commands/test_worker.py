"""Tests of the process that writes a shard's archive."""

import os
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from azimuth.cluster.archive.commands.worker import serve
from azimuth.cluster.archive.writer import ShardWriter
from tests.archive.support import CLUSTER


def test_worker_deletes_only_old_temporary_files_of_its_shard(tmp_path) -> None:
    ages_h = {
        "0001/000001/.new-00000000000000aa": 25,
        "0001/000001/.new-00000000000000bb": 1,
        "0001/000001/.new-notes": 25,
        "0001/000001/other": 25,
        "0002/000001/.new-00000000000000cc": 25,
    }
    archive = tmp_path / "archive.c1"
    for name, age_h in ages_h.items():
        (archive / name).parent.mkdir(parents=True, exist_ok=True)
        (archive / name).touch()
        os.utime(archive / name, (time.time() - age_h * 3600,) * 2)
    received = [(str(tmp_path), CLUSTER, "0001", "", ""), ShardWriter.resume, EOFError]
    with pytest.raises(EOFError):
        serve(SimpleNamespace(recv=Mock(side_effect=received), send=Mock()))
    assert [name for name in ages_h if not (archive / name).exists()] == ["0001/000001/.new-00000000000000aa"]
