"""The layout of each RDB value type, and the conversion of the types that the engine does not read.

A value is read as a sequence of sections, so that it need not be in memory as a whole. Joined, the sections
are the value in the engine's format. Values that the engine reads are copied without being decoded; the
engine validates them.

A caller can pause only between sections. So a loop over input that is buffered or left out yields sections of
the kind PROGRESS, which are not part of the value.

| Redis type | becomes |
|---|---|
| hash with expiring fields (7.4) | Valkey's hash with expiring fields |
| hash with a template (8.10) | a plain hash |
| stream (8.6, 8.8) | a stream without idempotent producers; an unnamed consumer gets what XNACK released |
| array (8.8) | refused |

Listpacks are converted to the form that the caller names (`packed.ListpackForm`).
"""

import heapq
from collections.abc import Callable, Container, Generator, Iterable, Iterator
from enum import Enum, IntEnum, auto
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from azimuth.cluster.rdb import bloom, packed
from azimuth.cluster.rdb.buffer import Buffer, Reading
from azimuth.cluster.rdb.encoding import (
    TIME_BYTES,
    RdbError,
    Skip,
    UnknownType,
    encode_length,
    encode_string,
    encode_time,
    read_length,
    read_lengths,
    read_string,
    read_string_header,
    read_time,
    skip_all,
    skip_bytes,
    skip_length,
    skip_string,
    within,
)
from azimuth.cluster.rdb.packed import ListpackForm

# The engine logs the expiry of up to 1,024 fields as one command, which must fit into a log entry.
EXPIRING_FIELD_BYTES_MAX: Final = 64 << 10
EXPIRING_FIELD_REFUSAL: Final = (
    f"the name of a hash field that expires exceeds {EXPIRING_FIELD_BYTES_MAX} bytes"
)
# Redis logs the name of a hash for each of the 16,000 fields that it may expire without interruption.
HASH_NAME_BYTES_MAX: Final = 1 << 10
ID_BYTES: Final = 16  # size of a stream entry's id
NO_EXPIRY: Final = -1
_MERGED_IDS_MAX: Final = 1024  # in one section of released stream entries
_MODULE_NAME_LETTERS: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"


class Type(IntEnum):
    """The value types of the engine's format. Those below 22 have the same number in Redis."""

    STRING = 0
    LIST = 1
    SET = 2
    ZSET_TEXT = 3
    HASH = 4
    ZSET = 5
    MODULE = 7
    HASH_ZIPMAP = 9
    LIST_ZIPLIST = 10
    SET_INTSET = 11
    ZSET_ZIPLIST = 12
    HASH_ZIPLIST = 13
    LIST_QUICKLIST_1 = 14
    STREAM_1 = 15
    HASH_LISTPACK = 16
    ZSET_LISTPACK = 17
    LIST_QUICKLIST_2 = 18
    STREAM_2 = 19
    SET_LISTPACK = 20
    STREAM_3 = 21
    HASH_EXPIRING = 22
    # Types of Redis 8, which only a reader that keeps them returns:
    STREAM_4 = 26
    STREAM_5 = 27
    ARRAY = 28


# The types whose value is a single string.
SINGLE_STRING_TYPES: Final = frozenset({0, 9, 10, 11, 12, 13, 16, 17, 20})
SINGLE_LISTPACK_TYPES: Final = frozenset({16, 17, 20})
PLAIN_NODE: Final = 1  # the prefix of a list node that is one element instead of a listpack
_MODULE_PRERELEASE: Final = 6


class Kind(Enum):
    """The content of a section."""

    COUNT = auto()  # the number of items that follow
    BYTES = auto()  # any part of a value that can only be decoded as a whole
    ELEMENTS = auto()  # whole elements of a collection, or whole nodes of a list or stream
    STREAM_STATE = auto()  # a stream's length and last id, and what later versions add
    GROUP = auto()  # a consumer group's name and position
    GROUP_PENDING = auto()  # pending entries: id, time and count of delivery
    CONSUMER = auto()  # a consumer's name and times
    CONSUMER_PENDING = auto()  # the ids of a consumer's pending entries
    PROGRESS = auto()  # not part of the value; its size measures the work since the previous section


class Section(NamedTuple):
    kind: Kind
    data: bytes


