"""The common path of clients' commands in C (cluster/native), as a node drives it.

The core does for plain commands what session, lane and gate do, by the same rules, on a connection to the
engine of its own. Here is what it must be told, and what becomes of what it says. A session that has nothing
special under way lets it have the client's bytes; at the first command that is not common they come back.

Told before anything leaves this node: how far the log is committed, until when the lease holds, which slots
are ours. So the core never lets a reply out that Python would have kept back.

Clients in other databases than 0 stay Python's: an engine that a script keeps busy refuses SELECT, and what
follows on that connection would be executed in the database before.

`NativePath` passes bytes between sessions, core and engine. Where the system has epoll, a subclass in
cluster/runtime leaves that to a thread.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.engine.protocol import Engine, Lane
from azimuth.cluster.errors import InDoubt, NotLeader, TryAgain
from azimuth.cluster.front.commands.determinism import safe_arity
from azimuth.cluster.front.engine.cursors import CURSOR_AT
from azimuth.cluster.front.engine.users import DEFAULT
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, Disposition
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.session.effect_limits import LIMITED_COMMANDS
from azimuth.cluster.types import SLOT_COUNT, Offset, Slot

COMMON_BYTES_MAX = 64 << 10  # of a command; what is larger is Python's
RECONNECT_US = 100_000
LEASE_STEP_US = 20_000  # the core need not hear of every ack that renews the lease a little
IS_COMMON, READS_A_KEY, MAY_WRITE, CHANGES_ANY, UNLESS_KEEPTTL = 1, 2, 4, 8, 16  # as in commands.h
SCRIPTED = frozenset({"eval", "eval_ro", "evalsha", "evalsha_ro", "fcall", "fcall_ro"})
_SLOW = struct.Struct("=QQ")  # a client, and the size of its command, which follows
NOT_COMMON = SCRIPTED | CURSOR_AT.keys() | LIMITED_COMMANDS  # besides those whose keys may stand anywhere


class NativeState(NamedTuple):
    """`sent` commands, of which so many were `answered` by the engine; so many replies have `left`."""

    boundary: int  # the newest offset that the engine told
    sent: int
    answered: int
    left: int
    role_refused: bool  # it did not tell one when it was asked
    broken: bool  # the connection has to go
    slow: bool  # the engine has taken long over commands that were not fetched yet


class Core(Protocol):
    """`Front` of cluster/native. Clients are numbers."""

    def learn(
        self, name: bytes, arity: int, first_key: int, last_key: int, step: int, flags: int, /
    ) -> bool: ...
    def own(self, slots: bytes, /) -> None: ...
    def reset(self, offset: int, /) -> None: ...
    def serve(self, engine: int = -1, /) -> None: ...
    def hold(self, held: bool, /) -> None: ...
    def lose(self, in_doubt: bytes, try_again: bytes, /) -> list[int]: ...
    def advance(self, committed: int, lease_until_us: int, proven: int, /) -> None: ...
    def effects(self, data: bytes, /) -> None: ...
    def ask_role(self) -> None: ...
    def standing(self) -> tuple[int, int, int, int, bool, bool, bool]: ...
    def note_slow_from(self, slow_us: int, /) -> None: ...
    def take_slow(self) -> bytes: ...
    def waiting_bytes(self) -> int: ...
    def counters(self) -> tuple[int, int, int]: ...
    def taken(self, client: int, /) -> tuple[int, bytes, int, int, int]: ...
    def adopt(self, socket: int = -1, tls: object = None, /) -> int: ...
    def close(self, client: int, /) -> None: ...
    def receive(self, client: int, data: bytes, /) -> None: ...
    def introduce(self, client: int, greeting: bytes, /) -> None: ...
    def has_unread(self, client: int, /) -> bool: ...
    def sweep(self) -> None: ...
    def lose_client(self, client: int, in_doubt: bytes, try_again: bytes, /) -> None: ...

    # Without a thread:
    def set_backpressure(self, client: int, backpressured: bool, /) -> None: ...
    def end(self, client: int, /) -> None: ...
    def hear_engine(self, data: bytes, now_us: int, /) -> None: ...
    def turn(self, now_us: int, /) -> tuple[bytes, list[tuple[int, bytes, bytes | None]]]: ...

    # The log (cluster/node/native_handoff.py):
    def use_key(self, key: bytes, seed: int, /) -> bool: ...
    def hand_off_log(self, *terms: object) -> None: ...
    def fetch_log(self, is_over: bool, now_us: int, /) -> tuple[Any, ...]: ...
    def log_calls(self) -> bool: ...
    def log_lease(self) -> int: ...
    def is_clean(self, key: bytes, offset: int, /) -> bool: ...
    def hear_for_log(self, peer: int, data: bytes, now_us: int, /) -> None: ...
    def turn_log(self, written: bool, now_us: int, /) -> tuple[int, bytes, list[bytes], int]: ...
    def say_to_peer(self, peer: int, message: bytes, /) -> None: ...
    def note_boundary(self, boundary: int, /) -> None: ...
    def let_disk_go(self) -> int: ...


class ThreadCore(Core, Protocol):
    """With a thread."""

    def start(self) -> int: ...
    def write(self, client: int, data: bytes, /) -> None: ...
    def read_on(self, client: int, may_block: bool, /) -> None: ...
    def finish(self, client: int, at_once: bool, /) -> None: ...
    def take_events(self) -> list[tuple[int, bytes | None, bool, bool, bool]]: ...
    def end_events(self) -> None: ...
    def held_bytes(self) -> int: ...
    def send_progress(self, client: int, /) -> tuple[int, int]: ...


class NativePathHost(Protocol):
    """What it asks of its node."""

    def now_us(self) -> int: ...
    def call_soon(self, callback: Callable[[], None]) -> None: ...
    def on_boundary(self, offset: Offset, *, is_awaited: bool) -> None:
        """Whole commands end there. `is_awaited`: wake us once that is committed."""
        ...

    def on_native_path_lost(self) -> None:
        """Its connection to the engine."""
        ...

    def on_slow(self, said: list[tuple[object, bytes]]) -> None:
        """The engine has taken long over these commands of these sessions."""
        ...


class Receiver(Protocol):
    """As in lane.py."""

    def deliver(self, data: bytes, count: int) -> None: ...


class NativeClient(Protocol):
    """A session, to which the core's replies go and whose bytes may come back."""

    def send_on_native_path(self, data: bytes) -> None: ...
    def resume_in_python(self, unread: bytes) -> None: ...
    def disconnect(self) -> None: ...


