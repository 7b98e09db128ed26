"""The console's key browser: lists the keys of all shards, and reads a value of any type page by page.

It sends only read commands. None reads a whole collection, except for a JSON document of limited size. A
cursor belongs to the page, so the service keeps no state for a scan. The proof's keys are left out.
"""

import base64
import hashlib
import json
import re
import threading
import time
from collections.abc import Sequence
from typing import Any, Final

from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.proof_keys import is_proof_key
from azimuth.cluster.service.console.connection import Bulk, Connection, ErrorReply, Limits, Reply
from azimuth.cluster.service.console.database import Database, LoginRequired, as_array, as_bulk, checked
from azimuth.cluster.service.console.text import glob_of, shown, whole_characters
from azimuth.cluster.value_types.table import VALUE_TYPES

Row = dict[str, Any]
PAGE_KEYS: Final = 100
SCAN_S: Final = 2.0  # a request returns after this long, even if few keys have matched
SCAN_COUNT_MAX: Final = 1_000
NAME_BYTES: Final = 512  # shown of a key's name
LONG_NAMES_BYTES: Final = 64 << 20
PAGE_ITEMS: Final = 100
PAGE_BYTES: Final = 1 << 20  # a page has fewer items if they are large on average
STRING_PAGE_BYTES: Final = 16 << 10
_NAMES: Final = Limits(string_bytes=LONG_NAMES_BYTES, total_bytes=LONG_NAMES_BYTES)
_ITEMS: Final = Limits(string_bytes=4 << 10)
LENGTH_COMMANDS: Final = {
    name.decode(): kind.length_command.decode() for name, kind in VALUE_TYPES.items() if kind.length_command
}
# The names that are shown for the types of modules, by what TYPE reports
MODULE_TYPES: Final = {
    "ReJSON-RL": "JSON", "MBbloom--": "Bloom filter", "bloomfltr": "Bloom filter",
    "MBbloomCF": "cuckoo filter", "CMSk-TYPE": "count-min sketch", "TopK-TYPE": "top-k sketch",
    "TDIS-TYPE": "t-digest", "TSDB-TYPE": "time series", "vectorset": "vector set",
}  # fmt: skip
JSON: Final = "ReJSON-RL"  # also the type of valkey-json
FILTER_TYPES: Final = (*LENGTH_COMMANDS, JSON)
JSON_BYTES_MAX: Final = 4 << 20  # of memory. Each page reads the whole document, which blocks the engine
_DOCUMENT: Final = Limits(string_bytes=64 << 20, total_bytes=64 << 20)  # indentation can multiply the size


class KeyIds:
    """The ids by which pages refer to keys. A short name is its own id, in Base64. A long name has its hash
    as its id, and is kept here until newer ones displace it. Thread-safe."""

    def __init__(self) -> None:
        self._long: dict[str, bytes] = {}
        self._bytes = 0
        self._lock = threading.Lock()

    def id_of(self, key: bytes) -> str:
        if len(key) <= NAME_BYTES:
            return base64.b64encode(key).decode()
        key_id = "#" + hashlib.sha256(key).hexdigest()
        with self._lock:
            self._bytes += len(key) - len(self._long.pop(key_id, b""))
            self._long[key_id] = key
            while self._bytes > LONG_NAMES_BYTES:
                self._bytes -= len(self._long.pop(next(iter(self._long))))
        return key_id

    def key_of(self, key_id: str) -> bytes:
        """Return the key with this id. Raises ConfigError if the id is invalid or was displaced."""
        try:
            return self._long.get(key_id) or base64.b64decode(key_id, validate=True)
        except ValueError:
            raise ConfigError("this key is not known: search for it again") from None


# -- listing keys ------------------------------------------------------------------------------------------


def scan(database: Database, ids: KeyIds, number: int, pattern: str, kind: str, cursor: str) -> Row:
    """Return the next page of keys in database `number` that match `pattern` and have the type `kind`, if
    given.

    `cursor` is "" or the `cursor` of the previous page, which is None on the last page. As with SCAN, a key
    may be returned twice. A shard that cannot be read is skipped, and named in `problems`.
    """
    shard, _, position = cursor.partition(":")
    if cursor and not (shard in database.shards and position.isdecimal()):
        raise ConfigError("the shards have changed: search again")
    shards = database.shards[database.shards.index(shard) if cursor else 0 :]
    options: list[bytes | str] = ["MATCH", glob_of(pattern or "*"), *(["TYPE", kind] if kind else [])]
    position, deadline = position or "0", time.monotonic() + SCAN_S
    rows: list[Row] = []
    problems = []
    while shards and len(rows) < PAGE_KEYS and time.monotonic() < deadline:
        try:
            with database.connect(database.primary(shards[0]), number) as connection:
                position, keys = _scan_shard(connection, position, options, PAGE_KEYS - len(rows), deadline)
                rows += [
                    {"id": ids.id_of(key), "shard": shards[0], **row}
                    for key, row in zip(keys, _describe(connection, keys), strict=True)
                    if row["type"] != "none"
                ]
        except LoginRequired:
            raise
        except AzimuthError as error:
            problems.append(f"Keys of shard {shards[0]} are missing: {error}")
            position = "0"
        if position == "0":
            del shards[0]
    return {"keys": rows, "cursor": f"{shards[0]}:{position}" if shards else None, "problems": problems}


