"""Measures what a user's program experiences, from the bytes that pass between it and the nodes.

Only data commands count (commands.py). Replies are matched to commands in order. That is exact, except on a
connection that subscribes or turns its replies off; the later commands of such a connection are only checked
for changes to the scenario's keys. No keys or values are kept.

A **pause** begins when the program sends a command or loses one, and ends with the next answer of that shard.
So it includes the program's timeouts and retries, but neither idle time nor the wait of a blocking command.
"""

import re
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal, NamedTuple

from azimuth.cluster.front.protocol.resp import CommandParser, CommandTooLarge, ProtocolError, ReplySplitter
from azimuth.cluster.live.app.commands import SCRIPTS, CommandKind, Interference, Risk
from azimuth.cluster.live.faults.silence import Silence
from azimuth.cluster.scenario.schema import ROUTER
from azimuth.cluster.types import NodeId, ShardId

BUCKET_US: Final = 10_000
WAIT_US_LEAST: Final = 250_000
ERROR_KINDS_MAX: Final = 20  # scripts can return any error code
ERROR_CODE_BYTES_MAX: Final = 24

# After these, a connection does not get exactly one reply for each command.
UNMATCHED: Final = frozenset({b"subscribe", b"psubscribe", b"ssubscribe", b"monitor", b"psync", b"sync"})
NOT_EXECUTED: Final = (b"-MOVED ", b"-ASK ")
# Libraries provoke these errors by design: they load a script or function only if it is missing, and create a
# consumer group, library or index without asking whether it exists.
HANDLED: Final = re.compile(
    rb"-(NOSCRIPT|BUSYGROUP) |-ERR Function not found"
    rb"|-(ERR |SEARCH_INDEX_EXISTS )?(Library|Index) .*already exists"
)
# These errors do not end a pause.
UNAVAILABLE: Final = frozenset(
    {"BUSY", "CLUSTERDOWN", "INDOUBT", "LOADING", "READONLY", "REFUSED", "TRYAGAIN"}
)
QUEUED: Final = b"+QUEUED\r\n"
NULLS: Final = (b"$-1\r\n", b"*-1\r\n", b"_\r\n", b"*0\r\n", b"~0\r\n")

# sent: data commands. answered, errors, unanswered: what became of them; redirects and HANDLED errors
# are in none of the three.
# refused: connections that no node accepted. disconnects: idle connections that a node closed.
Event = Literal["sent", "answered", "errors", "unanswered", "refused", "disconnects"] | Interference


class Place(NamedTuple):
    """The destination of a command."""

    shard: ShardId  # of its keys; for a command without keys, of the node
    node: NodeId | None  # None for a router

    @property
    def process(self) -> NodeId:
        """The node or router, as the steps of a scenario name it."""
        return self.node or ROUTER


class Write(NamedTuple):
    """A write that a node has acknowledged."""

    risk: Risk
    name: str  # of the command, in upper case
    place: Place
    at_us: int  # the start of its time bucket
    is_reply_dropped: bool


class Wait(NamedTuple):
    """The time in which a command had no reply, and its connection stayed open."""

    place: Place
    from_us: int
    until_us: int
    is_blocking: bool


@dataclass(slots=True)
class Traffic:
    """The number of events of each kind, by their place and the start of their time bucket in
    microseconds."""

    buckets: defaultdict[Event, Counter[tuple[int, Place]]] = field(
        default_factory=lambda: defaultdict(Counter)
    )
    error_codes: Counter[str] = field(default_factory=Counter)
    handled_codes: Counter[str] = field(default_factory=Counter)
    connections: int = 0
    longest_pause_us: int = 0
    # The shards for which a command still waited on a silent connection when they last answered.
    hanging: set[ShardId] = field(default_factory=set)
    writes: set[Write] = field(default_factory=set)
    waits: list[Wait] = field(default_factory=list)  # of WAIT_US_LEAST or more, not on silent connections
    timeouts: list[tuple[int, ShardId]] = field(default_factory=list)  # when it closed a silent connection

    def add(self, event: Event, at_us: int, place: Place) -> None:
        self.buckets[event][at_us - at_us % BUCKET_US, place] += 1

    def places(self, event: Event, from_us: int = 0, until_us: int | None = None) -> Counter[Place]:
        """Return the number of events at each place, in the buckets that begin in the given period."""
        found: Counter[Place] = Counter()
        for (at_us, place), count in self.buckets[event].items():
            if from_us <= at_us and (until_us is None or at_us < until_us):
                found[place] += count
        return found

    def shards(self, event: Event, from_us: int = 0, until_us: int | None = None) -> Counter[ShardId]:
        """Return the number of events at each shard in the given period."""
        found: Counter[ShardId] = Counter()
        for place, count in self.places(event, from_us, until_us).items():
            found[place.shard] += count
        return found

    def count(self, event: Event, from_us: int = 0, until_us: int | None = None) -> int:
        """Return the number of events in the given period."""
        return self.places(event, from_us, until_us).total()


