"""A client connection of the model engine, with the state that Valkey keeps for each client."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from azimuth.cluster.errors import EngineError
from azimuth.cluster.sim.model import data, functions
from azimuth.cluster.sim.model.acl import DEFAULT, Users
from azimuth.cluster.sim.model.parser import CommandReader
from azimuth.cluster.sim.model.replies import Push, Refused, Reply, encode, wrong_arity
from azimuth.cluster.sim.model.tracking import Tracking


class LaneHost(Protocol):
    """The interface of the model engine as seen by its client connections and their command handlers."""

    busy_reply: bytes
    parameters: dict[bytes, bytes]
    scripts: dict[bytes, bytes]  # texts by digest
    users: Users
    import_mode: bool
    has_functions: bool

    @property
    def is_primary(self) -> bool: ...
    @property
    def may_block(self) -> bool: ...
    @property
    def command_table(self) -> list[list[object]]: ...
    def later(self, act: Callable[[], None]) -> None: ...
    def forget_lane(self, lane: ModelLane) -> None: ...
    def execute(self, lane: ModelLane, argv: list[bytes]) -> Reply: ...
    def exec(self, lane: ModelLane) -> Reply: ...
    def watch(self, lane: ModelLane, keys: Sequence[bytes]) -> Reply: ...
    def block(self, lane: ModelLane, keys: Sequence[bytes], timeout_s: float) -> None: ...
    def unblock(self, client_id: int, reply: Reply) -> int: ...
    def pop_first(self, keys: Sequence[bytes]) -> Reply: ...
    def call(self, argv: list[bytes]) -> Reply: ...
    def publish(self, kind: bytes, argv: list[bytes]) -> int: ...
    def replicate(self, argv: Sequence[bytes]) -> None: ...
    def digest_value(self, key: bytes) -> Reply: ...
    def role(self) -> Reply: ...


class ModelLane:
    def __init__(
        self,
        engine: LaneHost,
        client_id: int,
        on_data: Callable[[bytes], None],
        on_closed: Callable[[], None],
    ) -> None:
        self._engine = engine
        self._reader = CommandReader()
        self.on_data = on_data
        self.on_closed: Callable[[], None] | None = on_closed  # None once closed
        self._pending_on_closed: Callable[[], None] | None = None
        self.client_id = client_id
        self.name = b""
        self.user = DEFAULT
        self.database = 0
        self.resp3 = False
        self.is_import_source = False
        self.queued: list[list[bytes]] | None = None  # inside MULTI
        self.abort = False  # a command was refused while queueing
        # (database, key) -> whether the key was expired but not yet deleted at WATCH
        self.watched: dict[tuple[int, bytes], bool] = {}
        self.watch_broken = False
        self.tracking = Tracking()
        self.blocks_on: Sequence[bytes] = ()  # the lists that BLPOP is waiting on
        self.blocks_until_us = 0  # 0: no timeout
        self._answering = False  # the reply to a blocking command is pending
        self._pushes = b""
        self.channels: dict[tuple[bytes, bytes], None] = {}  # subscriptions, as (message type, channel)

    def write(self, data: bytes) -> None:
        if self.on_closed is not None:
            self._engine.later(partial(self._work, data))

    def close(self) -> None:
        self.on_closed = self._pending_on_closed = None
        self._engine.forget_lane(self)

    def end(self) -> None:
        self.end_by(self._engine.later)

    def end_by(self, defer: Callable[[Callable[[], None]], object]) -> None:
        """Close this client connection from the engine's side.

        `defer` is a scheduling function, used to run the client's `on_closed` callback later. The callback is
        skipped if the client calls `close` first.
        """
        on_closed = self.on_closed
        self.close()
        if on_closed is not None:
            self._pending_on_closed = on_closed
            defer(self._notify_closed)

    def _notify_closed(self) -> None:
        if self._pending_on_closed is not None:
            self._pending_on_closed()

    def _work(self, data: bytes) -> None:
        self._reader.feed(data)
        self._go_on()

    def _go_on(self) -> None:
        """Execute buffered commands until one blocks, and send their replies."""
        out, self._pushes = self._pushes, b""
        try:
            while (
                self.on_closed is not None
                and not self.blocks_on
                and not self._answering
                and (argv := self._reader.next()) is not None
            ):
                if argv:
                    reply = self._engine.execute(self, argv)
                    if not self.blocks_on:
                        out += encode(reply, self.resp3)
                    out, self._pushes = out + self._pushes, b""  # they follow the command's own reply
        except EngineError:
            self.end()
        self.say(out)

    def push(self, data: bytes) -> None:
        """Send a published message soon, and before any later reply."""
        self._pushes += data
        self._engine.later(partial(self.say, b""))

    def say(self, data: bytes) -> None:
        data, self._pushes = self._pushes + data, b""
        if data and self.on_closed is not None:
            self.on_data(data)

    def unblock(self, reply: Reply) -> None:
        self.blocks_on = ()
        self._answering = True
        self._engine.later(partial(self._answer, encode(reply, self.resp3)))

    def _answer(self, data: bytes) -> None:
        self._answering = False
        self.say(data)
        self._go_on()

    def on_touched(self, database: int, key: bytes, gone: bool) -> None:
        """Handle a change of `key`: report it if it is tracked, and make the next EXEC fail if it is watched.

        `gone` is true if the key was deleted. Deleting a key that had already expired at the time of WATCH
        does not count as a change.
        """
        if self.tracking.take_change(key) and self.resp3:
            self.push(encode(Push([b"invalidate", [key]]), True))
        if self.watched.get((database, key)) and gone:
            self.watched[database, key] = False
        elif (database, key) in self.watched:
            self.watch_broken = True

    def unwatch(self) -> None:
        self.watched.clear()
        self.watch_broken = False

    def leave_multi(self) -> None:
        self.queued = None
        self.abort = False
        self.unwatch()

    def check(self, name: bytes, argv: list[bytes], *, leads: bool) -> None:
        """Raise Refused if Valkey would reject the command before executing or queueing it."""
        is_disabled = name in functions.HANDLERS and not self._engine.has_functions
        if name not in data.ARITIES or b"|" in name or is_disabled:
            raise _unknown_command(argv)
        full = full_name(argv)
        if full not in data.ARITIES:
            command = name.decode().upper()
            subcommand = argv[1].decode(errors="replace")
            raise Refused(f"ERR unknown subcommand '{subcommand}'. Try {command} HELP.")
        arity = data.ARITIES[full]
        if len(argv) < abs(arity) or (arity > 0 and len(argv) != arity):
            raise wrong_arity(full)
        if self.queued is not None and b"no_multi" in data.FLAGS[name]:
            raise Refused(f"ERR Command '{name.decode()}' not allowed inside a transaction")
        if self.user != DEFAULT and (denial := self._engine.users.denial(self.user, full)):
            raise Refused(f"NOPERM {denial}")
        if b"write" in data.FLAGS[full] and not leads:
            raise Refused("READONLY You can't write against a read only replica.")
        if self._engine.busy_reply and b"allow_busy" not in data.FLAGS[full]:
            raise Refused(self._engine.busy_reply[1:-2].decode())


def full_name(argv: Sequence[bytes]) -> bytes:
    """Return the name of a command as it appears in the command table, such as `client|id`."""
    name = argv[0].lower()
    has_subcommand = (
        name in (b"acl", b"client", b"command", b"function", b"memory", b"script") and len(argv) > 1
    )
    return name + b"|" + argv[1].lower() if has_subcommand else name


def _unknown_command(argv: list[bytes]) -> Refused:
    name, *words = (word.decode(errors="replace") for word in argv)
    shown = ""
    for word in words:
        if len(shown) >= 128:
            break
        shown += f"'{word[: 128 - len(shown)]}' "
    return Refused(f"ERR unknown command '{name[:128]}', with args beginning with: {shown}")
