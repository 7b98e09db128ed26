"""Tests of manifests: they round-trip, and invalid ones are rejected with a one-line error."""

import json
from dataclasses import replace

import pytest

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.shard.snapshot.manifest import CHECKSUM, Snapshot, StreamPoint, checksum, decode, newest
from azimuth.cluster.types import Index, Offset, Term

SNAPSHOT = Snapshot(
    cluster_id="5d41402a",
    shard="0001",
    slots=("0-8191", "9000"),
    index=42,
    term=3,
    offset=12_345,
    stream_crc32c=0xDEADBEEF,
    digest="ab" * 20,
    engine_version="9.1.2",
    size=1_000,
    sha256="cd" * 32,
    crc32c=0xCAFE,
    created_ms=1_700_000_000_000,
)


def test_manifest_round_trips() -> None:
    assert decode(SNAPSHOT.encode()) == SNAPSHOT
    assert SNAPSHOT.point == StreamPoint(
        Index(SNAPSHOT.index), Term(SNAPSHOT.term), Offset(SNAPSHOT.offset), 0xDEADBEEF
    )
    assert SNAPSHOT.name == "snapshot-000000000042"


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ({"format": 2}, "the manifest has format 2; this version reads 1"),
        ({"index": "42"}, "the manifest's 'index' is missing or no int"),
        ({"index": True}, "the manifest's 'index' is missing or no int"),
        ({"offset": -1}, "the manifest holds a negative number"),
        ({"sha256": "../../etc/passwd"}, "the manifest's digests are no hex numbers of the right length"),
        ({"digest": "AB" * 20}, "the manifest's digests are no hex numbers of the right length"),
        ({"slots": [1]}, "the manifest's 'slots' are no strings"),
        ({"colour": "red"}, "the manifest has the unknown key 'colour'"),
    ],
    ids=lambda value: str(value)[:30] if isinstance(value, dict) else "",
)
def test_manifest_with_invalid_fields_is_rejected(change: dict[str, object], complaint: str) -> None:
    record = {**json.loads(SNAPSHOT.encode()), **change}
    record[CHECKSUM] = checksum(record, CHECKSUM)  # a valid checksum over the invalid fields
    with pytest.raises(SnapshotInvalid) as refused:
        decode(json.dumps(record).encode())
    assert getattr(refused.value, "finding", str(refused.value)) == complaint


@pytest.mark.parametrize("bit", range(8))
def test_flipped_bit_is_detected_or_changes_only_whitespace(bit: int) -> None:
    data = SNAPSHOT.encode()
    for position in range(len(data)):
        damaged = bytearray(data)
        damaged[position] ^= 1 << bit
        try:
            assert decode(bytes(damaged)) == SNAPSHOT  # the bit was in whitespace
        except SnapshotInvalid:
            pass


@pytest.mark.parametrize("data", [b"", b"\xff\xfe", b"[]", b"null", b"[" * 100_000, SNAPSHOT.encode()[:-20]])
def test_malformed_manifest_is_rejected(data: bytes) -> None:
    with pytest.raises(SnapshotInvalid):
        decode(data)


def test_newest_snapshot_is_chosen_by_index_not_by_time() -> None:
    older = replace(SNAPSHOT, index=41, created_ms=SNAPSHOT.created_ms + 1)
    assert newest([SNAPSHOT, older]) == SNAPSHOT
    assert newest([]) is None
