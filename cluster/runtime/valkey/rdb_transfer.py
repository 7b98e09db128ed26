"""Snapshot files of a real engine: one goes in by its feed, one comes out of its directory.

A snapshot is a plain RDB. Going in, it is poured from the file into the connection by the kernel, at the word
of a thread: a gigabyte in the hands of the event loop would keep clients waiting, a moment at a time.

Of an encrypted node an engine never sees a file. Going in, the thread opens the blocks itself. Coming out, we
play a replica that wants everything, and encrypt what it is sent (`receive_dump`): SAVE would write it plain.
"""

import asyncio
import errno
import io
import os
import select
import shutil
import socket
from pathlib import Path
from typing import Protocol, cast

import google_crc32c

from azimuth.cluster.errors import EngineError
from azimuth.cluster.runtime.system.directory import RealFile
from azimuth.cluster.runtime.valkey import rdb_version
from azimuth.cluster.runtime.valkey.connections import Feed, command
from azimuth.cluster.wal.encrypted_files import BLOCK_BYTES, EncryptedFile
from azimuth.cluster.wal.encryption import FileKeys

PIECE_BYTES = 1 << 20
POLL_MS = 100  # after which it is seen that the connection is gone
RDB_END = b"\xff"  # the opcode in front of the CRC-64
TRAILER_BYTES = 9  # both
_sendfile = os.sendfile


class DataFile(Protocol):
    """A snapshot's data, to be read."""

    def size(self) -> int: ...
    def read(self, position: int, size: int) -> bytes: ...
    def close(self) -> None: ...


def open_data_file(path: Path, keys: FileKeys | None) -> DataFile:
    file = RealFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
    return file if keys is None else EncryptedFile(file, keys)


async def send_snapshot(
    feed: Feed, head: bytes, path: Path, crc32c: int | None, keys: FileKeys | None = None
) -> bool:
    """`head`, `$<length>` and the file, on a feed on hold, which is released behind it. False if the
    connection is gone. OSError or EngineError if it cannot be read, or not whole.

    `crc32c`: of the whole file, whose last piece is not sent if it has another. None: the engine compares the
    RDB's own checksum, and finds all damage but one: bytes behind the RDB's end it would take for effects. So
    the end is looked at here.
    """
    file = open_data_file(path, keys)
    try:
        size = file.size()
        if file.read(max(0, size - TRAILER_BYTES), 1) != RDB_END:
            raise EngineError("does not end as an RDB ends")
        descriptor = await feed.hand_off(head + b"$%d\r\n" % size)
        if descriptor is None:
            return False
        work = asyncio.get_running_loop().run_in_executor(None, pour, file, size, descriptor, feed, crc32c)
        try:
            whole = await asyncio.shield(work)
        except asyncio.CancelledError:
            feed.close()  # then the thread ends, and the files may be closed
            await asyncio.wait([work])
            raise
        finally:
            os.close(descriptor)
    finally:
        file.close()
    if whole:
        feed.release()
    else:
        feed.close()  # if it does not know yet
    return whole


def pour(file: DataFile, size: int, connection: int, feed: Feed, crc32c: int | None) -> bool:
    """In a thread. `connection` does not block. False if it is gone."""
    poll = select.poll()
    poll.register(connection, select.POLLOUT)
    position = compared = crc = 0
    data = b""  # the last piece that was read; it ends at `compared`
    while position < size and feed.is_open:
        piece = min(size - position, PIECE_BYTES)
        if not isinstance(file, RealFile):
            piece = min(piece, PIECE_BYTES - position % PIECE_BYTES)  # no block is opened twice
        if compared < position + piece and (crc32c is not None or not isinstance(file, RealFile)):
            data = file.read(compared, position + piece - compared)
            compared += len(data)
            if crc32c is not None:
                crc = google_crc32c.extend(crc, data)
                if compared == size and crc != crc32c:
                    raise EngineError("is not what its manifest says")
        try:
            if isinstance(file, RealFile):
                sent = _sendfile(connection, file.fileno(), position, piece)
            else:
                sent = os.write(connection, memoryview(data)[position - compared :])
        except BlockingIOError:
            feed.taken_slowly = True
            poll.poll(POLL_MS)
            feed.taken_slowly = False
            continue
        except ConnectionError:
            return False
        if sent == 0:
            raise EngineError(f"ends {size - position} bytes too early")
        position += sent
    return feed.is_open


def receive_dump(listener: Path, version: str, path: Path, keys: FileKeys) -> None:
    """In a thread: all that the engine behind `listener` holds, as an encrypted file, in place of what is
    there. `version`: of the engine, if what it writes is to be in its newest format. OSError, EngineError;
    then there is no file."""
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    file = EncryptedFile(RealFile(descriptor), keys)
    try:
        file.begin()
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(listener))
            _receive(connection, version, file)
    except BaseException:
        path.unlink(missing_ok=True)
        raise
    finally:
        file.close()


def _receive(connection: socket.socket, version: str, file: EncryptedFile) -> None:
    """A stream of unknown length: an RDB, and the mark that was announced before it."""
    connection.sendall(command("REPLCONF", "capa", "eof"))
    stream = cast(io.BufferedReader, connection.makefile("rb", buffering=PIECE_BYTES))
    if (line := stream.readline()) != b"+OK\r\n":
        raise EngineError(f"answered REPLCONF with {line[:80]!r}")
    if version:
        connection.sendall(command("REPLCONF", "version", version))
        stream.readline()  # an engine that refuses this has one format only
    connection.sendall(command("SYNC"))
    while (line := stream.readline()) == b"\n":
        pass  # it is not ready yet
    if not line.startswith(b"$EOF:"):
        raise EngineError(f"answered SYNC with {line[:80]!r}")
    mark, position, data = line[len(b"$EOF:") :].strip(), 0, b""
    while not data.endswith(mark):
        more = stream.read1(PIECE_BYTES)
        if not more:
            raise EngineError("broke off while it wrote the snapshot")
        data += more
        whole = (len(data) - len(mark)) // BLOCK_BYTES * BLOCK_BYTES
        if whole > 0:
            file.write(position, data[:whole])
            position, data = position + whole, data[whole:]
    file.write(position, data[: -len(mark)])


def take_dump(dump: Path, snapshot: Path, needs_new_version: bool) -> None:
    """What SAVE has written becomes the snapshot. OSError."""
    if not needs_new_version:
        rdb_version.claim_common_version(dump)
    move(dump, snapshot)


def move(source: Path, target: Path) -> None:
    """In place of what is there. Across file systems it is copied first, so `target` is always whole."""
    try:
        source.replace(target)
        return
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
    beside = target.with_name(target.name + ".moving")
    try:
        shutil.copyfile(source, beside)
        beside.replace(target)
    finally:
        beside.unlink(missing_ok=True)
    source.unlink()
