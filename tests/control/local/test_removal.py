"""A removed node's files are freed after its exit, and in steps, because other nodes sync to that disk."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import identify, is_alive
from azimuth.cluster.system.directory import STEP_BYTES
from azimuth.cluster.types import NodeId


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells whether a file is open elsewhere")
def test_large_file_is_truncated_in_steps_and_linked_files_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    launcher, node = Launcher(tmp_path), NodeId("0001-001")
    wal, kept = launcher.node_directory(node) / "wal", tmp_path / "kept"
    wal.mkdir(parents=True)
    for path in (wal / "large", kept):
        path.touch()
        os.truncate(path, 3 * STEP_BYTES)
    (wal / "hard").hardlink_to(kept)
    (wal / "soft").symlink_to(kept)
    (wal / "beside").symlink_to(tmp_path)
    sizes, truncate = list[int](), os.ftruncate

    def noted(descriptor: int, size: int) -> None:
        sizes.append(size)
        truncate(descriptor, size)

    monkeypatch.setattr(os, "ftruncate", noted)
    for _ in range(2):  # an interrupted command is repeated
        launcher.delete_node(node)
    assert sizes == [2 * STEP_BYTES, STEP_BYTES, 0]
    assert not wal.parent.exists() and kept.stat().st_size == 3 * STEP_BYTES


@pytest.mark.process
def test_node_that_was_started_during_its_removal_is_killed(tmp_path: Path) -> None:
    argv = [sys.executable, "-c", "print(flush=True); input()", str(tmp_path)]
    launcher = Launcher(tmp_path, argv_of=lambda node: [*argv, node])
    launcher.config_path.touch()
    launcher._marker = lambda node, kind: tmp_path / kind
    with subprocess.Popen(
        [*argv, "0003-002"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as child:
        child.stdout.readline()
        process = identify(child.pid)
        launcher.delete_node(NodeId("0003-001"))
        assert is_alive(process)
        launcher.delete_node(NodeId("0003-002"))
        assert not is_alive(process)
