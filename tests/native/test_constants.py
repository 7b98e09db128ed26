"""A constant that is written in both C and Python has the same value in both."""

import importlib
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

CLUSTER = Path(__file__).parents[2] / "cluster"
# The packages whose rules C has too.
PACKAGES = (
    *("front", "node", "raft", "router", "shard", "wal"),
    *("access", "archive", "migration", "search", "slot_moves"),
)
# The constants of C that have another name in Python, or that are in another package.
TWINS = {
    "COMPLETION_HEAD_BYTES": "shard.ledger:_HEAD.size",
    "DATA": "runtime.net.grpc_stream:_DATA",
    "EFFECTS_FORMAT": "shard.stream:FORMAT_VERSION",
    "EFFECTS_HEAD_BYTES": "shard.stream:_HEADER.size",
    "ENCRYPTION_KEY_BYTES": "wal.encryption:KEY_BYTES",
    "ENCRYPTION_SALT_BYTES": "wal.encryption:_SALT_BYTES",
    "ENCRYPTION_TAG_BYTES": "wal.encryption:_TAG_BYTES",
    "EXPIRING_FIELD_BYTES_MAX": "rdb.values:EXPIRING_FIELD_BYTES_MAX",
    "FORWARDED_BYTES_MAX": "front.session.command_queue:BUFFERED_BYTES_MAX",
    "FRAME_HEAD_BYTES": "runtime.net.grpc_stream:_HEAD.size",
    "HASH_NAME_BYTES_MAX": "rdb.values:HASH_NAME_BYTES_MAX",
    "PADDED": "runtime.net.grpc_stream:_PADDED",
    "PIPELINED_GATHER_BYTES": "shard.pipelining:GATHER_BYTES",
    "PREFIX_BYTES": "runtime.net.grpc_stream:_PREFIX.size",
    "RECORD_HEAD_BYTES": "wal.format:RECORD_HEADER_BYTES",
    "RECORD_IN_DOUBT": "shard.ledger:Marker.IN_DOUBT",
    "RECORD_WAITING": "shard.ledger:Marker.WAITING",
    "SLOT_COUNT": "types:SLOT_COUNT",
    "WINDOW_UPDATE": "runtime.net.grpc_stream:_WINDOW_UPDATE",
}
# The constants of Python that only share their name with one of C.
UNRELATED = {
    "migration.applier:LARGE_BATCH_BYTES",
    "node.script_replication:BATCH_BYTES_MAX",
    "router.merged_replies:DIGEST_BYTES",
    "slot_moves.source:HOLD_US",
}


@cache
def c_constants() -> dict[str, int]:
    """Return the enumeration constants of the C sources that are defined by numbers alone."""
    found = {}
    for path in sorted(CLUSTER.glob("native/*/*.[ch]")):
        code = re.sub(r"(?s)/\*.*?\*/", "", path.read_text(encoding="utf-8"))
        for body in re.findall(r"(?s)\benum\b[\w\s]*\{(.*?)\}", code):
            for name, value in re.findall(r"\b([A-Z][A-Z\d_]*) = ([-+*<\d\s()]+|0x\w+)(?:,|$)", body):
                found[name] = eval(value.strip(), {})
    return found


def python_namesakes() -> dict[str, list[str]]:
    """Return the places of the Python constants that have the name of a C constant, by that name."""
    places = defaultdict(list)
    for path in sorted(path for package in PACKAGES for path in (CLUSTER / package).rglob("*.py")):
        module = ".".join(path.relative_to(CLUSTER).with_suffix("").parts)
        for name in re.findall(r"(?m)^([A-Z][A-Z\d_]*)(?:: \w+)? = ", path.read_text(encoding="utf-8")):
            if name in c_constants():
                places[name].append(f"{module}:{name}")
    return places


def value_at(place: str) -> object:
    module, _, expression = place.partition(":")
    return eval(expression, vars(importlib.import_module(f"azimuth.cluster.{module}")))


def test_constants_with_the_same_name_are_equal_unless_they_are_listed_as_unrelated():
    places = {place: name for name, each in python_namesakes().items() for place in each}
    assert places.keys() >= UNRELATED
    compared = places.keys() - UNRELATED
    assert len(compared) > 15
    assert {place: value_at(place) for place in compared} == {
        place: c_constants()[places[place]] for place in compared
    }


@pytest.mark.parametrize("name", TWINS)
def test_constants_with_different_names_are_equal(name):
    assert c_constants()[name] == value_at(TWINS[name])
