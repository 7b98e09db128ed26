"""The store interface of the log archive, and the envelope of its objects.

    "AZARCHIV" | format u32 | header size u32 | header CRC-32C u32 | header | body

The header is JSON. It holds the object's name, so that a misplaced object is rejected, the CRC-32C of the
body, and the fields of the object's type (layout.py). Headers contain no keys or values and are never
encrypted, so an archive can be listed and pruned without its master key. An encrypted body has its own key,
which the archive's key wraps (wal/encryption.py), and it authenticates the name and the fields.
"""

import json
import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

import google_crc32c

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.wal.encryption import Altered, FileKeys

FORMAT_VERSION: Final = 1
MAGIC: Final = b"AZARCHIV"
_PREFIX: Final = struct.Struct("<8sIII")
_HEADER_GUESS_BYTES: Final = 32 << 10

Fields = dict[str, Any]


class ArchiveDamaged(SnapshotInvalid):
    """An object of the log archive is missing, altered, or of an unknown format."""


class ArchiveObjectMissing(ArchiveDamaged):
    """An object of the log archive does not exist. It may have been replaced since the store was listed."""


class ArchiveKeyMissing(ArchiveDamaged):
    """The object that holds the wrapped key of an encrypted archive does not exist."""


class ArchiveStore(Protocol):
    """An object store. An object appears atomically. The methods block, and raise AzimuthError on failure."""

    def names(self, folder: str) -> Sequence[str]:
        """Return the names of all objects under `folder`, which ends with a slash."""
        ...

    def names_after(self, folder: str, after: str, count: int) -> Sequence[str]:
        """Return the first `count` names in `folder` that sort after the name `after`, in ascending order.
        The folder has no subfolders."""
        ...

    def folders(self, folder: str) -> Sequence[str]:
        """Return the last part of the name of each folder directly under `folder`, which may be ""."""
        ...

    def read(self, name: str, bytes_max: int | None = None) -> bytes | None:
        """Return an object or its first `bytes_max` bytes. Returns None if it does not exist."""
        ...

    def write(self, name: str, data: bytes) -> None:
        """Create or replace an object durably."""
        ...

    def create(self, name: str, data: bytes) -> bool:
        """Create an object durably, unless it exists. Returns whether it was created."""
        ...

    def touch(self, name: str) -> None:
        """Reset the age of a small object, if it exists, without undoing a concurrent write."""
        ...

    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""
        ...

    def delete_many(self, names: Sequence[str]) -> int:
        """Delete the first of `names`, as many as the store can delete quickly. Returns their number."""
        ...


def encode_object(name: str, fields: Fields, body: bytes = b"", keys: FileKeys | None = None) -> bytes:
    """Return the bytes of the object `name`. The body is encrypted if `keys` are given."""
    wrapped = b""
    if keys is not None:
        cipher, wrapped = keys.make()
        body = cipher.encrypt(0, body, _json([name, fields]))
    header = _json(
        {"name": name, "fields": fields, "key": wrapped.hex(), "crc32c": google_crc32c.value(body)}
    )
    return b"".join(
        [_PREFIX.pack(MAGIC, FORMAT_VERSION, len(header), google_crc32c.value(header)), header, body]
    )


def read_fields(store: ArchiveStore, name: str) -> Fields:
    """Return the fields of an object, without reading its whole body. Raises ArchiveDamaged."""
    fields: Fields = _read_header(store, name)["fields"]
    return fields


def can_decrypt(store: ArchiveStore, name: str, keys: FileKeys | None) -> bool:
    """Return whether an object is unencrypted or encrypted with `keys`, without reading its whole body.
    Raises ArchiveDamaged."""
    wrapped = bytes.fromhex(_read_header(store, name)["key"])
    if wrapped and keys is not None:
        with suppress(Altered):
            keys.open(wrapped)
            return True
    return not wrapped


def _read_header(store: ArchiveStore, name: str) -> Fields:
    data = _read(store, name, _HEADER_GUESS_BYTES)
    if (end := _header_end(name, data)) > len(data):
        data = _read(store, name, end)
    return _header(name, data)


def read_object(store: ArchiveStore, name: str, keys: FileKeys | None) -> tuple[Fields, bytes]:
    """Return the fields and the verified, decrypted body of an object. Raises ArchiveDamaged."""
    data = _read(store, name, None)
    header, body = _header(name, data), data[_header_end(name, data) :]
    if google_crc32c.value(body) != header["crc32c"]:
        raise ArchiveDamaged(f"{name} is damaged or truncated: its checksum is wrong")
    if header["key"]:
        if keys is None:
            raise ArchiveKeyMissing(
                f"{name} is encrypted, and the object {name.partition('/')[0]}/key is missing: copy it from "
                "another copy of the store. The master key alone cannot decrypt the archive"
            )
        try:
            body = keys.open(bytes.fromhex(header["key"])).open(0, body, _json([name, header["fields"]]))
        except Altered:
            raise ArchiveDamaged(f"{name} was altered, or is encrypted with another key") from None
    return header["fields"], body


def _read(store: ArchiveStore, name: str, bytes_max: int | None) -> bytes:
    data = store.read(name, bytes_max)
    if data is None:
        raise ArchiveObjectMissing(f"{name} is missing")
    return data


def _header_end(name: str, data: bytes) -> int:
    if len(data) < _PREFIX.size or not data.startswith(MAGIC):
        raise ArchiveDamaged(f"{name} is damaged, or is not part of a log archive")
    _, version, size, _ = _PREFIX.unpack_from(data)
    if version != FORMAT_VERSION:
        advice = ": use the newer release that wrote it" if version > FORMAT_VERSION else ""
        raise ArchiveDamaged(
            f"{name} has format {version}; this version reads format {FORMAT_VERSION}{advice}"
        )
    return int(_PREFIX.size + size)


def _header(name: str, data: bytes) -> Fields:
    text = data[_PREFIX.size : _header_end(name, data)]
    if google_crc32c.value(text) != _PREFIX.unpack_from(data)[-1]:
        raise ArchiveDamaged(f"{name} is damaged or truncated: the checksum of its header is wrong")
    header: Fields = json.loads(text)
    if header["name"] != name:
        raise ArchiveDamaged(f"{name} was renamed or overwritten: it was written as {header['name']}")
    return header


def _json(value: object) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()
