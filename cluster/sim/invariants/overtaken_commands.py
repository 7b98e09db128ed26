"""Finds the later write that allows a router to answer a refused command with TRYAGAIN (scenario/excuses.py).

That write follows the command on the client's connection, is for one of its slots unless the command has no
keys, and has been sent to a node. Only a write with a unique value can be recognized on its way to a node, so
the last condition is not checked for others.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.invariants.completion_records import tokens_in
from azimuth.cluster.sim.model.commands import COMMAND_TABLE
from azimuth.cluster.types import NodeId, Slot

Commands = Sequence[Sequence[bytes]]


@cache
def _table() -> CommandTable:
    return CommandTable.from_engine(COMMAND_TABLE)


def _known(request: Commands) -> Iterator[tuple[CommandSpec, Sequence[bytes]]]:
    """Yield the valid commands of `request`, each behind its entry in the command table."""
    for args in request:
        with suppress(Err):
            yield _table().lookup(args), args


def _slots(request: Commands) -> set[Slot]:
    return {key_slot(key) for spec, args in _known(request) for key in spec.keys(args)}


def _writes(request: Commands) -> bool:
    return any(spec.is_write for spec, _ in _known(request))


def _requests_from(commands: Commands, position: int) -> list[Commands]:
    """Divide `commands` into single commands and whole transactions. Returns the one that contains the
    command at `position`, and all later ones."""
    requests: list[Commands] = []
    begin = 0
    for at, args in enumerate(commands):
        if commands[begin][0].upper() != b"MULTI" or args[0].upper() in (b"EXEC", b"DISCARD"):
            if at >= position:
                requests.append(commands[begin : at + 1])
            begin = at + 1
    return requests


def slots_at(commands: Commands, position: int) -> set[Slot]:
    """Return the slots of the command at `position` in `commands`, or those of its whole transaction."""
    return _slots((_requests_from(commands, position) or [()])[0])


class OvertakenCommands:
    """The unique values that forwarders have sent to nodes."""

    def __init__(self) -> None:
        self._sent: set[bytes] = set()

    def on_forwarded(self, forwarder: NodeId, leader: NodeId, args: Sequence[bytes]) -> None:
        self._sent.update(tokens_in([args]))

    def is_overtaken(self, commands: Commands, position: int) -> bool:
        """Return whether a later write may have overtaken the command at `position` in one connection's
        `commands`."""
        refused, *later = _requests_from(commands, position) or [()]
        slots = _slots(refused)
        return any(
            _writes(request) and (not slots or slots & _slots(request)) and self._may_be_sent(request)
            for request in later
        )

    def _may_be_sent(self, request: Commands) -> bool:
        tokens = tokens_in(request)
        return not tokens or not self._sent.isdisjoint(tokens)
