"""The record of cluster-wide settings, and the rule that orders changes to it. Pure.

A setting is a name and a string, such as `parameters.hz` = "20". This module does not know what the names
mean (runtime/settings/schema.py), and node/settings.py replicates the record.

Rules:
1. The record holds the newest change of each setting. Merging takes the greater change of each name, so nodes
   that have seen the same changes agree, in whatever order they saw them. A reset is a change without a
   value, and stays in the record.
2. A change has a higher version than every change of that setting that its author knew. Versions follow the
   wall clock where possible, which orders changes that did not know of each other.
3. An edit of a configuration file is a change. A value that is merely in the file is not. A node tells the
   two apart by remembering what the file has held.
4. An edit counts once: when the same value arrives in the files of other hosts, it is no new change.
5. An edit that a node finds at startup gets the lowest possible version. It therefore loses to any change
   that the node has missed.
6. At startup, a value that the file has held before does not override a command: an old copy of the file may
   have been put back.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, NamedTuple

import google_crc32c
import msgpack

from azimuth.cluster.errors import NewerFormat

FORMAT_VERSION: Final = 1
STORAGE_FORMAT: Final = 6  # the newest that this release reads (docs/reference/upgrade.md)
NO_VERSION: Final = -1  # of a setting that was never changed
HISTORY_MAX: Final = 32  # values that a node remembers for each setting in its files
_CRC_BYTES: Final = 4
_MALFORMED: Final = (ValueError, TypeError, msgpack.UnpackException)

Values = Mapping[str, str]
Changes = Mapping[str, str | None]  # None resets the setting to its default


class Change(NamedTuple):
    """The newest change of one setting."""

    version: int
    value: str | None
    made_ms: int = 0  # Unix time
    from_file: bool = False
    file_digest: bytes = b""  # of the value that the last edit of a file gave this setting

    @property
    def rank(self) -> tuple[object, ...]:
        """The key that orders changes. Of equal versions, a command beats a file, and then the earlier change
        wins: a node that joins later must not replace a setting with the value in its own file."""
        value = (self.value is None, self.value or "")
        return self.version, not self.from_file, -self.made_ms, value, self.file_digest


@dataclass(frozen=True)
class SettingsRecord:
    """The newest known change of each setting, by name."""

    changes: Mapping[str, Change] = field(default_factory=dict, repr=False)  # values may be secret

    @cached_property
    def values(self) -> Values:
        """The settings that have a value. All others have their default."""
        return {
            name: change.value for name, change in sorted(self.changes.items()) if change.value is not None
        }

    @cached_property
    def digest(self) -> bytes:
        return _digest(self.encode())

    @cached_property
    def change_ids(self) -> Mapping[int, str]:
        """The name of each change by a hash of that change, with which a peer can say what it has."""
        return {_change_id(name, change): name for name, change in sorted(self.changes.items())}

    def without(self, ids: Iterable[int]) -> SettingsRecord:
        """Return the changes that are not among the `change_ids` `ids`."""
        names = map(self.change_ids.__getitem__, self.change_ids.keys() - ids)
        return SettingsRecord({name: self.changes[name] for name in sorted(names)})

    def version(self, name: str) -> int:
        return self.changes[name].version if name in self.changes else NO_VERSION

    def newer_than(self, other: SettingsRecord) -> SettingsRecord:
        """Return the changes of this record that `other` lacks and has not superseded."""
        known = other.changes
        return SettingsRecord(
            {
                name: change
                for name, change in self.changes.items()
                if name not in known or change.rank > known[name].rank
            }
        )

    def merged(self, other: SettingsRecord) -> SettingsRecord:
        """Return the newest changes of both records. Returns this object if `other` adds nothing."""
        newer = other.newer_than(self).changes
        return SettingsRecord({**self.changes, **newer}) if newer else self

    def successors(self, changes: Changes, now_ms: int) -> SettingsRecord:
        """Return a record of only `changes`, with versions that supersede those in this record."""
        return SettingsRecord(
            {
                name: Change(
                    max(self.version(name) + 1, now_ms), value, now_ms, False, self.file_digest(name)
                )
                for name, value in changes.items()
            }
        )

    def file_digest(self, name: str) -> bytes:
        return self.changes[name].file_digest if name in self.changes else b""

    def encode(self) -> bytes:
        rows = [[name, *change] for name, change in sorted(self.changes.items())]
        packed: bytes = msgpack.packb([FORMAT_VERSION, rows])
        return packed


def decode_record(data: bytes) -> SettingsRecord:
    """Decode a record of settings. Raises ValueError if the data is malformed or has another format."""
    try:
        version, rows = msgpack.unpackb(data)
        if version != FORMAT_VERSION:
            raise ValueError(f"format {version}, and this version reads {FORMAT_VERSION}")
        changes = {name: Change(*fields) for name, *fields in rows}
        kinds: tuple[Any, ...] = (str, int, str | None, int, bool, bytes)
        for name, change in changes.items():
            if not all(map(isinstance, (name, *change), kinds, strict=False)) or change.version < 0:
                raise ValueError("a field has the wrong type")
    except _MALFORMED as error:
        raise ValueError(f"not a record of settings: {error}") from None
    return SettingsRecord(changes)


@dataclass(frozen=True, slots=True)
class LocalSettings:
    """One node's copy of the settings, and the values that it has read from its files."""

    record: SettingsRecord = field(default_factory=SettingsRecord)
    # The digests of each setting's values, the present one last. b"" means that the file lacked the setting.
    history: Mapping[str, tuple[bytes, ...]] = field(default_factory=dict)
    # The storage format of the node's data directory, from format 6 on. An older release refuses this field.
    storage_format: int = 0

    def merged(self, other: SettingsRecord) -> LocalSettings:
        record = self.record.merged(other)
        return self if record is self.record else replace(self, record=record)

    def after_reading(
        self, values: Values, holds: Callable[[str], bool], at_ms: int, *, at_startup: bool
    ) -> LocalSettings:
        """Return the settings after the node has read `values` from a configuration file.

        `holds(name)` returns whether a setting belongs in that file; if it does and `values` lacks it, the
        file asks for the default. `at_ms` is the time of the edit, or of the startup.
        """
        record, history, edits = self.record, dict(self.history), {}
        is_first_reading = at_startup and not record.changes
        for name in sorted({*values, *filter(holds, history)}):
            digest = _digest(values[name].encode()) if name in values else b""
            held = history.get(name, () if is_first_reading else (b"",))
            if held[-1:] == (digest,):
                continue
            history[name] = (*(other for other in held if other != digest), digest)[-HISTORY_MAX:]
            is_from_command = name in record.changes and not record.changes[name].from_file
            if digest != record.file_digest(name) and not (at_startup and is_from_command and digest in held):
                version = max(record.version(name) + 1, 0 if at_startup else at_ms)
                edits[name] = Change(version, values.get(name), at_ms, True, digest)
        return replace(self, record=record.merged(SettingsRecord(edits)), history=history)

    def encode(self, cluster_id: str) -> bytes:
        fields = [cluster_id, self.record.encode(), sorted(self.history.items())]
        body: bytes = msgpack.packb([*fields, self.storage_format] if self.storage_format else fields)
        return _checksum(body) + body


