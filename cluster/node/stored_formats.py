"""The table of what log entries hold, with the decoder and the format version of each content.

1. `decode_entry` decodes a committed entry for the node.
2. `validate_entry` runs the same decoder on an entry from a peer, before the entry is stored.
3. `check_entry` and `check_snapshot` recognise contents that a newer release has written. A starting node
   calls them before it changes any file, and only for data whose checksum is valid. They look at nothing but
   format versions and tags.
"""

import struct
from collections.abc import Callable, Mapping
from enum import Enum
from functools import partial
from typing import Any, Final, NamedTuple

import msgpack

from azimuth.cluster.access import acl
from azimuth.cluster.errors import AzimuthError, NewerFormat
from azimuth.cluster.migration import record as migration
from azimuth.cluster.raft import membership
from azimuth.cluster.raft.messages import Entry, EntryKind, Membership
from azimuth.cluster.shard import history, ledger, settings, stream
from azimuth.cluster.shard.envelope import Envelope, Tag, decode_envelope
from azimuth.cluster.shard.routing import members, slot_ownership
from azimuth.cluster.shard.snapshot.manifest import Snapshot, decode_load

_RECORD_TAGS: Final = (Tag.COMPLETIONS, Tag.HISTORY)
_FIRST_FIELD_BYTES_MAX: Final = 256
_DECODING_ERRORS: Final = (
    ValueError, TypeError, LookupError, OverflowError, struct.error, msgpack.UnpackException, AzimuthError,
    stream.StreamDiverged,
)  # fmt: skip


class NoopRecord(Enum):
    """A kind of record that is stored as the payload of a NOOP entry."""

    SETTINGS = "settings"
    MIGRATION = "migration"


def record_in_noop(entry: Entry) -> NoopRecord | None:
    """Return the kind of record in `entry`, or None unless it is a NOOP entry with a payload."""
    if entry.kind is not EntryKind.NOOP or not entry.payload:
        return None
    return NoopRecord.MIGRATION if entry.payload.startswith(migration.PREFIX) else NoopRecord.SETTINGS


class _Format(NamedTuple):
    """The encoding of one content of log entries."""

    decode: Callable[[bytes], Any]
    check_version: Callable[[str, bytes], None]  # gets a place and the data, and raises NewerFormat
    validate_parts: Callable[[Any], None] | None = None  # decodes the parts that `decode` leaves encoded


def decode_entry(entry: Entry) -> object:
    """Return the decoded payload of `entry`, or None if the payload has no structure."""
    known = _format_of(entry)
    return None if known is None else known.decode(entry.payload)


def validate_entry(entry: Entry) -> None:
    """Raise NewerFormat if the payload of `entry` has a newer format, and ValueError if it is malformed."""
    if (known := _format_of(entry)) is not None:
        _validate(known, f"log entry {entry.index}", entry.payload)


def validate_snapshot(snapshot: Snapshot) -> None:
    """Raise NewerFormat if a record in the manifest `snapshot` has a newer format, and ValueError if a record
    is malformed or a number is out of range."""
    if max(snapshot.index, snapshot.offset, snapshot.size) >> 62 or snapshot.stream_crc32c >> 32:
        raise ValueError("a manifest has a number out of range")
    for known, data in _records_in(snapshot):
        _validate(known, snapshot.name, data)


def check_entry(entry: Entry) -> None:
    """Raise NewerFormat if the payload of `entry` has a format or a tag that this release does not know."""
    if (known := _format_of(entry)) is not None:
        known.check_version(f"log entry {entry.index}", entry.payload)


def check_snapshot(snapshot: Snapshot) -> None:
    """Raise NewerFormat if a record in the manifest `snapshot` has a format that this release does not
    know."""
    for known, data in _records_in(snapshot):
        known.check_version(snapshot.name, data)


def check_members(place: str, data: bytes) -> None:
    """Raise NewerFormat if the member list `data` has a newer format. `place` names where it is stored."""
    _check_version("members", members.FORMAT_VERSION, place, data)


def _format_of(entry: Entry) -> _Format | None:
    return _FORMATS.get(record_in_noop(entry) or entry.kind)


