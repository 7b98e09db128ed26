"""Prepares RESTORE for the engine, so that DUMP and MIGRATE of any Redis or Valkey can be its source.

A payload in a format that the engine does not read is converted (cluster/rdb/payload.py). One whose value
the cluster must not hold is rejected. RESTORE-ASKING, which MIGRATE sends from a server in cluster mode,
becomes RESTORE: a slot is never served by two shards, so asking changes nothing.

The native path leaves both commands to Python.
"""

from collections.abc import Generator
from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.clients.work_budget import TURN_WORK, Turns
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.rules import rule_table
from azimuth.cluster.front.session.pipeline import Pipeline, Stall
from azimuth.cluster.rdb.encoding import RdbError, quoted
from azimuth.cluster.rdb.payload import conversion, payload_module_type

RESTORES: Final = frozenset(rule_table.RESTORES)
_PAYLOAD_AT: Final = 3
_BAD_FORMAT: Final = b"-ERR Bad data format\r\n"


class RestoreConverter:
    """The conversion of one client's RESTORE commands. A large payload takes several turns of the event
    loop, so that the node keeps sending heartbeats."""

    def __init__(self, pipeline: Pipeline, turns: Turns) -> None:
        self._pipeline = pipeline
        self._turns = turns
        self._running: tuple[Command, Generator[None, None, bytes]] | None = None
        self._converted: Command | None = None  # needs no conversion if it is dispatched again

    def convert(self, command: Command, table: CommandTable) -> Command | None:
        """Return the command to execute instead of `command`, or None if it is held for another turn. Raises
        Err if the value must not be restored."""
        if command is self._converted:
            return command
        args, running, self._running = command.args, self._running, None
        if running is None or running[0] is not command:
            running = command, _start_conversion(args[_PAYLOAD_AT], table)
        try:
            next(running[1])
        except StopIteration as done:
            if done.value is not args[_PAYLOAD_AT] or args[0].lower() != b"restore":
                args = [b"RESTORE", *args[1:_PAYLOAD_AT], done.value, *args[_PAYLOAD_AT + 1 :]]
                command = Command(args, encode_command(args))
            self._converted = command
            return command
        except RdbError as error:
            raise Err(f"key {quoted(args[1])} was not restored: {error}") from None
        self._running = running
        self._turns.spend(TURN_WORK)
        self._pipeline.hold(command, Stall.TURN)
        self._turns.wait(self._pipeline)
        return None


def error_rewrite(args: list[bytes]) -> Rewrite | None:
    """Return a function that names the module type in the engine's error about a RESTORE. Returns None if the
    payload is not a module's value."""
    if not (name := payload_module_type(args[_PAYLOAD_AT])):
        return None
    error = Err(
        f"Bad data format: key {quoted(args[1])} is a value of the module type {name}, "
        "and the cluster has no module that can load it"
    )
    return lambda reply: error.resp() if reply == _BAD_FORMAT else reply


def _start_conversion(payload: bytes, table: CommandTable) -> Generator[None, None, bytes]:
    """Start to convert `payload` for the engine whose commands are in `table`. Redis has HEXPIRE from 7.4 on,
    and every supported Valkey has CLIENT CAPA."""
    is_recent_redis = "hexpire" in table.specs and not table.name_of([b"client", b"capa"])
    return conversion(payload, keeps_redis_types=is_recent_redis, form=table.listpack_form)