class Pending(NamedTuple):
    """A command that has no reply yet."""

    kind: CommandKind
    place: Place
    sent_us: int


class TrafficMeter:
    """A thread-safe collector of the traffic of many connections."""

    def __init__(self, now_us: Callable[[], int], classify: Callable[[Sequence[bytes]], CommandKind]) -> None:
        self.now_us = now_us
        self.classify = classify
        self.open_connections = 0
        self._lock = threading.Lock()
        self._traffic = Traffic()
        self._paused_us: dict[ShardId, int] = {}  # since when a shard has only failed
        self._answering: dict[ShardId, Place] = {}  # from where each shard has answered last

    def observe(self, place: Place, silence: Silence) -> ConnectionObserver:
        """Count a new connection to `place`, and return the observer for its bytes."""
        with self._lock:
            self._traffic.connections += 1
            self.open_connections += 1
        return ConnectionObserver(self, place, silence)

    def on_closed(self) -> None:
        with self._lock:
            self.open_connections -= 1

    def add(self, event: Event, place: Place) -> None:
        with self._lock:
            self._traffic.add(event, self.now_us(), place)

    def add_answer(self, command: Pending) -> None:
        self.add("answered", command.place)
        with self._lock:
            self._answering[command.place.shard] = command.place
            self._traffic.hanging.discard(command.place.shard)
            self._extend_pause(command, ends=True)

    def add_writes(self, commands: Collection[Pending], *, is_reply_dropped: bool) -> None:
        at_us = self.now_us() // BUCKET_US * BUCKET_US
        with self._lock:
            for kind, place, _ in commands:
                name = kind.name.decode("ascii", "backslashreplace").upper()
                self._traffic.writes.add(Write(kind.risk, name, place, at_us, is_reply_dropped))

    def add_error(self, command: Pending, code: str) -> None:
        self.add("errors", command.place)
        with self._lock:
            codes = self._traffic.error_codes
            codes[code if code in codes or len(codes) < ERROR_KINDS_MAX else "other"] += 1
            self._extend_pause(command, ends=code not in UNAVAILABLE)

    def add_handled_error(self, command: Pending, code: str) -> None:
        with self._lock:
            self._traffic.handled_codes[code] += 1
            self._extend_pause(command, ends=True)

    def add_unanswered(self, command: Pending) -> None:
        self.add("unanswered", command.place)
        with self._lock:
            self._extend_pause(command, ends=False)

    def add_wait(self, since_us: int, hanging: Collection[ShardId]) -> None:
        """Record that the program has waited for a lost reply from `since_us` until now. `hanging` has the
        shards of those commands that it lost on a silent connection."""
        with self._lock:
            self._traffic.hanging.update(hanging)
            self._traffic.timeouts += [(self.now_us(), shard) for shard in hanging]
            self._traffic.longest_pause_us = max(self._traffic.longest_pause_us, self.now_us() - since_us)

    def end_wait(self, command: Pending) -> None:
        """Record that `command` has received any reply, or that its connection has closed."""
        if (now_us := self.now_us()) - command.sent_us >= WAIT_US_LEAST:
            wait = Wait(command.place, command.sent_us, now_us, command.kind.is_blocking)
            with self._lock:
                self._traffic.waits.append(wait)

    def _extend_pause(self, command: Pending, *, ends: bool) -> None:
        now_us, shard = self.now_us(), command.place.shard
        since_us = now_us if command.kind.is_blocking else command.sent_us
        if shard in self._paused_us:
            since_us = min(since_us, self._paused_us.pop(shard))
            if ends and command.kind.is_blocking:  # the shard was available once it accepted the command
                now_us = command.sent_us
        if not ends:
            self._paused_us[shard] = since_us
        self._traffic.longest_pause_us = max(self._traffic.longest_pause_us, now_us - since_us)

    def add_refusal(self, nodes: Collection[NodeId | None]) -> None:
        """Record a connection that none of `nodes` has accepted. It counts only for the shards that one of
        them has served last, because client libraries also connect to nodes that they do not use."""
        with self._lock:
            for place in self._answering.values():
                if place.node in nodes:
                    self._traffic.add("refused", self.now_us(), place)
                    self._extend_pause(Pending(CommandKind(b""), place, self.now_us()), ends=False)

    def count(self, event: Event) -> int:
        with self._lock:
            return self._traffic.count(event)

    def busiest_shard(self) -> ShardId | None:
        """Return the shard that has answered most commands, or None if none has answered."""
        with self._lock:
            answered = self._traffic.shards("answered")
        return max(sorted(answered), key=answered.__getitem__, default=None)

    def answering_shards(self, since_us: int) -> set[ShardId]:
        with self._lock:
            return set(self._traffic.shards("answered", since_us))

    def take(self) -> Traffic:
        """Return the traffic so far, and start counting from zero."""
        with self._lock:
            taken, self._traffic = self._traffic, Traffic()
            self._paused_us.clear()
        return taken


