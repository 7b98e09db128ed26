"""One change of the feed."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.shard.routing.slots import SlotRange
from azimuth.cluster.types import SLOT_COUNT, ShardId

_FLUSH_SLOTS: Final = load_lua(__file__, "flush_slots.lua")
_ALL_SLOTS: Final = ((0, SLOT_COUNT - 1),)


class Change(NamedTuple):
    """One effect of a write, as the primary's engine has logged it."""

    shard: ShardId
    place: str  # its offset in the shard's log, with a suffix if several changes have that offset
    time_ms: int  # shortly before the write, in Unix time; 0 if it is not known
    database: int
    name: bytes  # of the command, in upper case
    arguments: Sequence[bytes]
    keys: Sequence[bytes]  # those that it may have changed; none for FLUSHALL, FLUSHDB and SWAPDB
    is_last: bool = True  # it ends a command, a transaction or a script
    slots: tuple[SlotRange, ...] = ()  # of a change without keys: those that the shard owned
    may_repeat: bool = False  # an expiry during a slot move, which the feed may have shown already

    @property
    def id(self) -> str:
        return f"{self.shard}:{self.place}"

    @property
    def offset(self) -> int:
        return int(self.place.partition(".")[0])

    @property
    def command(self) -> tuple[bytes, Sequence[bytes]]:
        """The name and the arguments that repeat the change on one server with the data of all shards. A
        shard's flush must not delete the keys of other shards there, so it becomes a script."""
        if self.keys or self.slots == _ALL_SLOTS:
            return self.name, self.arguments
        return b"EVAL", [_FLUSH_SLOTS, b"0", *(b"%d" % bound for bounds in self.slots for bound in bounds)]
