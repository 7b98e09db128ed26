"""Follows one source: connects, copies its data when necessary, applies its stream and reconnects.

1. Commands of the stream are committed in one transaction with the position after them.
2. Before a copy changes any key, a position without a replication id is committed. Its last batch sets the
   source's position. A first copy that is interrupted starts again, on whichever node is primary then.
3. Any later copy is spooled to the disk until it is complete (spool.py), and is committed to the log
   (logged_copy.py). Only then it overwrites the keys. Any primary finishes that without the source.
4. Deleting a source's keys takes several batches, but it can be repeated. The position moves only afterwards.
5. A copy from a server that may lack applied writes replaces nothing (data_loss.py). The source's key count
   is committed with the position for that decision.
"""

from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.migration.applier import Applier
from azimuth.cluster.migration.command_filter import CommandFilter, missing_database, pack
from azimuth.cluster.migration.connection import Connection, CopyEnd
from azimuth.cluster.migration.data_loss import check_source_kept_data, check_source_kept_writes
from azimuth.cluster.migration.errors import CannotFollow, describe
from azimuth.cluster.migration.indexes import Indexes, records_definitions
from azimuth.cluster.migration.lag import Lag
from azimuth.cluster.migration.libraries import Libraries
from azimuth.cluster.migration.link import CopyCommand, Links
from azimuth.cluster.migration.logged_copy import Part, commands_to_log
from azimuth.cluster.migration.record import Position, Record
from azimuth.cluster.migration.scope import Scope
from azimuth.cluster.migration.spool import Spool, SpoolFailed
from azimuth.cluster.migration.status import Phase, SourceStatus
from azimuth.cluster.migration.stream_parser import StreamParser, with_selects
from azimuth.cluster.node.psync.replication_id import is_same_shard
from azimuth.cluster.search.queries.definition_store import command_to_read
from azimuth.cluster.types import Log

RETRY_MIN_US, RETRY_MAX_US = 100_000, 2_000_000
COPY_RETRY_MAX_US: Final = 30_000_000  # longer, because each copy makes the source fork
PARSE_COST: Final = 4  # a byte of a command with short arguments takes as long as copying this many
SCAN_KEYS: Final = 1_000


class SourceReaderHost(Protocol):
    """The state and services of the primary that all its source readers share."""

    record: Record  # as committed

    def is_newly_named(self, position: Position) -> bool: ...
    def now_us(self) -> int: ...
    def wake(self) -> None: ...
    def expect_work(self, size: int) -> None: ...
    def libraries_of_other_sources(self, number: int) -> Collection[bytes]: ...
    def edit_library(self, code: bytes) -> bytes: ...
    def on_functions_changed(self) -> None: ...
    def new_index_stamp(self) -> bytes: ...
    def on_indexes_changed(self) -> None: ...
    def index_for_copy(self) -> int: ...
    def read_copy(self, channel: bytes, after: int) -> Iterator[Part]: ...