class Edit(NamedTuple):
    """A replacement for the input's bytes from `begin` to `end`."""

    begin: int
    end: int
    data: bytes


Sections = Iterator[Section | None]  # None asks for more input


def apply_edits(data: bytes, position: int, edits: Iterable[Edit]) -> bytes:
    """Return `data`, which begins at `position` of the input, with the ordered `edits` that lie within it."""
    parts, at = list[bytes](), 0
    for begin, end, new in edits:
        parts += (data[at : begin - position], new)
        at = end - position
    return b"".join([*parts, data[at:]])


def module_type_name(module_id: int) -> str:
    """Return the nine-character name of a module's data type, such as "ReJSON-RL"."""
    return "".join(_MODULE_NAME_LETTERS[module_id >> shift & 63] for shift in range(58, 9, -6))


def module_refusal(name: str) -> str:
    return f"it is a value of the module type {name}, and the cluster has no module for that type"


class ValueReader:
    """A reader of the values of one RDB file or DUMP payload.

    After a value's last section, `refusal` is the reason why the value cannot be used, or "". `omissions`
    describes what conversions have left out so far.
    """

    def __init__(
        self,
        buffer: Buffer,
        *,
        is_valkey: bool,
        module_types: Container[str] = (),
        keeps_redis_types: bool = False,
        form: ListpackForm = ListpackForm.ANY,
        on_edit: Callable[[Edit], object] = lambda edit: None,
        listpack_bytes_max: int = 512 << 20,
    ) -> None:
        """`on_edit` is called for each listpack that is converted to `form`. `listpack_bytes_max` limits the
        decompressed size of the listpacks that a conversion decodes. With `keeps_redis_types`, the types
        whose conversion loses something are copied."""
        self.refusal = ""
        self.omissions: set[str] = set()
        self.has_converted = False  # some value so far has got another type
        self._form, self._on_edit = form, on_edit
        self._listpack_bytes_max = listpack_bytes_max
        self._buffer = buffer
        self._types = _VALKEY_TYPES if is_valkey else _KEPT_REDIS_TYPES if keeps_redis_types else _REDIS_TYPES
        self._module_types = module_types
        self._templates: dict[int, list[bytes]] = {}  # the encoded field names of each hash template

    def knows(self, number: int) -> bool:
        return number in self._types

    def read(self, number: int) -> tuple[Type, Sections]:
        """Start to read a value of type `number`. Return its type in the engine's format, and its sections.
        Raises UnknownType."""
        if not self.knows(number):
            raise UnknownType(f"its value has type {number}, which Azimuth does not know")
        self.refusal = ""
        converted, read = self._types[number]
        self.has_converted |= self._types is _REDIS_TYPES and number >= Type.HASH_EXPIRING
        return converted, read(self)

    # -- types that are copied --

    def _string(self) -> Sections:
        header = yield from self._buffer.raw(lambda data, at: read_string_header(data, at)[1])
        yield Section(Kind.BYTES, header)
        (stored, _), _ = read_string_header(header, 0)
        for chunk in self._buffer.chunks(stored):
            yield None if chunk is None else Section(Kind.BYTES, chunk)

    def _collection(self, skip: Skip, kind: Kind = Kind.ELEMENTS) -> Generator[Section | None, None, int]:
        """Copy a count and that many items. Return the count."""
        count = yield from self._buffer.read(read_length)
        yield Section(Kind.COUNT, encode_length(count))
        for run in self._buffer.runs(count, skip):
            yield None if run is None else Section(kind, run)
        return count

    def _single_listpack(self) -> Sections:
        if self._form is ListpackForm.ANY:
            yield from self._string()
            return
        yield Section(Kind.BYTES, self._in_form((yield from self._buffer.raw(skip_string))))

    def _listpack_nodes(self, skip_prefix: Skip) -> Sections:
        """Copy the nodes of a list or a stream. Each has a prefix and then a listpack, except for a list's
        plain nodes."""
        for section in self._collection(skip_all(skip_prefix, skip_string)):
            if section is None or section.kind is Kind.COUNT or self._form is ListpackForm.ANY:
                yield section
                continue
            data, at, parts = section.data, 0, list[bytes]()
            while at < len(data):
                begin = skip_prefix(data, at)
                prefix, at = data[at:begin], skip_string(data, begin)
                node, is_plain = data[begin:at], prefix == bytes([PLAIN_NODE])
                parts += (prefix, node if is_plain else self._in_form(node, len(data) - at))
            yield Section(Kind.ELEMENTS, b"".join(parts))

    def _in_form(self, string: bytes, bytes_after: int = 0) -> bytes:
        """Convert a listpack that is given and returned as an encoded string. The parser has read
        `bytes_after` more bytes since its end."""
        (_, size), _ = read_string_header(string, 0)
        if self._form is ListpackForm.ANY or not packed.PADDED_BYTES_MIN <= size <= self._listpack_bytes_max:
            return string
        listpack = packed.in_form(read_string(string, 0)[0], self._form)
        if len(listpack) == size:
            return string
        end, converted = self._buffer.position - bytes_after, encode_string(listpack)
        self._on_edit(Edit(end - len(string), end, converted))
        return converted

    def _valkey_expiring_hash(self) -> Sections:
        def skip_field(data: bytes, at: int) -> int:
            expire_ms, end = read_time(data, skip_string(data, skip_string(data, at)))
            self._check_field(data, at, expire_ms)
            return end

        return self._collection(skip_field)

    def _check_field(self, data: bytes, at: int, expire_ms: int) -> None:
        """Refuse the value if the hash field whose encoded name is at `at` expires and has too long a
        name."""
        if data[at] >= 0x80 and expire_ms != NO_EXPIRY:  # names of less than 16 kB begin with a lower byte
            (_, size), _ = read_string_header(data, at)
            if size > EXPIRING_FIELD_BYTES_MAX:
                self.refusal = EXPIRING_FIELD_REFUSAL

    def _listpack(self) -> Generator[Section | None, None, list[bytes]]:
        """Read a listpack, and return its decoded elements."""
        string = self._in_form((yield from self._buffer.raw(skip_string)))
        if read_string_header(string, 0)[0][1] > self._listpack_bytes_max:
            raise RdbError(f"it is a listpack of more than {self._listpack_bytes_max >> 20} MB")
        items = []
        for item in packed.listpack_elements(read_string(string, 0)[0]):
            items.append(item)
            yield Section(Kind.PROGRESS, item)
        return items

    # -- modules --

    def _module(self) -> Sections:
        module_id = yield from self._buffer.read(read_length)
        if (name := module_type_name(module_id)) not in self._module_types:
            self.refusal = module_refusal(name)
        header = encode_length(module_id)
        yield Section(Kind.BYTES, header)
        for section in self.module_data():
            if section is not None and len(header) < bloom.HEADER_BYTES_MAX and not self.refusal:
                header += section.data[: bloom.HEADER_BYTES_MAX]
                if bloom.has_expansion_1(header):
                    self.refusal = bloom.EXPANSION_1_REFUSAL
            yield section

    def module_data(self) -> Sections:
        """Copy the tagged numbers and strings that a module has saved, up to and including their end tag."""
        while True:
            tag = yield from self._buffer.read(read_length)
            yield Section(Kind.BYTES, encode_length(tag))
            if not tag:
                return
            if tag not in _MODULE_ITEMS:
                raise RdbError(f"damaged: a module's data has the tag {tag}")
            if _MODULE_ITEMS[tag] is skip_string:
                yield from self._string()
            else:
                yield Section(Kind.BYTES, (yield from self._buffer.raw(_MODULE_ITEMS[tag])))

    def _prerelease_module(self) -> Sections:
        name = module_type_name((yield from self._buffer.read(read_length)))
        raise RdbError(f"it is a value of the module type {name} in the format of a prerelease of Redis 4")

    # -- Redis's hashes with expiring fields --

    def _redis_expiring_hash(self, *, has_minimum: bool) -> Sections:
        """Convert a hash table. Each field begins with its expiry: 0 for none, else a time that is relative
        to the minimum and increased by one. Prereleases of 7.4 have no minimum, and store absolute times."""
        base = (yield from self._buffer.read(read_time)) - 1 if has_minimum else 0
        for section in self._collection(skip_all(skip_length, skip_string, skip_string)):
            if section is None or section.kind is Kind.COUNT:
                yield section
                continue
            data, at, fields = section.data, 0, []
            while at < len(data):
                time, begin = read_length(data, at)
                at = skip_string(data, skip_string(data, begin))
                fields.append(self._expiring_field(data[begin:at], time and base + time))
            yield Section(Kind.ELEMENTS, b"".join(fields))

    def _redis_expiring_listpack(self, *, has_minimum: bool) -> Sections:
        """Convert a listpack of name, value and absolute expiry, which is 0 for none."""
        if has_minimum:
            yield from self._buffer.read(read_time)
        items = yield from self._listpack()
        if len(items) % 3:
            raise RdbError("damaged: a hash field has no valid expiry")
        yield Section(Kind.COUNT, encode_length(len(items) // 3))
        for name, value, time in zip(items[::3], items[1::3], items[2::3], strict=True):
            if not time.isdigit() or len(time) >= 20:
                raise RdbError("damaged: a hash field has no valid expiry")
            field = encode_string(name) + encode_string(value)
            yield Section(Kind.ELEMENTS, self._expiring_field(field, int(time)))

    def _expiring_field(self, name_and_value: bytes, expire_ms: int) -> bytes:
        if not 0 <= expire_ms < 1 << 63:
            raise RdbError("damaged: a hash field has no valid expiry")
        self._check_field(name_and_value, 0, expire_ms or NO_EXPIRY)
        return name_and_value + encode_time(expire_ms or NO_EXPIRY)

    # -- Redis's hashes with templates, which store the field names that many hashes share only once --

    def read_template(self) -> Sections:
        """Read the definition of a hash template, to which later values of the file refer."""
        number = yield from self._buffer.read(read_length)
        self._templates[number] = yield from self._strings((yield from self._buffer.read(read_length)))

    def _strings(self, count: int) -> Generator[Section | None, None, list[bytes]]:
        """Read `count` strings, and return them undecoded."""
        strings = []
        for _ in range(count):
            strings.append((yield from self._buffer.raw(skip_string)))
            yield Section(Kind.PROGRESS, strings[-1])
        return strings

    def _template_hash(self, *, is_packed: bool, is_reference: bool) -> Sections:
        names: list[bytes] | None = None
        encode_name: Callable[[bytes], bytes] = bytes  # only the elements of a listpack are decoded
        if not is_reference and (yield from self._buffer.read(read_length)):
            names = yield from self._strings((yield from self._buffer.read(read_length)))
        elif not is_reference:
            names, encode_name = (yield from self._listpack()), encode_string
        if is_packed:  # the first item is the template's number
            items = yield from self._listpack()
            if is_reference and items and items[0].isdigit():
                names = self._templates.get(int(items[0][:20]))
            values = items[1:]
        else:
            if is_reference:
                names = self._templates.get((yield from self._buffer.read(read_length)))
            values = yield from self._strings(len(names or ()))
        if names is None or len(names) != len(values):
            raise RdbError("damaged: a hash does not match its template")
        yield Section(Kind.COUNT, encode_length(len(names)))
        for name, value in zip(names, values, strict=True):
            yield Section(Kind.ELEMENTS, encode_name(name) + (encode_string(value) if is_packed else value))

    # -- streams --

    def _stream(self, number: int, *, is_kept: bool = False) -> Sections:
        buffer, is_first = self._buffer, number == Type.STREAM_1
        yield from self._listpack_nodes(skip_string)
        yield Section(Kind.STREAM_STATE, (yield from buffer.raw(_skip_lengths(3 if is_first else 8))))
        groups = yield from buffer.read(read_length)
        yield Section(Kind.COUNT, encode_length(groups))
        for _ in range(groups):
            group = yield from buffer.raw(skip_all(skip_string, _skip_lengths(2 if is_first else 3)))
            yield Section(Kind.GROUP, group)
            yield from self._collection(_skip_pending_entry, Kind.GROUP_PENDING)
            if number == Type.STREAM_5 and not is_kept:
                yield from self._consumers_and_released()
                continue
            yield from self._consumers(number)
            if number == Type.STREAM_5:  # the entries that XNACK has released
                yield from self._collection(skip_bytes(ID_BYTES), Kind.BYTES)
        if number >= Type.STREAM_4:
            yield from self._producers(is_kept=True) if is_kept else skipped(self._producers(is_kept=False))

    def _consumers(self, number: int) -> Sections:
        count = yield from self._buffer.read(read_length)
        yield Section(Kind.COUNT, encode_length(count))
        skip = skip_all(skip_string, skip_bytes(TIME_BYTES * (2 if number >= Type.STREAM_3 else 1)))
        for _ in range(count):
            yield Section(Kind.CONSUMER, (yield from self._buffer.raw(skip)))
            yield from self._collection(skip_bytes(ID_BYTES), Kind.CONSUMER_PENDING)

    def _consumers_and_released(self) -> Sections:
        """Read a group's consumers, and then the entries that XNACK has released, which have no consumer.

        The engine needs a consumer for each pending entry, so one is added. That changes the count before
        the consumers, so they are buffered: 16 bytes for each pending entry.
        """
        consumers, name_sizes = list[Section](), set[int]()
        for section in self._consumers(Type.STREAM_5):
            if section is not None:
                consumers.append(section)
                if section.kind is Kind.CONSUMER:
                    name_sizes.add(read_string_header(section.data, 0)[0][1])
            yield _as_progress(section)
        count, runs = (yield from self._buffer.read(read_length)), list[list[bytes]]()
        for run in self._buffer.runs(count, skip_bytes(ID_BYTES)):
            if run is not None:
                runs.append(sorted(run[at : at + ID_BYTES] for at in range(0, len(run), ID_BYTES)))
            yield None if run is None else Section(Kind.PROGRESS, run)
        if count:
            name = b"_" * min(set(range(len(name_sizes) + 1)) - name_sizes)  # no other name has this size
            consumers[0] = Section(Kind.COUNT, encode_length(read_length(consumers[0].data, 0)[0] + 1))
            consumers += [
                Section(Kind.CONSUMER, encode_string(name) + encode_time(0) + encode_time(-1)),
                Section(Kind.COUNT, encode_length(count)),
            ]
        yield from consumers
        ids = heapq.merge(*runs)
        while merged := b"".join(islice(ids, _MERGED_IDS_MAX)):
            yield Section(Kind.CONSUMER_PENDING, merged)

    def _producers(self, *, is_kept: bool) -> Sections:
        """Copy the ids by which a stream of Redis 8.6 recognizes a repeated XADD."""
        yield Section(Kind.BYTES, (yield from self._buffer.raw(_skip_lengths(2))))
        count = yield from self._buffer.read(read_length)
        yield Section(Kind.COUNT, encode_length(count))
        for _ in range(count):
            yield Section(Kind.BYTES, (yield from self._buffer.raw(skip_string)))
            if not is_kept:
                self.omissions.add("the streams' records of idempotent producers (XADD IDMP)")
            yield from self._collection(skip_all(skip_string, _skip_lengths(2)), Kind.BYTES)
        yield Section(Kind.BYTES, (yield from self._buffer.raw(_skip_lengths(2))))

    # -- arrays --

    def _array(self) -> Sections:
        (count, has_position) = yield from self._buffer.read(lambda data, at: read_lengths(data, at, 2))
        position = yield from self._buffer.raw(_skip_lengths(1 if has_position else 0))  # of the next insert
        yield Section(Kind.BYTES, encode_length(count) + encode_length(has_position) + position)
        for run in self._buffer.runs(count, _skip_array_element):
            yield None if run is None else Section(Kind.BYTES, run)

    def _refused_array(self) -> Sections:
        self.refusal = "it is an array, a type of Redis 8.8 that Valkey does not have"
        return skipped(self._array())


def skip_module_data(data: bytes, at: int) -> int:
    """Skip a module's id and its tagged items, which must be complete and valid."""
    tag, at = read_length(data, skip_length(data, at))
    while tag:
        tag, at = read_length(data, _MODULE_ITEMS[tag](data, at))
    return at


def discarded(sections: Sections) -> Reading[None]:
    """Read `sections` to their end without keeping them."""
    yield from (None for section in sections if section is None)


def skipped(sections: Sections) -> Sections:
    """Leave `sections` out of a value, but yield them as progress, so that the caller can pause."""
    return map(_as_progress, sections)


def _as_progress(section: Section | None) -> Section | None:
    return None if section is None else Section(Kind.PROGRESS, section.data)


def _skip_lengths(count: int) -> Skip:
    return skip_all(*[skip_length] * count)


def _skip_two_strings(data: bytes, at: int) -> int:
    return skip_string(data, skip_string(data, at))


def _skip_text_score(data: bytes, at: int) -> int:
    return at + 1 + (data[at] if data[at] < 253 else 0)  # 253 to 255 stand for NaN and the infinities


def _skip_array_element(data: bytes, at: int) -> int:
    tag, at = read_length(data, skip_length(data, at))
    return within(data, at + 8) if tag in (1, 2) else skip_string(data, at)  # 1: integer, 2: float


def _copy(skip: Skip) -> Callable[[ValueReader], Sections]:
    return partial(ValueReader._collection, skip=skip)


_skip_pending_entry: Final = skip_all(skip_bytes(ID_BYTES + TIME_BYTES), skip_length)
# By tag: signed and unsigned integer, float, double, string.
_MODULE_ITEMS: Final = {1: skip_length, 2: skip_length, 3: skip_bytes(4), 4: skip_bytes(8), 5: skip_string}

_Readers = dict[int, tuple[Type, Callable[[ValueReader], Sections]]]
_COPIED: Final[dict[int, Callable[[ValueReader], Sections]]] = {
    **dict.fromkeys(SINGLE_STRING_TYPES, ValueReader._string),
    **dict.fromkeys(SINGLE_LISTPACK_TYPES, ValueReader._single_listpack),
    Type.LIST: _copy(skip_string),
    Type.SET: _copy(skip_string),
    Type.ZSET_TEXT: _copy(skip_all(skip_string, _skip_text_score)),
    Type.HASH: _copy(_skip_two_strings),
    Type.ZSET: _copy(lambda data, at: skip_string(data, at) + 8),
    Type.MODULE: ValueReader._module,
    Type.LIST_QUICKLIST_1: _copy(skip_string),
    Type.LIST_QUICKLIST_2: partial(ValueReader._listpack_nodes, skip_prefix=skip_length),
    **{it: partial(ValueReader._stream, number=it) for it in (Type.STREAM_1, Type.STREAM_2, Type.STREAM_3)},
}
_COMMON_TYPES: Final[_Readers] = {int(number): (Type(number), read) for number, read in _COPIED.items()}
_VALKEY_TYPES: Final[_Readers] = {
    **_COMMON_TYPES,
    22: (Type.HASH_EXPIRING, ValueReader._valkey_expiring_hash),
}
_REDIS_TYPES: Final[_Readers] = {
    **_COMMON_TYPES,
    _MODULE_PRERELEASE: (Type.MODULE, ValueReader._prerelease_module),
    22: (Type.HASH_EXPIRING, partial(ValueReader._redis_expiring_hash, has_minimum=False)),
    23: (Type.HASH_EXPIRING, partial(ValueReader._redis_expiring_listpack, has_minimum=False)),
    24: (Type.HASH_EXPIRING, partial(ValueReader._redis_expiring_hash, has_minimum=True)),
    25: (Type.HASH_EXPIRING, partial(ValueReader._redis_expiring_listpack, has_minimum=True)),
    26: (Type.STREAM_3, partial(ValueReader._stream, number=26)),
    27: (Type.STREAM_3, partial(ValueReader._stream, number=27)),
    28: (Type.LIST, ValueReader._refused_array),
    29: (Type.HASH, partial(ValueReader._template_hash, is_packed=True, is_reference=False)),
    30: (Type.HASH, partial(ValueReader._template_hash, is_packed=True, is_reference=True)),
    31: (Type.HASH, partial(ValueReader._template_hash, is_packed=False, is_reference=False)),
    32: (Type.HASH, partial(ValueReader._template_hash, is_packed=False, is_reference=True)),
}
_KEPT_REDIS_TYPES: Final[_Readers] = {
    **_REDIS_TYPES,
    26: (Type.STREAM_4, partial(ValueReader._stream, number=26, is_kept=True)),
    27: (Type.STREAM_5, partial(ValueReader._stream, number=27, is_kept=True)),
    28: (Type.ARRAY, ValueReader._array),
}
