"""Transfer snapshot files into an engine over its feed, and out of an engine into the snapshot directory.

A snapshot is an ordinary RDB file. A worker thread sends it with sendfile, because passing a gigabyte through
the event loop would repeatedly delay clients.

The engine of an encrypted node never sees a file. The thread decrypts the blocks as it sends them. To take a
snapshot, the node requests a full sync as a replica and encrypts the stream (`receive_dump`), because SAVE
would write unencrypted data.
"""

import asyncio
import errno
import os
import re
import select
import shutil
import socket
import struct
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Protocol

import google_crc32c

from azimuth.cluster.errors import AzimuthError, EngineError
from azimuth.cluster.rdb.encoding import RdbError, crc64
from azimuth.cluster.rdb.file_conversion import FileConverter
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.runtime.valkey import rdb_version
from azimuth.cluster.runtime.valkey.connections import Feed, command
from azimuth.cluster.system.directory import RealFile, check_room
from azimuth.cluster.wal.encrypted_files import BLOCK_BYTES, EncryptedFile
from azimuth.cluster.wal.encryption import FileKeys

PIECE_BYTES = 1 << 20
WRITEBACK_BYTES = 16 << 20
RECEIVE_TIMEOUT_US = 20_000
POLL_MS = 100  # how often a blocked sender checks whether the connection is gone
RDB_END = b"\xff"  # the opcode in front of the CRC-64
TRAILER_BYTES = 9  # the opcode and the CRC-64
_WRITER = re.compile(rb"\xfa.(?:valkey|redis)-ver.([\d.]+)", re.DOTALL)  # the first auxiliary field
_WRITER_BYTES = 64
_sendfile = os.sendfile


class IncompleteDump(EngineError):
    """The engine has closed the connection before the end of the RDB."""


class DataFile(Protocol):
    """A snapshot's data file, open for reading."""

    def size(self) -> int: ...
    def read(self, position: int, size: int) -> bytes: ...
    def close(self) -> None: ...


def open_data_file(path: Path, keys: FileKeys | None) -> DataFile:
    file = RealFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
    return file if keys is None else EncryptedFile(file, keys)


def writer_of(path: Path, keys: FileKeys | None) -> str:
    """Return the version of the engine that wrote the RDB file `path`, such as "9.0.3", or "" if unknown."""
    with suppress(OSError, AzimuthError), closing(open_data_file(path, keys)) as file:
        if found := _WRITER.search(file.read(0, min(_WRITER_BYTES, file.size()))):
            return found[1].decode()
    return ""


async def send_snapshot(
    feed: Feed, head: bytes, path: Path, crc32c: int | None, keys: FileKeys | None = None
) -> bool:
    """Send the snapshot file `path` to the engine as a full sync. Returns False if the connection is lost.

    `feed` is the replication connection into the engine, and `head` is the FULLRESYNC reply. The caller must
    first call `feed.hold()`, which delays other writes until the file has been sent.

    `crc32c` is the file's expected checksum, or None to let the engine verify the RDB's own checksum. On a
    mismatch, the transfer stops early so that the engine cannot load the file.

    Raises OSError or EngineError if the file is unreadable or damaged. Extra bytes after the RDB data count
    as damage, because the engine would execute them as commands.
    """
    file = open_data_file(path, keys)
    try:
        size = file.size()
        if file.read(max(0, size - TRAILER_BYTES), 1) != RDB_END:
            raise EngineError("does not end as an RDB ends")
        descriptor = await feed.hand_off(head + b"$%d\r\n" % size)
        if descriptor is None:
            return False
        work = asyncio.get_running_loop().run_in_executor(
            None, write_to_socket, file, size, descriptor, feed, crc32c
        )
        try:
            whole = await asyncio.shield(work)
        except asyncio.CancelledError:
            feed.close()  # makes the thread exit, so that the files can be closed
            await asyncio.wait([work])
            raise
        finally:
            os.close(descriptor)
    finally:
        file.close()
    if whole:
        feed.release()
    else:
        feed.close()  # the feed may not have noticed the loss yet
    return whole


def write_in_form(file: DataFile, pipe: int, feed: Feed, crc32c: int | None, form: ListpackForm) -> None:
    """Write `file` to the non-blocking `pipe` like `write_to_socket`, with its listpacks in `form`."""
    size, converter, crc = file.size(), FileConverter(form), 0
    if form is ListpackForm.ANY:
        write_to_socket(file, size, pipe, feed, crc32c)
        return
    for position in range(0, size, PIECE_BYTES):
        data = file.read(position, min(PIECE_BYTES, size - position))
        crc, is_last = google_crc32c.extend(crc, data), position + PIECE_BYTES >= size
        if is_last and crc32c not in (None, crc):
            raise EngineError("is not what its manifest says")
        try:
            rest = memoryview(converter.feed(data) + (converter.finish() if is_last else b""))
        except RdbError:  # its message may name a key
            raise EngineError(f"is damaged within its first {position + len(data)} bytes") from None
        while rest:
            if not feed.is_open:
                return
            try:
                rest = rest[os.write(pipe, rest) :]
            except BlockingIOError:
                _wait_writable(pipe, feed)
            except ConnectionError:
                return
        feed.snapshot_bytes = position + len(data)


def _wait_writable(connection: int, feed: Feed) -> None:
    poll = select.poll()
    poll.register(connection, select.POLLOUT)
    feed.taken_slowly = True
    poll.poll(POLL_MS)
    feed.taken_slowly = False


