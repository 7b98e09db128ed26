"""Tests of the stepwise validation of an engine's dump."""

import random

import pytest

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.shard.snapshot import store
from tests.shard.snapshot.harness import new_disk

DATA = random.Random(1).randbytes(1000)


class ExpectsData:
    """A `DumpCheck` that accepts only `DATA`."""

    progress = 0

    def __init__(self) -> None:
        self.data = b""

    def feed(self, data: bytes) -> None:
        self.data += data

    def finish(self) -> bool:
        if self.data != DATA:
            raise SnapshotInvalid("other data")
        return True

    def close(self) -> None: ...


@pytest.mark.parametrize(("step_bytes", "steps"), [(1, 1000), (333, 4), (500, 2), (1000, 1), (4000, 1)])
def test_every_byte_is_checked_and_checksummed_once(step_bytes: int, steps: int) -> None:
    _, disk = new_disk()
    disk.put("dump", DATA)
    validation = store.DumpValidation("dump", ExpectsData(), step_bytes)
    results = [validation.step(disk) for _ in range(steps)]
    assert results == [None] * (steps - 1) + [store.checksum_and_sync(disk, "dump")]


def test_truncated_file_is_rejected_in_the_last_step() -> None:
    _, disk = new_disk()
    disk.put("dump", DATA[:-1])
    validation = store.DumpValidation("dump", ExpectsData(), 600)
    assert validation.step(disk) is None
    with pytest.raises(SnapshotInvalid):
        validation.step(disk)
