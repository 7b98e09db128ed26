"""Finishes the commands that the native path has sent to the shards, and has returned to Python because one
of them was refused or has lost its reply (cluster/native/include/sharding.h).

The session runs them again or answers them, in the client's order, by the rules of routing_lane.py:

1. A command that was refused runs again, and so does a read whose reply is lost. If a later write for one of
   its slots may have run, it fails with TRYAGAIN instead.
2. A read that has succeeded runs again behind such a command for the same slot, whose effect it must see.
3. A write whose reply is lost is in doubt, and never runs again. Any other command keeps its reply.
"""

from collections.abc import Sequence
from typing import Final

import hiredis

from azimuth.cluster.front.engine.native_core import ReturnedCommand
from azimuth.cluster.front.engine.native_path import lost_replies
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.router.requests import OVERTAKEN, Request
from azimuth.cluster.shard.routing.slots import key_slots
from azimuth.cluster.types import Slot


class Answered(Command):
    """A stand-in for a command that must not run again. `raw` is its reply, or empty if the connection must
    be closed instead."""

    __slots__ = ()

    def answer(self, session: Session) -> None:
        if self.raw:
            session.replies.add_reply(self.raw)
        else:
            session.pipeline.close_when_drained()


_ANSWERED: Final = [b"azimuth.answered"]  # the arguments of an `Answered`, which name no command


class _Returned:
    """A returned command, with what its reply shows."""

    def __init__(self, returned: ReturnedCommand, table: CommandTable) -> None:
        reader = hiredis.Reader()
        reader.feed(returned.raw)
        self.command, self.reply = Command(reader.gets(), returned.raw), returned.reply
        spec = table.lookup(self.command.args)
        self.slots = set(key_slots(spec.keys(self.command.args)))
        self.writes = spec.is_write
        request = Request(None, returned.raw, slot=Slot(min(self.slots, default=0)))
        self.had_no_effect = request.may_be_resent_after(self.reply) if self.reply else not self.writes


def decide(returned: Sequence[ReturnedCommand], table: CommandTable, in_doubt: bytes) -> list[Command]:
    """Return each command if it must run again, and otherwise its `Answered`. A write whose reply is lost
    gets the reply `in_doubt`."""
    commands = [_Returned(one, table) for one in returned]
    last_write_at = {
        slot: position
        for position, one in enumerate(commands)
        for slot in (one.slots if one.writes and not one.had_no_effect else ())
    }
    repeated_slots: set[int] = set()
    decided: list[Command] = []
    for position, one in enumerate(commands):
        if one.had_no_effect and any(last_write_at.get(slot, -1) > position for slot in one.slots):
            decided.append(Answered(_ANSWERED, OVERTAKEN))
        elif one.had_no_effect or not (one.writes or repeated_slots.isdisjoint(one.slots)):
            repeated_slots |= one.slots
            decided.append(one.command)
        else:
            decided.append(Answered(_ANSWERED, one.reply or in_doubt))
    return decided


def resume(session: Session, returned: Sequence[ReturnedCommand], table: CommandTable) -> None:
    """Let `session` dispatch the returned commands, ahead of the client's further input."""
    in_doubt = lost_replies()[0] if session.accepts_indoubt else b""
    commands = decide(returned, table, in_doubt)
    if not all(isinstance(command, Answered) for command in commands):
        session.on_outage()
    session.input.retry_first(commands)
    session.pipeline.run()
