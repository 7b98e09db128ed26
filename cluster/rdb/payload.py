"""The payloads of DUMP and RESTORE: a type, a value, the RDB version in 2 bytes, and a checksum."""

from azimuth.cluster.rdb.encoding import COMMON_VERSION, VALKEY_VERSION, crc64
from azimuth.cluster.rdb.values import Type


def make_payload(value_type: Type, value: bytes) -> bytes:
    """Build the RESTORE payload of a value in the engine's format, with the oldest version that fits."""
    version = VALKEY_VERSION if value_type is Type.HASH_EXPIRING else COMMON_VERSION
    body = b"%c%b%c\0" % (value_type, value, version)
    return body + crc64(body).to_bytes(8, "little")
