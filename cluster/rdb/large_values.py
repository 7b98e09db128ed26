"""Converts a value that is too large for one RESTORE to ordinary commands, section by section.

Live migration feeds it from an RDB file, and a restore from a DUMP payload.

Commands cannot set everything in a stream. Consumers lose their idle time, and a group loses those pending
entries that were deleted from the stream, as it would when a consumer claims them. exact_copy.py keeps both.
"""

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from azimuth.cluster.rdb import packed
from azimuth.cluster.rdb.encoding import (
    RdbError,
    StringDecoder,
    read_length,
    read_lengths,
    read_string,
    read_string_header,
    read_time,
)
from azimuth.cluster.rdb.payload import make_payload
from azimuth.cluster.rdb.values import (
    ID_BYTES,
    NO_EXPIRY,
    PLAIN_NODE,
    SINGLE_STRING_TYPES,
    Kind,
    Section,
    Type,
)
from azimuth.cluster.value_types.table import HASH, LIST, SET, SORTED_SET, STREAM, STRING, ValueType

Command = list[bytes]
Convert = Callable[[Section], Iterator[Command]]  # yields the commands for the next section of a value

VALUE_BYTES_MAX: Final = 64 << 20  # the engine's limit on a string, and so on an element or a payload
STREAM_TYPES: Final = (Type.STREAM_1, Type.STREAM_2, Type.STREAM_3, Type.STREAM_4, Type.STREAM_5)
BATCH_BYTES: Final = 256 << 10
_ELEMENTS_MAX: Final = 1000  # in one command
_ID: Final = struct.Struct(">QQ")
_PENDING: Final = struct.Struct(">16sqQ")  # id, time and count of delivery
_DELETED, _SAME_FIELDS = 1, 2  # flags of a stream entry
_SPECIAL_SCORES: Final = {253: b"nan", 254: b"inf", 255: b"-inf"}


class TooLarge(Exception):
    """A value has a part that no command can carry."""


def restore_command(key: bytes, expire_ms: int, value_type: Type, value: bytes) -> Command:
    time = b"0" if expire_ms == NO_EXPIRY else b"%d" % max(expire_ms, 1)
    return [b"RESTORE", key, time, make_payload(value_type, value), b"REPLACE", b"ABSTTL"]


class LargeValue:
    """The conversion of one value. Its methods yield batches of commands of about `batch_bytes`, unless
    a single element is larger. They raise TooLarge, or RdbError if the value is damaged."""

    def __init__(
        self,
        key: bytes,
        value_type: Type,
        expire_ms: int,
        *,
        batch_bytes: int = BATCH_BYTES,
        replaces: bool = True,
        convert: Convert | None = None,
    ) -> None:
        """`replaces` is whether the commands begin by deleting `key`. `convert` overrides the conversion."""
        self.expire_ms = expire_ms
        self._key = key
        self._type = value_type
        self._batch: list[Command] = [[b"DEL", key]] if replaces else []
        self._batch_bytes_max = batch_bytes
        self._batch_bytes = 0
        self._whole = bytearray()  # a value that can only be decoded as a whole
        if convert is None and value_type in STREAM_TYPES:
            convert = StreamConverter(key, value_type).commands
        elif convert is None and value_type is Type.STRING:
            convert = _StringConverter(key, batch_bytes).commands
        self._convert = convert

    def add(self, section: Section) -> Iterator[list[Command]]:
        if self._convert is not None:
            yield from self._batches(self._convert(section))
        elif section.kind is Kind.BYTES:
            self._whole += section.data
            is_string = self._type in SINGLE_STRING_TYPES
            size = read_string_header(bytes(self._whole[:32]), 0)[0][1] if is_string else len(self._whole)
            _check_size(size)
        elif section.kind is Kind.ELEMENTS:
            yield from self._batches(self._element_commands(section.data))

    def finish(self) -> Iterator[list[Command]]:
        """Yield the remaining batches, at least one."""
        whole = bytes(self._whole)
        if whole and self._type is Type.MODULE:
            yield [restore_command(self._key, self.expire_ms, self._type, whole)]
            return
        if whole:
            yield from self._batches(self._element_commands(whole))
        if self.expire_ms != NO_EXPIRY:
            self._batch.append([b"PEXPIREAT", self._key, b"%d" % self.expire_ms])
        yield self._batch

    def _batches(self, commands: Iterable[Command]) -> Iterator[list[Command]]:
        for command in commands:
            size = sum(map(len, command))
            _check_size(size)
            if self._batch_bytes + size > self._batch_bytes_max:
                yield self._batch
                self._batch, self._batch_bytes = [], 0
            self._batch.append(command)
            self._batch_bytes += size + 8 * len(command)

    def _element_commands(self, data: bytes) -> Iterator[Command]:
        kind, decode = _COLLECTIONS[self._type]
        words_per_element = kind.words_per_element
        words, expiring, at = list[bytes](), list[Command](), 0
        while at < len(data):
            more, at = decode(data, at)
            words += more
            if self._type is Type.HASH_EXPIRING:
                expire_ms, at = read_time(data, at)
                if expire_ms != NO_EXPIRY:
                    expiring.append([b"HPEXPIREAT", self._key, b"%d" % expire_ms, b"FIELDS", b"1", more[0]])
        if len(words) % words_per_element:
            raise RdbError("damaged: an element is incomplete")
        if kind is SORTED_SET:  # the file has the member first
            words[::2], words[1::2] = words[1::2], words[::2]
        begin = size = 0
        for at in range(0, len(words), words_per_element):
            element_bytes = sum(map(len, words[at : at + words_per_element]))
            if at > begin and (size + element_bytes > self._batch_bytes_max or at - begin >= _ELEMENTS_MAX):
                yield [kind.add_command, self._key, *words[begin:at]]
                begin, size = at, 0
            size += element_bytes
        if words:
            yield [kind.add_command, self._key, *words[begin:]]
        yield from expiring