class Proof(Protocol):
    """The part of a RaftNode that is asked."""

    reclaim: Callable[[], None] | None

    def lease_until_us(self) -> int: ...
    def read_round(self) -> int: ...
    def read_confirmed(self, round_: int) -> bool: ...


def greeting(protocol: int, user: str | None) -> bytes:
    """Makes a connection to the engine this user's, and its replies RESP of that version. `user` as in
    users.py, which have no passwords there; None: the node itself."""
    return encode_command([b"HELLO", b"%d" % protocol, b"AUTH", (user or DEFAULT).encode(), b""])


def lost_replies(why: str = "") -> tuple[bytes, bytes]:
    """What a write and a read hear whose reply will never come."""
    usual = "The primary lost its role before this write was committed; it may or may not have happened"
    again = "The primary lost its role before this read could be answered"
    return InDoubt(why or usual).resp(), TryAgain(again).resp()


class NativePath:
    """One node's. Serves between `serve` and `lose`."""

    has_thread = False

    def __init__(self, core: Core, host: NativePathHost) -> None:
        self.core = core
        self.closed = True
        self._host = host
        self._lane: Lane | None = None
        self._native_clients: dict[int, NativeClient] = {}
        self._returned: dict[int, bytes] = {}  # unread bytes of clients that the core has handed back
        self._scheduled = False
        self._boundary = 0
        self._held = False
        self._slow_us = -1
        self._next_try_us = 0
        self._round: tuple[int, int] | None = (
            None  # a ReadIndex under way, and how many replies it will prove
        )
        self._proven = 0
        self._told = (0, 0, 0)  # committed, end of the lease, proven
        self._settling: list[tuple[int, Receiver]] = []

    # -- terms of service --------------------------------------------------------------------------------

    def learn(self, table: CommandTable) -> None:
        for spec in table.specs.values():
            arity = safe_arity(spec.name, table)  # other forms of such a command are rewritten in Python
            flags = _flags(spec)
            if spec.name == "hsetex":
                flags |= UNLESS_KEEPTTL
            elif spec.name == "spop":
                arity = 2  # with a count, its size is checked first (front/session/effect_limits.py)
            elif arity == 0:
                flags &= ~IS_COMMON
            self.core.learn(
                spec.name.encode(), arity or spec.arity, spec.first_key, spec.last_key, spec.key_step, flags
            )

    def reset(self, offset: Offset) -> None:
        """The engine has been promoted there: everything before is committed."""
        self._boundary = offset
        self.core.reset(offset)

    def serve(self, engine: Engine) -> None:
        """From now on, until `lose`. Nothing if a connection was lost only a moment ago."""
        if self._host.now_us() >= self._next_try_us and self._connect(engine):
            self._proven, self._round = 0, None
            self._told = (0, 0, 0)
            self.closed = False

    def _connect(self, engine: Engine) -> bool:
        self._lane = engine.open_lane(self._on_engine, self._on_lost)
        self.core.serve()
        return True

    @property
    def serves(self) -> bool:
        return not (self.closed or self._held)

    def lose(self, why: str, *, breaks: bool = False) -> None:
        """Everything in flight is answered, and every client is Python's. `breaks`: a waiting client is
        disconnected instead."""
        if self.closed:
            return
        self.closed = True
        if self._lane is not None:
            self._lane.close()
            self._lane = None
        self._settling.clear()
        waited = self.core.lose(*((b"", b"") if breaks else lost_replies(why)))
        self._say()
        for client in waited if breaks else ():
            self._disconnect(client)
        self.wake()

    def _disconnect(self, client: int) -> None:
        if client in self._native_clients:
            self._native_clients[client].disconnect()

    def _on_lost(self) -> None:
        self._next_try_us = self._host.now_us() + RECONNECT_US
        self._host.on_native_path_lost()

    def hold(self, held: bool) -> None:
        """New commands are Python's for now."""
        if held != self._held:
            self._held = held
            self.core.hold(held)

    def note_slow_from(self, slow_us: int) -> None:
        """The host hears of batches that take the engine so long."""
        if slow_us != self._slow_us:
            self._slow_us = slow_us
            self.core.note_slow_from(slow_us)

    def own(self, ranges: Iterable[SlotRange], held: Iterable[Slot]) -> None:
        """Commands are taken for the slots in `ranges` that are not `held`."""
        bits = 0
        for first, last in ranges:
            bits |= (1 << last + 1) - (1 << first)
        for slot in held:
            bits &= ~(1 << slot)
        self.core.own(bits.to_bytes(SLOT_COUNT // 8, "little"))

    def submit(self, receiver: Receiver, raw: bytes) -> None:
        """For barrier.py, which asks each connection for its ROLE: the answer comes when all before it has
        left."""
        self._settling.append((self.standing.sent, receiver))
        self.wake()

    def advance(self, committed: Offset, proof: Proof) -> None:
        """To be called before a message leaves, and whenever some came."""
        if self.closed or proof.reclaim is not None:  # the log's holder tells the core
            return
        lease_until_us = proof.lease_until_us()
        if lease_until_us <= self._host.now_us():
            self._prove(proof)
        if self._is_news(committed, lease_until_us):
            self._told = committed, lease_until_us, self._proven
            self.core.advance(committed, lease_until_us, self._proven)
            if self._settling or not self.has_thread:
                self.wake()

    def _is_news(self, committed: Offset, lease_until_us: int) -> bool:
        """A lease that ends earlier than it was told always is."""
        told_committed, told_until_us, told_proven = self._told
        return (
            committed != told_committed
            or self._proven != told_proven
            or not told_until_us <= lease_until_us < told_until_us + LEASE_STEP_US
        )

    def _prove(self, proof: Proof) -> None:
        """Without a lease a quorum is asked, for all that the engine has answered by now."""
        standing = self.standing
        if self._round is not None and proof.read_confirmed(self._round[0]):
            self._proven, self._round = self._round[1], None
        if self._round is None and standing.answered > max(standing.left, self._proven):
            with suppress(NotLeader):  # the end of its term is about to be noticed
                self._round = proof.read_round(), standing.answered

    # -- what happens ------------------------------------------------------------------------------------

    @property
    def standing(self) -> NativeState:
        return NativeState(*self.core.standing())

    @property
    def busy(self) -> bool:
        """Commands are in flight."""
        standing = self.core.standing()
        return standing[1] > standing[3]

    def on_effects(self, data: bytes) -> None:
        self.core.effects(data)
        if not self.has_thread:
            self.wake()

    def on_tick(self) -> None:
        if not self.closed and self.standing.role_refused:
            self.core.ask_role()
            self.wake()

    def sweep(self) -> None:
        self.core.sweep()
        self.wake()

    def _on_engine(self, data: bytes) -> None:
        self.core.hear_engine(data, self._host.now_us())
        self.wake()

    def wake(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._host.call_soon(self._turn)

    def _turn(self) -> None:
        self._scheduled = False
        self._pass_bytes()
        if self.closed:
            return
        standing = self.standing
        if standing.broken:
            self._on_lost()
            return
        if standing.slow:
            self._host.on_slow(list(self._slow()))
        if standing.boundary > self._boundary or self._settling:
            self._boundary = standing.boundary
            self._host.on_boundary(Offset(standing.boundary), is_awaited=bool(self._settling))
        while self._settling and self._settling[0][0] <= standing.left:
            _, receiver = self._settling.pop(0)
            receiver.deliver(b"*3\r\n$6\r\nmaster\r\n:%d\r\n*0\r\n" % standing.boundary, 1)

    def _slow(self) -> Iterator[tuple[object, bytes]]:
        noted, at = self.core.take_slow(), 0
        while at < len(noted):
            client, size = _SLOW.unpack_from(noted, at)
            at += _SLOW.size + size
            yield self._session_of(client), noted[at - size : at]

    def _session_of(self, client: int) -> object:
        """None: it has gone."""
        return self._native_clients.get(client)

    def _pass_bytes(self) -> None:
        self._say()
        returned, self._returned = self._returned, {}
        for client, unread in returned.items():
            if client in self._native_clients:  # an earlier one may have ended it
                self._native_clients[client].resume_in_python(unread)

    def _say(self) -> None:
        """To the engine and to clients. Sessions do not get their clients back here: they go on at once, and
        the caller may be in the middle of taking lanes away."""
        for_engine, news = self.core.turn(self._host.now_us())
        if for_engine and self._lane is not None:
            self._lane.write(for_engine)
        for client, replies, unread in news:
            if replies and client in self._native_clients:
                self._native_clients[client].send_on_native_path(replies)
            if unread is not None:
                self._returned[client] = unread

    # -- clients -----------------------------------------------------------------------------------------

    def open(self, native_client: NativeClient) -> int:
        client = self.core.adopt()
        self._native_clients[client] = native_client
        return client

    def close(self, client: int) -> None:
        if self._native_clients.pop(client, None) is not None:
            self.core.close(client)

    def receive(self, client: int, data: bytes) -> None:
        """Pass a client's bytes to the core, unless earlier bytes are on their way back to its session.

        The core would take the new bytes for the start of a command.
        """
        if client in self._returned:
            self._returned[client] += data
        else:
            self.core.receive(client, data)
        self.wake()

    def set_backpressure(self, client: int, backpressured: bool) -> None:
        self.core.set_backpressure(client, backpressured)
        self.wake()

    def end(self, client: int) -> None:
        self.core.end(client)
        self.wake()

    def disconnect(self, client: int) -> None:
        """What it waits for is in doubt, and it hears so at once."""
        self.core.lose_client(client, *lost_replies())
        self._say()
        self.wake()


def _flags(spec: CommandSpec) -> int:
    by_place = spec.first_key > 0 and not spec.subcommands and spec.variant is None
    common = by_place and spec.disposition is Disposition.PLAIN and spec.name not in NOT_COMMON
    any_key = not by_place and ("write" in spec.flags or bool(spec.subcommands) or not spec.is_keyless)
    return (
        IS_COMMON * common
        + READS_A_KEY * (spec.key_at > 0 and spec.is_read)
        + MAY_WRITE * spec.is_write
        + CHANGES_ANY * any_key
    )