def _records_in(snapshot: Snapshot) -> list[tuple[_Format, bytes]]:
    fields: dict[EntryKind | NoopRecord, str] = {
        EntryKind.CONTROL: snapshot.access,
        EntryKind.MEMBERSHIP: snapshot.members,
        EntryKind.SLOTS: snapshot.moves,
        NoopRecord.MIGRATION: snapshot.following,
    }
    records = [(_FORMATS[content], bytes.fromhex(text)) for content, text in fields.items() if text]
    if snapshot.history:
        envelope = Envelope(history.TAG, bytes.fromhex(snapshot.history))
        records.append((_FORMATS[EntryKind.RECORD], envelope.encode()))
    return records


def _validate(known: _Format, place: str, data: bytes) -> None:
    try:
        known.check_version(place, data)
        decoded = known.decode(data)
        if known.validate_parts is not None:
            known.validate_parts(decoded)
    except NewerFormat:
        raise
    except _DECODING_ERRORS as error:
        raise ValueError(f"{place} is malformed") from error  # the cause may quote a user's data


def _validate_members(decoded: Membership) -> None:
    nodes = members.members_of(members.decode_nodes(decoded.details).nodes).nodes
    if nodes and not decoded.members <= {node.id for node in nodes}:
        raise ValueError("a member has no address")


def _validate_envelope(envelope: Envelope) -> None:
    if envelope.tag == ledger.TAG:
        ledger.validate_records(envelope.body)
    elif envelope.tag == history.TAG:
        history.decode(envelope.body)


def _check_effects(place: str, data: bytes) -> None:
    if len(data) > stream.HEADER_BYTES and data[0] > stream.FORMAT_VERSION:
        raise NewerFormat(f"{place} has effects of format {data[0]}")


def _check_tag(place: str, data: bytes) -> None:
    if isinstance(tag := _first_field(data), str) and tag not in _RECORD_TAGS:
        raise NewerFormat(f"{place} has a record of the kind {tag!r}")


def _check_membership(place: str, data: bytes) -> None:
    _check_version("membership", membership.FORMAT_VERSION, place, data)
    if data:
        check_members(place, membership.decode_membership(data).details)


def _check_migration(place: str, data: bytes) -> None:
    _check_version("live migration", migration.FORMAT_VERSION, place, data.removeprefix(migration.PREFIX))


def _check_version(name: str, known: int, place: str, data: bytes) -> None:
    """Raise NewerFormat if the MessagePack array `data` begins with a version above `known`."""
    if isinstance(version := _first_field(data), int) and version > known:
        raise NewerFormat(f"{place} has a record of {name} in format {version}")


def _first_field(data: bytes) -> object:
    """Return the first element of the MessagePack array `data`, or None if `data` is no such array."""
    unpacker = msgpack.Unpacker(max_buffer_size=_FIRST_FIELD_BYTES_MAX)
    unpacker.feed(data[:_FIRST_FIELD_BYTES_MAX])
    try:
        return unpacker.unpack() if unpacker.read_array_header() else None
    except ValueError, msgpack.UnpackException:
        return None


# A PIECE entry holds plain bytes, and a NOOP entry without a record holds nothing.
_FORMATS: Final[Mapping[EntryKind | NoopRecord, _Format]] = {
    EntryKind.EFFECTS: _Format(stream.decode_header, _check_effects),
    EntryKind.RECORD: _Format(decode_envelope, _check_tag, _validate_envelope),
    EntryKind.MEMBERSHIP: _Format(membership.decode_membership, _check_membership, _validate_members),
    EntryKind.CONTROL: _Format(acl.decode, partial(_check_version, "users", acl.FORMAT_VERSION)),
    EntryKind.SLOTS: _Format(
        slot_ownership.decode_record, partial(_check_version, "slots", slot_ownership.FORMAT_VERSION)
    ),
    EntryKind.LOAD: _Format(
        lambda data: decode_load(data)[1],
        lambda place, data: check_snapshot(decode_load(data)[1]),
        validate_snapshot,
    ),
    NoopRecord.SETTINGS: _Format(
        settings.decode_record, partial(_check_version, "settings", settings.FORMAT_VERSION)
    ),
    NoopRecord.MIGRATION: _Format(migration.decode, _check_migration, migration.validate),
}
