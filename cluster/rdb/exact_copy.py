"""Converts chosen keys of a node's own snapshot to commands that re-create them exactly, for slot moves.

Only RESTORE sets the times of a stream's consumers, and pending entries that were deleted. So an empty stream
is restored with its groups, and then gets its entries. The file has the groups last, so unlike commands.py,
this module reads ahead. Groups that exceed one command (about 1.5 million pending entries) are built with
XCLAIM, which keeps everything except the consumers' times.

A module's value that exceeds one command becomes STAGE and RESTORE_STAGED, which the target translates for
its engine (slot_moves/pieces.py).

Memory is bounded, except for up to 64 bytes for each pending entry of the current stream.
"""

import heapq
import struct
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import groupby, islice
from typing import Final, Protocol

from azimuth.cluster.rdb.commands import RESTORE_BYTES_MAX, KeyCommands
from azimuth.cluster.rdb.encoding import (
    TIME_BYTES,
    crc64,
    encode_length,
    encode_string,
    read_length,
    read_lengths,
    skip_length,
)
from azimuth.cluster.rdb.large_values import (
    BATCH_BYTES,
    STREAM_TYPES,
    VALUE_BYTES_MAX,
    Command,
    Convert,
    LargeValue,
    StreamConverter,
    TooLarge,
    restore_command,
)
from azimuth.cluster.rdb.module_data import AnyName
from azimuth.cluster.rdb.parser import Event, LargeRecord, Parser, Records, Refused, split_record
from azimuth.cluster.rdb.payload import payload_trailer
from azimuth.cluster.rdb.values import ID_BYTES, NO_EXPIRY, Kind, Section, Type

PAYLOAD_BYTES_MAX: Final = VALUE_BYTES_MAX - (64 << 10)  # the rest is for the other words of RESTORE
STAGE: Final = b"AZIMUTH.STAGE"  # with a key and the next part of its payload
RESTORE_STAGED: Final = b"AZIMUTH.RESTORE-STAGED"  # with a key and options of RESTORE
_DELETED_IDS_MAX: Final = 1000  # in one command
_ID: Final = struct.Struct(">QQ")


class KeyReader(Protocol):
    """The interface of `ExactReader`, which the simulator implements for its own snapshots."""

    @property
    def position(self) -> int: ...
    @property
    def is_complete(self) -> bool: ...
    def feed(self, chunk: bytes) -> Iterator[KeyCommands | Refused]: ...


KeyDecoder = Callable[[Callable[[bytes], bool], Callable[[bytes], Sequence[bytes]]], KeyReader]


