"""Converts chosen keys of a node's own snapshot to commands that re-create them exactly, for slot moves.

Values keep the encoding of the engine that wrote the file, and nothing is left out. If that is impossible,
the reader raises UnknownType, and the move uses DUMP.

Only RESTORE sets the times of a stream's consumers, pending entries that were deleted, and what Redis 8 adds.
So an empty stream is restored with all that, and then gets its entries. The file has the groups last, so
unlike commands.py, this module reads ahead.

A value that no commands can build is one payload: a module's value, an array, or a stream whose groups exceed
one command (about 1.5 million pending entries). A payload that exceeds one command becomes STAGE and
RESTORE_STAGED, which the target translates for its engine (slot_moves/pieces.py).

Memory is bounded by the size of one command.
"""

import struct
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Final, Protocol

from azimuth.cluster.rdb.commands import RESTORE_BYTES_MAX, KeyCommands
from azimuth.cluster.rdb.encoding import (
    VALKEY_VERSION,
    UnknownType,
    crc64,
    encode_length,
    encode_string,
    read_lengths,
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
from azimuth.cluster.rdb.parser import Event, LargeRecord, Parser, Records, Refused, as_large, split_record
from azimuth.cluster.rdb.payload import payload_trailer
from azimuth.cluster.rdb.values import NO_EXPIRY, Kind, Section, Type

PAYLOAD_BYTES_MAX: Final = VALUE_BYTES_MAX - (64 << 10)  # the rest is for the other words of RESTORE
STAGE: Final = b"AZIMUTH.STAGE"  # with a key and the next part of its payload
RESTORE_STAGED: Final = b"AZIMUTH.RESTORE-STAGED"  # with a key and options of RESTORE
_WITHOUT_COMMANDS: Final = (Type.MODULE, Type.ARRAY, *STREAM_TYPES)  # unless `_Stream` converts them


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
                        yield from self._convert_small(event.database, key, record)
            elif isinstance(event, Refused) and self._wants(event.key):
                yield event
            elif isinstance(event, LargeRecord) and event.is_first and self._wants(event.key):
                try:
                    yield from self._convert_large(event)
                except TooLarge as error:
                    yield Refused(event.database, event.key, str(error))

    def _convert_small(
        self, database: int, key: bytes, record: bytes
    ) -> Iterator[KeyCommands | Refused | None]:
        self._check_omissions()
        expire_ms, value_type, value = split_record(record)
        if value_type is Type.HASH_EXPIRING and self._main.parser.version < VALKEY_VERSION:
            yield from self._convert_large(as_large(database, key, record))  # Redis lacks this encoding
        else:
            commands = self._creating(restore_command(key, NO_EXPIRY, value_type, value))
            yield KeyCommands(database, key, expire_ms, commands)

    def _check_omissions(self) -> None:
        if omissions := self._main.parser.omissions:
            raise UnknownType(f"it has {omissions[0]}")

    def _convert_large(self, part: LargeRecord) -> Iterator[KeyCommands | Refused | None]:
        """Convert the value that begins with `part`."""
        expire_ms, value_type, _ = split_record(part.head)
        self._check_omissions()
        value: LargeValue | _Payload
        convert = (yield from self._read_ahead(part, value_type)) if value_type in STREAM_TYPES else None
        if convert is None and value_type in _WITHOUT_COMMANDS:
            value = _Payload(part.key, value_type, self._restore_options(part.key))
        else:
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
        """Return the conversion of the stream that begins with `first`, or None if there is no exact one."""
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
        self.parser = Parser(AnyName(), record_bytes_max=record_bytes_max, keeps_redis_types=True)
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
        self._groups: bytearray | None = bytearray()  # all after the state; None if it exceeds one command
        self._sections = self._converted_sections = 0

    def preview(self, section: Section) -> None:
        self._sections += 1
        if section.kind is Kind.STREAM_STATE:
            self._state = section
        elif self._state is not None and self._groups is not None:
            self._groups += section.data
            if len(self._groups) > PAYLOAD_BYTES_MAX:
                self._groups = None

    def conversion(self) -> Convert | None:
        return None if self._groups is None else self._commands

    def _commands(self, section: Section) -> Iterator[Command]:
        assert self._state is not None, "the preview is complete"
        self._converted_sections += 1
        if self._converted_sections == 1:
            yield self._restore_empty(self._state.data)
        elif section.kind is Kind.ELEMENTS:
            yield from self._converter.commands(section)
        if self._converted_sections == self._sections:
            *_, set_id = self._converter.commands(self._state)
            yield set_id

    def _restore_empty(self, state: bytes) -> Command:
        """Return the RESTORE of the stream without entries. Of its `state`, only the number of added entries
        is kept, because an engine may limit the groups' counters to it."""
        empty = bytes(3) if self._type is Type.STREAM_1 else bytes(7) + state[read_lengths(state, 0, 7)[1] :]
        value = encode_length(0) + empty + (self._groups or b"")
        return restore_command(self._key, NO_EXPIRY, self._type, value)


class _Payload:
    """The conversion of a value to one RESTORE if that can hold it, and otherwise to the parts of
    its payload. Its methods yield batches of commands, like those of `LargeValue`."""

    def __init__(self, key: bytes, value_type: Type, restore_options: Sequence[bytes]) -> None:
        self._key, self._type, self._restore_options = key, value_type, restore_options
        self._unsent = bytearray([value_type])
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
        self._unsent += payload_trailer(self._type, crc64(self._unsent, self._crc))
        rest, self._unsent = bytes(self._unsent), bytearray()
        if self._is_staged:
            yield [[STAGE, self._key, rest], [RESTORE_STAGED, self._key, *self._restore_options]]
        else:
            yield [[b"RESTORE", self._key, b"0", rest, b"REPLACE", b"ABSTTL"]]
