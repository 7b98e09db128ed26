"""The version that an RDB file claims to have.

Valkey 9 writes version 80 at the head of every RDB, and whatever came before it refuses that. But the only
thing in there that it cannot read are hash fields that expire. Without one the file is, byte for byte behind
its head, of version 11, which Valkey and Redis load from 7.2 on. So it gets the head that is true.
"""

import os
import re
from pathlib import Path

NEW_HEADS = (b"VALKEY080",)
COMMON_HEAD = b"REDIS0011"
CHECKSUM_BYTES = 8  # CRC-64/Jones of all before it, little-endian; 0: none
_POLYNOMIAL = 0x95AC9329AC4BC9B5  # reflected: the highest bit is x^0
_ONE = 1 << 63
_BYTE = _ONE >> 8  # x^8, what a further byte multiplies by
_DATABASE = re.compile(rb"^db\d+:(.*)", re.MULTILINE)


def needs_new_version(keyspace: bytes) -> bool:
    """`keyspace`: what INFO keyspace says. May some hash have a field that expires?"""
    return any(
        b"keys_with_volatile_items=0" not in database.rstrip().split(b",")
        for database in _DATABASE.findall(keyspace)
    )


def claim_common_version(path: Path) -> None:
    """Of a file in which nothing needs a newer one. One of another version stays as it is."""
    with path.open("r+b", buffering=0) as file:
        old = os.pread(file.fileno(), len(COMMON_HEAD), 0)
        if old not in NEW_HEADS:
            return
        end = os.fstat(file.fileno()).st_size - CHECKSUM_BYTES
        checksum = os.pread(file.fileno(), CHECKSUM_BYTES, end)
        os.pwrite(file.fileno(), with_other_head(checksum, old, COMMON_HEAD, end - len(old)), end)
        os.pwrite(file.fileno(), COMMON_HEAD, 0)


def with_other_head(checksum: bytes, old: bytes, new: bytes, rest_bytes: int) -> bytes:
    """The checksum of a file that begins with `new` instead of `old`, without reading the rest."""
    value = int.from_bytes(checksum, "little")
    if value:  # CRCs without initial value are linear: that of the difference is the difference of the CRCs
        value ^= _multiply(crc64(old) ^ crc64(new), _power(_BYTE, rest_bytes))
    return value.to_bytes(CHECKSUM_BYTES, "little")


def crc64(data: bytes) -> int:
    """CRC-64/Jones, as engines compute it. For the head of a file."""
    crc = 0
    for byte in data:
        crc = _multiply(_BYTE, crc ^ byte)
    return crc


def _multiply(a: int, b: int) -> int:
    """Of two polynomials over GF(2), modulo that of the CRC."""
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
