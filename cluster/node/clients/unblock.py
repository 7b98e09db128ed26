"""CLIENT UNBLOCK, for any client that CLIENT LIST shows as blocked, wherever its command is.

The engine is always asked, because it checks the arguments and the user's permissions. It answers 0 for a
blocked client in two cases: the command has not reached the engine yet, or it is WAIT, which the node
handles.
"""

from collections.abc import Callable, Mapping
from typing import Final

from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.lanes.lane import ClientLane, ReplyTo
from azimuth.cluster.front.protocol.command_sets import WAITS
from azimuth.cluster.front.protocol.resp import Command, encode_command, encode_integer, strict_integer
from azimuth.cluster.front.session.client_links import links_by_client
from azimuth.cluster.front.session.session import Session

HOLDS_SHARED_STATE = False

ATTEMPTS: Final = 20  # each is a round trip, in which the engine also reads the other client's connection
_UNBLOCKED: Final = b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n"


def unblock(
    caller: Client,
    lane: ClientLane,
    sessions: Mapping[int, Session],
    wait_reply: Callable[[list[bytes]], bytes],
    words: list[bytes],
    on_done: Callable[[bytes], None],
) -> None:
    """Run the CLIENT UNBLOCK command of `caller`, and pass its reply to `on_done`.

    `words` holds the command's arguments, and `lane` is the engine connection to run it on.

    A client that is blocked in WAIT is unblocked here, because the node implements WAIT without the engine.
    `wait_reply` returns that client's reply for the arguments of its command.
    """
    number = strict_integer(words[2])
    target = _target(sessions, number or 0)
    blocked_by, attempts = None if target is None else _blocked_by(target), 0

    def ask() -> None:
        known_as = words[2] if number is None else b"%d" % (0 if target is None else _engine_client(target))
        lane.submit(ReplyTo(on_reply, caller), encode_command([*words[:2], known_as, *words[3:]]))

    def on_reply(reply: bytes) -> None:
        nonlocal attempts
        attempts += 1
        missed = reply == encode_integer(0) and attempts < ATTEMPTS
        if (
            not missed
            or target is None
            or blocked_by is None
            or not _is_same(_blocked_by(target), blocked_by)
        ):
            on_done(reply)
        elif isinstance(blocked_by, Command) and blocked_by.args[0].lower().decode() in WAITS:
            target.pipeline.pending_request = None
            so_far = wait_reply(blocked_by.args)
            target.deliver(_UNBLOCKED if words[-1].lower() == b"error" else so_far, 1)
            on_done(encode_integer(1))
        else:
            ask()

    ask()


def _target(sessions: Mapping[int, Session], client_id: int) -> Session | None:
    """Return the session that has a client's commands. A forwarded client may have a second one."""
    first = sessions.get(client_id)
    if first is not None and first.client_id == client_id and not first.other_connections:
        return first
    links = links_by_client(one for one in sessions.values() if one.client_id == client_id)
    return links[client_id][0] if links else None


def _blocked_by(session: Session) -> Command | int | None:
    """Return the client's blocking command, if that is its only command in flight. A command on the native
    path is represented by its number among the client's commands."""
    if session.native.status.blocked:
        return session.connection_record.commands
    return session.replies.blocked_in if session.only_blocks else None


def _is_same(one: Command | int | None, other: Command | int) -> bool:
    return one == other if isinstance(one, int) else one is other


def _engine_client(session: Session) -> int:
    return session.lanes.engine_client_id or session.native.status.engine_client