class SourceReader:
    def __init__(
        self,
        number: int,
        scope: Scope,
        *,
        host: SourceReaderHost,
        applier: Applier,
        links: Links,
        table: CommandTable,
        log: Log,
    ) -> None:
        """Prepare to follow the source with the index `number`, from its committed position. The applier must
        be idle, so that the engine is at that position too."""
        self.number = number
        self.source = host.record.definition.sources[number]
        self.position = host.record.positions[number]  # in the engine; may not be committed yet
        self.lag = Lag(host)
        self.failure = ""  # why the migration must stop
        self._scope = scope
        self._host = host
        self._applier = applier
        self._links = links
        self._table = table
        self._log = log
        applies_indexes = scope.supplies_indexes and records_definitions(table)
        self._indexes = Indexes(host.new_index_stamp) if applies_indexes else None
        self._connection: Connection | None = None
        self._phase = Phase.CONNECTING
        self._problem = ""
        self._copy_started_us = 0
        self._copies, self._copy_reason = self.position.copies, self.position.copy_reason  # also spooled ones
        self._acknowledged: Position | None = None
        self._task = self._run()

    @property
    def is_replacing(self) -> bool:
        """Whether closing this reader would drop a complete copy, or leave the keys of two mixed."""
        return self._phase is Phase.REPLACING and not self.failure

    def poll(self) -> None:
        """Do the work that is possible now, or set `failure`."""
        if not self.failure:
            try:
                self._poll()
            except CannotFollow as error:
                self.failure = f"{self.source.name}: {error}"
                self.close()

    def _poll(self) -> None:
        connection = self._connection
        if connection is not None and connection.failed_because and not self.is_replacing:
            raise CannotFollow(connection.failed_because)
        next(self._task)
        connection, committed = self._connection, self._host.record.positions[self.number]
        if connection is None or connection.broken_because or not connection.replication_id:
            return
        self.lag.poll(connection.link)
        self.lag.compare(committed, connection.replication_id)
        is_streaming = (
            self._phase is Phase.STREAMING and committed.replication_id == connection.replication_id
        )
        if is_streaming and committed != self._acknowledged:
            self._acknowledged = committed
            connection.link.acknowledge(committed.offset)

    def close(self) -> None:
        self._task.close()
        if self._connection is not None:
            self._connection.link.close()

    def status(self) -> SourceStatus:
        committed, connection = self._host.record.positions[self.number], self._connection
        server = connection.server if connection else None
        status = SourceStatus.of(self.source, committed)._replace(
            phase=self._phase,
            copies=self._copies,
            copy_reason=self._copy_reason,
            source_offset=self.lag.source_offset,
            lag_ms=self.lag.lag_ms,
            problem=self._applier.problem or self._problem or (server.problem if server else ""),
        )
        if self._phase not in (Phase.COPYING, Phase.REPLACING) or connection is None:
            return status
        return status._replace(
            copied_bytes=connection.read_bytes,
            total_bytes=connection.total_bytes,
            copy_ms=(self._host.now_us() - self._copy_started_us) // 1000,
        )

    # -- connecting ----------------------------------------------------------------------------------------

    def _run(self) -> Generator[None]:
        if self.position.logged_after:
            yield from self._take_over_copy()
        # The offset of the last write is not committed, so a new reader assumes the worst.
        delay_us, written_offset = 0, self.position.offset
        while True:
            open_link = partial(self._links.open, self._host.record.definition, self.source, self.position)
            connection = Connection(open_link, self._scope, self._host.wake, written_offset)
            self._connection = connection
            yield from self._follow(connection)
            written_offset = connection.written_offset
            if connection.failed_because:
                raise CannotFollow(connection.failed_because)
            if connection.broken_because != self._problem:
                self._log.warning(
                    "following_link_broken", source=self.source.name, reason=connection.broken_because
                )
            self._phase, self._problem = Phase.CONNECTING, connection.broken_because
            self._acknowledged = None
            self.lag.forget()
            if connection.stream_bytes and connection.copy_offset is None:
                delay_us = 0
            limit_us = RETRY_MAX_US if connection.copy_offset is None else COPY_RETRY_MAX_US
            delay_us = min(max(2 * delay_us, RETRY_MIN_US), limit_us)
            retry_us = self._host.now_us() + delay_us
            while self._host.now_us() < retry_us:
                yield

    def _follow(self, connection: Connection) -> Iterator[None]:
        """Apply what one link delivers, until the link is broken and its data is used up."""
        while not connection.replication_id:
            if connection.broken_because:
                return
            yield
        earlier_problem, self._problem = self._problem, ""
        if connection.copy_offset is not None:
            self._phase, self._copy_started_us = Phase.COPYING, self._host.now_us()
            if not (yield from self._copy(connection, connection.copy_offset, earlier_problem)):
                return
        elif connection.replication_id != self.position.replication_id:  # the source has failed over
            position = self.position._replace(replication_id=connection.replication_id)
            yield from self._applier.exclusively(self._execute([], position))
        self._phase = Phase.STREAMING
        publishes = self._scope.is_first_shard and self.number == 0
        command_filter = CommandFilter(
            self._scope,
            self._table,
            self._links,
            self._libraries(),
            publishes=publishes,
            indexes=self._indexes,
        )
        parser = StreamParser(self.position, self._scope, command_filter)
        while connection.stream or not connection.broken_because:
            if connection.stream:
                yield from self._applier.exclusively(self._apply_stream(connection, parser))
            elif self._with_server_state(self.position) != self.position:
                yield from self._applier.exclusively(self._execute([], self.position))
            yield

    def _libraries(self) -> Libraries:
        held_by_others = partial(self._host.libraries_of_other_sources, self.number)
        return Libraries(self.position.libraries, self._links, held_by_others, self._host.edit_library)

    def _execute(self, commands: Sequence[tuple[int, bytes]], position: Position) -> Iterator[None]:
        """Execute `commands`, each in its database, and move to `position` in the same transaction."""
        position = self._with_server_state(position)
        marker = pack(self._host.record.marker(self.number, position))
        yield from self._applier.execute([*with_selects(commands, self._scope.databases), marker])
        self.position = position

    def _with_server_state(self, position: Position) -> Position:
        """Return `position` with the run id and the key count that the source has last reported."""
        server = self._connection.server if self._connection else None
        return position._replace(run_id=server.run_id, source_keys=server.keys) if server else position

    # -- the stream ----------------------------------------------------------------------------------------

    def _apply_stream(self, connection: Connection, parser: StreamParser) -> Iterator[None]:
        # The next bytes may complete a large command, which is then handled in one step.
        self._host.expect_work(PARSE_COST * parser.incomplete_bytes)
        for segment in parser.parse(connection.take_stream()):
            yield from self._delete_keys(segment.cleared)
            written_offset = min(parser.written_offset, segment.position.offset)
            connection.written_offset = max(connection.written_offset, written_offset)
            yield from self._execute(segment.commands, segment.position)
            if segment.changes_functions:
                self._host.on_functions_changed()
            if segment.changes_indexes:
                self._host.on_indexes_changed()

    def _delete_keys(self, databases: Sequence[int], kept: Spool | None = None) -> Iterator[None]:
        """Delete the keys that came from this source in `databases`, except those in `kept`."""
        for database in databases:
            cursor = b"0"
            while True:
                scan = [(database, pack([b"SCAN", cursor, b"COUNT", b"%d" % SCAN_KEYS]))]
                replies = yield from self._applier.execute(with_selects(scan, self._scope.databases))
                cursor, keys = replies[-1]
                ours = [key for key in keys if self._scope.owns(key)]
                if ours := [key for key in ours if kept is None or not kept.has_key(database, key)]:
                    unlink = [(database, pack([b"UNLINK", *ours]))]
                    yield from self._applier.execute(with_selects(unlink, self._scope.databases))
                if cursor == b"0":
                    break

    # -- a full copy ---------------------------------------------------------------------------------------

    def _copy(self, connection: Connection, offset: int, earlier_problem: str) -> Generator[None, None, bool]:
        """Replace this source's keys with those of its RDB file, which is at `offset` of its stream. Returns
        False if the link breaks first."""
        while connection.copy_end is None and (connection.broken_because or not connection.copied):
            if connection.broken_because:
                return False
            yield
        self._check_not_emptied(connection, offset)
        self._copy_reason = self._why_copy(connection, earlier_problem)
        self._copies += 1
        self._log.info("following_copy_started", source=self.source.name, reason=self._copy_reason)
        if not self.position.copies:
            yield from self._give_up_position()
            end = yield from self._receive(connection, self._apply_copied)
        else:
            with self._new_spool() as spool:
                try:
                    if (end := (yield from self._receive(connection, spool.append))) is not None:
                        yield from self._log_copy(spool, end)
                        yield from self._replace_keys(spool, end)
                except SpoolFailed as error:
                    connection.on_broken(f"the disk of this shard's primary cannot hold a new copy: {error}")
                    return False
        if end is None:
            return False
        connection.written_offset = offset
        yield from self._applier.exclusively(self._finish_copy(end))
        return True

    def _new_spool(self) -> closing[Spool]:
        return closing(Spool(self._links.new_spool_file(), self._host.wake, self._host.expect_work))

    def _receive(
        self, connection: Connection, store: Callable[[Sequence[CopyCommand]], Iterator[None]]
    ) -> Generator[None, None, CopyEnd | None]:
        """Pass this shard's part of the copy to `store`. Returns None if the link breaks before its end."""
        databases = self._scope.databases
        while (end := connection.copy_end) is not None or not connection.broken_because:
            if end is not None and not connection.copied:
                return end
            commands = [command for command in connection.take_copied() if self._scope.owns(command.key)]
            for database, key, _ in commands:
                if database >= databases:
                    subject = f"the key{describe(b'', [key])}"
                    raise CannotFollow(missing_database(subject, database, databases))
            if commands:
                yield from store(commands)
            if connection.copied or connection.copy_end is not None:
                self._host.wake()
            yield
        return None

    def _log_copy(self, spool: Spool, end: CopyEnd) -> Iterator[None]:
        """Add the complete copy in `spool` to the log, unless a member is too old for that."""
        if self._scope.is_first_shard:
            self._libraries().replace(end.libraries)  # only to raise CannotFollow before anything changes
        self._phase = Phase.REPLACING
        if not (index := self._host.index_for_copy()):
            return
        yield from self._applier.exclusively(self._execute([], self.position._replace(logged_after=index)))
        channel = self._host.record.copy_channel(self.number, self.position)
        for number in range(spool.batches + 1):
            part = (yield from spool.read(number)) if number < spool.batches else end
            for words in commands_to_log(channel, part):
                yield from self._applier.exclusively(self._execute_only(pack(words)))

    def _execute_only(self, command: bytes) -> Iterator[None]:
        yield from self._applier.execute([command])

    def _take_over_copy(self) -> Iterator[None]:
        """Finish the switch to the copy that an earlier primary has logged, or drop it if none has begun."""
        if self.position.replication_id:
            yield from self._applier.exclusively(self._execute([], self.position._replace(logged_after=0)))
            return
        self._phase, after = Phase.REPLACING, self.position.logged_after
        channel = self._host.record.copy_channel(self.number, self.position)
        with self._new_spool() as spool, suppress(SpoolFailed):
            for part in self._host.read_copy(channel, after):
                if isinstance(part, CopyEnd):
                    yield from self._replace_keys(spool, part)
                    yield from self._applier.exclusively(self._finish_copy(part))
                    break
                if part:
                    yield from spool.append(part)
                self._host.wake()
                yield
        self._phase = Phase.CONNECTING

    def _replace_keys(self, spool: Spool, end: CopyEnd) -> Iterator[None]:
        """Delete the keys that the complete copy in `spool` lacks, and overwrite the others."""
        yield from self._give_up_position()
        if self._scope.has_slots:
            yield from self._applier.exclusively(self._delete_keys(range(self._scope.databases), spool))
        for number in range(spool.batches):
            yield from self._apply_copied((yield from spool.read(number)))
        if self._indexes is not None:
            yield from self._applier.exclusively(self._drop_indexes(self._indexes))

    def _drop_indexes(self, indexes: Indexes) -> Iterator[None]:
        yield from self._applier.execute([pack(indexes.drop_all())])
        self._host.on_indexes_changed()

    def _check_not_emptied(self, connection: Connection, offset: int) -> None:
        is_empty = connection.copy_end is not None and not connection.copy_end.has_keys
        old, copy_id, server = self.position, connection.replication_id, connection.server
        if server is not None and server.is_azimuth and is_same_shard(copy_id, old.replication_id):
            copy_id = old.replication_id  # its nodes have restarted, and it has the old stream up to here
        check_source_kept_data(old, copy_id, offset, server, is_empty=is_empty)
        holds_data = old.has_keys or old.libraries or self._indexes is not None
        if server is not None and holds_data and not self._host.is_newly_named(old):
            check_source_kept_writes(old, connection.written_offset, copy_id, offset, server)

    def _why_copy(self, connection: Connection, earlier_problem: str) -> str:
        old = self.position
        if not old.copies:
            return ""
        if not old.replication_id:
            return f"the previous copy was interrupted ({earlier_problem or 'by a failover or restart'})"
        if old.replication_id == connection.replication_id:
            return f"the source's backlog no longer reaches offset {old.offset} (see repl-backlog-size)"
        return f"the source has restarted or failed over, and its backlog lacks offset {old.offset}"

    def _give_up_position(self) -> Iterator[None]:
        """Commit a position without a replication id, after which all members refuse reads."""
        old = self.position
        position = Position(
            copies=self._copies,
            copy_reason=self._copy_reason,
            has_keys=old.has_keys,
            libraries=old.libraries,
            logged_after=old.logged_after,
            run_id=old.run_id,
            source_keys=old.source_keys,
        )
        yield from self._applier.exclusively(self._execute([], position))
        while self._host.record.positions[self.number] != self.position:
            yield

    def _apply_copied(self, copied: Sequence[CopyCommand]) -> Iterator[None]:
        def apply() -> Iterator[None]:
            self._host.expect_work(copied[-1].cost)  # only the last one can exceed the size of a batch
            commands = [(database, pack(words)) for database, _, words in copied]
            yield from self._applier.execute(with_selects(commands, self._scope.databases))

        return self._applier.exclusively(apply())

    def _finish_copy(self, end: CopyEnd) -> Iterator[None]:
        libraries = self._libraries()
        commands = libraries.replace(end.libraries) if self._scope.is_first_shard else []
        changes, omissions = list[Sequence[bytes]](), tuple(end.omissions)
        if end.indexes and self._indexes is None:
            omissions += ("the search indexes, because this cluster's engines have no search module",)
        elif end.indexes and self._indexes is not None:
            read = with_selects([(0, pack(command_to_read()))], self._scope.databases)
            changes = self._indexes.add(end.indexes, (yield from self._applier.execute(read))[-1])
        position = self.position._replace(
            replication_id=end.replication_id,
            offset=end.offset,
            logged_after=0,
            database=end.database,
            has_keys=end.has_keys,
            libraries=libraries.names,
            omissions=omissions,
        )
        yield from self._execute([(0, pack(words)) for words in (*commands, *changes)], position)
        if commands:
            self._host.on_functions_changed()
        if changes:
            self._host.on_indexes_changed()
        self._log.info("following_copied", source=self.source.name, offset=end.offset)
