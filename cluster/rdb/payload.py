"""The payloads of DUMP and RESTORE: a type, a value, the RDB version in 2 bytes, and a checksum."""

from collections.abc import Container, Generator, Iterable, Iterator
from typing import Final

from azimuth.cluster.rdb import bloom
from azimuth.cluster.rdb.buffer import Buffer
from azimuth.cluster.rdb.encoding import (
    COMMON_VERSION,
    LZF_RATIO_MAX,
    VALKEY_VERSION,
    RdbError,
    crc64,
    encode_string,
    is_known_version,
    read_length,
    read_string,
    read_time,
    skip_string,
)
from azimuth.cluster.rdb.packed import PADDED_BYTES_MIN, ListpackForm
from azimuth.cluster.rdb.parser import FUNCTION, KEY_METADATA, read_byte, skip_key_metadata
from azimuth.cluster.rdb.values import (
    NO_EXPIRY,
    Edit,
    Kind,
    Section,
    Sections,
    Type,
    ValueReader,
    apply_edits,
    module_refusal,
    module_type_name,
)

_TRAILER_BYTES: Final = 10
_OLDEST_ENGINE_VERSION: Final = 10  # of Redis 7.0
_NEWER_TYPES: Final[dict[int, int]] = {
    Type.SET_LISTPACK: COMMON_VERSION,
    Type.STREAM_3: COMMON_VERSION,
    Type.HASH_EXPIRING: VALKEY_VERSION,
    Type.STREAM_4: 13,
    Type.STREAM_5: 14,
    Type.ARRAY: 14,
}
# A listpack is decompressed in one step, which blocks the node. Redis's default limit is 64 kB.
_LISTPACK_BYTES_MAX: Final = 4 << 20
_ANY_LISTPACK_BYTES: Final = 1 << 32
_LISTPACK_TYPES: Final = range(Type.STREAM_1, Type.STREAM_3 + 1)
_REDIS_LISTPACK_TYPES: Final = (23, 25, 26, 27, 29, 30, 31, KEY_METADATA)
_REDIS_EXPIRING_TYPES: Final = range(22, 26)
_INCOMPLETE: Final = "damaged: it is incomplete"
_STEP_WORK, _SECTION_WORK = 32 << 10, 32  # work is counted in bytes; a section costs as much as that many


def make_payload(value_type: int, value: bytes) -> bytes:
    """Build the RESTORE payload of a value in the engine's format, for as many engines as possible."""
    body = b"%c%b" % (value_type, value)
    return body + payload_trailer(value_type, crc64(body))


def payload_trailer(value_type: int, crc: int) -> bytes:
    """Return the version and the checksum that end a payload. `crc` is the checksum of its type and value."""
    version = b"%c\0" % _NEWER_TYPES.get(value_type, _OLDEST_ENGINE_VERSION)
    return version + crc64(version, crc).to_bytes(8, "little")


def libraries_in(dump: bytes) -> list[bytes] | None:
    """Return the code of each library in a payload of FUNCTION RESTORE, or None if the payload is invalid."""
    body, at, libraries = dump[:-_TRAILER_BYTES], 0, []
    try:
        while at < len(body) and body[at] == FUNCTION:
            code, at = read_string(body, at + 1)
            libraries.append(code)
    except RdbError, IndexError:
        return None
    return libraries if at == len(body) and _has_right_checksum(dump, is_redis=True) else None


def with_libraries(dump: bytes, libraries: Iterable[bytes]) -> bytes:
    """Return a payload of FUNCTION RESTORE that has `libraries`, and the RDB version of `dump`."""
    records = [b"%c%b" % (FUNCTION, encode_string(code)) for code in libraries]
    body = b"".join([*records, dump[-_TRAILER_BYTES:-8]])
    return body + crc64(body).to_bytes(8, "little")


def payload_version(payload: bytes) -> int:
    """Return the RDB version of a payload, or 0 if it is too short to have a value."""
    return int.from_bytes(payload[-_TRAILER_BYTES:-8], "little") if len(payload) > _TRAILER_BYTES else 0


