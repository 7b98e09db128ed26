"""Finds the keys and channels that commands read or write, for the order of arrival (arrival_order.py).

cluster/native/c/accesses.c keeps the same rules.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.protocol.command_sets import SCRIPTS
from azimuth.cluster.front.protocol.command_table import PUBSUB, CommandTable

HOLDS_SHARED_STATE = False

_PUBLISHING: Final = ("publish", "spublish")
_FLUSHING: Final = ("flushall", "flushdb")


class Access(NamedTuple):
    """A read or write of a key or channel. A subscription reads its channel, and PUBLISH writes it."""

    name: bytes | None  # None stands for all keys, or all channels
    is_channel: bool
    writes: bool


@dataclass(slots=True)
class Accesses:
    """The accesses of some commands."""

    items: dict[Access, None] = field(default_factory=dict)
    may_publish: bool = False  # a script may write any channel
    has_keyless: bool = False  # a command has neither keys nor channels

    def add(self, names: Iterable[bytes | None], *, is_channel: bool, writes: bool) -> None:
        self.items.update((Access(name, is_channel, writes), None) for name in names)


def accesses_of(commands: Iterable[Sequence[bytes]], table: CommandTable, *, is_logged_in: bool) -> Accesses:
    """Return the accesses of the valid `commands`. Without `is_logged_in`, none of them covers all keys."""
    accesses = Accesses()
    for args in commands:
        try:
            spec = table.lookup(args)
        except ReplyError:
            continue
        if spec.name in PUBSUB:
            has_all_channels = len(args) == 1 or spec.name.startswith("p")
            accesses.add([None] if has_all_channels else args[1:], is_channel=True, writes=False)
            if is_logged_in and any(name.startswith(b"__key") for name in args[1:]):
                accesses.add([None], is_channel=False, writes=False)
        elif spec.name in _PUBLISHING:
            accesses.add(args[1:2], is_channel=True, writes=True)
        elif is_logged_in and spec.name in _FLUSHING:
            accesses.add([None], is_channel=False, writes=True)
        else:
            keys = spec.keys(args)
            accesses.add(keys, is_channel=False, writes=spec.is_write)
            accesses.may_publish |= spec.name in SCRIPTS
            accesses.has_keyless |= not keys and spec.name not in ("multi", "exec")
    return accesses
