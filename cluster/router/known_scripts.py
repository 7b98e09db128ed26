"""The Lua scripts that a router's clients have sent, and the primaries that have them.

A client sends a script's text once, and then calls it by its digest with keys of any shard. So the router
loads the script on a primary before the first EVALSHA there. That also covers a primary that has failed
before it could pass the script on to its replicas.
"""

from collections.abc import Callable, Iterable
from typing import Final

from azimuth.cluster.front.commands.script_cache import EVALUATED_MAX, LOADED_MAX, ScriptCache
from azimuth.cluster.front.commands.scripts import text_in
from azimuth.cluster.front.engine.forwarded import RequestKind
from azimuth.cluster.front.engine.lane import ClientLane, ReplyTo
from azimuth.cluster.front.protocol.command_table import CommandSpec
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.settlement.forwarding_lane import Forwarded
from azimuth.cluster.front.settlement.resumption import Primary

_LOADS_MAX: Final = 4 * (LOADED_MAX + EVALUATED_MAX)


class KnownScripts:
    """The texts of the scripts, in a cache of bounded size."""

    def __init__(self, now_us: Callable[[], int]) -> None:
        self._cache = ScriptCache(now_us)
        self._loads: set[tuple[Primary, bytes]] = set()  # the digests that each primary has got

    def record(self, commands: Iterable[tuple[Command, CommandSpec]]) -> None:
        """Apply script commands that a node has executed, such as EVAL and SCRIPT FLUSH."""
        for command, spec in commands:
            if spec.full_name == "script|flush":
                self._cache.flush(self._cache.begin_flush())
                self._loads.clear()
            elif (text := text_in(command, spec)) is not None:
                self._cache.add(text, is_loaded=spec.name == "script")

    def maybe_load(self, digest: bytes, primary: Primary, lane: ClientLane) -> None:
        """Send SCRIPT LOAD on `lane`, unless the script is unknown or `primary` has already got it."""
        self._cache.mark_used(digest)
        if (primary, digest) in self._loads or (script := self._cache.find(digest)) is None:
            return

        def on_reply(reply: bytes) -> None:
            if len(self._loads) >= _LOADS_MAX:
                self._loads.clear()
            if not reply.startswith(b"-"):  # another user may have the permission
                self._loads.add((primary, digest))

        receiver = Forwarded(ReplyTo(on_reply), RequestKind.REPEATABLE)
        lane.submit(receiver, encode_command([b"SCRIPT", b"LOAD", script.text]))