class ExactReader:
    """A converter of one RDB file. Until it `is_complete`, the caller feeds it the bytes at `position`.

    The commands replace an existing key, and do not set its expiry time, which is in `KeyCommands`.
    """

    def __init__(
        self,
        wants: Callable[[bytes], bool],
        restore_options: Callable[[bytes], Sequence[bytes]] = lambda key: (),
        restore_bytes_max: int = RESTORE_BYTES_MAX,
    ) -> None:
        """`restore_options(key)` returns IDLETIME or FREQ with its value, for the RESTORE that creates the
        key. The later commands keep that value if their connection has CLIENT NO-TOUCH."""
        self._wants, self._restore_options = wants, restore_options
        self._main, self._ahead = _Cursor(restore_bytes_max), _Cursor(restore_bytes_max)
        self._reading = self._main
        self._events = self._convert_file()

    @property
    def position(self) -> int:
        return self._reading.position

    @property
    def is_complete(self) -> bool:
        """Whether the whole file has been converted, and its checksum is right."""
        return self._main.parser.is_complete

    def feed(self, chunk: bytes) -> Iterator[KeyCommands | Refused]:
        """Parse `chunk`, and yield what it completes of the wanted keys. The caller must exhaust the iterator
        before it reads `position`. Raises RdbError if the file is damaged or `chunk` is empty."""
        self._reading.feed(chunk)
        while (event := next(self._events)) is not None:
            yield event

    def _next_event(self, cursor: _Cursor) -> Generator[None, None, Event]:
        self._reading = cursor
        while (event := next(cursor.events, None)) is None:
            yield None
        return event

    def _convert_file(self) -> Iterator[KeyCommands | Refused | None]:
        while True:
            event = yield from self._next_event(self._main)
            if isinstance(event, Records):
                for key, record in zip(event.keys, event.records, strict=True):
                    if self._wants(key):
                        expire_ms, value_type, value = split_record(record)
                        commands = self._creating(restore_command(key, NO_EXPIRY, value_type, value))
                        yield KeyCommands(event.database, key, expire_ms, commands)
            elif isinstance(event, Refused) and self._wants(event.key):
                yield event
            elif isinstance(event, LargeRecord) and event.is_first and self._wants(event.key):
                try:
                    yield from self._convert_large(event)
                except TooLarge as error:
                    yield Refused(event.database, event.key, str(error))

    def _convert_large(self, part: LargeRecord) -> Iterator[KeyCommands | Refused | None]:
        """Convert the value that begins with `part`."""
        expire_ms, value_type, _ = split_record(part.head)
        value: LargeValue | _ModuleValue
        if value_type is Type.MODULE:
            value = _ModuleValue(part.key, self._restore_options(part.key))
        else:
            convert = yield from self._read_ahead(part, value_type)
            value = LargeValue(part.key, value_type, NO_EXPIRY, replaces=False, convert=convert)
        exists = False

        def events(batches: Iterator[list[Command]]) -> Iterator[KeyCommands]:
            nonlocal exists
            for commands in filter(None, batches):
                if not exists:
                    commands[:1], exists = self._creating(commands[0]), True
                yield KeyCommands(part.database, part.key, expire_ms, commands, is_last=False)

        yield from events(value.add(part.section))
        while not part.is_last:
            event = yield from self._next_event(self._main)
            if isinstance(event, Refused):
                yield event
                return
            assert isinstance(event, LargeRecord), "the parts of a record are consecutive"
            part = event
            yield from events(value.add(part.section))
        yield from events(value.finish())
        yield KeyCommands(part.database, part.key, expire_ms, [])

    def _read_ahead(self, first: LargeRecord, value_type: Type) -> Generator[None, None, Convert | None]:
        """Return the conversion of the value that begins with `first`, or None if the usual one is exact."""
        if value_type not in STREAM_TYPES:
            return None
        value = _Stream(first.key, value_type)
        while True:
            event = yield from self._next_event(self._ahead)
            if isinstance(event, LargeRecord | Refused) and event[:2] == (first.database, first.key):
                if isinstance(event, Refused):
                    return None
                value.preview(event.section)
                if event.is_last:
                    return value.conversion()

    def _creating(self, first: Command) -> list[Command]:
        """Convert the `first` command of a value to commands that replace the key, if possible to RESTORE."""
        name, key, *words = first
        if name == STAGE:
            return [[b"UNLINK", key], first]
        if name != b"RESTORE":
            first = restore_command(key, NO_EXPIRY, *_encoded(name, words))
        return [[*first, *self._restore_options(key)]]


def _encoded(command: bytes, words: list[bytes]) -> tuple[Type, bytes]:
    """Return the RDB type and encoding of the value that `command` creates from `words`."""
    strings = list(map(encode_string, words))
    if command == b"APPEND":
        return Type.STRING, strings[0]
    if command == b"ZADD":
        strings[::2], strings[1::2] = strings[1::2], [struct.pack("<d", float(it)) for it in words[::2]]
    value_type = {b"RPUSH": Type.LIST, b"SADD": Type.SET, b"HSET": Type.HASH, b"ZADD": Type.ZSET}[command]
    count = len(words) // (2 if value_type in (Type.HASH, Type.ZSET) else 1)
    return value_type, b"".join([encode_length(count), *strings])


class _Cursor:
    """A parser with its position in the file."""

    def __init__(self, record_bytes_max: int) -> None:
        self.parser = Parser(AnyName(), record_bytes_max=record_bytes_max)
        self.position = 0
        self.events: Iterator[Event] = iter(())

    def feed(self, chunk: bytes) -> None:
        if not chunk:
            self.parser.finish()
        self.position += len(chunk)
        self.events = self.parser.feed(chunk)


