"""Parses an RDB file that arrives in chunks, and converts its keys to records in the engine's format.

A record is a key as a file stores it: expiry, type, name and value. Memory is bounded, because a large value
is passed on in sections. The checksum is at the end, so events can precede the error about a damaged file.
"""

import re
from collections.abc import Callable, Container, Iterator
from typing import Final, NamedTuple

from azimuth.cluster.rdb.buffer import Buffer
from azimuth.cluster.rdb.encoding import (
    TIME_BYTES,
    VALKEY_VERSION,
    RdbError,
    UnknownType,
    encode_length,
    encode_time,
    is_known_version,
    quoted,
    read_length,
    read_lengths,
    read_string,
    read_string_header,
    read_time,
    skip_all,
    skip_bytes,
    skip_length,
    skip_string,
)
from azimuth.cluster.rdb.packed import PADDED_BYTES_MIN, ListpackForm
from azimuth.cluster.rdb.values import (
    NO_EXPIRY,
    SINGLE_LISTPACK_TYPES,
    SINGLE_STRING_TYPES,
    Edit,
    Kind,
    Section,
    Sections,
    Type,
    ValueReader,
    discarded,
    module_type_name,
    skipped,
)

HEADER_BYTES: Final = 9
RECORD_BYTES_MAX: Final = 1 << 20  # the default size above which a value is passed on in sections
FUNCTION, MODULE_AUX, AUX, RESIZE, EXPIRES, SELECT, END = 0xF5, 0xF7, 0xFA, 0xFB, 0xFC, 0xFE, 0xFF  # opcodes
_SLOT_INFO, _PRERELEASE_FUNCTION, _IDLE, _FREQUENCY, _EXPIRES_S = 0xF4, 0xF6, 0xF8, 0xF9, 0xFD
_NO_EVICT, _HASH_TEMPLATE, KEY_METADATA = 0xF1, 0xF2, 0xF3  # only in Redis
_SLOT_IMPORT: Final = 0xF3  # only in Valkey
_FLASH_IDLE: Final = 107  # only in Redis Enterprise with flash storage; a number follows
_CHECKSUM_VERSION: Final = 5  # earlier versions have no checksum
_HEADER: Final = re.compile(rb"REDIS(00[0-7]\d)|VALKEY(0[89]\d|[1-9]\d\d)|REDIS(\d{4})")
_BATCH_BYTES: Final = 1 << 20
_LIST: Final = int(Type.LIST_QUICKLIST_2)
_ONE_PACKED_NODE: Final = b"\1\2"  # how a short list begins; one string follows
_SIMPLE_TYPES: Final = SINGLE_STRING_TYPES | {_LIST}


class Aux(NamedTuple):
    """A field that describes the file, such as b"redis-ver" or b"repl-offset"."""

    name: bytes
    value: bytes


class Library(NamedTuple):
    """A function library, as its source code."""

    code: bytes


class ModuleData(NamedTuple):
    """Data of one of the cluster's modules that belongs to no key, such as the definitions of indexes."""

    module_type: str
    record: bytes


class Records(NamedTuple):
    """Consecutive keys of one database."""

    database: int
    keys: list[bytes]
    records: list[bytes]


class LargeRecord(NamedTuple):
    """A part of a record that is too large for `Records`. The parts of one record are consecutive."""

    database: int
    key: bytes
    head: bytes  # the record up to its value; repeated in each part
    section: Section
    is_first: bool
    is_last: bool


class Refused(NamedTuple):
    """A key that cannot be converted. If parts of its record came before, no last part follows."""

    database: int
    key: bytes
    reason: str


Event = Aux | Library | ModuleData | Records | LargeRecord | Refused


def split_record(record: bytes) -> tuple[int, Type, bytes]:
    """Return a record's expiry (Unix time in ms, or NO_EXPIRY), type and value."""
    expire_ms, at = read_time(record, 1) if record[0] == EXPIRES else (NO_EXPIRY, 0)
    return expire_ms, _TYPES[record[at]], record[skip_string(record, at + 1) :]