def _scan_shard(
    connection: Connection, position: str, options: Sequence[bytes | str], wanted: int, deadline: float
) -> tuple[str, list[bytes]]:
    """Scan until about `wanted` keys match, the shard ends or the time is up. Returns the next SCAN cursor
    and the keys."""
    keys: list[bytes] = []
    count = wanted
    while True:
        following, batch = as_array(connection.call(["SCAN", position, *options, "COUNT", count], _NAMES))
        position, names = as_bulk(following).data.decode(), [as_bulk(key).data for key in as_array(batch)]
        keys += [key for key in names if not is_proof_key(key)]
        is_full = len(keys) >= wanted or sum(map(len, keys)) > PAGE_BYTES
        if position == "0" or is_full or time.monotonic() > deadline:
            return position, sorted(set(keys))
        if 2 * len(keys) < wanted:
            count = min(2 * count, SCAN_COUNT_MAX)


def _describe(connection: Connection, keys: Sequence[bytes]) -> list[Row]:
    """Return the name, type, TTL, memory use and length of each key. A figure is None if the user may not
    read it, and `problem` is the error if that applies to the type."""
    rows = []
    commands = (("TYPE",), ("PTTL",), ("MEMORY", "USAGE"))
    replies = connection.pipeline([(*command, key) for key in keys for command in commands])
    for key, kind, ttl_ms, memory in zip(keys, replies[::3], replies[1::3], replies[2::3], strict=True):
        rows.append(
            {
                "name": shown(Bulk(key[:NAME_BYTES], len(key)), is_name=True),
                "type": kind if isinstance(kind, str) else None,
                "type_name": MODULE_TYPES.get(kind, kind) if isinstance(kind, str) else None,
                "problem": kind.text[:200] if isinstance(kind, ErrorReply) else "",
                "ttl_ms": _number(ttl_ms),
                "bytes": _number(memory),
                "length": None,
            }
        )
    known = [(key, row) for key, row in zip(keys, rows, strict=True) if row["type"] in LENGTH_COMMANDS]
    lengths = connection.pipeline([[LENGTH_COMMANDS[str(row["type"])], key] for key, row in known])
    for (_, row), length in zip(known, lengths, strict=True):
        row["length"] = _number(length)
    return rows


def _number(reply: Reply) -> int | None:
    return reply if isinstance(reply, int) else None


# -- reading a value ---------------------------------------------------------------------------------------