def payload_module_type(payload: bytes) -> str:
    """Return the name of the module type of a payload's value, or "" if it is no module's value."""
    if len(payload) <= _TRAILER_BYTES or payload[:2] != bytes([Type.MODULE, 0x81]):  # an id has 64 bits
        return ""
    return module_type_name(read_length(payload, 1)[0])


def has_expiring_fields(payload: bytes) -> bool:
    """Return whether the value in a payload of Valkey or Redis is a hash with fields that expire."""
    if payload[0] not in _REDIS_EXPIRING_TYPES:  # Valkey's type is the first of them
        return False
    return payload[0] == Type.HASH_EXPIRING or payload_version(payload) < VALKEY_VERSION


def last_field_expiry(payload: bytes) -> int | None:
    """Return the Unix time in ms at which the hash in a payload loses its last field. Returns
    None if a field never expires, or if the value is no hash."""
    if not has_expiring_fields(payload):
        return None
    payload = convert_payload(payload)
    (count, at), last = read_length(payload, 1), 0
    for _ in range(count):
        expire_ms, at = read_time(payload, skip_string(payload, skip_string(payload, at)))
        if expire_ms == NO_EXPIRY:
            return None
        last = max(last, expire_ms)
    return last


def convert_payload(
    payload: bytes,
    module_types: Container[str] | None = None,
    *,
    keeps_redis_types: bool = False,
    form: ListpackForm = ListpackForm.ANY,
) -> bytes:
    """Return a payload of any Redis or Valkey in the engine's format. Raises RdbError with the reason if its
    value must not be restored. A module's value is refused unless its type is in `module_types`, if given."""
    name = payload_module_type(payload)
    if name and module_types is not None and name not in module_types:
        raise RdbError(module_refusal(name))
    if name and bloom.has_expansion_1(payload[1 : bloom.HEADER_BYTES_MAX]):
        raise RdbError(bloom.EXPANSION_1_REFUSAL)
    return _finished(conversion(payload, keeps_redis_types=keeps_redis_types, form=form))


def payload_in_form(payload: bytes, form: ListpackForm) -> bytes:
    """Return a payload with its listpacks in `form`, and with the same type and version. Returns `payload`
    itself if it needs no change, or if it is damaged or unknown, which is for the engine to report."""
    return _finished(_form_conversion(payload, form, _ANY_LISTPACK_BYTES))


def _finished(steps: Generator[None, None, bytes]) -> bytes:
    try:
        while True:
            next(steps)
    except StopIteration as done:
        converted: bytes = done.value
        return converted


def payload_sections(payload: bytes) -> tuple[Type, Iterator[Section]]:
    """Return the type and the sections of the value in a payload that an engine has just dumped. The value
    must not be a module's. Raises RdbError, also while iterating, if it cannot be converted."""
    buffer = Buffer()
    buffer.feed(payload)
    values = ValueReader(buffer, is_valkey=not COMMON_VERSION < payload_version(payload) < VALKEY_VERSION)
    if buffer.data[0] == KEY_METADATA:
        buffer.at = 1
        for _ in skip_key_metadata(buffer, values):
            pass
    number, buffer.at = read_byte(buffer.data, buffer.at)
    value_type, sections = values.read(number)

    def checked() -> Iterator[Section]:
        for section in sections:
            if section is None or values.refusal:
                raise RdbError(values.refusal or _INCOMPLETE)
            yield section

    return value_type, checked()


