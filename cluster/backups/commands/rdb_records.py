"""Splits an RDB file in the engine's format into records: each key with the bytes that store it.

This is several times faster than loading the file into an engine and dumping every key. Files assembled from
the records are checked against the source (restore/new_cluster.py). The parser is cluster/rdb/parser.py.
"""

import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from azimuth.cluster.rdb.encoding import COMMON_VERSION, VALKEY_VERSION, RdbError, encode_string
from azimuth.cluster.rdb.parser import (
    FUNCTION,
    RECORD_BYTES_MAX,
    LargeRecord,
    Library,
    Parser,
    Records,
    Refused,
)
from azimuth.cluster.runtime.valkey.rdb_version import COMMON_HEAD, NEW_HEADS

__all__ = ["Reader", "RecordPart", "Records", "Unknown"]


class Unknown(Exception):
    """An RDB file cannot be split without changing it, for example because it has the data of a module. The
    caller must load the file into an engine instead."""


class RecordPart(NamedTuple):
    """Some bytes of a large record. The parts of one record are consecutive."""

    database: int
    key: bytes
    data: bytes
    is_first: bool


class Reader:
    """A streaming parser of one RDB file. Its attributes are complete once the file has been read."""

    def __init__(self) -> None:
        self.head = b""  # the header for a file that is made from the records
        self.functions: list[bytes] = []  # the records of function libraries
        self.counts: Counter[int] = Counter()  # keys per database, as declared in the file

    def read(self, pieces: Iterable[bytes]) -> Iterator[Records]:
        """Yield the keys and whole records of a file of Valkey 7.2 to 9.1 in batches. Raises Unknown."""
        for records in self._read(pieces, sys.maxsize, COMMON_VERSION):
            assert isinstance(records, Records), "no record is that large"
            yield records

    def read_in_parts(self, pieces: Iterable[bytes]) -> Iterator[Records | RecordPart]:
        """Yield the records of a file that Valkey 9 loads, the large ones in parts. Raises Unknown."""
        data, is_first = bytearray(), True
        for event in self._read(pieces, RECORD_BYTES_MAX, 1):
            if isinstance(event, Records):
                yield event
                continue
            data += (event.head if event.is_first else b"") + event.section.data
            if event.is_last or len(data) >= RECORD_BYTES_MAX:
                yield RecordPart(event.database, event.key, bytes(data), is_first)
                data, is_first = bytearray(), event.is_last

    def _read(
        self, pieces: Iterable[bytes], bytes_max: int, version_min: int
    ) -> Iterator[Records | LargeRecord]:
        parser = Parser(record_bytes_max=bytes_max)
        try:
            for piece in pieces:
                for event in parser.feed(piece):
                    if isinstance(event, Refused):
                        raise Unknown(event.reason)
                    if isinstance(event, Library):
                        self.functions.append(bytes([FUNCTION]) + encode_string(event.code))
                    elif isinstance(event, Records | LargeRecord):
                        yield event
                if parser.omissions:
                    raise Unknown(parser.omissions[0])
                if parser.version not in (0, *range(version_min, COMMON_VERSION + 1), VALKEY_VERSION):
                    raise Unknown(f"it has version {parser.version}")
            parser.finish()
        except RdbError as error:
            raise Unknown(str(error)) from None
        self.head = NEW_HEADS[-1] if parser.version == VALKEY_VERSION else COMMON_HEAD
        self.counts.update(parser.declared_keys)