def check_local_format(data: bytes) -> None:
    """Raise NewerFormat if a node's settings file has a valid checksum, but cannot be decoded."""
    if len(data) > _CRC_BYTES and data[:_CRC_BYTES] == _checksum(data[_CRC_BYTES:]):
        try:
            _, record, _, *marks = msgpack.unpackb(data[_CRC_BYTES:])
            if marks not in ([], [STORAGE_FORMAT]):
                raise ValueError(f"storage format {marks[0]}")
            decode_record(record)
        except _MALFORMED as error:
            raise NewerFormat(f"the settings have an unknown format ({error})") from None


def decode_local(data: bytes, cluster_id: str) -> LocalSettings:
    """Decode a node's settings file. Raises ValueError if it is damaged or belongs to another cluster."""
    body = data[_CRC_BYTES:]
    if data[:_CRC_BYTES] != _checksum(body):
        raise ValueError("its checksum is wrong")
    try:
        owner, record, history, *marks = msgpack.unpackb(body)
        local = LocalSettings(decode_record(record), {name: tuple(held) for name, held in history}, *marks)
    except _MALFORMED as error:
        raise ValueError(f"it is malformed: {error}") from None
    if owner != cluster_id:
        raise ValueError(f"it belongs to cluster {owner}")
    return local


def _digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:16]


def _change_id(name: str, change: Change) -> int:
    return int.from_bytes(_digest(msgpack.packb([name, *change]))[:8])


def _checksum(data: bytes) -> bytes:
    return int(google_crc32c.value(data)).to_bytes(_CRC_BYTES, "little")
