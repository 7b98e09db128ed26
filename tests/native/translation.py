"""Translates one command for the engine, in C and in Python."""

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.commands import cursors
from azimuth.cluster.front.native.core import LostReplies
from azimuth.cluster.front.protocol.command_table import Disposition
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.rules.determinism import as_script
from azimuth.cluster.front.session.effect_limits import limit_effects, pop_size_check
from azimuth.cluster.shard.routing.slots import key_slot

ROLE = encode_command([b"ROLE"])
SERVED_SLOT = key_slot(b"a")


def run_in_c(core, args):
    """Return what C sends to the engine for `args`, and the error after that is lost. Returns None if C
    leaves the command to Python."""
    core.serve()
    client = core.adopt()
    core.receive(client, encode_command(args))
    for lane in core.take_wanted_lanes():
        core.attach(lane.id)
        if lane.is_dedicated:
            core.turn(0)
            core.receive_from_engine(lane.id, b":7\r\n", 0)  # the reply to CLIENT ID
    sent = b"".join(core.turn(0).for_lanes.values())
    core.lose(LostReplies(b"in doubt", b"try again"))
    error = b"".join(output.replies for output in core.turn(0).clients)
    core.close(client)
    return (sent.removesuffix(ROLE), error) if sent else None


def run_in_python(table, args):
    """Return the same as `run_in_c`, or the reason why the command must not go straight to the engine."""
    try:
        spec = table.lookup(args)
        slot = spec.slot(args)
        command = limit_effects(Command(args, encode_command(args)), table)
    except ReplyError as error:
        return error
    if spec.disposition not in (Disposition.PLAIN, Disposition.BLOCKING) or slot not in (None, SERVED_SLOT):
        return spec.disposition, slot
    if spec.name == "spop" and pop_size_check(args):
        return "its size must be checked"
    if spec.name in cursors.CURSOR_AT:
        return "its cursor must be translated"
    return as_script(args, spec, table) or command.raw, b"in doubt" if spec.is_write else b"try again"