def read_value(database: Database, number: int, key: bytes, cursor: str) -> Row:
    """Return a key's description and one page of its value, as `columns` and `rows` of strings.

    `cursor` is "" or the `cursor` of the previous page, which is None on the last page. For a value that
    cannot be shown, `note` says why. Raises AzimuthError if the key does not exist or cannot be read.
    """
    if not cursor.replace("-", "", 1).isdecimal() and cursor:
        raise ConfigError("the cursor is invalid")
    with database.connect(database.owner(key), number) as connection:
        kind = checked(connection.call(["TYPE", key]))
        if kind == "none":
            raise AzimuthError("this key no longer exists")
        (described,) = _describe(connection, [key])
        if note := _why_not_shown(kind, described["bytes"]):
            return {**described, "columns": [], "rows": [], "cursor": None, "note": note}
        item_bytes = (described["bytes"] or 0) // (described["length"] or 1)
        count = max(1, min(PAGE_ITEMS, PAGE_BYTES // max(1, item_bytes)))
        columns, read = _READERS[str(kind)]
        rows, following = read(connection, key, cursor, count)
    cells = [[shown(cell) for cell in row] for row in rows]
    return {**described, "columns": columns, "rows": cells, "cursor": following}


def _why_not_shown(kind: Reply, memory_bytes: int | None) -> str:
    """Return why a value of the type `kind` is not shown, or "" if it is."""
    if not isinstance(kind, str) or kind not in _READERS:
        return "This value belongs to a module. Read it with the module's commands on the command line."
    if kind == JSON and (memory_bytes or 0) > JSON_BYTES_MAX:
        return "This document is too large to show. Read a part of it with JSON.GET and a path."
    return ""


Page = tuple[list[list[Bulk]], str | None]  # rows, and the cursor of the next page


def _offset(cursor: str) -> int:
    if "-" in cursor or len(cursor) > 20:
        raise ConfigError("the key has changed its type: open it again")
    return int(cursor or 0)


def _label(value: object) -> Bulk:
    return Bulk(str(value).encode(), len(str(value)))


def _strings(reply: Reply, width: int) -> list[list[Bulk]]:
    """Return a flat array of strings as rows of `width` strings."""
    items = [as_bulk(item) for item in as_array(reply)]
    return [items[at : at + width] for at in range(0, len(items), width)]


def _read_string(connection: Connection, key: bytes, cursor: str, count: int) -> Page:
    first = _offset(cursor)
    data = as_bulk(connection.call(["GETRANGE", key, first, first + STRING_PAGE_BYTES])).data
    return _text_page(data, first)


def _read_json(connection: Connection, key: bytes, cursor: str, count: int) -> Page:
    """Return a page of the indented document. The engine indents it, so numbers keep their digits."""
    first = _offset(cursor)
    document = connection.call(["JSON.GET", key, "INDENT", "  ", "NEWLINE", "\n", "SPACE", " "], _DOCUMENT)
    return _text_page(_with_visible_characters(as_bulk(document).data)[first:], first)


def _with_visible_characters(document: bytes) -> bytes:
    """Replace unprintable characters with JSON's escapes, so that the document is still shown as lines."""

    def replace(found: re.Match[str]) -> str:
        return found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1]

    return re.sub(r"[^\n -~]", replace, document.decode(errors="replace")).encode()


def _text_page(data: bytes, first: int) -> Page:
    """Return the first page of `data`, which begins at the byte offset `first` of a text."""
    if len(data) <= STRING_PAGE_BYTES:
        return [[Bulk(data, len(data))]], None
    data = whole_characters(data[:STRING_PAGE_BYTES])
    return [[Bulk(data, len(data))]], str(first + len(data))


def _read_list(connection: Connection, key: bytes, cursor: str, count: int) -> Page:
    first = _offset(cursor)
    return _numbered(
        _strings(connection.call(["LRANGE", key, first, first + count], _ITEMS), 1), first, count
    )


def _read_zset(connection: Connection, key: bytes, cursor: str, count: int) -> Page:
    first = _offset(cursor)
    reply = connection.call(["ZRANGE", key, first, first + count, "WITHSCORES"], _ITEMS)
    return _numbered(_strings(reply, 2), first, count)


def _numbered(rows: list[list[Bulk]], first: int, count: int) -> Page:
    """Return `count` rows with their indexes. A further row in `rows` means that there is a next page."""
    page = [[_label(index), *row] for index, row in enumerate(rows[:count], first)]
    return page, str(first + count) if len(rows) > count else None


def _read_hash(connection: Connection, key: bytes, cursor: str, count: int) -> Page:
    return _scanned(connection.call(["HSCAN", key, _offset(cursor), "COUNT", count], _ITEMS), 2)


def _read_set(connection: Connection, key: bytes, cursor: str, count: int) -> Page:
    return _scanned(connection.call(["SSCAN", key, _offset(cursor), "COUNT", count], _ITEMS), 1)


def _scanned(reply: Reply, width: int) -> Page:
    following, items = as_array(reply)
    cursor = as_bulk(following).data.decode()
    return _strings(items, width), None if cursor == "0" else cursor


def _read_stream(connection: Connection, key: bytes, cursor: str, count: int) -> Page:
    """Return one row for each field of an entry. Only an entry's first row has its id."""
    reply = connection.call(["XRANGE", key, cursor or "-", "+", "COUNT", count + 1], _ITEMS)
    entries = [as_array(entry) for entry in as_array(reply)]
    rows = [
        [_label("") if index else as_bulk(entry_id), *pair]
        for entry_id, fields in entries[:count]
        for index, pair in enumerate(_strings(fields, 2))
    ]
    return rows, as_bulk(entries[count][0]).data.decode() if len(entries) > count else None


_READERS: Final = {
    "string": (["Value"], _read_string),
    JSON: (["Document"], _read_json),
    "list": (["Index", "Element"], _read_list),
    "set": (["Member"], _read_set),
    "zset": (["Rank", "Member", "Score"], _read_zset),
    "hash": (["Field", "Value"], _read_hash),
    "stream": (["ID", "Field", "Value"], _read_stream),
}


# -- for the proof -----------------------------------------------------------------------------------------


def holds_user_keys(database: Database, timeout_s: float) -> bool:
    """Return whether any shard holds a key that is not the proof's. Raises AzimuthError if none was found
    but a shard could not be read."""
    limits = Limits(seconds=timeout_s, string_bytes=NAME_BYTES)
    failure = None
    for shard in database.shards:
        try:
            with database.connect(database.primary(shard), limits=limits) as connection:
                if any(_has_user_key(connection, number, limits) for number in range(database.databases)):
                    return True
        except AzimuthError as error:
            failure = error
    if failure is not None:
        raise failure
    return False


def _has_user_key(connection: Connection, number: int, limits: Limits) -> bool:
    if number:
        checked(connection.call(["SELECT", number], limits))
    cursor = b"0"
    while True:
        following, keys = as_array(connection.call(["SCAN", cursor, "COUNT", PAGE_KEYS], limits))
        if not all(is_proof_key(as_bulk(key).data) for key in as_array(keys)):
            return True
        if (cursor := as_bulk(following).data) == b"0":
            return False
