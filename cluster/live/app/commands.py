"""Classifies the commands of a user's program: their shard, the harm that a lost reply can do, and whether
they change the keys of the scenario's own clients.

Keys and flags come from the cluster's command table, so the commands of modules are covered too.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Literal

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.live.preload import PREFIX
from azimuth.cluster.scenario.schema import WORKLOADS
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import ShardId

NOT_DATA: Final = frozenset(
    b"acl asking auth client cluster command commandlog config dbsize discard echo hello info lastsave "
    b"latency lolwut memory module monitor multi ping psync pubsub quit readonly readwrite replconf reset "
    b"role script select sentinel slowlog sync time unwatch wait waitaof".split()
)
SCRIPTS: Final = frozenset({b"eval", b"evalsha", b"fcall"})
FLUSHES: Final = frozenset({b"flushall", b"flushdb", b"swapdb"})
_ACCUMULATING: Final = frozenset(
    b"append bitfield decr decrby hincrby hincrbyfloat incr incrby incrbyfloat linsert lpush lpushx rpush "
    b"rpushx xadd zincrby json.arrappend json.arrinsert json.numincrby json.strappend".split()
)
_CONSUMING: Final = frozenset(
    b"blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin getdel lmove lmpop lpop rpop rpoplpush "
    b"spop xreadgroup zmpop zpopmax zpopmin json.arrpop".split()
)
_FLUSH_IN_SCRIPT: Final = re.compile(rb"""call\s*\(\s*["'](%b)["']""" % b"|".join(sorted(FLUSHES)), re.I)
# A script can find keys that its caller has not named, or compose their names.
_SEARCH_IN_SCRIPT: Final = re.compile(rb"""(^|["'])(keys|scan|randomkey)(["']|$)|\{t""", re.I)
_WORKLOAD_KEY: Final = re.compile(rb"\{t\d+\}(%b)([\d.]+[a-z]{0,2})?" % "|".join(WORKLOADS).encode())

# flushes: it deletes all keys. changes: it writes a key of the scenario. searches: it is a script that may do
# so with keys that it finds itself.
Interference = Literal["flushes", "changes", "searches"]


class Risk(IntEnum):
    """The harm that the loss of a command's reply can do, in ascending order."""

    NONE = 0  # it changes nothing
    WRITE = 1
    SCRIPT = 2  # a script or a transaction, which may not be idempotent
    ACCUMULATES = 3  # a retry applies it twice
    CONSUMES = 4  # the reply may be the only copy of an element


@dataclass(frozen=True, slots=True)
class CommandKind:
    """What the run needs to know about one command. It holds no keys or values."""

    name: bytes  # in lower case
    shard: ShardId | None = None  # None if it has no key
    risk: Risk = Risk.NONE
    is_blocking: bool = False
    interference: Interference | None = None

    @property
    def is_data(self) -> bool:
        """Whether it reads or writes data. Client libraries send other commands, such as HELLO, PING and
        CLUSTER SLOTS, even if the program does nothing."""
        return self.name not in NOT_DATA


def classify(table: CommandTable, topology: Topology, args: Sequence[bytes]) -> CommandKind:
    """Return the kind of the command `args`."""
    name = args[0].lower()
    try:
        spec = table.lookup(args)
        keys = spec.keys(args)
    except Err:  # the node refuses it too
        return CommandKind(name)
    shard = topology.shard_of_slot(key_slot(keys[0])).id if keys else None
    interference = _interference(name, args, keys if spec.is_write else ())
    return CommandKind(name, shard, _risk(name, is_write=spec.is_write), spec.is_blocking, interference)


def _risk(name: bytes, *, is_write: bool) -> Risk:
    if name in _CONSUMING:
        return Risk.CONSUMES
    if name in _ACCUMULATING:
        return Risk.ACCUMULATES
    if name in SCRIPTS:
        return Risk.SCRIPT
    return Risk.WRITE if is_write else Risk.NONE


def _interference(name: bytes, args: Sequence[bytes], written: Sequence[bytes]) -> Interference | None:
    """Return how a command that writes the keys `written` affects the scenario's keys, or None."""
    if name in FLUSHES or (name == b"eval" and _FLUSH_IN_SCRIPT.search(args[1])):
        return "flushes"
    if any(_WORKLOAD_KEY.fullmatch(key) or key.startswith(PREFIX) for key in written):
        return "changes"
    if name in (*SCRIPTS, b"script", b"function") and any(map(_SEARCH_IN_SCRIPT.search, args[1:])):
        return "searches"
    return None
