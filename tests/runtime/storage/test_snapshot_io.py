"""The free disk space that a node's snapshots and its refusal of writes rely on."""

import os

import pytest

from azimuth.cluster.runtime.storage.snapshot_io import usable_bytes


@pytest.mark.parametrize(("inodes", "free_inodes", "expected"), [(900, 500, 4096), (900, 3, 0), (0, 0, 4096)])
def test_disk_without_free_inodes_has_no_usable_space(inodes, free_inodes, expected) -> None:
    disk = os.statvfs_result((512, 512, 100, 8, 8, inodes, free_inodes, free_inodes, 0, 255))
    assert usable_bytes(disk) == expected