class ConnectionObserver:
    """A parser of both directions of one connection, which reports to a `TrafficMeter`. It withholds the
    bytes that `silence` drops."""

    def __init__(self, meter: TrafficMeter, place: Place, silence: Silence) -> None:
        self._meter = meter
        self._place = place
        self._silence = silence
        self._commands: CommandParser | None = CommandParser()  # None after a protocol error
        self._replies = ReplySplitter()
        self._waiting: deque[Pending] = deque()
        self._lost_us: int | None = None  # when it first left a command unanswered
        self._hanging: set[ShardId] = set()  # of the commands that it has lost silently
        self._matches_replies = True
        self._in_use: Place | None = None  # of its last data command, until the program ends the connection
        self._queued_risk = Risk.NONE  # of the open transaction
        self._is_redirected = False  # the open transaction has had a redirect
        self._is_silent = False

    def is_silent(self) -> bool:
        """Return whether the connection drops all bytes."""
        return self._is_silent or self._silence.covers(self._place.process)

    def on_request_bytes(self, data: bytes) -> bool:
        if self._commands is not None:
            self._commands.feed(data)
        while (kind := self._next_command()) is not None:
            self._on_command(kind)
        if self.is_silent():
            self._become_silent()
        return not self._is_silent

    def _next_command(self) -> CommandKind | None:
        """Return the next complete command, or None if there is none."""
        try:
            command = None if self._commands is None else self._commands.next()
        except CommandTooLarge:
            return CommandKind(b"")  # the node replies with an error
        except ProtocolError:
            self._commands, self._matches_replies = None, False
            return None
        if command is None:
            return None
        words = [word.lower() for word in command.args[:3]]
        if words in ([b"client", b"reply", b"off"], [b"client", b"reply", b"skip"]):
            self._matches_replies = False
        return self._in_transaction(self._meter.classify(command.args))

    def _in_transaction(self, kind: CommandKind) -> CommandKind:
        """Return `kind`, but for EXEC with the risk and the shard of the commands before it."""
        if kind.name == b"exec":
            risk = max(self._queued_risk, Risk.SCRIPT) if self._queued_risk else Risk.NONE
            return replace(kind, risk=risk, shard=self._in_use.shard if self._in_use else None)
        self._queued_risk = Risk.NONE if kind.name == b"multi" else max(self._queued_risk, kind.risk)
        return kind

    def _on_command(self, kind: CommandKind) -> None:
        place = Place(kind.shard or self._place.shard, self._place.node)
        if not self._matches_replies:
            if kind.interference is not None:
                self._meter.add(kind.interference, place)
            return
        self._waiting.append(Pending(kind, place, self._meter.now_us()))
        self._matches_replies = kind.name not in UNMATCHED
        if kind.is_data:
            self._meter.add("sent", place)
            self._in_use = place
        elif kind.name == b"quit":
            self._in_use = None

    def on_reply_bytes(self, data: bytes) -> bool:
        replies = [] if self._is_silent else self._split(data)
        writes = self._writes_acknowledged_by(replies)
        risk = max((command.kind.risk for command in writes), default=Risk.NONE)
        if self.is_silent() or (risk and self._silence.on_write(self._place.process, risk)):
            self._become_silent()
        self._meter.add_writes(writes, is_reply_dropped=self._is_silent)
        for reply in replies:
            is_push = reply[:1] == b">"  # in RESP3, a subscription is confirmed by a push message
            if self._waiting and (not is_push or self._waiting[0].kind.name in UNMATCHED):
                self._count_reply(self._waiting.popleft(), reply)
        return not self._is_silent

    def _split(self, data: bytes) -> list[bytes]:
        if not self._matches_replies and not self._waiting:
            return []
        try:
            return self._replies.feed(data)
        except ValueError:  # for example the snapshot that follows PSYNC
            self._matches_replies = False
            self._waiting.clear()
            return []

    def _writes_acknowledged_by(self, replies: Sequence[bytes]) -> list[Pending]:
        answers = (reply for reply in replies if reply[:1] != b">")
        return [
            command
            for command, reply in zip(self._waiting, answers, strict=False)
            if command.kind.risk and reply[:1] != b"-" and reply != QUEUED and reply not in NULLS
        ]

    def _count_reply(self, command: Pending, reply: bytes) -> None:
        kind, is_error = command.kind, reply[:1] == b"-"
        if not self._is_silent:
            self._meter.end_wait(command)
        is_redirect = reply.startswith(NOT_EXECUTED)
        self._is_redirected = kind.name != b"multi" and (self._is_redirected or is_redirect)
        if is_redirect or (self._is_redirected and reply.startswith(b"-EXECABORT ")):
            return
        # A script that fails keeps its earlier writes.
        may_have_run = not is_error or kind.name in SCRIPTS or reply.startswith((b"-INDOUBT", b"-EXECUTED"))
        if kind.interference is not None and may_have_run:
            self._meter.add(kind.interference, command.place)
        if kind.is_data and is_error:
            code = (reply[1 : 1 + ERROR_CODE_BYTES_MAX].split() or [b"ERR"])[0]
            add = self._meter.add_handled_error if HANDLED.match(reply) else self._meter.add_error
            add(command, code.decode("ascii", "backslashreplace"))
        elif kind.is_data and reply != QUEUED:
            self._meter.add_answer(command)

    def _become_silent(self) -> None:
        """Drop all bytes from now on. A program that waits here is never told that the node has failed."""
        self._is_silent = True
        self._hanging.update(command.place.shard for command in self._waiting if command.kind.is_data)
        self._abandon_commands()

    def _abandon_commands(self) -> None:
        while self._waiting:
            command = self._waiting.popleft()
            if command.kind.interference is not None:  # it may have been executed
                self._meter.add(command.kind.interference, command.place)
            if command.kind.is_data:
                self._meter.add_unanswered(command)
                if self._lost_us is None:
                    self._lost_us = self._meter.now_us() if command.kind.is_blocking else command.sent_us

    def hides_close(self) -> bool:
        if self._waiting and self.is_silent():
            self._become_silent()
        return self.is_silent()

    def on_requests_ended(self) -> None:
        self._in_use = None

    def on_closed(self) -> None:
        if self._waiting and not self.is_silent():
            self._meter.end_wait(self._waiting[0])
        self._abandon_commands()
        if self._lost_us is not None:
            self._meter.add_wait(self._lost_us, self._hanging)
        elif self._in_use is not None:
            self._meter.add("disconnects", self._in_use)
        self._meter.on_closed()
