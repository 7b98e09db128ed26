"""Loads an encrypted snapshot through a named pipe, without an unencrypted copy on disk.

An engine normally reads a full sync straight from its socket. If one of its modules cannot handle read
errors, as RedisBloom cannot, it first writes the data to a file. So such an engine gets an empty full sync,
which sets its replication offset, and then reloads its data from a named pipe. An engine before Valkey 8.1 is
reloaded in the same way, because it would keep its old data in memory while it reads from its socket. So is
any engine whose file is converted, because a full sync must begin with the size.

Between the two steps the engine reports an offset whose data it lacks. The caller must ignore that offset,
and must kill the engine if the load fails or the engine asks for a new sync meanwhile.
"""

import asyncio
import errno
import os
import re
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.errors import EngineError
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.runtime.valkey.connections import Feed
from azimuth.cluster.runtime.valkey.rdb_transfer import (
    TRAILER_BYTES,
    DataFile,
    open_data_file,
    write_in_form,
)
from azimuth.cluster.system.valkey.binary import EMPTY_RDB
from azimuth.cluster.wal.encryption import FileKeys

POLL_S: Final = 0.005
HEADER_BYTES: Final = 4096  # the auxiliary fields at the start of an RDB file are shorter
# The field that names the database which the replication stream had selected, as a one-byte integer
_STREAM_DATABASE: Final = re.compile(rb"\xfa\x0erepl-stream-db\xc0.", re.DOTALL)


async def load_through_pipe(
    feed: Feed,
    head: bytes,
    snapshot: Path,
    crc32c: int | None,
    keys: FileKeys | None,
    form: ListpackForm,
    *,
    pipe: Path,
    ask: Callable[..., Awaitable[object]],
) -> None:
    """Make the engine load the file `snapshot`, and then release `feed`, which the caller must hold.

    `head` is the FULLRESYNC reply, and `crc32c` the file's checksum or None. Its listpacks are converted
    to `form`. `pipe` is the path of the engine's own RDB file. `ask(*words)` sends the engine a command.
    Raises OSError or EngineError.
    """
    with closing(open_data_file(snapshot, keys)) as file:
        empty = empty_rdb_like(file.read(0, min(HEADER_BYTES, file.size())))
        descriptor = await feed.hand_off(head + b"$%d\r\n" % len(empty) + empty)
        if descriptor is not None:
            os.close(descriptor)
        while not _is_connected(await ask("ROLE")):
            _check_open(feed)
            await asyncio.sleep(POLL_S)
        pipe.unlink(missing_ok=True)
        os.mkfifo(pipe, 0o600)
        reload = asyncio.ensure_future(ask("DEBUG", "RELOAD", "NOSAVE"))
        try:
            await _write(file, await _open(pipe, reload), feed, crc32c, form)
            feed.taken_slowly = True  # from here on, silence is the engine's own
            await reload
        finally:
            reload.cancel()
    _check_open(feed)
    feed.taken_slowly = False
    feed.release()


def empty_rdb_like(start: bytes) -> bytes:
    """Return an RDB file without data, after which the stream continues in the same database as after the
    file that begins with `start`."""
    found = _STREAM_DATABASE.search(start[:HEADER_BYTES])
    return EMPTY_RDB[:-TRAILER_BYTES] + (found[0] if found else b"") + EMPTY_RDB[-TRAILER_BYTES:]


def _is_connected(role: object) -> bool:
    return isinstance(role, list) and role[3:4] == [b"connected"]


def _check_open(feed: Feed) -> None:
    if not feed.is_open:
        raise EngineError("the engine closed its feed while it loaded the file")


async def _open(pipe: Path, reload: asyncio.Future[object]) -> int:
    """Wait until the engine reads `pipe`, and return a non-blocking descriptor for writing to it."""
    while not reload.done():
        try:
            descriptor = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            await asyncio.sleep(POLL_S)
        else:
            pipe.unlink()  # the engine opens the path again after the load, and must not block then
            return descriptor
    raise EngineError(f"the engine did not read it: {reload.exception() or reload.result()}")


async def _write(file: DataFile, descriptor: int, feed: Feed, crc32c: int | None, form: ListpackForm) -> None:
    """Write `file` to `descriptor` in a worker thread, and close the descriptor."""
    loop = asyncio.get_running_loop()
    work = loop.run_in_executor(None, write_in_form, file, descriptor, feed, crc32c, form)
    try:
        await asyncio.shield(work)
    except asyncio.CancelledError:
        feed.close()  # makes the thread exit
        with suppress(OSError, EngineError):
            await work
        raise
    finally:
        os.close(descriptor)
