"""The replicated state of a migration, and its encoding in the log and in snapshots.

Two kinds of log content change the record:

* A *record entry* starts, stops or ends the migration. It is a NOOP entry whose payload begins with `PREFIX`.
  Only these entries hold the source's password, so the password is never in the effect stream.
* A *marker* moves the position of one source. It is an SPUBLISH command in the same transaction as the
  source's commands, so both commit together or not at all. Its channel contains the migration's random token.
  Shard channels have no pattern subscriptions, so no client receives it, and no value can imitate it.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from enum import Enum
from itertools import repeat
from typing import Final, NamedTuple

import msgpack

from azimuth.cluster.errors import NewerFormat

FORMAT_VERSION: Final = 1
PREFIX: Final = b"\xc1following"  # no MessagePack value begins with this byte, so no other record does
CHANNEL_PREFIX: Final = b"azimuth.following."


class Source(NamedTuple):
    """One shard of the followed cluster, or the whole of a single server."""

    name: str  # for messages, such as the address of its primary at the start
    slots: tuple[tuple[int, int], ...] = ((0, 16383),)  # inclusive ranges


@dataclass(frozen=True, slots=True)
class Definition:
    """What to follow. All shards of a cluster get the same definition."""

    id: str  # chosen at random by the command that starts the migration
    url: str  # for messages; without the password
    sources: tuple[Source, ...]
    # Everything else that a link needs, such as addresses, password and certificates. Opaque to the node.
    connection: bytes = field(default=b"", repr=False)
    started_ms: int = 0  # Unix time, for display


class Position(NamedTuple):
    """How much of one source the shard has applied."""

    replication_id: str = ""  # "" until a copy is complete
    offset: int = 0  # of the source's stream; never inside a transaction
    database: int = 0  # selected in the source's stream at `offset`
    copies: int = 0  # the number of full copies that were begun
    copy_reason: str = ""  # why the last copy was needed; "" for the first
    run_id: str = ""  # of the source's server; "" if unknown
    source_keys: int = 0  # the key count that this server has last reported, for all its slots
    has_keys: bool = False  # the source has had keys since its last FLUSHALL
    libraries: tuple[bytes, ...] = ()  # the names of its function libraries; only on the first shard
    omissions: tuple[str, ...] = ()  # descriptions of the data that the last copy has left out
    logged_after: int = 0  # the index of the shard's log that a new copy follows (logged_copy.py); 0 if none

    @property
    def fields(self) -> tuple[object, ...]:
        """The stored form. It is that of the previous release unless a copy is in the log."""
        return self if self.logged_after else self[:-1]

    @property
    def is_mixed(self) -> bool:
        """Whether a new copy has replaced only some keys of a complete one."""
        return self.has_keys and not self.replication_id


class State(Enum):
    NONE = "none"  # the shard has never followed
    FOLLOWING = "following"
    STOPPED = "stopped"  # by something that cannot be applied; writes are still refused
    PROMOTED = "promoted"
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True)
class Record:
    """The state of a shard's newest migration."""

    state: State = State.NONE
    definition: Definition = Definition("", "", ())
    token: str = field(default="", repr=False)
    positions: tuple[Position, ...] = ()  # one for each source
    reason: str = ""  # why the migration stopped, or the mark of an ended one (completeness.py)

    @property
    def is_active(self) -> bool:
        """Whether the shard refuses writes and keeps expired keys."""
        return self.state in (State.FOLLOWING, State.STOPPED)

    @property
    def channel(self) -> bytes:
        return CHANNEL_PREFIX + self.token.encode()

    def copy_channel(self, source: int, position: Position) -> bytes:
        """Return the channel of the copy that `position` says is in the log."""
        return b"%b/%d/%d" % (self.channel, source, position.logged_after)

    def ended(self, state: State) -> Record:
        """Return the record of the promoted or cancelled migration, which holds no secrets."""
        return replace(self, state=state, definition=replace(self.definition, connection=b""), token="")

    def after_entry(self, new: Record) -> Record:
        """Return the record after a committed entry that holds `new`. Markers may have been committed since
        the entry was proposed, so an entry of the same migration keeps the positions. A migration that stops
        gives up a logged copy, which may hold the command that has stopped it."""
        if new.definition.id != self.definition.id:
            return new
        if new.state is State.FOLLOWING:
            return replace(new, positions=self.positions)
        return replace(new, positions=tuple(it._replace(logged_after=0) for it in self.positions))

    def after_effects(self, payload: bytes) -> Record:
        """Return the record after a committed entry with effects, or this object if it has no marker."""
        moved = dict(self._markers_in(payload)) if self.is_active else {}
        if not moved:
            return self
        return replace(self, positions=tuple(moved.get(at, old) for at, old in enumerate(self.positions)))

    def marker(self, source: int, position: Position) -> tuple[bytes, ...]:
        """Return the command that sets the position of the source with the number `source`."""
        return b"SPUBLISH", self.channel, msgpack.packb((source, position.fields))

    def _markers_in(self, payload: bytes) -> Iterator[tuple[int, Position]]:
        head, end = self.channel + b"\r\n$", 0
        while (found := payload.find(head, end)) >= 0:
            size_at = found + len(head)
            begin = payload.index(b"\r\n", size_at) + 2
            end = begin + int(payload[size_at : begin - 2])
            source, position = msgpack.unpackb(payload[begin:end], use_list=False)
            yield source, Position(*position)

    def encode(self) -> bytes:
        known = self.definition
        definition = (known.id, known.url, known.sources, known.connection, known.started_ms)
        fields = (self.state.value, definition, self.token, [it.fields for it in self.positions], self.reason)
        packed: bytes = msgpack.packb((FORMAT_VERSION, *fields))
        return PREFIX + packed


def decode(payload: bytes) -> Record:
    """Decode a record. Raises NewerFormat, which stops the node, if a newer release has written it."""
    version, *fields = msgpack.unpackb(payload.removeprefix(PREFIX), use_list=False)
    if version != FORMAT_VERSION:
        raise NewerFormat(f"the record of `azimuth replication` has format {version}")
    state, (migration_id, url, sources, connection, started_ms), token, positions, reason = fields
    definition = Definition(migration_id, url, tuple(Source(*one) for one in sources), connection, started_ms)
    return Record(State(state), definition, token, tuple(Position(*one) for one in positions), reason)


def validate(record: Record) -> None:
    """Raise ValueError or TypeError if a field of the decoded `record` has the wrong type or length."""
    known = record.definition
    groups: list[tuple[Iterable[object], Iterable[type]]] = [
        ((known.id, known.url, known.connection, known.started_ms), (str, str, bytes, int)),
        ((record.token, record.reason), (str, str)),
    ]
    for source in known.sources:
        groups += [(source, (str, tuple)), *(((low, high), (int, int)) for low, high in source.slots)]
    for position in record.positions:
        groups += [(position, map(type, Position())), (position.libraries, repeat(bytes))]
        groups += [(position.omissions, repeat(str))]
    has_positions = len(record.positions) == len(known.sources)
    if not (
        has_positions and all(all(map(isinstance, values, kinds, strict=False)) for values, kinds in groups)
    ):
        raise ValueError("a field has the wrong type or length")
