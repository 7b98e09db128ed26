"""Test that a killed command's temporary files are removed by the next command, and that no others are."""

import signal
import subprocess
import sys
import tempfile

import pytest

from azimuth.cluster.system.scratch_directory import scratch_directory

KILLED_COMMAND = """
import os, signal, sys
from azimuth.cluster.system.scratch_directory import scratch_directory
with scratch_directory("load") as directory:
    (directory / "data.rdb").symlink_to(sys.argv[1])
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.process
def test_only_the_directory_of_a_killed_command_is_removed(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", None)
    (foreign := tmp_path / "azimuth-load-foreign").mkdir()
    (dump := foreign / "dump.rdb").write_bytes(b"data")
    with scratch_directory("import") as in_use:
        killed = subprocess.run([sys.executable, "-c", KILLED_COMMAND, dump], check=False)
        assert killed.returncode == -signal.SIGKILL
        assert len(list(tmp_path.iterdir())) == 3
        with scratch_directory("restore") as newest:
            assert set(tmp_path.iterdir()) == {foreign, in_use, newest}
    assert list(tmp_path.iterdir()) == [foreign]
    assert dump.read_bytes() == b"data"
