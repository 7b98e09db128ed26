"""`ModelEngine`: an in-memory `Engine`. The caller supplies time, randomness and `defer`, which runs events.

This module owns the engine's states, the lanes with their MULTI and WATCH, and both ends of the effect
stream: a replica applies bytes that may be split anywhere, and a primary writes them in Valkey's format. The
data commands are in data.py.

Rules, each observed in Valkey:
1. Offsets count bytes of the effect stream. A command advances a replica's offset when it is applied. A MULTI
   without its EXEC does not, and is discarded when the feed breaks or the engine is promoted.
2. SELECT precedes an effect in a different database than the previous one, and the first effect after a
   promotion. In a transaction it comes after the MULTI. A replica keeps the last selected database, even when
   its feed breaks, and records it in its snapshots.
3. The effects of one execution unit (a command, an EXEC, one expired key) are wrapped in MULTI … EXEC if
   there is more than one.
4. A replica never expires keys. A primary does so in `tick`, which the caller may call at any rate, and
   whenever a command accesses an expired key.
5. There is at most one feed connection, and none while the engine is primary. The engine sends one request on
   it. Undelivered answers and bytes are lost when it breaks, and the next request reflects that.
6. A newer version may propagate a command that older versions do not know, and a replica skips unknown
   commands. Here `NEWER_VERSION` propagates MSETEX in place of a simple SET.

Methods only schedule their work through `defer`. So no event fires from inside a method, and a simulator
decides how long the engine takes. Deferred work of a killed engine is dropped. `crash` and `break_feed` are
for simulators and tests.

The only blocking command is BLPOP, the only scripts are those in scripts.py, and pub/sub supports one channel
per command and no patterns. Inline commands are not supported. The clock must return microseconds since 1970,
because expiries are absolute.
"""

import hashlib
import random
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import Enum
from fnmatch import fnmatchcase
from functools import partial

import msgpack

from azimuth.cluster.engine.protocol import EMPTY_STREAM, EngineEvents, Lane, checked_name
from azimuth.cluster.errors import EngineError
from azimuth.cluster.rdb.engine_format import DEFAULT_FORMAT
from azimuth.cluster.sim.model import connection_commands, data, functions
from azimuth.cluster.sim.model import move as model_move
from azimuth.cluster.sim.model import snapshot as model_snapshot
from azimuth.cluster.sim.model.acl import Users
from azimuth.cluster.sim.model.commands import COMMAND_TABLE, FUNCTION_COMMANDS, NEWER_COMMAND_TABLE
from azimuth.cluster.sim.model.effects import as_stream
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.sim.model.lane import ModelLane
from azimuth.cluster.sim.model.move import digest_value
from azimuth.cluster.sim.model.parser import CommandReader, cut_whole, pack
from azimuth.cluster.sim.model.replies import NULL_ARRAY, OK, Push, Refused, Reply, Status, encode
from azimuth.cluster.sim.model.snapshot import SnapshotFiles
from azimuth.cluster.types import Clock, Offset, Subscribers

MODEL_VERSION, NEWER_VERSION = "model 9.1", "model 9.2"
FEED_BYTES_MAX = 4 * 1024 * 1024

data.HANDLERS.update(model_move.HANDLERS | functions.HANDLERS)
NOT_QUEUED = (b"multi", b"exec", b"discard", b"watch")  # executed immediately inside MULTI


class _State(Enum):
    STOPPED = "stopped"
    BOOTING = "booting"
    REPLICA = "replica"
    PROMOTING = "promoting"
    PRIMARY = "primary"


@dataclass(slots=True, eq=False)
class Feed:
    """The state of the PSYNC handshake between a model engine, which acts as the replica, and its node."""

    asked: bool = False  # the node has received the engine's request
    answered: bool = False  # the node has answered, so stream bytes may follow
    loading: bool = False  # the answer is a snapshot that is not loaded yet
    taken: bool = False  # the engine has processed the answer