def conversion(
    payload: bytes, *, keeps_redis_types: bool = False, form: ListpackForm = ListpackForm.ANY
) -> Generator[None, None, bytes]:
    """Convert a payload as `convert_payload` does, and yield after each few milliseconds of work.

    A payload with an unknown version or a wrong checksum is returned unchanged, for the engine to report.
    `keeps_redis_types` is for an engine that is Redis 7.4 or later: its own types are only checked.
    Listpacks are converted to `form`.
    """
    payload = yield from _form_conversion(payload, form, _LISTPACK_BYTES_MAX)
    version = payload_version(payload)
    if not is_known_version(version):
        return payload
    is_redis = COMMON_VERSION < version < VALKEY_VERSION  # with the type numbers of Redis 7.4 and later
    is_readable = version <= COMMON_VERSION or version == VALKEY_VERSION or (is_redis and keeps_redis_types)
    number = payload[0]
    must_parse = number == Type.HASH_EXPIRING or (
        is_redis and (number in _REDIS_EXPIRING_TYPES if is_readable else number > Type.HASH_EXPIRING)
    )
    if is_readable and not must_parse:
        return payload
    if not _has_right_checksum(payload, is_redis=is_redis):
        return payload
    if not must_parse:
        return make_payload(number, payload[1:-_TRAILER_BYTES]) if number < Type.HASH_EXPIRING else payload
    buffer = Buffer()
    buffer.feed(payload[:-_TRAILER_BYTES])
    values = ValueReader(buffer, is_valkey=not is_redis, listpack_bytes_max=_LISTPACK_BYTES_MAX)
    value_type, value = yield from _read_value(buffer, values)
    return payload if is_readable else make_payload(value_type, value)


def _has_right_checksum(payload: bytes, *, is_redis: bool) -> bool:
    checksum = int.from_bytes(payload[-8:], "little")
    return checksum == crc64(memoryview(payload)[:-8]) or (is_redis and not checksum)  # Redis 8.4 may omit it


def _form_conversion(payload: bytes, form: ListpackForm, bytes_max: int) -> Generator[None, None, bytes]:
    """Convert a payload as `payload_in_form` does, in steps. Listpacks above `bytes_max` stay as they are."""
    version, is_small = payload_version(payload), len(payload) * LZF_RATIO_MAX < PADDED_BYTES_MIN
    if form is ListpackForm.ANY or is_small or not is_known_version(version):
        return payload
    is_redis = COMMON_VERSION < version < VALKEY_VERSION
    if payload[0] not in _LISTPACK_TYPES and not (is_redis and payload[0] in _REDIS_LISTPACK_TYPES):
        return payload
    buffer, edits = Buffer(), list[Edit]()
    buffer.feed(payload[:-_TRAILER_BYTES])
    values = ValueReader(
        buffer, is_valkey=not is_redis, form=form, on_edit=edits.append, listpack_bytes_max=bytes_max
    )
    try:
        yield from _read_value(buffer, values)
    except RdbError:
        return payload
    if not edits or not _has_right_checksum(payload, is_redis=is_redis):
        return payload
    body = apply_edits(payload[:-8], 0, edits)
    return body + crc64(body).to_bytes(8, "little")


def _read_value(buffer: Buffer, values: ValueReader) -> Generator[None, None, tuple[int, bytes]]:
    """Return the type and the value in `buffer`, converted to the engine's format."""
    if buffer.data[0] == KEY_METADATA:
        buffer.at = 1
        yield from _join_in_steps(skip_key_metadata(buffer, values), values)
        if buffer.at == len(buffer.data):
            raise RdbError(_INCOMPLETE)
    number, buffer.at = read_byte(buffer.data, buffer.at)
    if number == Type.MODULE:  # only the engine knows which modules it has
        return number, buffer.data[buffer.at :]
    value_type, sections = values.read(number)
    return value_type, (yield from _join_in_steps(sections, values))


def _join_in_steps(sections: Sections, values: ValueReader) -> Generator[None, None, bytes]:
    """Return the value that `sections` form, and yield after each step of work. Raises RdbError if the input
    ends early, or if `values` refuses the value."""
    value, work = bytearray(), 0
    for section in sections:
        if section is None:
            raise RdbError(_INCOMPLETE)
        if values.refusal:
            break
        if section.kind is not Kind.PROGRESS:
            value += section.data
        work += len(section.data) + _SECTION_WORK
        if work > _STEP_WORK:
            work = 0
            yield
    if values.refusal:
        raise RdbError(values.refusal)
    return bytes(value)
