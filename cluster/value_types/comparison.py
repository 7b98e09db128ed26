"""Decides which commands compare a value with a copy on another engine, and whether their replies differ.

A value is compared one window at a time, so that no read is large. No I/O happens here: a generator yields
each `Window` for the caller to run on both engines, and each `Read` for the caller to run on the original's
engine. Replies may be in RESP2 or RESP3, with None for an error. The value may be replaced meanwhile.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any, Final, NamedTuple

from azimuth.cluster.value_types import json_numbers

Command = Sequence[bytes]
Replies = list[Any]
Differs = Callable[[Replies, Replies, int], bool]  # the original's replies, a copy's, the later clock in ms

EXPIRY_MARGIN_MS: Final = 1_000  # an engine reads its clock a moment before or after the key
HYPERLOGLOG_MAGIC: Final = b"HYLL"
WINDOW_ELEMENTS_MAX: Final = 1_000
PENDING_ENTRIES_MAX: Final = 1_000  # in one window
DUMP_TRAILER_BYTES: Final = 10  # the RDB version and a checksum
# Equal values have equal DUMP payloads only without compression, because LZF starts from uninitialized
# memory.
COMPRESSION_OFF: Final = (b"CONFIG", b"SET", b"rdbcompression", b"no")
COMPRESSION_ON: Final = (b"CONFIG", b"SET", b"rdbcompression", b"yes")


# -- equality ----------------------------------------------------------------------------------------------


def _replies_differ(ours: Replies, theirs: Replies, now_ms: int) -> bool:
    return ours != theirs


def _documents_differ(ours: Replies, theirs: Replies, now_ms: int) -> bool:
    """Return whether two replies to JSON.GET differ. Each is a summary, or None if the key is no document."""
    return json_numbers.summaries_differ(ours[0], theirs[0]) if ours[0] and theirs[0] else ours != theirs


def is_expiring(now_ms: int, *expiry_times_ms: int) -> bool:
    """Return whether any given expiry time is in the past or at most EXPIRY_MARGIN_MS after `now_ms`. A
    comparison skips such data, because the engines' clocks may disagree on whether it has expired."""
    return any(0 <= at_ms <= now_ms + EXPIRY_MARGIN_MS for at_ms in expiry_times_ms)


def _as_dict(pairs: Any) -> dict[bytes, Any]:
    """Return a map reply as a dict. RESP2 sends it as a flat list."""
    return pairs if isinstance(pairs, dict) else dict(zip(pairs[::2], pairs[1::2], strict=True))


def _strings_differ(ours: Replies, theirs: Replies, now_ms: int) -> bool:
    """Return whether a chunk of a string value differs between primary (`ours`) and replica (`theirs`).

    Both arguments hold three replies: the string's first 16 bytes, its length, and the chunk.

    Two harmless differences between HyperLogLogs are ignored. One is the cached cardinality, which a PFCOUNT
    on a replica can change locally. The other is sparse versus dense encoding, which depends on each engine's
    configuration.
    """
    if all(replies[0] is not None and replies[0].startswith(HYPERLOGLOG_MAGIC) for replies in (ours, theirs)):
        return bool(ours[0][:8] == theirs[0][:8] and ours[1:] != theirs[1:])
    return ours != theirs


def _scores_differ(ours: Replies, theirs: Replies, now_ms: int) -> bool:
    """Return whether two replies to ZRANGE WITHSCORES differ. Scores are compared as numbers, because only
    one encoding of sorted sets keeps the sign of -0."""

    def scored(items: Sequence[Any] | None) -> list[tuple[bytes, float]]:
        pairs = (
            items if items and isinstance(items[0], list) else _as_dict(items or ()).items()
        )  # RESP3, RESP2
        return [(member, float(score)) for member, score in pairs]

    return scored(ours[0]) != scored(theirs[0])


def _fields_differ(ours: Replies, theirs: Replies, now_ms: int) -> bool:
    """Return whether the values or expiry times of hash fields differ between the original (`ours`) and a
    copy (`theirs`). Fields that have expired or are about to expire are ignored."""
    if None in (*ours, *theirs):
        return ours != theirs
    return any(
        (value, at_ms) != (their_value, their_at_ms) and not is_expiring(now_ms, at_ms, their_at_ms)
        for value, at_ms, their_value, their_at_ms in zip(*ours, *theirs, strict=True)
    )