class _Stream:
    """The exact conversion of a stream, which gets each section twice."""

    def __init__(self, key: bytes, value_type: Type) -> None:
        self._key, self._type = key, value_type
        self._converter = StreamConverter(key, value_type)
        self._state: Section | None = None
        self._groups: bytearray | None = bytearray()  # encoded; None if they exceed one command
        self._pending_ids: list[bytearray] = []  # of each group, in order
        self._sections = self._converted_sections = 0
        self._placeholders = _Placeholders(key, [])

    def preview(self, section: Section) -> None:
        self._sections += 1
        if section.kind is Kind.STREAM_STATE:
            self._state = section
        elif self._state is not None and self._groups is not None:
            self._groups += section.data
            if len(self._groups) > PAYLOAD_BYTES_MAX:
                self._groups = None
        if section.kind is Kind.GROUP:
            self._pending_ids.append(bytearray())
        at = 0
        while section.kind is Kind.GROUP_PENDING and at < len(section.data):
            self._pending_ids[-1] += section.data[at : at + ID_BYTES]
            at = skip_length(section.data, at + ID_BYTES + TIME_BYTES)

    def conversion(self) -> Convert:
        if self._groups is None:
            self._placeholders = _Placeholders(self._key, self._pending_ids)
        self._pending_ids = []
        return self._commands

    def _commands(self, section: Section) -> Iterator[Command]:
        assert self._state is not None, "the preview is complete"
        self._converted_sections += 1
        if self._converted_sections == 1:
            yield self._restore_empty(self._state.data)
        elif section.kind is Kind.ELEMENTS:
            for command in self._converter.commands(section):
                yield from self._placeholders.add_before(command[2])
                yield command
        elif section.kind is Kind.STREAM_STATE:
            yield from self._placeholders.add_before(None)
        elif self._groups is None:
            yield from self._converter.commands(section)
        if self._converted_sections == self._sections:
            yield from self._placeholders.delete(length=read_length(self._state.data, 0)[0])
            *_, set_id = self._converter.commands(self._state)
            yield set_id

    def _restore_empty(self, state: bytes) -> Command:
        """Return the RESTORE of the stream without entries. Of its `state`, only the number of added entries
        is kept, because an engine may limit the groups' counters to it."""
        empty = bytes(3) if self._type is Type.STREAM_1 else bytes(7) + state[read_lengths(state, 0, 7)[1] :]
        value = encode_length(0) + empty + (self._groups or encode_length(0))
        return restore_command(self._key, NO_EXPIRY, self._type, value)


class _Placeholders:
    """Temporary entries for the pending ids that a stream no longer has, because XCLAIM needs the entry."""

    def __init__(self, key: bytes, pending_ids: Sequence[bytearray]) -> None:
        self._key = key
        self._ids = (it for it, _ in groupby(heapq.merge(*map(_ID.iter_unpack, pending_ids))))
        self._next = next(self._ids, None)
        self._has_real_entry = False
        self._inner_ids = bytearray()  # of the placeholders that follow a real entry

    def add_before(self, entry_id: bytes | None) -> Iterator[Command]:
        """Yield the commands that add the placeholders before the next real entry, or with None all
        others."""
        if self._next is None:
            return
        real = None if entry_id is None else tuple(map(int, entry_id.split(b"-")))
        while self._next is not None and (real is None or self._next <= real):
            if self._next != real:
                yield [b"XADD", self._key, b"%d-%d" % self._next, b"", b""]
                if self._has_real_entry:
                    self._inner_ids += _ID.pack(*self._next)
            self._next = next(self._ids, None)
        self._has_real_entry = True

    def delete(self, length: int) -> Iterator[Command]:
        """Yield the commands that leave the `length` real entries. The first placeholders are trimmed,
        because XDEL raises the largest deleted id, which XSETID cannot reset to zero."""
        ids = (b"%d-%d" % it for it in _ID.iter_unpack(self._inner_ids))
        while some := list(islice(ids, _DELETED_IDS_MAX)):
            yield [b"XDEL", self._key, *some]
        yield [b"XTRIM", self._key, b"MAXLEN", b"%d" % length]


class _ModuleValue:
    """The conversion of a module's value to one RESTORE if that can hold it, and otherwise to the parts of
    its payload. Its methods yield batches of commands, like those of `LargeValue`."""

    def __init__(self, key: bytes, restore_options: Sequence[bytes]) -> None:
        self._key, self._restore_options = key, restore_options
        self._unsent = bytearray([Type.MODULE])
        self._crc = 0  # of the parts that have been yielded
        self._is_staged = False

    def add(self, section: Section) -> Iterator[list[Command]]:
        self._unsent += section.data
        self._is_staged |= len(self._unsent) > PAYLOAD_BYTES_MAX
        while self._is_staged and len(self._unsent) >= BATCH_BYTES:
            part = bytes(self._unsent[:BATCH_BYTES])
            del self._unsent[:BATCH_BYTES]
            self._crc = crc64(part, self._crc)
            yield [[STAGE, self._key, part]]

    def finish(self) -> Iterator[list[Command]]:
        self._unsent += payload_trailer(Type.MODULE, crc64(self._unsent, self._crc))
        rest, self._unsent = bytes(self._unsent), bytearray()
        if self._is_staged:
            yield [[STAGE, self._key, rest], [RESTORE_STAGED, self._key, *self._restore_options]]
        else:
            yield [[b"RESTORE", self._key, b"0", rest, b"REPLACE", b"ABSTTL"]]
