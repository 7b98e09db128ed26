"""A node's answers to the requests of the change feed (log_protocol.py). Any member serves them.

1. Only committed entries are sent, and their effects are not parsed.
2. A request waits for at most WAIT_US, on a timer that runs only while requests wait. The shard does nothing
   else for a reader, and its log stays on the native path.
3. A user needs the permissions of an external replica and all channels. They are checked for every answer.
4. The position of a connection's last answer delays compaction, as that of a follower does.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from azimuth.cluster.archive.layout import SlotChange
from azimuth.cluster.changes.begun_streams import has_begun, record_beginning
from azimuth.cluster.changes.log_database import SelectedDatabase
from azimuth.cluster.changes.log_protocol import (
    WAIT_US,
    Answer,
    Kind,
    Request,
    ShardMembers,
    Status,
    decode_request,
    run_body,
    start_body,
)
from azimuth.cluster.changes.log_times import INTERVAL_MS, LogTimes
from azimuth.cluster.changes.logs import LogRun, LogStart, TimePoint
from azimuth.cluster.errors import Busy, Err, NoPermission
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.commands.routes import encode_commands
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import encode_bulk
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.history import HistoryLog
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.psync.permissions import visibility_of
from azimuth.cluster.node.psync.server import PsyncServer
from azimuth.cluster.node.setting_names import ARCHIVE_SETTINGS
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.log_reader import LOG_START, DataReplaced, LogPositionGone, LogReader, OtherLog
from azimuth.cluster.shard.routing.members import GONE_VERSION, members_of
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord, decode_record
from azimuth.cluster.shard.routing.slots import ranges_of, slots_in
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.shard.stream import HEADER_BYTES
from azimuth.cluster.types import Index, Offset

TURN_BYTES: Final = 1 << 20  # of effects for all readers in one run of the timer
READS_MAX: Final = 16  # of the log for one answer
BUSY_POLL_US: Final = 1_000
POLL_US: Final = 5_000  # a replica learns of a commit up to 10 ms late, in addition
PROBE_RETRY_US: Final = 200_000
SILENT_LEADER_US: Final = 1_500_000


@dataclass(slots=True)
class _Waiting:
    request: Request
    client: Client | None  # None for the administrator
    on_answer: Callable[[bytes], None]
    deadline_us: int
    reader: LogReader | None
    probe: int = 0  # the number of the first probe after the request
    needed_index: Index | None = None  # the primary's answer to it


class LogServer(Part):
    """The feed's requests on one node, and the times and databases that their answers need."""

    def __init__(
        self,
        context: NodeContext,
        history: HistoryLog,
        psync: PsyncServer,
        settings: ClusterSettings,
        times: LogTimes,
        database: SelectedDatabase,
        table: Callable[[], CommandTable | None],
        is_archiving: Callable[[], bool],
    ) -> None:
        self._context, self._history, self._psync = context, history, psync
        self._settings, self._times, self._database = settings, times, database
        self._table, self._is_archiving = table, is_archiving
        self._now_us = context.host.now_us
        self._waiting: list[_Waiting] = []
        self._readers: dict[Client, LogReader] = {}
        self._is_polling = False

    def on_start(self) -> None:
        self._database.on_start()

    def on_committed(self, entries: Sequence[Entry]) -> None:
        self._database.on_committed(entries)

    def on_tick(self, now_us: int) -> None:
        self._observe_time(INTERVAL_MS)

    def on_slow_tick(self, now_us: int) -> None:
        for client in [client for client in self._readers if client.closed]:
            self._readers.pop(client).close()

    def on_stop(self) -> None:
        self._observe_time(0)

    def _current_us(self) -> int | None:
        """Return the last time at which this node is known to have had all committed entries."""
        context, now_us = self._context, self._now_us()
        raft = context.raft
        if context.installing or not context.has_applied_log():
            return None
        return (
            now_us if raft.is_leader else min(now_us, raft.clock.sticky_until_us - raft.clock.stickiness_us)
        )

    def _is_current(self) -> bool:
        current_us = self._current_us()
        return current_us is not None and self._now_us() - current_us < SILENT_LEADER_US

    def _observe_time(self, interval_ms: int) -> None:
        context, origin_id = self._context, self._history.origin_id()
        if not self._is_archiving() and origin_id is not None and (at_us := self._current_us()) is not None:
            time_ms = context.wall_ms() + 1 - (self._now_us() - at_us) // 1000
            self._times.observe(origin_id, context.replica.stream.offset, max(time_ms, 1), interval_ms)

    # -- requests --

    def serve(self, client: Client, args: list[bytes], on_reply: Callable[[bytes], None]) -> None:
        """Answer AZIMUTH.LOG."""
        try:
            self.start(args[1], lambda answer: on_reply(encode_bulk(answer)), client)
        except ValueError as error:
            on_reply(Err(str(error)).resp())

    def start(self, data: bytes, on_answer: Callable[[bytes], None], client: Client | None = None) -> None:
        """Accept a request, and call `on_answer` later. Raises ValueError if the request is malformed."""
        request, reader = decode_request(data), None
        if request.kind is Kind.READ:
            reader = self._context.committed_log.read_after(request.after)
        self._waiting.append(_Waiting(request, client, on_answer, self._now_us() + WAIT_US, reader))
        backlog = self._context.replica.stream.offset - request.after.offset
        self._poll_after(BUSY_POLL_US if reader is None or backlog > TURN_BYTES // 4 else POLL_US)

    def _poll_after(self, delay_us: int) -> None:
        if self._waiting and not self._is_polling:
            self._is_polling, host = True, self._context.host
            host.call_later(delay_us, partial(host.call_soon, self._step))  # after this turn's commits

    def _step(self) -> None:
        self._observe_time(INTERVAL_MS)
        waiting, self._waiting, self._is_polling = self._waiting, [], False
        for each in waiting:
            if (answer := self._answer(each, TURN_BYTES // len(waiting))) is None:
                self._waiting.append(each)
                continue
            if each.client is not None and each.reader is not None:
                if (previous := self._readers.pop(each.client, None)) is not None:
                    previous.close()
                self._readers[each.client] = each.reader
            if each.reader is not None and (each.client is None or answer.status is not Status.OK):
                each.reader.close()
            is_leader = self._context.raft.is_leader
            each.on_answer(answer._replace(is_current=self._is_current(), is_leader=is_leader).encode())
        self._poll_after(POLL_US)

    def _answer(self, waiting: _Waiting, bytes_max: int) -> Answer | None:
        """Return the answer to a request, or None if it has to wait."""
        context, request = self._context, waiting.request
        is_due = self._now_us() >= waiting.deadline_us
        if (request.cluster_id, request.node) != (context.topology.cluster_id, context.node_id):
            return Answer(Status.UNREACHABLE, "another node has its address")
        try:
            is_ready = self._is_permitted(waiting.client) and not context.installing
            body = self._body(waiting, bytes_max, is_due=is_due) if is_ready else None
        except NoPermission as error:
            return Answer(Status.REFUSED, error.text)
        except Busy as error:
            return Answer(Status.UNAVAILABLE, error.text)
        except DataReplaced as error:
            return Answer(Status.REPLACED, error.index)
        except LogPositionGone as error:
            return Answer(Status.OTHER_LOG if isinstance(error, OtherLog) else Status.COMPACTED, str(error))
        if body is not None:
            return Answer(Status.OK, body)
        return Answer(Status.UNAVAILABLE, "it is starting, behind or without a primary") if is_due else None

    def _is_permitted(self, client: Client | None) -> bool:
        """Return True if the client may read the log, and False if that is not known yet. Raises NoPermission
        otherwise."""
        users, table = self._context.users, self._table()
        if client is None or users.is_open:
            return True
        if table is None:
            return False
        known = users.access.users.get(client.user)
        may_follow = users.may(client.user, table.lookup([b"PSYNC", b"?", b"-1"]))
        sees_all = known is not None and all(visibility_of(known.access, self._context.databases))
        if may_follow is False or not sees_all:
            raise NoPermission(
                f"user {client.user} may not read the changes: that needs the permissions `+psync`, `&*`, "
                "and `~*` or `%R~*` in all databases"
            )
        return may_follow is not None

    def _body(self, waiting: _Waiting, bytes_max: int, *, is_due: bool) -> Any:
        kind, origin_id = waiting.request.kind, self._history.origin_id()
        if kind is Kind.SHARDS:
            return self._shards()
        if kind is Kind.COMMANDS:
            return None if (table := self._table()) is None else encode_commands(table)
        if kind in (Kind.HAS_STREAM, Kind.ADD_STREAM):
            return self._about_stream(waiting)
        if kind is Kind.ARCHIVE:
            values = self._settings.values
            found = {name: values[name] for name in ARCHIVE_SETTINGS if name in values}
            return found if self._settings.is_current else None
        if origin_id is None:
            return None
        if kind is Kind.READ:
            run = self._read(waiting, origin_id, bytes_max)
            is_news = run is not None and (run.end != run.start or (is_due and self._is_current()))
            return run_body(run) if run is not None and is_news else None
        if self._context.moves.awaits_owners or not self._is_current():
            return None
        start = self._first(origin_id) if kind is Kind.FIRST else self._last(waiting, origin_id)
        return None if start is None else start_body(start)

    def _about_stream(self, waiting: _Waiting) -> bool | None:
        settings, client, table = self._settings, waiting.client, self._table()
        if table is None or not (settings.is_current and self._is_current()):
            return None
        if waiting.request.kind is Kind.HAS_STREAM:
            return has_begun(settings, waiting.request.stream)
        append = table.lookup([b"EXEC"])  # only commands without keys can be checked here
        if (may_append := client is None or self._context.users.may(client.user, append)) is False:
            raise NoPermission("this user may not append to streams")
        return (may_append and record_beginning(settings, waiting.request.stream)) or None

    def _shards(self) -> list[ShardMembers]:
        context = self._context
        versions = dict(context.roster.versions())
        return [
            ShardMembers(
                it.id, versions.get(it.id, 0), members_of(it.nodes).encode(), context.primary_of(it.id)
            )
            for it in context.topology.shards
        ] + [ShardMembers(shard, at, b"", None) for shard, at in versions.items() if at == GONE_VERSION]

    def _has_caught_up(self, waiting: _Waiting) -> bool:
        """Return whether this node has every write that was acknowledged before the request arrived."""
        probes = self._psync.probes
        if waiting.needed_index is None and waiting.probe:
            waiting.needed_index = probes.commit_index_after(waiting.probe)
        if waiting.needed_index is not None:
            return self._context.replica.stream.index >= waiting.needed_index
        if not waiting.probe or self._now_us() - probes.sent_us >= PROBE_RETRY_US:
            number = probes.send(self._psync.info(of_all_members=False), wants_keepalive=False)
            waiting.probe = waiting.probe or number
        return False

    def _end(self) -> StreamPoint:
        stream = self._context.replica.stream
        return StreamPoint(stream.index, self._context.raft.term_at(stream.index), stream.offset, stream.crc)

    def _read(self, waiting: _Waiting, origin_id: int, bytes_max: int) -> LogRun | None:
        """Return the entries after the request's position, or None if this node has not reached it."""
        raft, reader, after = self._context.raft, waiting.reader, waiting.request.after
        assert reader is not None
        if waiting.request.origin_id not in (0, origin_id):
            raise OtherLog("the position is from another history of the shard")
        if after.index > self._context.replica.stream.index:
            if raft.is_leader and after.index > raft.last_index and self._has_caught_up(waiting):
                raise OtherLog("the position is beyond the end of the log")
            return None
        if reader.has_caught_up and after != self._end():
            raise OtherLog(f"the position is from another log: entry {after.index} differs")
        effects: list[memoryview] = []
        records, offset = [], int(after.offset)
        for _ in range(READS_MAX):
            if reader.has_caught_up or offset - after.offset > bytes_max // 2:
                break
            try:
                entries = reader.read(bytes_max // 2)
            except DataReplaced:
                if reader.position == after:
                    raise
                break
            for entry in entries:
                if entry.kind is EntryKind.EFFECTS:
                    effects.append(memoryview(entry.payload)[HEADER_BYTES:])
                    offset += len(effects[-1])
                elif entry.kind is EntryKind.SLOTS:
                    records.append(SlotChange(Offset(offset), decode_record(entry.payload)))
        times = self._times.between(origin_id, after.offset, reader.offset)
        gap = None if self._is_archiving() else self._times.open_gap(origin_id, self._context.wall_ms())
        if gap is not None and max(gap, after.offset) < reader.offset:  # this node is catching up
            times.append(TimePoint(max(gap, after.offset), 0))
        return LogRun(after, reader.position, b"".join(effects), records, times)

    def _first(self, origin_id: int) -> LogStart | None:
        context, raft = self._context, self._context.raft
        kept = [] if context.snapshots is None else context.snapshots.kept
        # A bulk load becomes the only snapshot. After two later ones, the log could hide it.
        if raft.first_index == 1 and len(kept) < 2 and not any(self._is_loaded(it.index) for it in kept):
            return self._start(LOG_START, origin_id, SlotRecord(), 0, 0)
        snapshot = next((it for it in kept if raft.first_index - 1 <= it.index <= self._end().index), None)
        if snapshot is None or (database := self._database.at(snapshot)) is None:
            return None
        record = decode_record(bytes.fromhex(snapshot.moves)) if snapshot.moves else SlotRecord()
        known = (self._times.reached_ms(origin_id, snapshot.point.offset), snapshot.created_ms)
        return self._start(snapshot.point, origin_id, record, database, min(filter(None, known), default=0))

    def _is_loaded(self, index: int) -> bool:
        """Return whether the snapshot at `index` is a restored file. That of a new cluster has index 1."""
        return (
            index == 1 or self._context.raft.entries(Index(index), Index(index), 1)[0].kind is EntryKind.LOAD
        )

    def _last(self, waiting: _Waiting, origin_id: int) -> LogStart | None:
        if not self._has_caught_up(waiting) or (database := self._database.at_end()) is None:
            return None
        context = self._context
        return self._start(self._end(), origin_id, context.moves.record, database, context.wall_ms() + 1)

    def _start(
        self, point: StreamPoint, origin_id: int, record: SlotRecord, database: int, time_ms: int
    ) -> LogStart:
        # The first shard's configuration also lists the slots of removed shards, which it does not own.
        slots = slots_in(self._context.shard.slots) - self._context.roster.orphans
        return LogStart(point, origin_id, record, ranges_of(slots), database, time_ms)