def string_commands(key: bytes, text: bytes, part_bytes: int) -> Iterator[Command]:
    """Yield the commands that build the string `text` in parts of `part_bytes`."""
    for at in range(0, len(text) or 1, part_bytes):
        yield [STRING.add_command, key, text[at : at + part_bytes]]


def _check_size(size: int) -> None:
    if size > VALUE_BYTES_MAX:
        raise TooLarge(f"its value, or an element of it, is larger than {VALUE_BYTES_MAX >> 20} MB")


class _StringConverter:
    """The conversion of a string to parts of `part_bytes`. Its first section is the string's header."""

    def __init__(self, key: bytes, part_bytes: int) -> None:
        self._key, self._part_bytes = key, part_bytes
        self._decoder: StringDecoder | None = None
        self._text = b""

    def commands(self, section: Section) -> Iterator[Command]:
        if self._decoder is None:
            self._decoder = StringDecoder(section.data)
            _check_size(self._decoder.size)
        else:
            self._text += self._decoder.feed(section.data)
        end = len(self._text) - (len(self._text) % self._part_bytes if self._decoder.unread_bytes else 0)
        if end or not self._decoder.size:
            yield from string_commands(self._key, self._text[:end], self._part_bytes)
            self._text = self._text[end:]


class StreamConverter:
    """The conversion of a stream. It keeps 32 bytes for each pending entry of the current group, because the
    file names the entries' consumers only after all of them."""

    def __init__(self, key: bytes, value_type: Type) -> None:
        self._key = key
        self._is_first_version = value_type is Type.STREAM_1
        self._group = self._consumer = b""
        self._pending = bytearray()  # ordered by id

    def commands(self, section: Section) -> Iterator[Command]:
        key, (kind, data), at = self._key, section, 0
        if kind is Kind.ELEMENTS:
            while at < len(data):
                (first_id, node), at = _two_strings(data, at)
                yield from ([STREAM.add_command, key, *entry] for entry in _stream_entries(first_id, node))
        elif kind is Kind.STREAM_STATE:
            state, _ = read_lengths(data, 0, 3 if self._is_first_version else 8)
            if not state[0]:  # only XADD creates a stream without a group
                yield [b"XADD", key, b"MAXLEN", b"0", b"0-1", b"", b""]
            more = [b"ENTRIESADDED", b"%d" % state[7], b"MAXDELETEDID", _id(*state[5:7])] if state[3:] else []
            yield [b"XSETID", key, _id(*state[1:3]), *more]
        elif kind is Kind.GROUP:
            self._group, at = read_string(data, 0)
            self._pending = bytearray()
            (ms, sequence, *read), _ = read_lengths(data, at, 2 if self._is_first_version else 3)
            more = [b"ENTRIESREAD", b"%d" % read[0]] if read and read[0] < 1 << 63 else []  # else unknown
            yield [b"XGROUP", b"CREATE", key, self._group, _id(ms, sequence), *more]
        elif kind is Kind.GROUP_PENDING:
            while at < len(data):
                entry_id = data[at : at + ID_BYTES]
                time_ms, at = read_time(data, at + ID_BYTES)
                count, at = read_length(data, at)
                self._pending += _PENDING.pack(entry_id, time_ms, count)
        elif kind is Kind.CONSUMER:
            self._consumer, _ = read_string(data, 0)
            yield [b"XGROUP", b"CREATECONSUMER", key, self._group, self._consumer]
        elif kind is Kind.CONSUMER_PENDING:
            yield from (self._claim(data[at : at + ID_BYTES]) for at in range(0, len(data), ID_BYTES))

    def _claim(self, entry_id: bytes) -> Command:
        pending, places = self._pending, range(0, len(self._pending), _PENDING.size)
        at = _PENDING.size * bisect_left(places, entry_id, key=lambda at: bytes(pending[at : at + ID_BYTES]))
        if pending[at : at + ID_BYTES] != entry_id:
            raise RdbError("damaged: a consumer has an entry that is not pending in its group")
        _, time_ms, count = _PENDING.unpack_from(pending, at)
        return [b"XCLAIM", self._key, self._group, self._consumer, b"0", _id(*_ID.unpack(entry_id)),
                b"TIME", b"%d" % time_ms, b"RETRYCOUNT", b"%d" % count, b"FORCE", b"JUSTID"]  # fmt: skip


