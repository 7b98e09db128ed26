"""One follower, from its PSYNC or SYNC to the end of its connection.

    CONFIRMING ──> WAITING ──> SENDING ──> STREAMING
        └─────────────────────────────────────┘ partial sync

1. Nothing is answered until this node has every entry that was committed when the request arrived
   (probes.py). So a snapshot includes all writes acknowledged before the request, and an offset that the
   follower got from another member is not mistaken for one from another history.
2. The stream is the committed effects, with nothing added or removed, so a follower's offset is the shard's.
3. Whatever cannot continue ends the connection. The follower then reconnects, and resumes or copies again.
4. No data is read for a follower while its socket is full.
5. A follower never gets past a write that its server may be unable to apply (unsupported.py).
6. A follower with writes that this shard has lost is refused, because a full sync would erase them.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Final, NamedTuple

from azimuth.cluster.errors import NoPermission, ReplyError, SnapshotInvalid
from azimuth.cluster.front.commands.info import ReplicaInfo
from azimuth.cluster.front.lanes.lane import ReplyTo
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.session.host import Route
from azimuth.cluster.front.session.pipeline import Stall
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.psync.compatibility import functions_rdb
from azimuth.cluster.node.psync.full_sync import SnapshotDownload
from azimuth.cluster.node.psync.options import Options
from azimuth.cluster.node.psync.permissions import Visibility, visibility_of
from azimuth.cluster.node.psync.probes import Probes
from azimuth.cluster.node.psync.replication_id import OTHER_HISTORY, is_same_shard
from azimuth.cluster.node.psync.stream_edits import edit_effects
from azimuth.cluster.node.psync.unsupported import Follower, UnsupportedWrite
from azimuth.cluster.rdb.engine_format import DEFAULT_FORMAT
from azimuth.cluster.shard.log_reader import LogPositionGone, LogReader
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.types import Index, Offset

UNSENT_BYTES_MAX: Final = 512 << 10  # in the buffer of one follower's connection
PRIMARY_TIMEOUT_US: Final = 10_000_000  # for the answer to a probe, and for a keep-alive
DOWNLOAD_TIMEOUT_US: Final = 60_000_000  # for a follower that reads nothing of its snapshot
NEWLINE_US: Final = 1_000_000  # interval of the keep-alives while a snapshot is being taken


class NoMasterLink(ReplyError):
    """This node cannot serve a follower now. Replicas retry after this error code."""

    code = "NOMASTERLINK"


class SlotsMoved(ReplyError):
    """The shard no longer owns all slots that the follower named with REPLCONF."""

    code = "SLOTSMOVED"


class State(Enum):
    CONFIRMING = "confirming"  # waits until this node has caught up with the primary
    WAITING = "waiting"  # for the snapshot
    SENDING = "sending"  # the snapshot
    STREAMING = "streaming"
    CLOSED = "closed"


_INFO_STATES: Final = {State.SENDING: "send_bulk", State.STREAMING: "online"}


class Request(NamedTuple):
    """A follower's PSYNC or SYNC command."""

    spec: CommandSpec
    replication_id: bytes = b"?"
    offset: Offset = Offset(-1)  # the number of bytes that the follower has


@dataclass(slots=True)
class Statistics:
    """The totals of all followers since the node started."""

    full_syncs: int = 0
    partial_syncs: int = 0
    partial_syncs_refused: int = 0
    sent_bytes: int = 0


class Barrier(NamedTuple):
    """The newest write that a class of followers cannot get past. A follower at `offset` needs it next."""

    offset: Offset
    error: UnsupportedWrite


class Services(NamedTuple):
    """The parts of a node that its followers share."""

    context: NodeContext
    lanes: Lanes
    probes: Probes
    statistics: Statistics
    replication_id: Callable[[], bytes]
    branch_ends: Callable[[], dict[str, int]]
    databases: int
    barriers: dict[tuple[bytes, Follower], Barrier]  # by replication id and class of followers


def check_visibility(services: Services, user: str, spec: CommandSpec) -> Visibility:
    """Return what `user` may see of the stream. Raises NoPermission unless that includes all keys."""
    users = services.context.users
    if users.is_open:
        return Visibility(all_keys=True, all_channels=True)
    known = users.access.users.get(user)
    visibility = visibility_of("" if known is None else known.access, services.databases)
    if not visibility.all_keys:
        raise NoPermission(
            f"User {user} has no permissions to run the '{spec.name}' command: it needs the right to read "
            "all keys (~*) in all databases"
        )
    return visibility


