"""The CLIENT command: lists, kills and pauses the clients of a node.

Errors follow Valkey 9.1. The lines and the filters are in client_list.py.
"""

from functools import partial
from typing import Final, Protocol

from azimuth.cluster.errors import Err
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite, change_text
from azimuth.cluster.front.protocol.resp import (
    OK,
    encode_bulk,
    encode_command,
    encode_integer,
    encode_null,
    encode_verbatim,
    strict_integer,
)
from azimuth.cluster.front.session.client_list import ClientsView, Selection, merge_lines, own_listing
from azimuth.cluster.front.session.client_list import describe as describe
from azimuth.cluster.front.session.session import Session, give_up_all

_NAME_BYTES: Final = bytes(range(33, 127))


class PausableView(ClientsView, Protocol):
    """The interface of a node, which also executes CLIENT PAUSE."""

    def pause_clients(self, pause_us: int, *, writes_only: bool) -> None:
        """Hold back clients' commands for `pause_us` microseconds, for CLIENT PAUSE. A longer pause that is
        already in effect is not shortened."""
        ...

    def unpause_clients(self) -> None: ...


def checked_name(name: bytes, what: str = "Client names") -> bytes:
    if name.translate(None, delete=_NAME_BYTES):
        raise Err(f"{what} cannot contain spaces, newlines or special characters.")
    return name


def kill(session: Session, args: list[bytes], view: ClientsView) -> bytes:
    """Run CLIENT KILL with `address:port` or with filters. Filters skip the caller unless SKIPME is `no`."""
    own_listing(session, args, view)
    _end(session, ended := _chosen(session, args, view))
    if len(args) > 3:
        return encode_integer(len({one.client_id for one in ended}))
    if not ended:
        raise Err("No such client")
    return OK


def _chosen(session: Session, args: list[bytes], view: ClientsView) -> list[Session]:
    """Return the sessions that the CLIENT KILL `args` ends. `own_listing` must have created them."""
    if len(args) == 3:
        return [one for one in view.sessions.values() if one.address.encode() == args[2]]
    return Selection(args[2:], view, skip_me=True).own_sessions(session)


def _end(session: Session, ended: list[Session]) -> None:
    if session in ended:
        session.node_commands.close_after_reply()
    give_up_all((one for one in ended if one is not session), CloseReason.KILLED)


def ask_leader_too(session: Session, args: list[bytes], view: ClientsView) -> tuple[bytes, Rewrite]:
    """Prepare a CLIENT LIST or CLIENT KILL to run on both this node and the leader.

    Returns the encoded command for the leader, and a function that merges the leader's reply with the local
    result. For CLIENT KILL, that function also disconnects the matching local clients.

    Used when all nodes forward their clients' commands to the leader, so that the leader also knows the
    clients of other nodes.
    """
    if args[1].lower() == b"list":
        selection = Selection(args[2:], view, skip_me=False)
        listing = own_listing(session, args, view)
        merged = partial(merge_lines, listing.lines, listing.ids, selection)
        return encode_command([*args[:2], *selection.link_words]), partial(change_text, change=merged)
    # Other clients have no link to the leader.
    local_ids = own_listing(session, args, view).ids | {one.client_id for one in view.sessions.values()}
    ended = _chosen(session, args, view)
    # The leader must not judge this node's clients by their links, which may be idle while they are not.
    asked = [*args, b"NOT-ID", *(b"%d" % one for one in sorted(local_ids))] if len(args) > 3 else args

    def on_reply(reply: bytes) -> bytes:
        if reply[:1] == b"-" and not reply.startswith(b"-ERR No such client"):
            return reply  # the leader has refused the command, for example with NOPERM
        _end(session, ended)
        if len(args) == 3:
            return OK if ended else reply
        return (
            encode_integer(int(reply[1:-2]) + len({one.client_id for one in ended}))
            if reply[:1] == b":"
            else reply
        )

    return encode_command(asked), on_reply


def client(session: Session, args: list[bytes], view: ClientsView) -> bytes:
    match args[1].lower():
        case b"id":
            return encode_integer(session.client_id)
        case b"getname":
            return encode_bulk(session.name) if session.name else encode_null(session.protocol)
        case b"setname":
            session.name = checked_name(args[2])
            return OK
        case b"setinfo":
            attribute = args[2].lower()
            if attribute not in (b"lib-name", b"lib-ver"):
                raise Err(f"Unrecognized option '{args[2].decode(errors='replace')}'")
            session.library = {**session.library, attribute: checked_name(args[3], attribute.decode())}
            return OK
        case b"info":
            return encode_verbatim(describe(session, view, asker=session) + b"\n", session.protocol)
        case b"list":
            lines = own_listing(session, args, view).lines
            return encode_verbatim(b"".join(lines[one] for one in sorted(lines)), session.protocol)
        case b"kill":
            return kill(session, args, view)
        case b"reply":
            if args[2].lower() not in (b"on", b"off", b"skip"):
                raise Err("syntax error")
            session.replies.mode.set(args[2].lower())
            return OK if args[2].lower() == b"on" else b""
        case b"capa":  # unknown capabilities are ignored
            words = set(map(bytes.lower, args[2:]))
            if b"redirect" in words:  # only reported: the node forwards commands or replies MOVED
                session.capabilities = "r"
            session.closes_in_doubt &= b"indoubt" not in words
            return OK
        case b"no-evict":
            if args[2].lower() not in (b"on", b"off"):
                raise Err("syntax error")
            session.no_evict = args[2].lower() == b"on"
            return OK
        case _:
            name = args[1].decode(errors="replace")
            raise Err(f"CLIENT {name.upper()} is not supported by this version of azimuth")


def client_at_node(session: Session, args: list[bytes], view: PausableView) -> bytes:
    """Answer CLIENT PAUSE and UNPAUSE, which a router forwards, and all subcommands of `client`."""
    match args[1].lower():
        case b"pause":
            view.pause_clients(_pause_us(args), writes_only=args[3:4] != [] and args[3].lower() == b"write")
        case b"unpause":
            view.unpause_clients()
        case _:
            return client(session, args, view)
    return OK


def _pause_us(args: list[bytes]) -> int:
    """Parse CLIENT PAUSE milliseconds [WRITE | ALL], and return the duration in microseconds."""
    if len(args) > 4 or (len(args) == 4 and args[3].lower() not in (b"write", b"all")):
        raise Err("CLIENT PAUSE mode must be WRITE or ALL")
    pause_ms = strict_integer(args[2])
    if pause_ms is None:
        raise Err("timeout is not an integer or out of range")
    if pause_ms < 0:
        raise Err("timeout is negative")
    if pause_ms > 2**62:
        raise Err("timeout is out of range")
    return pause_ms * 1000