def write_to_socket(file: DataFile, size: int, connection: int, feed: Feed, crc32c: int | None) -> bool:
    """Write `file` to the non-blocking socket `connection`, verifying `crc32c` if given. Returns False if the
    connection is lost. Runs in a worker thread."""
    position = compared = crc = 0
    data = b""  # the last piece that was read; it ends at `compared`
    while position < size and feed.is_open:
        piece = min(size - position, PIECE_BYTES)
        if not isinstance(file, RealFile):
            piece = min(piece, PIECE_BYTES - position % PIECE_BYTES)  # so that no block is decrypted twice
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
            _wait_writable(connection, feed)
            continue
        except ConnectionError:
            return False
        if sent == 0:
            raise EngineError(f"ends {size - position} bytes too early")
        position += sent
        feed.snapshot_bytes = position
    return feed.is_open


def receive_dump(
    socket_path: Path,
    version: str,
    path: Path,
    keys: FileKeys,
    reserve_bytes: Callable[[], int] | None = None,
) -> None:
    """Receive a full sync from the engine at socket `socket_path` and write it to `path`, encrypted.

    This runs in a worker thread and replaces any existing file. Pass the engine's `version` to get its newest
    RDB format. For `reserve_bytes` and the errors, see `receive_rdb`.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(socket_path))
        with connection.makefile("rb") as replies:
            connection.sendall(command("REPLCONF", "capa", "eof"))
            if (line := replies.readline()) != b"+OK\r\n":
                raise EngineError(f"answered REPLCONF with {line[:80]!r}")
            if version:
                connection.sendall(command("REPLCONF", "version", version))
                replies.readline()  # an engine that refuses this has one format only
        connection.sendall(command("SYNC"))
        receive_rdb(connection, b"", path, keys, reserve_bytes)


def receive_rdb(
    connection: socket.socket,
    received: bytes,
    path: Path,
    keys: FileKeys | None,
    reserve_bytes: Callable[[], int] | None = None,
) -> None:
    """Write the RDB of a diskless full sync on `connection` to `path`, encrypted if `keys` is given.

    `received` holds the bytes of the transfer that were already read. This runs in a worker thread and
    replaces any existing file. Raises OSError or EngineError, and then leaves no file. A write that would
    leave less than `reserve_bytes()` free is not made, and raises ENOSPC.
    """
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        with closing(RealFile(descriptor)) as plain:
            file = plain if keys is None else EncryptedFile(plain, keys)
            if isinstance(file, EncryptedFile):
                file.begin()
            position = written_back = 0
            for piece in _with_checksum(_rdb_pieces(connection, received)):
                check_room(descriptor, len(piece) + (0 if reserve_bytes is None else reserve_bytes()))
                file.write(position, piece)
                position += len(piece)
                if sys.platform == "linux" and position - written_back >= WRITEBACK_BYTES:
                    # Starts writeback without waiting. One sync of a whole large file would stall the WAL.
                    os.posix_fadvise(descriptor, written_back, 0, os.POSIX_FADV_DONTNEED)
                    written_back = position
    except BaseException:
        path.unlink(missing_ok=True)
        raise


def _rdb_pieces(connection: socket.socket, data: bytes) -> Iterator[tuple[bytes, bool]]:
    """Yield the pieces of the RDB in a diskless full sync, each with whether it is the last.

    The length is unknown: the stream ends with a marker that the engine announces first. The last piece holds
    the whole trailer, and the others are whole encryption blocks.
    """
    connection.setblocking(True)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 0, RECEIVE_TIMEOUT_US))
    while b"\r\n" not in (data := data.lstrip(b"\n")):  # keepalives until the engine is ready
        data += _receive_piece(connection)
    line, _, data = data.partition(b"\r\n")
    if line.startswith(b"-ERR BGSAVE failed"):
        raise EngineError(
            "the engine could not fork: set the sysctl vm.overcommit_memory to 1, and check the limits on "
            "processes and open files; engine.log has the system's error"
        )
    if not line.startswith(b"$EOF:"):
        raise EngineError(f"answered SYNC with {line[:80]!r}")
    mark = line.removeprefix(b"$EOF:")
    while not data.endswith(mark):
        whole = (len(data) - len(mark) - TRAILER_BYTES) // BLOCK_BYTES * BLOCK_BYTES
        if whole > 0:
            yield data[:whole], False
            data = data[whole:]
        data += _receive_piece(connection)
    yield data[: -len(mark)], True


def _receive_piece(connection: socket.socket) -> bytes:
    """Receive `PIECE_BYTES`, or what arrives within the socket's timeout. Large pieces keep the thread from
    waiting for the GIL after every small write of the engine."""
    while True:
        with suppress(BlockingIOError):
            if data := connection.recv(PIECE_BYTES, socket.MSG_WAITALL):
                return data
            raise IncompleteDump("closed the connection while sending the snapshot")


def _with_checksum(pieces: Iterable[tuple[bytes, bool]]) -> Iterator[bytes]:
    """Yield the pieces of an RDB file, with its CRC-64 filled in. A serving engine does not compute it."""
    crc, missing = 0, bytes(rdb_version.CHECKSUM_BYTES)
    for piece, is_last in pieces:
        if not is_last:
            crc = crc64(piece, crc)
        elif piece.endswith(RDB_END + missing):
            body = piece.removesuffix(missing)
            yield body + crc64(body, crc).to_bytes(len(missing), "little")
            return
        yield piece


def take_dump(dump: Path, snapshot: Path, needs_new_version: bool) -> None:
    """Move the RDB file `dump`, which SAVE wrote, to the path `snapshot`. Unless `needs_new_version` is set,
    first relabel the file as RDB version 11, so that older engines can load it. Raises OSError."""
    if not needs_new_version:
        rdb_version.claim_common_version(dump)
    move(dump, snapshot)


def move(source: Path, target: Path) -> None:
    """Move `source` to `target`, replacing it atomically. Across file systems, copy to a temporary name
    first."""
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
