"""The table of value types. A type that has no row, such as that of another module, is written from its DUMP
payload and compared by the engine's digest."""

from dataclasses import dataclass
from typing import Final, Literal

from azimuth.cluster.value_types import comparison
from azimuth.cluster.value_types.comparison import Read, Scope, Splitter, Steps, Value, WholeRead, Window


@dataclass(frozen=True, slots=True)
class ValueType:
    """The rules for one type of value."""

    name: bytes  # as TYPE reports it
    windows: Splitter  # splits the comparison of a value into reads of limited size
    length_command: bytes = b""
    # The command that builds a large value, and its words for each element. Without one, a large value is
    # written from its DUMP payload.
    add_command: bytes = b""
    words_per_element: int = 1
    elements_expire: bool = False  # so the length depends on when the engine removes them
    # Compares a small value in one read, if the engine's digest does not decide whether two are equal.
    whole_read: WholeRead | None = None
    # The function of runtime/valkey/module_digest.lua that hashes the content, if the engine's digest omits
    # it. Snapshots store these hashes, so this must not change for a type that they may already contain.
    content_hash: Literal["", "document", "bloom", "cuckoo", "dump"] = ""


STRING: Final = ValueType(b"string", comparison.string_windows, b"STRLEN", b"APPEND")
LIST: Final = ValueType(b"list", comparison.list_windows, b"LLEN", b"RPUSH")
SET: Final = ValueType(b"set", comparison.set_windows, b"SCARD", b"SADD")
SORTED_SET: Final = ValueType(
    b"zset",
    comparison.sorted_set_windows,
    b"ZCARD",
    b"ZADD",
    words_per_element=2,
    whole_read=comparison.SCORES,
)
HASH: Final = ValueType(
    b"hash", comparison.hash_windows, b"HLEN", b"HSET", words_per_element=2, elements_expire=True
)
STREAM: Final = ValueType(b"stream", comparison.stream_windows, b"XLEN", b"XADD")
JSON: Final = ValueType(
    b"ReJSON-RL", comparison.document_windows, whole_read=comparison.DOCUMENT, content_hash="document"
)
BLOOM: Final = ValueType(
    b"MBbloom--", comparison.bloom_windows, whole_read=comparison.DUMP, content_hash="bloom"
)
CUCKOO: Final = ValueType(
    b"MBbloomCF", comparison.cuckoo_windows, whole_read=comparison.DUMP, content_hash="cuckoo"
)
SKETCH: Final = ValueType(
    b"CMSk-TYPE", comparison.dump_windows, whole_read=comparison.DUMP, content_hash="dump"
)

VALUE_TYPES: Final = {
    each.name: each for each in (STRING, LIST, SET, SORTED_SET, HASH, STREAM, JSON, BLOOM, CUCKOO, SKETCH)
}


def value_type(name: bytes) -> ValueType:
    """Return the rules for the type that TYPE reports as `name`."""
    return VALUE_TYPES.get(name) or ValueType(name, comparison.digest_windows)


def compare_value(key: bytes, scope: Scope) -> Steps:
    """Yield the steps that compare the value of `key` with a copy. The original determines the windows."""
    name, size = yield Read([(b"TYPE", key), (b"MEMORY", b"USAGE", key)])
    if name == b"none":
        yield Window("value", [])  # the caller may still compare whether the key exists
        return
    kind, length = value_type(name), 0
    if kind.length_command:
        (reply,) = yield Read([(kind.length_command, key)])
        length = reply if isinstance(reply, int) else 0
    count = max(1, min(scope.window_elements_max, scope.window_bytes * length // (size or 1)))
    yield from kind.windows(Value(key, length, count), scope)
    has_length_window = kind.length_command and kind is not STRING  # each window of a string has its length
    if has_length_window and (scope.is_replica or not kind.elements_expire):
        yield Window("length", [(kind.length_command, key)])
