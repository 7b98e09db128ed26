"""Delays the first start with a shorter election timeout, so that a leader's lease from before it stays safe.

    DATA/election-timeout-MS    the node has run with this minimum election timeout

A restarted member refuses votes for one election timeout, but a lease may rely on the timeout of its previous
process. The value is in the file's name, because an empty file can be created on a full disk. A node that has
lost its disk needs no marker: it cannot vote until the leader has received its handshake (raft/recovery.py).
"""

import asyncio
from contextlib import suppress
from typing import Final

from azimuth.cluster.errors import ServiceError
from azimuth.cluster.node.data_directory.files import TOP, DataFiles, mark, unmark
from azimuth.cluster.types import Log

PREFIX: Final = "election-timeout-"


async def wait_for_earlier_leases(
    files: DataFiles, timeout_ms: int, stopped: asyncio.Event, log: Log
) -> None:
    """Wait for the time by which an earlier process's election timeout exceeds `timeout_ms`, and then record
    `timeout_ms`. The caller must have locked the data directory.

    Raises ServiceError if `stopped` is set meanwhile, or if the marker cannot be written.
    """
    suffixes = [name.removeprefix(PREFIX) for name in files.list(TOP) if name.startswith(PREFIX)]
    earlier_ms = sorted({int(suffix) for suffix in suffixes if suffix.isdecimal()} - {timeout_ms})
    if (wait_ms := max(earlier_ms, default=0) - timeout_ms) > 0:
        reason = f"its election timeout was shortened, so it waits {wait_ms} ms for earlier leases to expire"
        log.warning("start_delayed", reason=reason)
        with suppress(TimeoutError):
            await asyncio.wait_for(stopped.wait(), wait_ms / 1000)
            raise ServiceError(reason)
    try:
        mark(files, f"{PREFIX}{timeout_ms}")
        for outdated_ms in earlier_ms:
            unmark(files, f"{PREFIX}{outdated_ms}")
    except OSError as error:
        raise ServiceError(f"cannot write to {files.describe(TOP)}: {error.strerror}") from None
