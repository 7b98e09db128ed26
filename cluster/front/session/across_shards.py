"""CLIENT KILL and CLIENT UNBLOCK at a router of a sharded cluster.

A shard sees only one link of another router's client, so it can neither count that client nor judge filters
such as IDLE and TYPE. And the ID of a client that is connected to a node directly is unique only at that
node. So the router lists the clients first, and then sends the command to the shards.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.access.engine_users import OnReply
from azimuth.cluster.access.node_tokens import ROUTER_CLIENT_IDS
from azimuth.cluster.errors import Err
from azimuth.cluster.front.forwarding.forwarded import RequestKind
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite
from azimuth.cluster.front.protocol.resp import encode_command, encode_integer, strict_integer

HOLDS_SHARED_STATE = False

_AMBIGUOUS: Final = Err(
    "Not executed, because clients of several nodes have this ID; use CLIENT KILL ADDR, or send the command "
    "to the client's node"
)


def needs_listing(name: str, args: list[bytes]) -> bool:
    """Return whether the command `args`, whose full name is `name`, must run as a `ListedCommand`."""
    if name == "client|unblock":
        number = strict_integer(args[2]) or 0
        return number > 0 and number not in ROUTER_CLIENT_IDS
    return name == "client|kill" and len(args) > 3


class ListedCommand:
    """One CLIENT KILL with filters or one CLIENT UNBLOCK, and the CLIENT LIST that precedes it."""

    def __init__(
        self,
        args: list[bytes],
        prepare: Callable[[list[bytes]], tuple[bytes, Rewrite]],
        send: Callable[[bytes, RequestKind, OnReply], None],
    ) -> None:
        """Prepare the listing. Raises Err if a filter is invalid.

        `prepare` is `SessionHost.ask_leader_too` for the client. `send` must send an encoded command to all
        shards, and pass their merged reply on.
        """
        self._args = args
        self._prepare = prepare
        self._send = send
        self._is_kill = args[1].lower() == b"kill"
        self._filters = [b"SKIPME", b"yes", *args[2:]] if self._is_kill else [b"ID", args[2]]
        self._query, self._merge_lines = prepare([args[0], b"LIST", *self._filters])

    def start(self, on_done: OnReply) -> None:
        """Run the command, and pass the reply for the client to `on_done`."""
        self._send(self._query, RequestKind.REPEATABLE, lambda reply: self._on_listed(reply, on_done))

    def _on_listed(self, links: bytes, on_done: OnReply) -> None:
        if links.startswith(b"-NOPERM "):  # the user may still have the permission for the command itself
            self._run([], None, on_done)
            return
        if links[:1] == b"-":
            on_done(links)
            return
        chosen = _ids_in(self._merge_lines(links))
        if len(set(chosen)) < len(chosen) and b"ID" in map(bytes.upper, self._filters):
            on_done(_AMBIGUOUS.resp())
            return
        spared = [number for number in set(_ids_in(links)).difference(chosen) if number in ROUTER_CLIENT_IDS]
        self._run(sorted(spared), len(chosen), on_done)

    def _run(self, spared: list[int], count_max: int | None, on_done: OnReply) -> None:
        """Send the command for all clients but those with the IDs `spared`. The shards count links, so their
        sum is limited to `count_max`, the number of listed clients, if that is known."""
        if not self._is_kill:
            self._send(encode_command(self._args), RequestKind.UNSETTLED, on_done)
            return
        exceptions = [b"NOT-ID", *(b"%d" % number for number in spared)] if spared else []
        raw, kill_own_clients = self._prepare([*self._args, *exceptions])

        def on_reply(of_shards: bytes) -> None:
            reply = kill_own_clients(of_shards)
            is_limited = count_max is not None and reply[:1] == b":" and int(reply[1:-2]) > count_max
            on_done(encode_integer(count_max or 0) if is_limited else reply)

        self._send(raw, RequestKind.UNSETTLED, on_reply)


def _ids_in(listing: bytes) -> list[int]:
    """Return the ID in each line of an encoded reply to CLIENT LIST."""
    lines = (line.removeprefix(b"txt:") for line in listing.splitlines()[1:])
    return [int(line[3 : line.index(b" ")]) for line in lines if line]
