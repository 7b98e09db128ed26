"""A forwarded command or transaction, and what may be done with it when its connection is lost."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

import hiredis

from azimuth.cluster.front.lanes.lane import Receiver
from azimuth.cluster.front.protocol import command_sets
from azimuth.cluster.front.protocol.command_table import CommandSpec, Disposition

HOLDS_SHARED_STATE = False

# The data commands that have no key. All other commands without keys concern the server or the connection.
KEYLESS_DATA: Final = frozenset({"dbsize", "keys", "publish", "randomkey", "scan", "time"})
DATABASE_WRITES: Final = frozenset({"flushall", "flushdb", "swapdb"})  # only Python runs these
_CHANGES_SERVER: Final = command_sets.HAS_SIDE_EFFECTS | {"client|kill", "client|pause", "client|unpause"}


class RequestKind(IntEnum):
    """How a request is settled. The values are those of lane.h."""

    READ = 0  # sent again, unless a later write has run; numbered only behind a write
    WRITE = 1  # numbered; sent again if it has left no record
    WATCHED_EXEC = 2  # numbered; answered with null if it has left no record
    WATCH = 3  # answered with OK, because the next EXEC fails anyway
    REPEATABLE = 4  # uses no data and has no effect, so it is sent again
    UNSETTLED = 5  # stays in doubt

    @property
    def is_write(self) -> bool:
        return self in (RequestKind.WRITE, RequestKind.WATCHED_EXEC)


@dataclass(slots=True)
class Request:
    """A command, or a block of commands such as a transaction, that is forwarded to a primary."""

    raw: bytes
    replies: int  # one for each command in `raw`
    kind: RequestKind
    blocks: bool = False  # it may wait for other clients
    number: int = 0  # 0 if it was sent without one
    since: int | None = None  # a log index that was committed before it was sent; None until it is sent
    is_watched: bool = False  # a transaction under WATCH, of any kind; it is never sent on another connection


def may_run_module_command(raw: bytes) -> bool:
    """Return whether one of the encoded commands `raw` belongs to a module, or is a script, which can call
    such a command."""
    reader = hiredis.Reader()
    reader.feed(raw)
    names = (args[0].lower().decode("latin-1") for args in iter(reader.gets, False))
    return any(it in command_sets.ALL_SCRIPTS or command_sets.is_module_command(it) for it in names)


def is_data_command(spec: CommandSpec) -> bool:
    """Return whether the engine executes a command on the data, and nothing else is involved."""
    is_executed = spec.disposition in (Disposition.PLAIN, Disposition.BLOCKING)
    return is_executed and (not spec.is_keyless or spec.full_name in KEYLESS_DATA)


def may_have_number(spec: CommandSpec) -> bool:
    """Return whether a primary can record the reply to a single command together with all its effects."""
    return is_data_command(spec) or spec.name in DATABASE_WRITES


def kind_of(spec: CommandSpec, args: Sequence[bytes] = ()) -> RequestKind:
    """Return how a single command is settled. `args` are needed only outside a transaction."""
    if spec.name == "watch":
        return RequestKind.WATCH
    if not may_have_number(spec):
        has_effects = spec.is_write or spec.full_name in _CHANGES_SERVER
        return RequestKind.UNSETTLED if has_effects else RequestKind.REPEATABLE
    if spec.is_write:
        return RequestKind.WRITE
    reads_new_entries = spec.is_blocking and b"$" in args  # `$` would now be a later ID
    return RequestKind.UNSETTLED if reads_new_entries else RequestKind.READ


class Forwarded:
    """A wrapper around the receiver of a forwarded request, which tells the lane how to settle the request. A
    request without this wrapper stays in doubt."""

    __slots__ = ("blocks", "is_watched", "kind", "receiver")

    def __init__(
        self, receiver: Receiver, kind: RequestKind, *, blocks: bool = False, is_watched: bool = False
    ) -> None:
        self.receiver = receiver
        self.kind = kind
        self.blocks = blocks
        self.is_watched = is_watched

    def deliver(self, data: bytes, count: int) -> None:
        self.receiver.deliver(data, count)
