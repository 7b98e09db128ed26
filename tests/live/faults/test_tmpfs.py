"""Tests of the small tmpfs that can really fill up. All but the last need root on Linux."""

import errno
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.faults.tmpfs import SmallDisk, can_mount, leftovers

pytestmark = pytest.mark.nightly

needs_root = pytest.mark.skipif(not can_mount(), reason="mounting needs root on Linux")


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    with SmallDisk(tmp_path / "a disk", 2) as mounted:
        yield mounted
    assert leftovers(tmp_path) == []


@needs_root
def test_full_disk_refuses_writes_until_it_is_freed(disk: SmallDisk) -> None:
    (disk.path / "before").write_bytes(b"x" * 4096)
    disk.fill()
    assert disk.free_bytes == 0
    with pytest.raises(OSError) as refused:
        (disk.path / "after").write_bytes(b"x" * 4096)
    assert refused.value.errno == errno.ENOSPC
    (disk.path / "after").unlink(missing_ok=True)
    disk.free()
    disk.free()
    (disk.path / "after").write_bytes(b"x" * 4096)
    assert (disk.path / "before").read_bytes() == b"x" * 4096


@needs_root
def test_reserved_blocks_stay_writable_on_a_full_disk(disk: SmallDisk) -> None:
    descriptor = os.open(disk.path / "log", os.O_RDWR | os.O_CREAT)
    os.posix_fallocate(descriptor, 0, 1 << 20)
    disk.fill()
    assert os.pwrite(descriptor, b"x" * 4096, 1 << 19) == 4096
    with pytest.raises(OSError) as refused:
        os.posix_fallocate(descriptor, 1 << 20, 4096)
    os.close(descriptor)
    assert refused.value.errno == errno.ENOSPC


@needs_root
def test_second_fill_takes_space_freed_since_the_first(disk: SmallDisk) -> None:
    (disk.path / "big").write_bytes(b"x" * (1 << 20))
    disk.fill()
    (disk.path / "big").unlink()
    assert disk.free_bytes > 0
    disk.fill()
    assert disk.free_bytes == 0


@needs_root
def test_disk_is_unmounted_while_a_process_has_a_file_open(tmp_path: Path) -> None:
    disk = SmallDisk(tmp_path / "disk", 2)
    disk.mount()
    assert disk.mounted and leftovers(tmp_path) == [disk.path]
    script = "import sys; open('held', 'w'); print('open', flush=True); sys.stdin.read()"
    holder = subprocess.Popen(
        [sys.executable, "-c", script], cwd=disk.path, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert holder.stdout is not None and holder.stdout.readline() == b"open\n"
        disk.close()
        disk.close()
        assert leftovers(tmp_path) == [] and list(disk.path.iterdir()) == []
    finally:
        holder.communicate(timeout=30)
    disk.path.rmdir()


@needs_root
def test_an_unclosed_disk_is_found_and_another_object_can_close_it(tmp_path: Path) -> None:
    SmallDisk(tmp_path / "one", 1).mount()
    SmallDisk(tmp_path / "two words", 1).mount()
    assert SmallDisk.leftovers(tmp_path) == [tmp_path / "one", tmp_path / "two words"]
    for path in leftovers(tmp_path):
        SmallDisk(path, 1).close()
    assert leftovers(tmp_path) == []


@needs_root
def test_mount_refuses_a_directory_that_is_not_empty(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "wal").write_bytes(b"precious")
    with pytest.raises(ConfigError, match="not empty"):
        SmallDisk(tmp_path / "data", 1).mount()
    assert leftovers(tmp_path) == []


@needs_root
def test_only_a_mounted_disk_is_filled(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="the disk that we live on"):
        SmallDisk(tmp_path, 1).fill()


def test_mount_without_root_raises_config_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert not can_mount()
    with pytest.raises(ConfigError) as refused:
        SmallDisk(tmp_path / "disk", 1).mount()
    assert (
        str(refused.value) == f"cannot mount a small disk on {tmp_path / 'disk'}: that needs Linux and root"
    )