class PsyncClient:
    """The state of one follower's connection. The server calls `step` periodically."""

    def __init__(self, services: Services, session: Session, options: Options, request: Request) -> None:
        self.state = State.CONFIRMING
        self.probe = 0  # the number of the first probe after the request
        self._services = services
        self._context = services.context
        self._now_us = services.context.host.now_us
        self._session = session
        self._options = options
        replica = services.context.replica
        engine = DEFAULT_FORMAT if replica.engine is None else replica.engine.format
        self._follower = options.follower(replica.engine_version, engine)
        self._request = request
        self._replication_id = b""  # set when this node has caught up
        self._needed_index: Index | None = None  # the primary's commit index after the request
        self._functions_offset: Offset | None = None  # the engine must reach it before FUNCTION DUMP
        self._download: SnapshotDownload | None = None
        self._reader: LogReader | None = None
        self._buffer = memoryview(b"")  # read from the log or the snapshot, but not yet written
        self._slots_version = -1  # of the slot record that was last checked
        self._acknowledged: Offset | None = None
        self.progress_us = self._acknowledged_us = self._now_us()  # of the last write or change of state

    # -- for INFO and the server's limits --------------------------------------------------------------------

    @property
    def buffered_bytes(self) -> int:
        """The memory that data for this follower take outside its connection."""
        return len(self._buffer.obj) if self._buffer else 0  # type: ignore[arg-type]  # it is bytes

    @property
    def lag_bytes(self) -> int:
        """The committed effects that the follower has not acknowledged, or not been sent if it sends no
        acknowledgements. It is 0 until the position is known."""
        if self._reader is None:
            return 0
        offset = self._acknowledged or self._reader.offset - len(self._buffer)
        return max(0, self._context.replica.stream.offset - offset)

    def info(self) -> ReplicaInfo:
        """Describe the follower for INFO and ROLE."""
        return ReplicaInfo(
            host=self._options.host or self._session.address.rpartition(":")[0],
            port=self._options.port or 0,
            state=_INFO_STATES.get(self.state, "wait_bgsave"),
            offset=self._acknowledged or 0,
            lag_s=(self._now_us() - self._acknowledged_us) // 1_000_000,
            kind="follower",
        )

    def on_acknowledged(self, offset: Offset) -> None:
        """Record the offset in a REPLCONF ACK, unless the follower cannot have that offset."""
        if self._reader is not None and 0 <= offset <= self._reader.offset:
            self._acknowledged, self._acknowledged_us = offset, self._now_us()

    # -- steps -----------------------------------------------------------------------------------------------

    def step(self, bytes_max: int) -> bool:
        """Do the next piece of work, which writes at most `bytes_max` bytes of data. Returns whether more
        work is ready. Closes the follower if it cannot continue."""
        session = self._session
        if session.closed or session.pipeline.stall is Stall.CLOSING or not session.replies.mode.is_off:
            self.close("the connection was closed")  # or RESET has turned replies on, which would mix in
            return False
        try:
            return self._step(bytes_max)
        except ReplyError as error:
            self.close(error.text, error)
        except (LogPositionGone, SnapshotInvalid) as error:
            self.close(str(error), NoMasterLink(str(error)))
        except UnsupportedWrite as error:
            self.close(str(error))
        return False

    def _step(self, bytes_max: int) -> bool:
        user, spec = self._session.user, self._request.spec
        visibility = check_visibility(self._services, user, spec)
        is_allowed = self._context.users.may(user, spec)
        if is_allowed is False:
            raise NoPermission(f"User {user} has no permissions to run the '{spec.name}' command")
        if self._replication_id not in (b"", self._services.replication_id()):
            raise NoMasterLink("the shard's replication id has changed")
        self._check_slots()
        if self._reader is not None:
            self._reader.check()
        if self._download is not None:
            self._download.check()
        if is_allowed is None:  # the engine has not evaluated the user's newest rules yet
            self._check_progress(PRIMARY_TIMEOUT_US, "the engine cannot check the user's permissions")
        elif self.state is State.CONFIRMING:
            self._confirm()
        elif self.state is State.WAITING:
            self._wait_for_file()
        elif self.state is State.SENDING:
            return self._send_file(bytes_max)
        else:
            return self._send_effects(bytes_max, visibility)
        return False

    def _enter(self, state: State) -> None:
        self.state, self.progress_us = state, self._now_us()

    def _check_progress(self, timeout_us: int, reason: str) -> None:
        """Raise NoMasterLink with `reason` if nothing has happened for `timeout_us`."""
        if self._now_us() - self.progress_us > timeout_us:
            raise NoMasterLink(reason)

    def _check_slots(self) -> None:
        """Raise SlotsMoved if the shard has given away a slot that the follower depends on.

        The record of a move is applied before any later entry can be read, so such a follower never receives
        the deletion of the moved keys.
        """
        moves = self._context.moves
        if not self._options.slots or moves.record.version == self._slots_version:
            return
        if self.state is State.CONFIRMING:
            return  # this node may not know yet that the shard has gained the slots
        self._slots_version = moves.record.version
        owned = [parse_slot_range(text) for text in moves.owned()]
        for first, last in self._options.slots:
            if not any(low <= first and last <= high for low, high in owned):
                shard = self._context.shard.id
                raise SlotsMoved(f"shard {shard} no longer owns all of the slots {first}-{last}")

    # -- the reply to PSYNC ----------------------------------------------------------------------------------

    def _confirm(self) -> None:
        """Begin a partial or a full sync, once this node has caught up with the primary."""
        context = self._context
        if self._needed_index is None:
            self._needed_index = self._services.probes.commit_index_after(self.probe)
        if self._needed_index is None or context.replica.stream.index < self._needed_index:
            reason = "this node is behind its shard's primary or cannot reach it; try another node"
            self._check_progress(PRIMARY_TIMEOUT_US, reason)
            return
        if context.installing or not self._services.replication_id():
            return
        self._replication_id = self._services.replication_id()
        self._enter(State.WAITING)
        self._check_history()
        self._check_slots()
        if self._options.is_functions_only:
            self._functions_offset = context.replica.stream.offset
        elif self._options.is_rdb_only or not self._maybe_continue():
            if context.snapshots is None:
                raise SnapshotInvalid("this node takes no snapshots")
            log = None if self._options.is_rdb_only else context.committed_log
            own, requested = (
                self._replication_id.decode(),
                self._request.replication_id.decode(errors="replace"),
            )
            self._download = SnapshotDownload(
                context.snapshots,
                log,
                self._follower,
                for_redis_7_0=self._options.may_be_redis_7_0,
                has_copy=requested in self._services.branch_ends() or is_same_shard(requested, own),
            )

    def _check_history(self) -> None:
        """Raise NoMasterLink if the follower has writes that this shard has lost. After most other
        errors, a stock server would fall back to SYNC."""
        own, requested = self._replication_id.decode(), self._request.replication_id.decode(errors="replace")
        end = self._services.branch_ends().get(requested)
        if self._request.offset > (end or 0) and (end is not None or is_same_shard(requested, own)):
            raise NoMasterLink(
                f"{OTHER_HISTORY} with older data or none, so this replica may have the only copy. To "
                "replace its data, run REPLICAOF NO ONE on it and attach it again"
            )

    def _maybe_continue(self) -> bool:
        """Begin a partial sync if the log continues the follower's position. Returns whether it does."""
        services, request = self._services, self._request
        if request.replication_id.decode(errors="replace") in services.branch_ends():
            with suppress(LogPositionGone):
                self._reader = self._context.committed_log.read_from(request.offset)
        barrier = services.barriers.get((self._replication_id, self._follower))
        if self._reader is not None and barrier is not None and request.offset <= barrier.offset:
            if not barrier.error.may_copy_again:  # the server would delete its data, and fail to load ours
                raise NoMasterLink(str(barrier.error))
            self._reader.close()
            self._reader = None
        if self._reader is None:
            services.statistics.partial_syncs_refused += request.replication_id != b"?"
            return False
        services.statistics.partial_syncs += 1
        self._log_start("partial", request.offset)
        needs_id = self._options.has_psync2 or request.replication_id != self._replication_id
        self._write(b"+CONTINUE%b\r\n" % (b" " + self._replication_id if needs_id else b""))
        self._enter(State.STREAMING)
        return True

    def _wait_for_file(self) -> None:
        download = self._download
        if download is None:
            self._request_functions()
        elif (snapshot := download.prepare()) is not None:
            self._reader = download.reader
            self._begin_file(Offset(snapshot.offset), snapshot.size)
        elif self._now_us() - self.progress_us >= NEWLINE_US:
            self._write(b"\n")

    def _request_functions(self) -> None:
        """Ask the engine for its function libraries, once it has applied the needed part of the log."""
        self._check_progress(PRIMARY_TIMEOUT_US, "the engine does not answer")
        replica, offset = self._context.replica, self._functions_offset
        route = {Serving.PRIMARY: Route.PRIMARY, Serving.REPLICA: Route.REPLICA}.get(replica.serving)
        if offset is None or route is None or self._context.installing:
            return
        if replica.applied_offset < offset:
            replica.poll_offset()
            return
        self._functions_offset = None
        lane = self._services.lanes.shared(route, 2, None)
        lane.submit(ReplyTo(partial(self._on_functions, offset)), encode_command([b"FUNCTION", b"DUMP"]))

    def _on_functions(self, offset: Offset, reply: bytes) -> None:
        if self.state is State.WAITING and reply[:1] == b"$":
            self._buffer = memoryview(functions_rdb(reply.partition(b"\r\n")[2][:-2]))
            self._begin_file(offset, len(self._buffer))

    def _begin_file(self, offset: Offset, size: int) -> None:
        """Announce an RDB file of `size` bytes with the data at `offset`."""
        self._services.statistics.full_syncs += 1
        self._log_start("full", offset)
        if self._request.spec.name == "psync":
            self._write(b"+FULLRESYNC %b %d\r\n" % (self._replication_id, offset))
        self._write(b"$%d\r\n" % size)
        self._enter(State.SENDING)

    def _log_start(self, sync: str, offset: Offset) -> None:
        session = self._session
        self._context.log.info(
            "follower_connected", address=session.address, user=session.user, sync=sync, offset=offset
        )

    # -- sending ---------------------------------------------------------------------------------------------

    def _send_file(self, bytes_max: int) -> bool:
        download = self._download
        if self._is_socket_full():
            self._check_progress(DOWNLOAD_TIMEOUT_US, "the follower does not read its snapshot")
            return False
        if not self._buffer and download is not None:
            self._buffer = memoryview(download.next_chunk())
        self._write_buffered(bytes_max)
        if self._buffer or (download is not None and not download.is_complete):
            return True
        if self._reader is None:
            self.close("the file was sent")
        else:
            assert download is not None
            download.close()
            self._download = None
            self._enter(State.STREAMING)
        return True

    def _send_effects(self, bytes_max: int, visibility: Visibility) -> bool:
        reader = self._reader
        assert reader is not None
        if self._is_socket_full():
            return False
        if not self._buffer:
            if reader.has_caught_up:
                self._check_progress(
                    PRIMARY_TIMEOUT_US, "this node has lost contact with its shard's primary"
                )
                return False
            rewrite = partial(
                edit_effects, follower=self._follower, masks_messages=not visibility.all_channels
            )
            offset = reader.offset
            try:
                self._buffer = memoryview(reader.read_effects(bytes_max, rewrite))
            except UnsupportedWrite as error:
                self._remember(Barrier(offset, error))
                raise
        self._write_buffered(bytes_max)
        return bool(self._buffer) or not reader.has_caught_up

    def _remember(self, barrier: Barrier) -> None:
        barriers, key = self._services.barriers, (self._replication_id, self._follower)
        if key not in barriers or barriers[key].offset <= barrier.offset:
            barriers[key] = barrier

    def _is_socket_full(self) -> bool:
        output = self._session.output
        return output.is_backpressured or output.send_progress().unsent > UNSENT_BYTES_MAX

    def _write_buffered(self, bytes_max: int) -> None:
        data, rest = self._buffer[:bytes_max], self._buffer[bytes_max:]
        self._buffer = rest or memoryview(b"")  # an empty slice would keep the data in memory
        if data:
            self._write(bytes(data))

    def _write(self, data: bytes) -> None:
        self._session.output.write(data)
        self._services.statistics.sent_bytes += len(data)
        self.progress_us = self._now_us()

    def close(self, reason: str, error: ReplyError | None = None) -> None:
        """Release the snapshot and the log, and close the connection. `error` is sent only if the request has
        not been answered yet. Idempotent."""
        if self.state is State.CLOSED:
            return
        session, download = self._session, self._download
        is_unanswered = self.state in (State.CONFIRMING, State.WAITING)
        self.state, self._buffer = State.CLOSED, memoryview(b"")
        reader = self._reader or (None if download is None else download.reader)
        if reader is not None:
            reader.close()
        if download is not None:
            download.close()
        self._context.log.info("follower_disconnected", address=session.address, reason=reason)
        if not session.closed and session.pipeline.stall is not Stall.CLOSING:
            if error is not None and is_unanswered:
                session.output.write(error.resp())
            session.disconnect()
