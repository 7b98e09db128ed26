"""A node that starts with a shorter election timeout first waits for the leases that rely on the old one."""

import asyncio

import pytest

from azimuth.cluster.errors import ServiceError
from azimuth.cluster.runtime.storage.data_directory import RealDataFiles
from azimuth.cluster.runtime.storage.timeout_marker import wait_for_earlier_leases
from azimuth.cluster.types import NullLog


async def start(data, timeout_ms: int, *, is_stopped: bool = False) -> list[str]:
    stopped = asyncio.Event()
    if is_stopped:
        stopped.set()
    await wait_for_earlier_leases(RealDataFiles(data), timeout_ms, stopped, NullLog())
    return [path.name for path in data.iterdir()]


async def test_interrupted_wait_is_repeated_at_the_next_start(tmp_path) -> None:
    await start(tmp_path, 9000)
    for _ in range(2):
        with pytest.raises(ServiceError, match="waits 8850 ms"):
            await start(tmp_path, 150, is_stopped=True)


async def test_only_the_first_start_with_a_shorter_timeout_waits(tmp_path) -> None:
    await start(tmp_path, 151)
    await start(tmp_path, 150)
    for timeout_ms in (150, 9000):
        assert await start(tmp_path, timeout_ms, is_stopped=True) == [f"election-timeout-{timeout_ms}"]
