"""Finds the reason why Python handles a command instead of the native path."""

from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.forwarding.forwarded import KEYLESS_DATA
from azimuth.cluster.front.native.fallbacks import FallbackReason
from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.protocol.command_table import CommandTable, Disposition
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.front.session.session import Session

HOLDS_SHARED_STATE = False

# By the reason for which C has handed the client off (`HandoffReason` in cluster/native/include/client.h).
BY_HANDOFF: Final = {
    **dict.fromkeys(
        ("unavailable", "held", "backlog", "unblocked", "watch_lost", "closed"), FallbackReason.UNAVAILABLE
    ),
    **dict.fromkeys(("command", "arguments", "protocol", "effects", "transaction"), FallbackReason.COMMAND),
    "slot": FallbackReason.REDIRECT,
    "connecting": FallbackReason.CONNECTING,
    "script": FallbackReason.SCRIPT,
    "size": FallbackReason.SIZE,
}


def fallback_reason(
    native_path: NativePath | None, table: CommandTable | None, session: Session, command: Command
) -> FallbackReason:
    """Return why `session` has parsed `command`. Call this once for each such command, because only the first
    one after a handoff gets the handoff's reason."""
    if native_path is None:
        return FallbackReason.DISABLED
    handoff = native_path.core.take_handoff_reason(session.native_id) if session.native_id else ""
    if table is not None and _is_control(table, command):
        return FallbackReason.CONTROL
    if handoff:
        return BY_HANDOFF[handoff]
    if not native_path.serves:
        return FallbackReason.UNAVAILABLE
    mode = session.replies.mode
    if session.lanes.has_settings or mode.is_off or mode.skips_next or not session.user:
        return FallbackReason.CLIENT_STATE
    return FallbackReason.PIPELINE


def _is_control(table: CommandTable, command: Command) -> bool:
    """Return whether the command concerns the connection or the server, and not data."""
    try:
        spec = table.lookup(command.args)
    except Err:
        return False
    if spec.disposition in (Disposition.PLAIN, Disposition.BLOCKING):
        return spec.is_keyless and spec.full_name not in KEYLESS_DATA
    return spec.disposition is not Disposition.TRANSACTION
