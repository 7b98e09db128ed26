"""Finishes the commands that the native path has sent to the shards, and has returned to Python because one
of them was refused or has lost its reply (cluster/native/include/sharding.h).

The session runs them again or answers them, in the client's order, by the rules of redirects.py. A watched
transaction never runs again, because the node has unwatched its keys: it returns null instead.
"""

from collections.abc import Sequence
from typing import Final

import hiredis

from azimuth.cluster.front.lanes.reply_rewriting import ABORTED
from azimuth.cluster.front.native.core import ClientState, ReturnedCommand
from azimuth.cluster.front.native.path import lost_replies
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.front.session.native_state import restore_session
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.router.redirects import OVERTAKEN, Decision, Outcome, decide, is_redirect
from azimuth.cluster.router.routing_lane import RoutingLane
from azimuth.cluster.shard.routing.slots import key_slots

HOLDS_SHARED_STATE = False


class Answered(Command):
    """A stand-in for a command that must not run again. `raw` is its reply, or empty if the connection must
    be closed instead."""

    __slots__ = ()

    def answer(self, session: Session) -> None:
        if self.raw:
            session.replies.add_reply(self.raw)
        else:
            session.give_up_after_loss()


_ANSWERED: Final = [b"azimuth.answered"]  # the arguments of an `Answered`, which name no command


def _parse(raw: bytes) -> Command:
    reader = hiredis.Reader()
    reader.feed(raw)
    return Command(reader.gets(), raw)


def _outcome(args: list[bytes], reply: bytes, table: CommandTable) -> Outcome:
    """Return the outcome of a command with keys. An empty `reply` means that the reply is lost."""
    spec = table.lookup(args)
    slots = set(key_slots(spec.keys(args)))
    had_no_effect = is_redirect(reply, min(slots, default=None)) if reply else not spec.is_write
    # C returns these only after a failure, and has then closed their connection.
    return Outcome(slots, spec.is_write, had_no_effect or spec.name in ("watch", "unwatch"))


def to_dispatch(returned: Sequence[ReturnedCommand], table: CommandTable, in_doubt: bytes) -> list[Command]:
    """Return each command if it must run again, and otherwise its `Answered`. A write whose reply is lost
    gets the reply `in_doubt`."""
    commands = [_parse(one.raw) for one in returned]
    outcomes = [_outcome(commands[at].args, one.reply, table) for at, one in enumerate(returned)]
    for at, decision in enumerate(decide(outcomes)):
        if decision is Decision.FAIL:
            commands[at] = Answered(_ANSWERED, OVERTAKEN)
        elif decision is Decision.KEEP_REPLY:
            commands[at] = Answered(_ANSWERED, returned[at].reply or in_doubt)
    return commands


def _is_exec_dispatched_again(
    queued: Sequence[list[bytes]], reply: bytes, table: CommandTable, *, is_watched: bool
) -> bool:
    """Return whether the session must handle an EXEC of the commands `queued` that has got `reply`. None of
    them has then changed data. A watched transaction keeps any error that is not caused by a redirect."""
    if reply.startswith(b"-EXECABORT ") and not is_watched:
        return True
    reason = b"-" + reply.removeprefix(ABORTED) if reply.startswith(ABORTED) else reply
    return all(_outcome(args, reason, table).had_no_effect for args in queued)


def restore_state(session: Session, state: ClientState) -> None:
    """Give `session` the transaction and the watched keys that C has had."""
    restore_session(session, state, None)
    if state.watched and isinstance(session.lanes.dedicated, RoutingLane):
        session.lanes.dedicated.take_over_watch(state.watch_upstream)


def resume(session: Session, state: ClientState, table: CommandTable) -> None:
    """Let `session` dispatch the returned commands, ahead of the client's further input."""
    in_doubt = b"" if session.closes_in_doubt else lost_replies()[0]
    if state.queued is None:
        restore_state(session, state)
        commands = to_dispatch(state.returned, table, in_doubt)
    else:
        [returned] = state.returned
        if _is_exec_dispatched_again(state.queued, returned.reply, table, is_watched=bool(state.watched)):
            restore_state(session, state._replace(watch_lost=True))
            commands = [_parse(returned.raw)]
        else:
            commands = [Answered(_ANSWERED, returned.reply or in_doubt)]
    if all(isinstance(command, Answered) for command in commands):
        session.native.take_blocked_us()  # or it would shorten the timeout of the next blocking command
    else:
        session.on_outage()
    session.pipeline.outage_wait.on_input()
    session.input.retry_first(commands)
    session.pipeline.run()