def as_large(database: int, key: bytes, record: bytes) -> LargeRecord:
    """Return the whole record of a collection with a count, such as a hash, as one part of a large one."""
    value = split_record(record)[2]
    elements = Section(Kind.ELEMENTS, value[skip_length(value, 0) :])
    return LargeRecord(database, key, record[: -len(value)], elements, is_first=True, is_last=True)


_TYPES: Final = {int(each): each for each in Type}


class Parser:
    """An incremental parser of one RDB file. It cannot be used after an error."""

    def __init__(
        self,
        module_types: Container[str] = (),
        *,
        record_bytes_max: int = RECORD_BYTES_MAX,
        element_bytes_max: int | None = None,
        keeps_redis_types: bool = False,
        form: ListpackForm = ListpackForm.ANY,
        on_edit: Callable[[Edit], object] = lambda edit: None,
    ) -> None:
        """`module_types` are the names of the data types of the cluster's modules. An element of a collection
        that is larger than `element_bytes_max` is an error. Listpacks are converted to `form`. `on_edit` is
        called for each of those, and for each record that is left out because no engine reads it.
        `keeps_redis_types` is described in `ValueReader`."""
        self.version = 0  # known after the header
        self.is_complete = False  # the end has been read, and the checksum is right
        self.has_expiring_fields = False  # the records need version 80 instead of 11
        self.key = b""  # the last one whose value is no single small string
        self.declared_keys: dict[int, int] = {}  # by database; old files do not declare them
        self._buffer = Buffer(element_bytes_max)
        self._module_types = module_types
        self._keeps_redis_types, self._form, self._on_edit = keeps_redis_types, form, on_edit
        self._record_bytes_max = record_bytes_max
        self._values = ValueReader(self._buffer, is_valkey=False, module_types=module_types)
        self._batch = Records(0, [], [])
        self._batch_bytes = 0
        self._events = self._file()

    @property
    def omissions(self) -> list[str]:
        """Descriptions of the data that has been left out so far, although no key was refused for it."""
        return sorted(self._values.omissions)

    @property
    def has_converted(self) -> bool:
        """Whether any value so far has another type than in the file."""
        return self._values.has_converted

    @property
    def position(self) -> int:
        """The number of parsed bytes."""
        return self._buffer.position

    @property
    def rest(self) -> bytes:
        """The bytes that were fed after the end of a complete file."""
        return self._buffer.data[self._buffer.at :]

    def feed(self, chunk: bytes) -> Iterator[Event]:
        """Parse the next bytes of the file, and yield what they complete. The caller must exhaust the
        iterator before it feeds more. Raises RdbError if the file cannot be parsed."""
        if not self._buffer.feed(chunk):
            return
        for event in self._events:
            if self._batch.keys and event is not self._batch:
                yield self._take_batch()
            if event is None:
                return
            yield self._take_batch() if event is self._batch else event

    def finish(self) -> None:
        """Raise RdbError unless the whole file has been parsed."""
        if not self.is_complete:
            raise RdbError("truncated: it ends before its end marker" if self.version else "not an RDB file")

    def _take_batch(self) -> Records:
        batch, self._batch, self._batch_bytes = self._batch, Records(self._batch.database, [], []), 0
        return batch

    def _file(self) -> Iterator[Event | None]:
        buffer = self._buffer
        self.version = parse_header((yield from buffer.raw(skip_bytes(HEADER_BYTES))))
        is_valkey = self.version >= VALKEY_VERSION
        self._values = ValueReader(
            buffer,
            is_valkey=is_valkey,
            module_types=self._module_types,
            keeps_redis_types=self._keeps_redis_types,
            form=self._form,
            on_edit=self._on_edit,
        )
        expiry = b""  # of the next key
        while True:
            if not expiry:
                self._read_simple_records()
            if self._batch_bytes >= _BATCH_BYTES:
                yield self._batch
                continue
            if not is_valkey and (yield from buffer.read(_peek_byte)) == _FLASH_IDLE:
                size = len((yield from buffer.raw(skip_all(skip_bytes(1), skip_length))))
                self._on_edit(Edit(buffer.position - size, buffer.position, b""))
                continue
            opcode = yield from buffer.read(read_byte)
            if self._values.knows(opcode):
                yield from self._key(opcode, expiry)
                expiry = b""
            elif opcode == EXPIRES:
                expiry = bytes([EXPIRES]) + (yield from buffer.raw(skip_bytes(TIME_BYTES)))
            elif opcode == _EXPIRES_S:
                seconds = int.from_bytes((yield from buffer.raw(skip_bytes(4))), "little")
                expiry = bytes([EXPIRES]) + encode_time(seconds * 1000)
            elif opcode == END:
                break
            else:
                yield from self._metadata(opcode, is_valkey=is_valkey)
        if self.version >= _CHECKSUM_VERSION:
            computed = buffer.crc()
            stored = int.from_bytes((yield from buffer.raw(skip_bytes(8))), "little")
            if stored and stored != computed:  # 0: written without a checksum
                raise RdbError("damaged: its checksum is wrong")
        self.is_complete = True
        yield None

    def _read_simple_records(self) -> None:
        """Add complete records whose value is a single string or a short list to the batch, up to the first
        other record. Most keys are of this kind, so this is the parser's hot loop."""
        data, begin = self._buffer.data, self._buffer.at
        _, keys, records = self._batch
        size, bytes_max, limit = len(data), self._record_bytes_max, begin + _BATCH_BYTES
        checked = set() if self._form is ListpackForm.ANY else {*SINGLE_LISTPACK_TYPES, _LIST}
        try:
            while begin < limit:
                at = begin + 1 + TIME_BYTES if data[begin] == EXPIRES else begin
                if (number := data[at]) not in _SIMPLE_TYPES:
                    break
                if (length := data[at + 1]) < 64:
                    at += 2 + length
                    key = data[at - length : at]
                else:
                    key, at = read_string(data, at + 1)
                if number == _LIST:
                    if not data.startswith(_ONE_PACKED_NODE, at):
                        break
                    at += len(_ONE_PACKED_NODE)
                end = at + 1 + length if (length := data[at]) < 64 else skip_string(data, at)
                if end > size or end - begin > bytes_max:
                    break
                if number in checked and read_string_header(data, at)[0][1] >= PADDED_BYTES_MIN:
                    break
                keys.append(key)
                records.append(data[begin:end])
                begin = end
        except IndexError:
            pass  # `_key` waits for the rest of the record
        self._batch_bytes += begin - self._buffer.at
        self._buffer.at = begin

    def _key(self, number: int, expiry: bytes) -> Iterator[Event | None]:
        """Read a key and its value of type `number`. `expiry` is the encoded start of its record."""
        name = yield from self._buffer.raw(skip_string)
        key = self.key = read_string(name, 0)[0]
        database, values = self._batch.database, self._values
        held, size, is_first = list[Section](), 0, True
        try:
            converted, sections = values.read(number)
            head = expiry + bytes([converted]) + name
            for section in sections:
                if section is None:
                    yield None
                elif not values.refusal and section.kind is not Kind.PROGRESS:
                    held.append(section)
                    size += len(section.data)
                    if size > self._record_bytes_max:  # hold one section back, because it may be the last
                        for each in held[:-1]:
                            yield LargeRecord(database, key, head, each, is_first, False)
                            is_first = False
                        del held[:-1]
        except RdbError as error:
            raise RdbError(f"key {quoted(key)}: {error}") from None
        self.has_expiring_fields |= converted is Type.HASH_EXPIRING
        if values.refusal:
            yield Refused(database, key, values.refusal)
        elif size > self._record_bytes_max:
            yield LargeRecord(database, key, head, held[0], is_first, True)
        elif held != [_EMPTY]:  # old servers could save empty collections, which every server skips
            self._batch.keys.append(key)
            self._batch.records.append(b"".join([head, *(section.data for section in held)]))
            self._batch_bytes += len(head) + size

    def _metadata(self, opcode: int, *, is_valkey: bool) -> Iterator[Event | None]:
        buffer = self._buffer
        if opcode == SELECT:
            database = yield from buffer.read(read_length)
            if self._batch.keys:
                yield self._batch
            self._batch = Records(database, [], [])
        elif opcode == RESIZE:
            keys, _ = yield from buffer.read(lambda data, at: read_lengths(data, at, 2))
            self.declared_keys[self._batch.database] = self.declared_keys.get(self._batch.database, 0) + keys
        elif opcode == AUX:
            yield Aux((yield from buffer.read(read_string)), (yield from buffer.read(read_string)))
        elif opcode == FUNCTION:
            yield Library((yield from buffer.read(read_string)))
        elif opcode == MODULE_AUX:
            yield from self._module_data()
        elif opcode == _SLOT_INFO:
            yield from buffer.read(lambda data, at: read_lengths(data, at, 3))
        elif opcode in (_IDLE, _FREQUENCY):  # the source's statistics for eviction
            yield from buffer.raw(skip_length if opcode == _IDLE else skip_bytes(1))
        elif opcode == _PRERELEASE_FUNCTION:
            raise RdbError("it has a function in the format of a prerelease of Redis 7")
        elif is_valkey and opcode == _SLOT_IMPORT:
            raise RdbError(
                "it was saved while slots were moving to the server, so it has only some of their keys; "
                "save it again when the move has ended"
            )
        elif not is_valkey and opcode == KEY_METADATA:
            yield from discarded(skip_key_metadata(buffer, self._values))
        elif not is_valkey and opcode == _HASH_TEMPLATE:
            yield from discarded(self._values.read_template())
        elif is_valkey or opcode != _NO_EVICT:
            raise UnknownType(
                f"it has the value type or opcode {opcode} at byte {buffer.position - 1}, which Azimuth does "
                "not know"
            )

    def _module_data(self) -> Iterator[Event | None]:
        module_id = yield from self._buffer.read(read_length)
        name, sections = module_type_name(module_id), self._values.module_data()
        if name not in self._module_types:
            self._values.omissions.add(f"the data that the module type {name} keeps outside of keys")
            yield from discarded(sections)
            return
        record = bytearray([MODULE_AUX, *encode_length(module_id)])
        for section in sections:
            if section is None:
                yield None
            else:
                record += section.data
        yield ModuleData(name, bytes(record))


_EMPTY: Final = Section(Kind.COUNT, encode_length(0))


def parse_header(header: bytes) -> int:
    """Return the format version in the first HEADER_BYTES of a file. Raises RdbError if it is unknown."""
    found = _HEADER.fullmatch(header)
    if found is None:
        raise RdbError("not an RDB file")
    version = int(found[1] or found[2] or found[3])
    if found[3] or not is_known_version(version):
        raise RdbError(f"it has RDB version {version}, which Azimuth does not know")
    return version


def skip_key_metadata(buffer: Buffer, values: ValueReader) -> Sections:
    """Skip the data that modules of Redis 8.6 have attached to the next key."""
    values.omissions.add("the metadata that modules attached to keys")
    for _ in range((yield from buffer.read(read_length))):
        yield from buffer.raw(skip_bytes(4))
        yield from skipped(values.module_data())


def _peek_byte(data: bytes, at: int) -> tuple[int, int]:
    return data[at], at


def read_byte(data: bytes, at: int) -> tuple[int, int]:
    return data[at], at + 1
