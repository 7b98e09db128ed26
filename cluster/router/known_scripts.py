"""The Lua scripts that a router's clients have sent, and the primaries that have them.

A client sends a script's text once, and then calls it by its digest. But its connection to the router leads
to all shards, and outlives a restart of the cluster, which loses the scripts. So the router loads a script on
a primary before the first EVALSHA there, also before one that is sent again after a failover.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.forwarder.forwarding_lane import ForwardingLane
from azimuth.cluster.forwarder.resumption import Primary
from azimuth.cluster.front.commands.script_cache import EVALUATED_MAX, LOADED_MAX, ScriptCache, digest_of
from azimuth.cluster.front.commands.scripts import digests_in, text_in
from azimuth.cluster.front.forwarding.forwarded import Forwarded, RequestKind
from azimuth.cluster.front.lanes.lane import Receiver, ReplyTo
from azimuth.cluster.front.lanes.reply_rewriting import Rewritten
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import Command, encode_command, parse_all
from azimuth.cluster.types import Subscribers

HOLDS_SHARED_STATE = True

_LOADS_MAX: Final = 4 * (LOADED_MAX + EVALUATED_MAX)
_SCRIPT_COMMAND: Final = re.compile(rb"\*\d+\r\n\$\d+\r\n(?i:eval|script)")  # the start of an encoded one
_NOT_PERMITTED: Final = (b"-NOPERM", b"-EXECABORT")


class KnownScripts:
    """The texts of the scripts, in a cache of bounded size. It sees the requests on all lanes to primaries
    (`ScriptObserver`)."""

    def __init__(
        self, now_us: Callable[[], int], table: Callable[[], CommandTable], budget_bytes: Callable[[], int]
    ) -> None:
        self._cache = ScriptCache(now_us, budget_bytes)
        self.text_bytes = self._cache.text_bytes
        # Notified with a call by digest that needs no SCRIPT LOAD at that primary
        self.on_ready = Subscribers[[Primary, str, bytes]]()
        self.on_outdated = self._cache.on_outdated
        self._table = table
        self._loads: set[tuple[Primary, bytes]] = set()  # the digests that each primary has got

    def before_submit(self, lane: ForwardingLane, receiver: Receiver, raw: bytes, count: int) -> Receiver:
        """Load the scripts that the `count` commands in `raw` call, if the lane's primary may lack them.
        Returns the receiver for the last reply, which records the scripts that the commands contain."""
        if not (_SCRIPT_COMMAND.match(raw) if count == 1 else _SCRIPT_COMMAND.search(raw)):
            return receiver
        bound = lane.connection.bound
        primary = Primary(lane.front.node, 0 if bound is None else bound.term)
        table, changes = self._table(), []
        for args in parse_all(raw):
            command = Command(args, b"")
            spec = table.lookup(command.args)
            if spec.name.startswith("evalsha"):
                (digest,) = digests_in(command, spec)
                if not self._maybe_load(digest, primary, lane):
                    self.on_ready.notify(primary, spec.name, command.args[1])
            elif spec.full_name == "script|flush" or text_in(command, spec) is not None:
                changes.append((command, spec))
        return Rewritten(receiver, partial(self._record, changes, primary)) if changes else receiver

    def _maybe_load(self, digest: bytes, primary: Primary, lane: ForwardingLane) -> bool:
        """Send SCRIPT LOAD on `lane`, unless the script is unknown or `primary` has already got it."""
        self._cache.mark_used(digest)
        if (primary, digest) in self._loads or (script := self._cache.find(digest)) is None:
            return False

        def on_reply(reply: bytes) -> None:
            if not reply.startswith(b"-"):  # another user may have the permission
                self._add_load(primary, digest)

        receiver = Forwarded(ReplyTo(on_reply), RequestKind.REPEATABLE)
        lane.submit(receiver, encode_command([b"SCRIPT", b"LOAD", script.text]))
        return True

    def _record(self, changes: list[tuple[Command, CommandSpec]], primary: Primary, reply: bytes) -> bytes:
        """Apply commands such as EVAL and SCRIPT FLUSH, to which `primary` has sent `reply`. Returns it."""
        if reply.startswith(_NOT_PERMITTED):
            self.on_outdated.notify()  # so that the native path passes the same text on again
            return reply
        has_succeeded = not reply.startswith(b"-")
        for command, spec in changes:
            if (text := text_in(command, spec)) is not None:
                self._cache.add(text, is_loaded=spec.name == "script")  # a script that fails is kept too
                if has_succeeded:
                    self._add_load(primary, digest_of(text))
            elif has_succeeded:
                self._cache.flush(self._cache.begin_flush())
                self._loads.clear()
        return reply

    def _add_load(self, primary: Primary, digest: bytes) -> None:
        if not primary.term:
            return  # the connection is not bound to a term, so a restart of the node would go unnoticed
        if len(self._loads) >= _LOADS_MAX:
            self._loads.clear()
        self._loads.add((primary, digest))