def _id(ms: int, sequence: int) -> bytes:
    return b"%d-%d" % (ms % (1 << 64), sequence % (1 << 64))


def _stream_entries(first_id: bytes, node: bytes) -> list[list[bytes]]:
    """Return the id, fields and values of each entry of a stream node that has not been deleted.

    The node begins with two counts and the field names that its entries may share. Ids are relative to
    `first_id`.
    """
    items, entries = iter(packed.listpack(node)[2:]), []
    try:
        ms, sequence = _ID.unpack(first_id)
        shared = list(islice(items, int(next(items))))
        next(items)
        for flags in map(int, items):
            entry = [_id(ms + int(next(items)), sequence + int(next(items)))]
            if flags & _SAME_FIELDS:
                for name in shared:
                    entry += (name, next(items))
            else:
                entry += islice(items, 2 * int(next(items)))
            next(items)  # the entry's number of items
            if not flags & _DELETED:
                entries.append(entry)
    except StopIteration, ValueError, struct.error:
        raise RdbError("damaged: a stream's entries cannot be decoded") from None
    return entries


# -- decoders: each returns the words of one element or node, and its end position ---------------------------

_Decode = Callable[[bytes, int], tuple[list[bytes], int]]


def _one_string(data: bytes, at: int) -> tuple[list[bytes], int]:
    if data[at] >= 0x80:
        _check_size(read_string_header(data, at)[0][1])  # before it is decompressed
    text, at = read_string(data, at)
    return [text], at


def _two_strings(data: bytes, at: int) -> tuple[list[bytes], int]:
    first, at = _one_string(data, at)
    second, at = _one_string(data, at)
    return first + second, at


def _member_and_score(data: bytes, at: int) -> tuple[list[bytes], int]:
    member, at = _one_string(data, at)
    return [*member, b"%r" % struct.unpack_from("<d", data, at)], at + 8


def _member_and_text_score(data: bytes, at: int) -> tuple[list[bytes], int]:
    member, at = _one_string(data, at)
    if data[at] in _SPECIAL_SCORES:
        return [*member, _SPECIAL_SCORES[data[at]]], at + 1
    end = at + 1 + data[at]
    return [*member, data[at + 1 : end]], end


def _unpacked(unpack: Callable[[bytes], list[bytes]]) -> _Decode:
    def decode(data: bytes, at: int) -> tuple[list[bytes], int]:
        (text,), at = _one_string(data, at)
        return unpack(text), at

    return decode


def _list_node(data: bytes, at: int) -> tuple[list[bytes], int]:
    container, at = read_length(data, at)
    node, at = _one_string(data, at)
    return node if container == PLAIN_NODE else packed.listpack(node[0]), at


# The type of each encoding, and its decoder.
_COLLECTIONS: Final[dict[Type, tuple[ValueType, _Decode]]] = {
    Type.LIST: (LIST, _one_string),
    Type.LIST_ZIPLIST: (LIST, _unpacked(packed.ziplist)),
    Type.LIST_QUICKLIST_1: (LIST, _unpacked(packed.ziplist)),
    Type.LIST_QUICKLIST_2: (LIST, _list_node),
    Type.SET: (SET, _one_string),
    Type.SET_INTSET: (SET, _unpacked(packed.intset)),
    Type.SET_LISTPACK: (SET, _unpacked(packed.listpack)),
    Type.ZSET: (SORTED_SET, _member_and_score),
    Type.ZSET_TEXT: (SORTED_SET, _member_and_text_score),
    Type.ZSET_ZIPLIST: (SORTED_SET, _unpacked(packed.ziplist)),
    Type.ZSET_LISTPACK: (SORTED_SET, _unpacked(packed.listpack)),
    Type.HASH: (HASH, _two_strings),
    Type.HASH_EXPIRING: (HASH, _two_strings),
    Type.HASH_ZIPMAP: (HASH, _unpacked(packed.zipmap)),
    Type.HASH_ZIPLIST: (HASH, _unpacked(packed.ziplist)),
    Type.HASH_LISTPACK: (HASH, _unpacked(packed.listpack)),
}