def _stream_states_differ(ours: Replies, theirs: Replies, now_ms: int) -> bool:
    """Return whether a stream's last id or consumer groups differ between primary (`ours`) and replica
    (`theirs`). Both arguments hold the replies to XINFO STREAM and XINFO GROUPS."""

    def state(info: Any, groups: Any) -> object:
        names = (b"name", b"pending", b"last-delivered-id")
        positions = [[_as_dict(group)[name] for name in names] for group in groups or ()]
        return info and _as_dict(info)[b"last-generated-id"], positions

    return state(*ours) != state(*theirs)


def _pending_entries_differ(ours: Replies, theirs: Replies, now_ms: int) -> bool:
    """Return whether two replies to XPENDING differ in their ids or consumers. Idle times are ignored,
    because they depend on each node's clock."""
    return [entry[:2] for entry in ours[0] or ()] != [entry[:2] for entry in theirs[0] or ()]


# -- small values ------------------------------------------------------------------------------------------


class WholeRead(NamedTuple):
    """A command that reads a whole value, and the comparison of its replies."""

    name: bytes
    arguments: Command = ()  # after the key
    summary: Callable[[Any], Any] = lambda reply: reply  # reduces a reply to the part that `differs` needs
    differs: Differs = _replies_differ

    def command(self, key: bytes) -> Command:
        return (self.name, key, *self.arguments)


SCORES: Final = WholeRead(b"ZRANGE", (b"0", b"-1", b"WITHSCORES"), differs=_scores_differ)
DOCUMENT: Final = WholeRead(b"JSON.GET", summary=json_numbers.summary, differs=_documents_differ)
DUMP: Final = WholeRead(b"DUMP", summary=lambda payload: payload[:-DUMP_TRAILER_BYTES])


def without_compression(commands: Sequence[Command]) -> list[Command]:
    """Return `commands`, enclosed in the commands that turn compression off and on if one is a DUMP."""
    has_dump = any(words[0] == DUMP.name for words in commands)
    return [COMPRESSION_OFF, *commands, COMPRESSION_ON] if has_dump else list(commands)


# -- windows -----------------------------------------------------------------------------------------------


class Scope(NamedTuple):
    """The circumstances of a comparison."""

    window_bytes: int  # of the engine's memory
    has_field_expiry: bool  # whether the engines have HPEXPIRETIME
    # A replica also has the original's consumer groups and removes expired fields with it, but may encode a
    # HyperLogLog differently. Any other copy was rebuilt by commands, which cannot set all of a group.
    is_replica: bool
    window_elements_max: int = WINDOW_ELEMENTS_MAX


class Value(NamedTuple):
    """A value whose comparison is being split into windows."""

    key: bytes
    length: int  # 0 for a module's value
    window_elements: int


class Window(NamedTuple):
    """The commands that read one part of a value, and the function that compares their replies."""

    what: str  # the name of the part in a report: "value", "length" …
    commands: Sequence[Command]
    differs: Differs = _replies_differ


class Read(NamedTuple):
    """Commands whose replies from the original's engine determine the following windows."""

    commands: Sequence[Command]


Steps = Generator[Window | Read, Any]  # receives the replies to each Read
Splitter = Callable[[Value, Scope], Steps]


def next_step(steps: Steps, replies: Replies | None = None) -> Window | Read | None:
    """Return the next of `steps`, or None at the end. `replies` answer the previous step if it was a Read."""
    try:
        return steps.send(replies)
    except StopIteration:
        return None


def string_windows(value: Value, scope: Scope) -> Steps:
    key, size = value.key, scope.window_bytes
    header = [(b"GETRANGE", key, b"0", b"15"), (b"STRLEN", key)]
    for start in range(0, max(1, value.length), size):
        body = (b"GETRANGE", key, b"%d" % max(16, start), b"%d" % (start + size - 1))
        yield Window("value", [*header, body], _strings_differ if scope.is_replica else _replies_differ)


def list_windows(value: Value, scope: Scope) -> Steps:
    for span in _index_ranges(value):
        yield Window("value", [(b"LRANGE", value.key, *span)])


def sorted_set_windows(value: Value, scope: Scope) -> Steps:
    for span in _index_ranges(value):
        yield Window("value", [(b"ZRANGE", value.key, *span, b"WITHSCORES")], _scores_differ)


def _index_ranges(value: Value) -> Iterator[tuple[bytes, bytes]]:
    for start in range(0, value.length, value.window_elements):
        yield b"%d" % start, b"%d" % (start + value.window_elements - 1)


def set_windows(value: Value, scope: Scope) -> Steps:
    return _scanned(
        b"SSCAN", value, scope, lambda names: Window("value", [(b"SMISMEMBER", value.key, *names)])
    )


