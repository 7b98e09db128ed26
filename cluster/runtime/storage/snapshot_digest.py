"""Computes the digest of a snapshot's file in a child process (backups/commands/file_digest.py).

The child gets the decrypted file through a pipe, so it ends with the node. It yields the CPU to the serving
engine, and is stopped before memory runs out.
"""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.engine.forks import CheckIncomplete
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.runtime.memory.limits import has_memory_for, memory_pools, prefer_for_oom_kill
from azimuth.cluster.runtime.valkey.rdb_check import NO_MEMORY, WORK_S_MAX
from azimuth.cluster.runtime.valkey.rdb_transfer import PIECE_BYTES, DataFile
from azimuth.cluster.system.valkey.modules import ModuleFile

ENGINE_NICE: Final = 10  # a tenth of the CPU share of a serving engine when they compete
MEMORY_POLL_S: Final = 0.05
GROWTH_BYTES: Final = 32 << 20  # that the engines may allocate between two polls


async def compute_digest(
    file: DataFile, writer: str, binary: Path, modules: Sequence[ModuleFile], on_read: Callable[[int], None]
) -> str:
    """Return the digest of `file`, which an engine of the version `writer` has written. `on_read` gets the
    number of bytes so far. Raises CheckIncomplete if memory runs short, and otherwise SnapshotInvalid."""
    job = json.dumps([str(binary), [(str(it.path), it.arguments) for it in modules], writer])
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-m", "azimuth.cluster.backups.commands.file_digest", job,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip
    prefer_for_oom_kill(child.pid)
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, child.pid, ENGINE_NICE)
    work = asyncio.ensure_future(_exchange(child, file, on_read))
    try:
        while not (await asyncio.wait([work], timeout=MEMORY_POLL_S))[0]:
            if not has_memory_for(memory_pools(), GROWTH_BYTES):
                raise CheckIncomplete("no memory to load a part of the file")
        digest, errors = work.result()
    except TimeoutError:
        raise SnapshotInvalid(f"loading its file made no progress for {WORK_S_MAX:g} s") from None
    finally:
        work.cancel()
        with suppress(ProcessLookupError):
            child.terminate()
    if NO_MEMORY.search(errors):
        raise CheckIncomplete("no memory to load a part of the file")
    if child.returncode:
        reason = errors.decode(errors="replace").strip().rpartition("\n")[2]
        raise SnapshotInvalid(reason or f"loading its file ended with exit code {child.returncode}")
    return digest.decode().strip()


async def _exchange(
    child: asyncio.subprocess.Process, file: DataFile, on_read: Callable[[int], None]
) -> tuple[bytes, bytes]:
    """Send `file` to `child`, and return its standard output and error. Raises TimeoutError if it hangs."""
    assert child.stdin is not None
    position = 0
    with suppress(ConnectionError):  # the child's output has the reason
        try:
            while data := await asyncio.to_thread(file.read, position, PIECE_BYTES):
                if child.stdin.is_closing():  # uvloop would raise RuntimeError
                    break
                child.stdin.write(data)
                await asyncio.wait_for(child.stdin.drain(), WORK_S_MAX)
                on_read(position := position + len(data))
        finally:
            child.stdin.close()
    return await asyncio.wait_for(child.communicate(), WORK_S_MAX)
