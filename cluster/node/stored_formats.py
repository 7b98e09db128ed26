"""Recognises log entries and snapshot manifests whose contents a newer release has written.

A starting node calls these checks before it changes any file, and only for data whose checksum is valid. They
look at nothing but format versions and tags. The decoders validate the rest when the data are used.
`is_malformed` runs those decoders early, for entries that arrive from a peer.
"""

from collections.abc import Callable, Mapping
from typing import Final

import msgpack

from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.node.features import ALL_FEATURES
from azimuth.cluster.node.legacy import NoopRecord, record_in_noop
from azimuth.cluster.node.migration import record as migration
from azimuth.cluster.raft import membership
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard import acl, settings, stream
from azimuth.cluster.shard.routing import members, slot_ownership
from azimuth.cluster.shard.snapshot.manifest import Snapshot, decode_load

_FIRST_FIELD_BYTES_MAX: Final = 256
# The name and the format version of each record that is a MessagePack array with the version in front.
_RECORDS: Final[Mapping[EntryKind, tuple[str, int]]] = {
    EntryKind.NOOP: ("settings", settings.FORMAT_VERSION),
    EntryKind.MEMBERSHIP: ("membership", membership.FORMAT_VERSION),
    EntryKind.CONTROL: ("users", acl.FORMAT_VERSION),
    EntryKind.SLOTS: ("slots", slot_ownership.FORMAT_VERSION),
}
# The decoder of each kind of entry whose payload stops the node if it is committed and cannot be decoded.
_DECODERS: Final[Mapping[EntryKind, Callable[[bytes], object]]] = {
    EntryKind.CONTROL: acl.decode,
    EntryKind.SLOTS: slot_ownership.decode_record,
}


def is_malformed(entry: Entry) -> bool:
    """Return whether `entry` holds a record of users or slots that cannot be decoded, although its format is
    not that of a newer release."""
    if (decode := _DECODERS.get(entry.kind)) is None:
        return False
    try:
        check_entry(entry)
        decode(entry.payload)
    except NewerFormat:
        return False
    except ValueError:
        return True
    return False


def check_entry(entry: Entry) -> None:
    """Raise NewerFormat if the payload of `entry` has a format or a tag that this release does not know."""
    kind, payload = entry.kind, entry.payload
    if kind is EntryKind.EFFECTS:
        if len(payload) > stream.HEADER_BYTES and payload[0] > stream.FORMAT_VERSION:
            raise NewerFormat(f"log entry {entry.index} has effects of format {payload[0]}")
    elif kind is EntryKind.RECORD:
        if isinstance(tag := _first_field(payload), str) and tag not in ALL_FEATURES:
            raise NewerFormat(f"log entry {entry.index} needs the feature {tag!r}")
    elif kind is EntryKind.LOAD:
        check_snapshot(decode_load(payload)[1])
    elif record_in_noop(entry) is NoopRecord.MIGRATION:
        _check_migration(f"log entry {entry.index}", payload)
    elif kind in _RECORDS:
        _check_record(f"log entry {entry.index}", kind, payload)


def check_snapshot(snapshot: Snapshot) -> None:
    """Raise NewerFormat if a record in the manifest `snapshot` has a format that this release does not
    know."""
    _check_record(snapshot.name, EntryKind.CONTROL, bytes.fromhex(snapshot.access))
    _check_record(snapshot.name, EntryKind.MEMBERSHIP, bytes.fromhex(snapshot.members))
    _check_record(snapshot.name, EntryKind.SLOTS, bytes.fromhex(snapshot.moves))
    _check_migration(snapshot.name, bytes.fromhex(snapshot.following))


def check_members(place: str, data: bytes) -> None:
    """Raise NewerFormat if the member list `data` has a newer format. `place` names where it is stored."""
    _check_version(place, "members", members.FORMAT_VERSION, data)


def _check_record(place: str, kind: EntryKind, data: bytes) -> None:
    _check_version(place, *_RECORDS[kind], data)
    if kind is EntryKind.MEMBERSHIP and data:
        check_members(place, membership.decode_membership(data).details)


def _check_migration(place: str, data: bytes) -> None:
    _check_version(place, "live migration", migration.FORMAT_VERSION, data.removeprefix(migration.PREFIX))


def _check_version(place: str, name: str, known: int, data: bytes) -> None:
    if isinstance(version := _first_field(data), int) and version > known:
        raise NewerFormat(f"{place} has a record of {name} in format {version}")


def _first_field(data: bytes) -> object:
    """Return the first element of the MessagePack array `data`, or None if `data` is no such array."""
    unpacker = msgpack.Unpacker(max_buffer_size=_FIRST_FIELD_BYTES_MAX)
    unpacker.feed(data[:_FIRST_FIELD_BYTES_MAX])
    try:
        return unpacker.unpack() if unpacker.read_array_header() else None
    except (ValueError, msgpack.UnpackException):
        return None
