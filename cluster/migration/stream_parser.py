"""Parses a source's command stream into segments that this shard executes, and counts the offset.

A segment ends only between two of the source's transactions, so a position is never inside one. The rest of
an incomplete transaction stays in the parser.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import hiredis

from azimuth.cluster.migration.command_filter import CommandFilter, pack
from azimuth.cluster.migration.errors import CannotFollow, describe
from azimuth.cluster.migration.indexes import CHANGING_NAMES
from azimuth.cluster.migration.record import Position
from azimuth.cluster.migration.renewals import logged_bytes
from azimuth.cluster.migration.scope import Scope
from azimuth.cluster.shard.batcher import ENTRY_BYTES_MAX
from azimuth.cluster.shard.rewrites import Words

# Leaves space in the log entry for the smaller commands of the same segment.
TRANSACTION_BYTES_MAX: Final = ENTRY_BYTES_MAX - (4 << 20)
# Feed hiredis small pieces, because it repeatedly moves the rest of its buffer
_PIECE_BYTES: Final = 16 << 10
_CONTROL: Final = frozenset({b"multi", b"exec", b"select", b"flushall", b"flushdb"})
_NOT_WRITES: Final = frozenset({b"multi", b"exec", b"select", b"ping", b"replconf", b"publish", b"spublish"})
_ANY_DATABASE: Final = -1


def _has_unknown_option(name: bytes, words: Words) -> bool:
    """Return whether a command of `_CONTROL` has an argument that the parser would ignore. The conditions of
    an EXEC in the stream are known to have held."""
    if name in (b"flushall", b"flushdb"):
        return any(word.lower() not in (b"async", b"sync") for word in words[1:])
    return name != b"exec" and len(words) > (2 if name == b"select" else 1)


@dataclass(slots=True)
class Segment:
    """A part of the stream that the shard commits atomically, together with `position`."""

    position: Position
    # The databases in which this source's keys must be deleted first. They cannot be flushed, because they
    # also hold the keys of other sources.
    cleared: list[int] = field(default_factory=list)
    commands: list[tuple[int, bytes]] = field(default_factory=list)  # encoded, each with its database
    changes_functions: bool = False
    changes_indexes: bool = False  # also by a flush, which removes the engine's index definitions


def with_selects(commands: Sequence[tuple[int, bytes]], databases: int) -> list[bytes]:
    """Return the encoded `commands`, with a SELECT wherever their database changes."""
    if databases == 1:
        return [raw for _, raw in commands]
    result, selected = [], _ANY_DATABASE
    for database, raw in commands:
        if database not in (selected, _ANY_DATABASE):
            result.append(pack([b"SELECT", b"%d" % database]))
            selected = database
        result.append(raw)
    return result


class StreamParser:
    def __init__(self, position: Position, scope: Scope, command_filter: CommandFilter) -> None:
        """Prepare to parse the stream that follows `position`."""
        self._scope = scope
        self._filter = command_filter
        command_filter.has_keys = position.has_keys
        self._reader = hiredis.Reader()
        self._start = position
        self._offset, self._database = position.offset, position.database  # after the last parsed command
        self._received = position.offset  # after the last byte
        self.written_offset = 0  # after the last parsed write, whether it is ours or not
        self._segment = Segment(position)
        self._transaction: Segment | None = None  # the open transaction, with the position before it
        self._transaction_bytes = 0
        self._finished: list[Segment] = []

    @property
    def incomplete_bytes(self) -> int:
        """The bytes that have arrived of an incomplete command or transaction."""
        return self._received - (self._transaction.position.offset if self._transaction else self._offset)

    def parse(self, data: bytes) -> Iterator[Segment]:
        """Parse the next bytes of the stream, and yield the segments that they complete.

        Raises CannotFollow at a command that cannot be applied. The segments before that command's
        transaction are yielded first.
        """
        before, failure = self._end(), None
        self._received += len(data)
        try:
            for begin in range(0, len(data), _PIECE_BYTES):
                self._reader.feed(data[begin : begin + _PIECE_BYTES])
                self._read_commands()
        except CannotFollow as error:
            failure = error
        except hiredis.ProtocolError, ValueError, TypeError, IndexError, AttributeError:
            failure = CannotFollow(f"the stream has an invalid command at offset {self._offset}")
        end = self._end()
        if end.offset != before.offset:
            self._finish_segment(end)
        finished, self._finished = self._finished, []
        yield from finished
        if failure is not None:
            raise failure

    def _end(self) -> Position:
        """Return the position after the last complete command or transaction."""
        if self._transaction is not None:
            return self._transaction.position
        return self._start._replace(
            offset=self._offset,
            database=self._database,
            has_keys=self._filter.has_keys,
            libraries=self._filter.libraries.names,
        )

    def _finish_segment(self, end: Position) -> None:
        self._segment.position = end
        self._finished.append(self._segment)
        self._segment = Segment(end)

    def _read_commands(self) -> None:
        gets, select = self._reader.gets, self._filter.select
        while (words := gets()) is not False:
            name = words[0].lower()
            # A source encodes commands in the strict form, so encoding one again gives its size.
            raw = hiredis.pack_command(tuple(words))
            if name in _CONTROL:
                self._on_control(name, words)
            elif name == b"function" and self._transaction is None:
                self._begin_transaction()  # so that a failure leaves the libraries' names unchanged
                self._add(name, words, select(name, words, raw, self._database))
                self._end_transaction()
            elif commands := select(name, words, raw, self._database):
                self._add(name, words, commands)
            self._offset += len(raw)
            if name not in _NOT_WRITES:
                self.written_offset = self._offset

    def _add(self, name: bytes, words: Words, commands: Sequence[bytes]) -> None:
        target = self._transaction or self._segment
        if self._transaction is None:
            self._transaction_bytes = 0
        self._transaction_bytes += sum(map(logged_bytes, commands))
        if self._transaction_bytes > TRANSACTION_BYTES_MAX:
            raise CannotFollow(
                f"{describe(name, words[1:2])} is part of a command or transaction of more than "
                f"{TRANSACTION_BYTES_MAX >> 20} MB, which does not fit into a log entry"
            )
        database = self._database
        if name in (b"function", b"publish", b"spublish", b"swapdb"):
            database = _ANY_DATABASE
            target.changes_functions |= name == b"function" and bool(commands)
        elif name in CHANGING_NAMES:
            database, target.changes_indexes = 0, True
        for command in commands:
            target.commands.append((database, command))

    def _on_control(self, name: bytes, words: Words) -> None:
        if _has_unknown_option(name, words):
            raise CannotFollow(
                f"{describe(name, [])} has an option that this version of azimuth does not know"
            )
        if name == b"select":
            self._database = int(words[1])
        elif name == b"multi":
            self._begin_transaction()
        elif name == b"exec":
            self._end_transaction()
        elif self._transaction is None:
            self._begin_transaction()
            self._flush(name)
            self._end_transaction()
        else:
            self._flush(name)

    def _begin_transaction(self) -> None:
        if self._transaction is not None:
            raise ValueError("MULTI inside a transaction")
        self._transaction, self._transaction_bytes = Segment(self._end()), 0

    def _end_transaction(self) -> None:
        transaction, self._transaction = self._transaction, None
        if transaction is None:
            return
        if transaction.cleared:  # the earlier commands must be executed before the keys are deleted
            if transaction.position.offset != self._segment.position.offset:
                self._finish_segment(transaction.position)
            self._segment.cleared = transaction.cleared
        self._segment.commands += transaction.commands
        self._segment.changes_functions |= transaction.changes_functions
        self._segment.changes_indexes |= transaction.changes_indexes

    def _flush(self, name: bytes) -> None:
        """Add FLUSHALL or FLUSHDB to the open transaction. It may delete only the keys of this source."""
        scope, transaction = self._scope, self._transaction
        assert transaction is not None
        databases = [each for each in range(scope.databases) if name == b"flushall" or each == self._database]
        if name == b"flushall":
            self._filter.has_keys = False
        if databases and scope.has_slots:
            self._flush_keys(transaction, name, databases)
        if self._filter.indexes is not None:  # the engine may not have been flushed
            transaction.commands.append((0, pack(self._filter.indexes.drop_all())))
        transaction.changes_indexes = True

    def _flush_keys(self, transaction: Segment, name: bytes, databases: Sequence[int]) -> None:
        scope = self._scope
        if scope.is_only_source:
            transaction.commands.append((databases[0], pack([name])))
        else:  # the keys are deleted before the transaction, so its earlier writes must not be repeated
            transaction.cleared += databases
            transaction.commands = [
                command for command in transaction.commands if command[0] not in databases
            ]
