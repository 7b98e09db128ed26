"""Describes the request of a client's pipeline that is answered next: a command, or a whole transaction."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.model.commands import COMMAND_TABLE
from azimuth.cluster.types import Slot

Commands = Sequence[Sequence[bytes]]


@cache
def _table() -> CommandTable:
    return CommandTable.from_engine(COMMAND_TABLE)


def _known(request: Commands) -> Iterator[tuple[CommandSpec, Sequence[bytes]]]:
    """Yield the valid commands of `request`, each behind its entry in the command table."""
    for args in request:
        with suppress(Err):
            yield _table().lookup(args), args


def _request_at(commands: Commands, position: int) -> Commands:
    """Return the command at `position` in `commands`, or its whole transaction."""
    begin = 0
    for at, args in enumerate(commands):
        if commands[begin][0].upper() != b"MULTI" or args[0].upper() in (b"EXEC", b"DISCARD"):
            if at >= position:
                return commands[begin : at + 1]
            begin = at + 1
    return ()


def slots_at(commands: Commands, position: int) -> set[Slot]:
    """Return the slots of the request at `position` in `commands`."""
    return {
        key_slot(key) for spec, args in _known(_request_at(commands, position)) for key in spec.keys(args)
    }


def writes_at(commands: Commands, position: int) -> bool:
    """Return whether the request at `position` in `commands` writes."""
    return any(spec.is_write for spec, _ in _known(_request_at(commands, position)))