def hash_windows(value: Value, scope: Scope) -> Steps:
    def window(names: list[bytes]) -> Window:
        values = (b"HMGET", value.key, *names)
        if not scope.has_field_expiry:
            return Window("value", [values])
        expiry = (b"HPEXPIRETIME", value.key, b"FIELDS", b"%d" % len(names), *names)
        return Window("value", [values, expiry], _fields_differ)

    return _scanned(b"HSCAN", value, scope, window)


def _scanned(scan: bytes, value: Value, scope: Scope, window: Callable[[list[bytes]], Window]) -> Steps:
    """Yield the steps that compare a set or hash. `window` looks up some of its elements by name.

    Only the original is scanned, because the scan order differs between engines. So the windows miss elements
    that exist only in the copy, and the caller must also compare lengths.
    """
    cursor = None
    while cursor != b"0":
        (page,) = yield Read([(scan, value.key, cursor or b"0", b"COUNT", b"%d" % value.window_elements)])
        if not isinstance(page, list):
            return  # a client has replaced the key
        cursor, names = page[0], page[1][::2] if scan == b"HSCAN" else page[1]
        for some in _groups_of_at_most(scope.window_bytes, names):
            yield window(some)


def _groups_of_at_most(bytes_max: int, names: Sequence[bytes]) -> Iterator[list[bytes]]:
    """Split `names` into groups of at most `bytes_max` bytes, so that each fits into a command. A longer name
    is a group by itself."""
    group, size = list[bytes](), 0
    for name in names:
        if group and size + len(name) > bytes_max:
            yield group
            group, size = [], 0
        group.append(name)
        size += len(name)
    if group:
        yield group


def stream_windows(value: Value, scope: Scope) -> Steps:
    """Yield the steps that compare a stream's current entries and, with a replica, its consumer groups and
    each group's pending entries."""
    key = value.key
    state = [(b"XINFO", b"STREAM", key), (b"XINFO", b"GROUPS", key)]
    info, groups = yield Read(state)
    if not isinstance(info, list | dict) or not isinstance(groups, list):
        return  # a client has replaced the key
    last_id = _as_dict(info)[b"last-generated-id"]
    yield from _pages("value", (b"XRANGE", key), last_id, (b"COUNT",), value.window_elements, _replies_differ)
    if not scope.is_replica:
        return
    yield Window("last id or consumer group", state, _stream_states_differ)
    for group in map(_as_dict, groups):
        if group[b"pending"]:
            what, start = "list of pending entries", (b"XPENDING", key, group[b"name"])
            yield from _pages(what, start, last_id, (), PENDING_ENTRIES_MAX, _pending_entries_differ)


def _pages(what: str, before: Command, last_id: bytes, after: Command, count: int, differs: Differs) -> Steps:
    """Yield the steps that compare a stream up to `last_id` with XRANGE or XPENDING, in pages of `count`.

    `before` is the part of the command before the id range, such as XRANGE and the key. `after` is the part
    between the id range and the count.
    """
    first = b"-"
    while True:
        words = (*before, first, last_id, *after, b"%d" % count)
        yield Window(what, [words], differs)
        (page,) = yield Read([words])
        if not isinstance(page, list) or len(page) < count or page[-1][0] == last_id:
            return
        first = b"(" + page[-1][0]


def document_windows(value: Value, scope: Scope) -> Steps:
    yield Window("value", [DOCUMENT.command(value.key)], DOCUMENT.differs)


def dump_windows(value: Value, scope: Scope) -> Steps:
    yield Window("value", without_compression([DUMP.command(value.key)]))


def digest_windows(value: Value, scope: Scope) -> Steps:
    yield Window("value", [(b"DEBUG", b"DIGEST-VALUE", value.key)])


def bloom_windows(value: Value, scope: Scope) -> Steps:
    return _filter_chunks(b"BF.SCANDUMP", value.key, [])


def cuckoo_windows(value: Value, scope: Scope) -> Steps:
    return _filter_chunks(
        b"CF.SCANDUMP", value.key, [(b"CF.DEBUG", value.key)]
    )  # SCANDUMP omits an empty one


def _filter_chunks(scan_dump: bytes, key: bytes, counters: Sequence[Command]) -> Steps:
    cursor = 0
    while True:
        scan = (scan_dump, key, b"%d" % cursor)
        yield Window("value", [scan, *counters])
        (chunk,) = yield Read([scan])
        if not isinstance(chunk, list) or not (cursor := chunk[0]):
            return