class ModelEngine:
    """An in-memory model of Valkey that implements `Engine`.

    `defer(callback)` must run the callbacks later, in order. `rng` chooses the members that SPOP removes;
    without it, SPOP removes the smallest. `files` stores snapshots; without it, snapshots are unavailable.
    """

    def __init__(
        self,
        *,
        events: EngineEvents,
        clock: Clock,
        defer: Callable[[Callable[[], None]], object],
        rng: random.Random | None = None,
        files: SnapshotFiles | None = None,
        version: str = MODEL_VERSION,
    ) -> None:
        self.events = events
        self.run_id = "0" * 40  # all model engines scan in the same order
        self.splits_script_errors = False
        self.format = DEFAULT_FORMAT
        self.parameters: dict[bytes, bytes] = {}
        self.import_mode = False
        self.has_functions = False  # clients may send FUNCTION; set this before `boot`
        # Gets the effects of each command or transaction and the offset after them, for checkers
        self.on_executed = Subscribers[[Offset, bytes]]()
        # Gets the same offset, and the keys that the command or transaction has changed
        self.on_changed = Subscribers[[Offset, Collection[bytes]]]()
        self._changed: dict[bytes, None] = {}  # by the running command or transaction
        self._version = version
        self._is_newer = version == NEWER_VERSION
        self._clock = clock
        self._defer = defer
        self._rng = rng
        self._files = files
        self._incarnation = 0  # changes at boot and kill, which invalidates earlier deferred work
        self._state = _State.STOPPED
        self._role_changes = 0  # detects a promotion that a demotion has overtaken
        self._is_tap_paused = False
        self._untapped: list[bytes] = []  # the effects since the pause of the tap began
        self._lanes: dict[int, ModelLane] = {}  # by client id
        self._blocked: list[ModelLane] = []  # the longest waiter is served first
        self._in_exec = False
        self._clients = 0
        self._start_over()

    def _start_over(self) -> None:
        """Reset all state, as for a new process."""
        self.busy_reply = b""  # the model runs no long scripts, but a fault or a test can set a BUSY reply
        self.users = Users()
        self.scripts: dict[bytes, bytes] = {}
        self._feed: Feed | None = None  # the newest connection to the feed
        self._feed_waiting = 0  # bytes handed to `feed` and not applied
        self._feed_was_full = False
        self._waiting: list[Callable[[], None]] = []  # answers deferred until the engine has a stream offset
        self._reset()

    def _reset(self) -> None:
        """Discard all data and the replication offset."""
        self._db = Keyspace(self._choose)
        self._db.on_touched.add(self._on_touched)
        self._db.newer = self._is_newer
        self._offset = EMPTY_STREAM
        self._fed = False  # has a position in the stream
        self._resync_pending = False  # a full resync is pending, so the current data is obsolete
        self._reader = CommandReader()
        self._transaction: list[Sequence[bytes]] | None = None  # an open MULTI from the feed
        self._unit_bytes = 0  # bytes of that transaction so far
        self._stream_database: int | None = 0  # database selected in the stream; None forces a SELECT

    def later(self, act: Callable[[], None]) -> None:
        """Defer `act`. It is dropped if the engine stops or restarts first."""
        self._defer(partial(self._unless_ended, self._incarnation, act))

    def _unless_ended(self, incarnation: int, act: Callable[[], None]) -> None:
        if self._incarnation == incarnation and self._state is not _State.STOPPED:
            act()

    # -- lifecycle

    def boot(self) -> None:
        assert self._state is _State.STOPPED, f"boot in state {self._state.value}"
        self._incarnation += 1
        self._state = _State.BOOTING
        self._start_over()
        self.later(self._on_started)

    def _on_started(self) -> None:
        self._state = _State.REPLICA
        self._connect_feed()
        self.events.on_booted(self._version, self.command_table)

    @property
    def command_table(self) -> list[list[object]]:
        """The reply of this version of the engine to COMMAND."""
        table = NEWER_COMMAND_TABLE if self._is_newer else COMMAND_TABLE
        return table + FUNCTION_COMMANDS if self.has_functions else table

    def kill(self) -> None:
        self._incarnation += 1
        self._state = _State.STOPPED
        for lane in list(self._lanes.values()):
            lane.close()

    def crash(self, reason: str) -> None:
        """Simulate an unexpected exit of the engine process, and report it through `on_died`."""
        self.kill()
        incarnation = self._incarnation
        self._defer(lambda: self.events.on_died(reason) if self._incarnation == incarnation else None)

    # -- replica

    def _connect_feed(self) -> None:
        """Open a new replication connection to the node, in place of any old one, and request the stream as
        PSYNC does."""
        feed = self._feed = Feed()

        def request() -> None:
            if self._feed is feed:
                feed.asked = True
                known = self._fed and not self._resync_pending
                self.events.on_feed_requested(self._offset if known else None)

        self.later(request)

    @property
    def loaded_bytes(self) -> int:
        return 0  # it loads a snapshot in one step

    def feed_full(self, offset: Offset, snapshot: str | None) -> None:
        name = None if snapshot is None else self._checked(snapshot)
        self._resync_pending = True
        self._answer(lambda: self._start_from(offset, name))
        if name is not None and self._feed is not None and self._feed.answered:
            self._feed.loading = self._feed_was_full = True

    def _start_from(self, offset: Offset, snapshot: str | None) -> None:
        self._reset()
        if snapshot is not None and self._files is not None:
            try:
                model_snapshot.load(self._db, self._files.read(snapshot), newer=self._is_newer)
                self._stream_database = self._db.database
            except (OSError, EngineError) as error:
                self.crash(f"snapshot {snapshot}: {error}")
                return
        self._stand_at(offset)
        if snapshot is not None and self._feed is not None:
            self._feed.loading = False
            self._report_drained()

    def feed_continue(self, offset: Offset) -> None:
        def proceed() -> None:
            assert offset == self._offset, f"continue from {offset}, the engine stands at {self._offset}"
            self._forget_partial()
            self._stand_at(offset)

        self._answer(proceed)

    def _answer(self, act: Callable[[], None]) -> None:
        """Schedule the full or partial resync with which the node has answered this engine's PSYNC request.

        The callback `act` performs the resync. Does nothing if the engine has not sent PSYNC on its current
        replication connection.
        """
        feed = self._feed
        if feed is None or not feed.asked:
            return
        feed.answered = True

        def take() -> None:
            if self._feed is feed:
                feed.taken = True
                act()

        self.later(take)

    def _stand_at(self, offset: Offset) -> None:
        self._offset, self._fed = offset, True
        self._answer_waiting()

    def feed(self, data: bytes | memoryview) -> None:
        feed = self._feed
        if feed is None or not feed.answered:
            return  # data for an earlier connection
        self._feed_waiting += len(data)
        if self._feed_waiting > FEED_BYTES_MAX:
            self._feed_was_full = True
        self.later(partial(self._apply, feed, bytes(data)))

    def feed_full_up(self) -> bool:
        loading = self._feed is not None and self._feed.loading
        return loading or self._feed_waiting > FEED_BYTES_MAX

    def _apply(self, feed: Feed, data: bytes) -> None:
        self._feed_waiting -= len(data)
        if self._feed is feed:
            self._db.fed, self._db.primary = True, False
            commands = cut_whole(data) if self._reader.is_empty else None
            if commands is not None:
                for argv, size in commands:
                    self._apply_command(argv, size)
            else:
                self._apply_cut_anywhere(data)
            self._db.fed = False
        self._report_drained()

    def _report_drained(self) -> None:
        if self._feed_was_full and not self.feed_full_up():
            self._feed_was_full = False
            self.events.on_feed_drained()

    def _apply_cut_anywhere(self, data: bytes) -> None:
        reader = self._reader
        reader.feed(data)
        before = reader.consumed
        while (argv := reader.next()) is not None:
            self._apply_command(argv, reader.consumed - before)
            before = reader.consumed

    def _apply_command(self, argv: Sequence[bytes], size: int) -> None:
        """Apply one command of `size` bytes from the replication stream.

        Commands inside MULTI are queued. They are applied, and the replication offset advances, only at EXEC.
        """
        self._unit_bytes += size
        name = argv[0].lower()
        if name == b"multi":
            self._transaction = []
        elif name == b"exec":
            for queued in self._transaction or ():
                self._apply_effect(queued)
            self._transaction = None
        elif self._transaction is not None:
            self._transaction.append(argv)
        else:
            self._apply_effect(argv)
        if self._transaction is None:
            self._offset = Offset(self._offset + self._unit_bytes)
            self._unit_bytes = 0

    def _apply_effect(self, argv: Sequence[bytes]) -> None:
        if self._is_newer and argv[0] == b"MSETEX":
            argv = (b"SET", argv[2], argv[3])
        handler = data.HANDLERS.get(argv[0].lower())
        if argv[0].lower() in connection_commands.MESSAGES:
            self.spread(connection_commands.MESSAGES[argv[0].lower()], argv[1], argv[2])
        elif argv[0].lower() == b"select":
            self._stream_database = int(argv[1])
        elif handler is not None:  # PING and the like change nothing
            self._db.select(self._stream_database or 0)
            handler(self._db, argv)

    def _forget_partial(self) -> None:
        self._reader = CommandReader()
        self._unit_bytes = 0
        self._transaction = None

    def break_feed(self) -> None:
        """Break the replication connection from the node into the engine, if there is one. The engine then
        reconnects."""
        feed = self._feed
        if feed is not None:
            self.later(lambda: self._on_feed_broken(feed))

    def _on_feed_broken(self, feed: Feed) -> None:
        if self._state is _State.REPLICA and self._feed is feed:
            self._forget_partial()
            self._connect_feed()
            if feed.asked:
                self.events.on_feed_lost()

    def ask_offset(self) -> None:
        self._when_offset_known(lambda: self.events.on_offset(self._offset))

    def ping(self, on_answer: Callable[[], None]) -> None:
        self.later(on_answer)

    def cpu_us(self) -> int:
        return 0  # its commands take no time

    def _when_offset_known(self, answer: Callable[[], None]) -> None:
        self.later(lambda: answer() if self._has_offset else self._waiting.append(answer))

    @property
    def _has_offset(self) -> bool:
        """Return whether the engine's replication offset is valid.

        A primary's offset is always valid. A replica's offset is valid once the replica has processed the
        reply to its PSYNC request.
        """
        return self.is_primary or (self._feed is not None and self._feed.taken)

    def _answer_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for answer in waiting:
            answer()

    # -- primary

    def promote(self) -> None:
        if self._state is _State.STOPPED:
            return  # the engine has died, and on_died is pending
        assert self._state is _State.REPLICA, f"promote in state {self._state.value}"
        self._state = _State.PROMOTING
        self._role_changes += 1
        change = self._role_changes
        self.later(lambda: self._promote() if change == self._role_changes else None)

    def _promote(self) -> None:
        if not self._fed or self._resync_pending:
            self.crash("promoted before it was fed")
            return
        self._forget_partial()
        self._feed = None
        self._state = _State.PRIMARY
        self._stream_database = None
        self._is_tap_paused, self._untapped = False, []
        self.events.on_promoted(self._offset)
        self._answer_waiting()

    def pause_tap(self, is_paused: bool) -> None:
        self._is_tap_paused = is_paused
        if self._untapped and not is_paused:
            self.later(self._flush_tap)

    def set_import_mode(self, enabled: bool) -> None:
        self.import_mode = enabled

    def demote(self) -> None:
        if self._state is _State.STOPPED:
            return  # as in promote
        assert self.is_primary or self._state is _State.PROMOTING, f"demote in state {self._state.value}"
        self._state = _State.REPLICA
        self._stream_database = 0  # like Valkey, rely on the next primary to send SELECT
        self._role_changes += 1
        for lane in list(self._lanes.values()):
            lane.end()
        self._connect_feed()

    def tick(self) -> None:
        """Delete expired keys and time out blocked clients, as Valkey's timer does. Replicas do nothing."""
        if self._state is _State.PRIMARY:
            self.later(self._expire)
            if self._blocked:
                self.later(self._end_waits)

    def _expire(self) -> None:
        self._begin_unit()
        if self.import_mode:
            return
        for database in self._db.databases:
            self._db.select(database)
            for key in sorted(self._db.expires):
                if self._state is _State.PRIMARY and self._db.is_expired(key):
                    self._db.expire_now(key)
                    self._end_unit()

    def _begin_unit(self, database: int = 0) -> None:
        self._changed.clear()
        self._db.select(database)
        self._db.now_ms = self._clock.now_us() // 1000
        self._db.primary = self._state is _State.PRIMARY
        self._db.import_mode, self._db.is_import_source = self.import_mode, False

    def _end_unit(self) -> None:
        """Send the writes of the command, transaction or key expiry that just ran to the replication stream,
        and advance the offset."""
        effects, self._db.effects = self._db.effects, []
        if not effects:
            return
        stream, self._stream_database = as_stream(effects, self._stream_database, newer=self._is_newer)
        self._offset = Offset(self._offset + len(stream))
        changed, self._changed = self._changed, {}
        self.on_changed.notify(self._offset, changed)
        self.on_executed.notify(self._offset, stream)
        self._flush_tap(stream)

    def replicate(self, argv: Sequence[bytes]) -> None:
        """Append a command to a primary's replication stream, without executing it or selecting a
        database."""
        if self._state is _State.PRIMARY:
            stream = pack(argv)
            self._offset = Offset(self._offset + len(stream))
            self._flush_tap(stream)

    def _flush_tap(self, *more: bytes) -> None:
        """Queue `more` effects, and write all queued ones to the tap unless it is paused."""
        self._untapped += more
        while self._untapped and not self._is_tap_paused and self._state is _State.PRIMARY:
            self._write_tap(self._untapped.pop(0))

    def _write_tap(self, stream: bytes) -> None:
        self.events.on_effects(stream)

    def _choose(self, members: list[bytes], count: int) -> list[bytes]:
        return self._rng.sample(members, count) if self._rng is not None else sorted(members)[:count]

    # -- lanes and their commands

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        self._clients += 1
        lane = ModelLane(self, self._clients, on_data, on_closed)
        if self._state is _State.STOPPED:
            lane.end_by(self._defer)
        else:
            self._lanes[lane.client_id] = lane
        return lane

    def has_blocked_client(self, key: bytes) -> bool:
        return any(key in lane.blocks_on for lane in self._blocked)

    def forget_lane(self, lane: ModelLane) -> None:
        self._lanes.pop(lane.client_id, None)
        if lane in self._blocked:
            self._blocked.remove(lane)

    def _on_touched(self, key: bytes) -> None:
        self._changed[key] = None
        gone = key not in self._db.data
        for lane in self._lanes.values():
            lane.on_touched(self._db.database, key, gone)

    def execute(self, lane: ModelLane, argv: list[bytes]) -> Reply:
        """Execute one command from the client connection `lane`, replicate its writes and return its
        reply."""
        self._begin_unit(lane.database)
        self._db.is_import_source = self.import_mode and lane.is_import_source
        reply = self._execute(lane, argv)
        self._end_unit()
        if self._blocked:
            self._serve_blocked()
        return reply

    def block(self, lane: ModelLane, keys: Sequence[bytes], timeout_s: float) -> None:
        lane.blocks_on = keys
        lane.blocks_until_us = self._clock.now_us() + int(timeout_s * 1e6) if timeout_s else 0
        self._blocked.append(lane)

    def _serve_blocked(self) -> None:
        """Serve the clients blocked in BLPOP whose lists now have an element. Each pop is replicated
        separately."""
        for lane in list(self._blocked):
            self._begin_unit(lane.database)
            found = self.pop_first(lane.blocks_on)
            self._end_unit()
            if found is not None:
                self._blocked.remove(lane)
                lane.unblock(found)

    def unblock(self, client_id: int, reply: Reply) -> int:
        """Unblock a client with `reply`. Returns 1 if the client was blocked, otherwise 0."""
        for lane in [lane for lane in self._blocked if lane.client_id == client_id]:
            self._blocked.remove(lane)
            lane.unblock(reply)
            return 1
        return 0

    def _end_waits(self) -> None:
        now_us = self._clock.now_us()
        for lane in [lane for lane in self._blocked if 0 < lane.blocks_until_us <= now_us]:
            self._blocked.remove(lane)
            lane.unblock(NULL_ARRAY)

    def pop_first(self, keys: Sequence[bytes]) -> Reply:
        """Pop from the first non-empty list among `keys` and return [key, element], or None."""
        for key in keys:
            if self._db.typed(key, list):
                return [key, self.call([b"LPOP", key])]
        return None

    def call(self, argv: list[bytes]) -> Reply:
        """Execute a nested data command, as `redis.call` does in a script, and return its reply.

        Its writes are replicated together with those of the outer command.
        """
        name = argv[0].lower()
        if name == b"time":
            return [b"%d" % part for part in divmod(self._clock.now_us(), 1_000_000)]
        if name in connection_commands.MESSAGES:
            return self.publish(connection_commands.MESSAGES[name], argv)
        return self._db.run(argv, lambda: data.HANDLERS[name](self._db, argv))

    @property
    def may_block(self) -> bool:
        return not self._in_exec

    def publish(self, kind: bytes, argv: list[bytes]) -> int:
        """Deliver a pub/sub message to this engine's subscribers and return their number.

        A primary also writes the command to the replication stream, even if there are no subscribers.
        """
        if self._db.primary:
            self._db.propagate(argv)
        return self.spread(kind, argv[1], argv[2])

    def spread(self, kind: bytes, channel: bytes, message: bytes) -> int:
        count = 0
        for lane in self._lanes.values():
            headers: list[list[bytes]] = [[kind]] if (kind, channel) in lane.channels else []
            for each, pattern in lane.channels if kind == b"message" else ():
                if each == b"pmessage" and fnmatchcase(channel, pattern):
                    headers.append([each, pattern])
            for header in headers:
                lane.push(encode(Push([*header, channel, message]), lane.resp3))
            count += len(headers)
        return count

    def _execute(self, lane: ModelLane, argv: list[bytes]) -> Reply:
        name = argv[0].lower()
        try:
            lane.check(name, argv, leads=self._db.primary)
        except Refused as refused:
            if name == b"exec":
                lane.leave_multi()
                reason = str(refused).removeprefix("ERR ")
                return Refused(f"EXECABORT Transaction discarded because of: {reason}")
            lane.abort = lane.queued is not None
            return refused
        if lane.queued is not None and name not in NOT_QUEUED:
            lane.queued.append(argv)
            return Status(b"QUEUED")
        return self._call(lane, name, argv)

    def _call(self, lane: ModelLane, name: bytes, argv: list[bytes]) -> Reply:
        handler = data.HANDLERS.get(name)
        self._db.select(lane.database)
        lane.tracking.on_command(name, argv)
        try:
            if handler is None:
                return connection_commands.HANDLERS[name](self, lane, argv)
            work = handler
            return self._db.run(argv, lambda: work(self._db, argv))
        except Refused as refused:
            return refused

    def exec(self, lane: ModelLane) -> Reply:
        """Handle EXEC: run all queued commands atomically and return their replies."""
        queued = lane.queued
        if queued is None:
            raise Refused("ERR EXEC without MULTI")
        abort, broken = lane.abort, self._watch_broken(lane)
        lane.leave_multi()
        if abort:
            raise Refused("EXECABORT Transaction discarded because of previous errors.")
        if broken:
            return NULL_ARRAY
        self._in_exec = True
        replies = [self._call(lane, argv[0].lower(), argv) for argv in queued]
        self._in_exec = False
        return replies

    def _watch_broken(self, lane: ModelLane) -> bool:
        """Return whether a key that the connection `lane` watches has changed or expired since WATCH."""
        return lane.watch_broken or any(
            self._db.is_expired(key, database)
            for (database, key), was_expired in lane.watched.items()
            if not was_expired
        )

    def watch(self, lane: ModelLane, keys: Sequence[bytes]) -> Reply:
        for key in keys:
            lane.watched.setdefault((lane.database, key), self._db.is_expired(key))
        return OK

    def digest_value(self, key: bytes) -> Reply:
        return digest_value(self._db, key)

    def role(self) -> Reply:
        if self._db.primary:
            return [b"master", self._offset, []]
        return [b"slave", b"127.0.0.1", 0, b"connected" if self._has_offset else b"connect", self._offset]

    def keys(self) -> list[bytes]:
        """Return all keys of database 0, for the simulator's checks."""
        self._db.select(0)
        return list(self._db.data)

    def peek(self, key: bytes) -> tuple[int, bytes] | None:
        """Return the expiry time, or 0, and the serialized value of a key in database 0, for the simulator's
        checks. Returns None if the key does not exist."""
        self._db.select(0)
        if (value := self._db.data.get(key)) is None:
            return None
        return self._db.expires.get(key, 0), msgpack.packb(model_snapshot.canonical(value))

    def libraries(self) -> dict[bytes, bytes]:
        """Return the code of each function library by its name, for the simulator's checks."""
        return dict(self._db.libraries)

    @property
    def is_running(self) -> bool:
        return self._state is not _State.STOPPED

    @property
    def is_primary(self) -> bool:
        return self._state is _State.PRIMARY

    # -- digest

    def ask_digest(self, on_digest: Callable[[Offset, str], None]) -> None:
        self._when_offset_known(lambda: on_digest(self._offset, self.digest()))

    def ask_last_digest(self, on_digest: Callable[[Offset, str], None], *, as_saved: bool = False) -> None:
        self.ask_digest(on_digest)  # the model's digest is always complete

    def digest(self) -> str:
        """Return a SHA-1 digest of all libraries, keys, values and expiries, in sorted order."""
        hashed = hashlib.sha1(usedforsecurity=False)
        for row in model_snapshot.rows(self._db):
            hashed.update(msgpack.packb(row))
        return hashed.hexdigest()

    # -- snapshots

    def _checked(self, name: str) -> str:
        if self._files is None:
            raise EngineError("this engine has no place for snapshots")
        return checked_name(name)

    def dump(self, name: str, on_dumped: Callable[[str], None]) -> None:
        self._checked(name)
        self._when_offset_known(lambda: on_dumped(self._dump(name)))

    def snapshot(self) -> bytes:
        return model_snapshot.dump(self._db, stream_database=self._stream_database or 0, newer=self._is_newer)

    def _dump(self, name: str) -> str:
        """Write a snapshot to the file `name`. Returns an error text, or "" on success."""
        assert self._files is not None
        try:
            self._files.write(name, self.snapshot())
        except OSError as error:
            return f"snapshot {name}: {error}"
        return ""
