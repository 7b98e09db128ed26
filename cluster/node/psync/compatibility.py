"""Relabels snapshots and DUMP payloads for followers that are older than the engine, or are Redis.

A server refuses data with an RDB version that it does not know, even if it could read all of it. For a
payload in the stream it only logs the error, and the key is then missing. So such followers get the oldest
version that fits the data. Nothing is converted, and no length changes.
"""

from typing import Final

from azimuth.cluster.rdb.encoding import COMMON_VERSION, RdbError, crc64
from azimuth.cluster.rdb.parser import Aux, Event, LargeRecord, Library, Parser, Records, split_record
from azimuth.cluster.rdb.values import Type

REDIS_7_0_VERSION: Final = 10
REDIS_7_0_HEADER: Final = b"REDIS0010"
CHECKSUM_BYTES: Final = 8  # all zero: the file has no checksum
_PAYLOAD_TRAILER_BYTES: Final = 2 + CHECKSUM_BYTES  # the version and the checksum


def functions_rdb(payload: bytes) -> bytes:
    """Convert the payload of FUNCTION DUMP to an RDB file with the same libraries and no keys."""
    return REDIS_7_0_HEADER + payload[:-_PAYLOAD_TRAILER_BYTES] + b"\xff" + bytes(CHECKSUM_BYTES)


def relabel_payload(words: list[bytes]) -> None:
    """Give the payload of a RESTORE or FUNCTION RESTORE the oldest version that fits. Other commands are left
    unchanged."""
    if words[0].lower() == b"restore" and words[3][0] < Type.HASH_EXPIRING:
        version = REDIS_7_0_VERSION if words[3][0] < Type.SET_LISTPACK else COMMON_VERSION
        words[3] = _with_version(words[3], version)
    elif words[0].lower() == b"function" and words[1].lower() == b"restore":
        words[2] = _with_version(words[2], REDIS_7_0_VERSION)


def _with_version(payload: bytes, version: int) -> bytes:
    body, old = payload[:-_PAYLOAD_TRAILER_BYTES], payload[-_PAYLOAD_TRAILER_BYTES:-CHECKSUM_BYTES]
    if int.from_bytes(old, "little") <= version:
        return payload
    body += version.to_bytes(2, "little")
    return body + crc64(body).to_bytes(CHECKSUM_BYTES, "little")


class Redis70Check:
    """A pass over an RDB file that finds out whether Redis 7.0 can read all of its records.

    `result` is None until that is known.
    """

    def __init__(self) -> None:
        self.result: bool | None = None
        self._parser = Parser()

    def feed(self, chunk: bytes) -> None:
        """Check the next bytes of the file."""
        try:
            is_readable = all(map(_is_readable, self._parser.feed(chunk)))
        except RdbError:
            is_readable = False
        if not is_readable or self._parser.version > COMMON_VERSION:
            self.result = False
        elif self._parser.is_complete:
            self.result = True


def _is_readable(event: Event) -> bool:
    match event:
        case Records():
            return all(split_record(record)[1] < Type.SET_LISTPACK for record in event.records)
        case LargeRecord():
            return split_record(event.head)[1] < Type.SET_LISTPACK
        case _:
            return isinstance(event, Aux | Library)
