"""A directory that transparently encrypts its files. Pure.

    file = header 64 | encrypted block | encrypted block | …        the last block may be short

The header holds a magic number, the format, the block size, the file's wrapped key and a checksum. Each block
is bound to its number (encryption.py). Space that was reserved but never written reads as zeros, as in any
file.

This is not suitable for the WAL: a partial write rewrites the whole block, so a power cut could destroy data
that was already synced. Altered data raises EIO, like a bad sector.
"""

import errno
import struct
from collections.abc import Sequence
from typing import Final

import google_crc32c

from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.wal.encryption import ENCRYPTION_OVERHEAD_BYTES, WRAPPED_BYTES, Altered, Cipher, FileKeys
from azimuth.cluster.wal.format import Directory, File

BLOCK_BYTES: Final = 64 << 10
MARK: Final = b"AZSEALED"
HEAD_BYTES: Final = 64
_FORMAT: Final = 1
_TEMPORARY: Final = ".sealing"
_HEAD = struct.Struct(f"<8sII{WRAPPED_BYTES}sI4x")


def encrypted_size(size: int, block_bytes: int = BLOCK_BYTES) -> int:
    """Return the size on disk of an encrypted file with `size` bytes of content."""
    return HEAD_BYTES + size + ENCRYPTION_OVERHEAD_BYTES * -(-size // block_bytes)


def opened_size(size: int, block_bytes: int = BLOCK_BYTES) -> int:
    """Return the content size of an encrypted file that takes `size` bytes on disk."""
    size = max(0, size - HEAD_BYTES)
    return max(0, size - ENCRYPTION_OVERHEAD_BYTES * -(-size // (block_bytes + ENCRYPTION_OVERHEAD_BYTES)))


def has_other_key(head: bytes, keys: FileKeys) -> bool:
    """Return whether `head`, the first HEAD_BYTES of a file, is an intact header that `keys` do not open."""
    if len(head) != HEAD_BYTES:
        return False
    mark, _, _, wrapped, crc = _HEAD.unpack(head)
    try:
        keys.open(wrapped)
    except Altered:
        return bool(mark == MARK and google_crc32c.value(head[:-8]) == crc)
    return False


def check_file_format(head: bytes, known_block_bytes: int) -> None:
    """Raise NewerFormat if `head`, the first HEAD_BYTES of a file, is an intact encryption header of a format
    that this release does not know."""
    if len(head) != HEAD_BYTES:
        return
    mark, version, block_bytes, _, crc = _HEAD.unpack(head)
    is_intact = mark == MARK and google_crc32c.value(head[:-8]) == crc
    if is_intact and (version, block_bytes) != (_FORMAT, known_block_bytes):
        raise NewerFormat(f"the file is encrypted in format {version}/{block_bytes}")


class EncryptedFile:
    """A `File` that encrypts its content. Does not support concurrent writers."""

    def __init__(self, file: File, keys: FileKeys, block_bytes: int = BLOCK_BYTES) -> None:
        self.file = file
        self._keys = keys
        self._block_bytes = block_bytes
        self._known: Cipher | None = None

    def begin(self) -> None:
        """Generate a key for a new file and write its header."""
        self._known, wrapped = self._keys.make()
        head = _HEAD.pack(MARK, _FORMAT, self._block_bytes, wrapped, 0)[:-8]
        self.file.write(0, head + google_crc32c.value(head).to_bytes(8, "little"))

    @property
    def _cipher(self) -> Cipher:
        if self._known is None:
            head = self.file.read(0, HEAD_BYTES)
            if len(head) < HEAD_BYTES:
                raise _unreadable("the file's encryption header is missing")
            mark, version, block_bytes, wrapped, crc = _HEAD.unpack(head)
            if mark != MARK or google_crc32c.value(head[:-8]) != crc:
                raise _unreadable("the file's encryption header is damaged")
            if (version, block_bytes) != (_FORMAT, self._block_bytes):
                raise _unreadable(f"encrypted in format {version}/{block_bytes}, unknown to this version")
            try:
                self._known = self._keys.open(wrapped)
            except Altered:
                raise _unreadable("encrypted with another key") from None
        return self._known

    def size(self) -> int:
        return opened_size(self.file.size(), self._block_bytes)

    def data_end(self) -> int:
        return self.size()

    def read(self, position: int, size: int) -> bytes:
        end = min(position + size, self.size())
        if position >= end:
            return b""
        first, last = position // self._block_bytes, (end - 1) // self._block_bytes
        whole = self._block_bytes + ENCRYPTION_OVERHEAD_BYTES
        data = self.file.read(HEAD_BYTES + first * whole, (last + 1 - first) * whole)
        blocks = [
            self._opened(number, data[at : at + whole])
            for number, at in enumerate(range(0, len(data), whole), start=first)
        ]
        skipped = position - first * self._block_bytes
        return b"".join(blocks)[skipped : skipped + end - position]

    def _opened(self, number: int, block: bytes) -> bytes:
        try:
            return self._cipher.open(number, block)
        except Altered:
            if block.count(0) == len(block):
                return bytes(len(block) - ENCRYPTION_OVERHEAD_BYTES)
            raise _unreadable(f"block {number} is not what was written") from None

    def write(self, position: int, data: bytes) -> None:
        if not data:
            return
        size, end = self.size(), position + len(data)
        assert position <= size, "a gap in an encrypted file"
        first, last = position // self._block_bytes, (end - 1) // self._block_bytes
        begin, until = first * self._block_bytes, min((last + 1) * self._block_bytes, max(size, end))
        # Keep the rest of partially written blocks.
        data = self.read(begin, position - begin) + data + self.read(end, until - end)
        blocks = [
            self._cipher.encrypt(number, data[at : at + self._block_bytes])
            for number, at in enumerate(range(0, len(data), self._block_bytes), start=first)
        ]
        self.file.write(
            HEAD_BYTES + first * (self._block_bytes + ENCRYPTION_OVERHEAD_BYTES), b"".join(blocks)
        )

    def write_durable(self, position: int, data: bytes) -> None:
        self.write(position, data)
        self.sync()

    def sync(self) -> None:
        self.file.sync()

    def close(self) -> None:
        self.file.close()


def _unreadable(why: str) -> OSError:
    return OSError(errno.EIO, why)


class EncryptedDirectory:
    """A `Directory` that wraps another one and encrypts all its files."""

    def __init__(self, directory: Directory, keys: FileKeys, block_bytes: int = BLOCK_BYTES) -> None:
        self.directory = directory
        self._keys = keys
        self._block_bytes = block_bytes

    def list(self) -> Sequence[str]:
        return self.directory.list()

    def create(self, name: str, size: int) -> EncryptedFile:
        file = self.directory.create(name, encrypted_size(size, self._block_bytes))
        encrypted = EncryptedFile(file, self._keys, self._block_bytes)
        encrypted.begin()
        return encrypted

    def open(self, name: str) -> EncryptedFile:
        return EncryptedFile(self.directory.open(name), self._keys, self._block_bytes)

    def rename(self, old: str, new: str) -> None:
        self.directory.rename(old, new)

    def unlink(self, name: str) -> None:
        self.directory.unlink(name)

    def sync_dir(self) -> None:
        self.directory.sync_dir()


def is_encrypted(directory: Directory, name: str) -> bool:
    file = directory.open(name)
    try:
        return file.read(0, len(MARK)) == MARK
    finally:
        file.close()


def encrypt_files(directory: EncryptedDirectory) -> list[str]:
    """Replace each unencrypted file in `directory` with an encrypted copy, and return the names of those
    files."""
    for name in directory.list():
        if name.endswith(_TEMPORARY):  # left by an interrupted run
            directory.unlink(name)
    done = []
    for name in directory.list():
        if is_encrypted(directory.directory, name):
            continue
        temporary = name + _TEMPORARY
        source = directory.directory.open(name)
        target = directory.create(temporary, size := source.size())
        try:
            for position in range(0, size, step := 16 * BLOCK_BYTES):
                target.write(position, source.read(position, min(step, size - position)))
            target.sync()
        finally:
            source.close()
            target.close()
        directory.rename(temporary, name)
        directory.sync_dir()
        done.append(name)
    return done
