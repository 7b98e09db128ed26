"""Relabel an RDB file with an older format version, so that more engines can load it.

Valkey 9 writes version 80 in the header of every RDB, which older engines refuse. But the only content that
they cannot read is hash fields with an expiry time. Without such fields, everything after the header is byte
for byte version 11, which Valkey and Redis load from 7.2 on.
"""

import os
import re
from pathlib import Path

NEW_HEADS = (b"VALKEY080",)
COMMON_HEAD = b"REDIS0011"
CHECKSUM_BYTES = 8  # CRC-64/Jones of all preceding bytes, little-endian; 0: no checksum
_POLYNOMIAL = 0x95AC9329AC4BC9B5  # reflected: the highest bit is x^0
_ONE = 1 << 63
_BYTE = _ONE >> 8  # x^8, the factor for each further byte
_DATABASE = re.compile(rb"^db\d+:(.*)", re.MULTILINE)


def needs_new_version(keyspace: bytes) -> bool:
    """Return whether the data needs Valkey 9's RDB format, because some hash may have an expiring field.
    `keyspace` is the reply to INFO keyspace."""
    return any(
        b"keys_with_volatile_items=0" not in database.rstrip().split(b",")
        for database in _DATABASE.findall(keyspace)
    )


def claim_common_version(path: Path) -> None:
    """Change an RDB file's format version from 80 (Valkey 9) to 11, so that older engines can load it.

    Also updates the checksum. Files of other versions are left unchanged. The caller must ensure that the
    file has no expiring hash fields.
    """
    with path.open("r+b", buffering=0) as file:
        old = os.pread(file.fileno(), len(COMMON_HEAD), 0)
        if old not in NEW_HEADS:
            return
        end = os.fstat(file.fileno()).st_size - CHECKSUM_BYTES
        checksum = os.pread(file.fileno(), CHECKSUM_BYTES, end)
        os.pwrite(file.fileno(), with_other_head(checksum, old, COMMON_HEAD, end - len(old)), end)
        os.pwrite(file.fileno(), COMMON_HEAD, 0)


def with_other_head(checksum: bytes, old: bytes, new: bytes, rest_bytes: int) -> bytes:
    """Return an RDB file's new CRC-64 after its header changes from `old` to `new`, without reading the file.

    `checksum` is the previous CRC-64. `rest_bytes` is the number of checksummed bytes after the header.
    """
    value = int.from_bytes(checksum, "little")
    if value:  # CRCs without initial value are linear: that of the difference is the difference of the CRCs
        value ^= _multiply(crc64(old) ^ crc64(new), _power(_BYTE, rest_bytes))
    return value.to_bytes(CHECKSUM_BYTES, "little")


def crc64(data: bytes) -> int:
    """Return the CRC-64/Jones of `data`, as engines compute it. This is slow, and meant only for a header."""
    crc = 0
    for byte in data:
        crc = _multiply(_BYTE, crc ^ byte)
    return crc


def _multiply(a: int, b: int) -> int:
    """Multiply two polynomials over GF(2), modulo the CRC's polynomial."""
    product = 0
    while a:
        if a & _ONE:
            product ^= b
        a = (a << 1) & (2 * _ONE - 1)
        b = (b >> 1) ^ (_POLYNOMIAL if b & 1 else 0)
    return product


def _power(base: int, exponent: int) -> int:
    power = _ONE
    while exponent:
        if exponent & 1:
            power = _multiply(power, base)
        base = _multiply(base, base)
        exponent >>= 1
    return power
