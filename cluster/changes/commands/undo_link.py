"""A connection for the transactions of an undo. It follows redirects to any shard, and never sends a
transaction on another connection than the one that has watched its keys."""

import math
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from azimuth.cluster.backups.commands.restore.shard_link import (
    PAUSE_S,
    RETRY_S,
    Login,
    ShardLink,
    ShardSilent,
    Words,
)
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import slowness


class UndoLink(ShardLink):
    """A connection to the primary that owns the keys of its last commands. It is not thread-safe."""

    def __init__(self, launcher: Launcher, login: Login | None, stopped: threading.Event) -> None:
        config, topology = launcher.config, launcher.topology
        authority = config.tls_in(launcher.directory) / "ca.crt" if config.tls else None
        all_nodes = replace(topology.shards[0], nodes=tuple(topology.nodes))
        super().__init__(all_nodes, stopped, login=login, authority=authority)
        self._is_watching = False
        self._last_error = ""

    def ask(self, commands: Sequence[Words]) -> list[Any]:
        """Run commands on keys of one slot, and return the raw replies. After a failover or a redirect, all
        of them are repeated. Raises ShardSilent after a timeout, and ConfigError if the login fails."""
        deadline, pause_s = math.inf, 0.0
        while not self._stopped.wait(pause_s) and time.monotonic() < deadline:
            if (replies := self._ask_once(commands)) is not None:
                return replies
            # The timeout begins at the first failure, which takes long if a primary hangs.
            deadline = min(deadline, time.monotonic() + RETRY_S * slowness())
            pause_s = min(PAUSE_S, 2 * pause_s + 0.001)  # the first failure is usually a redirect
        raise ShardSilent(f"the primary of a key's shard does not answer: {self._last_error}")

    def begin(self, watched: Sequence[bytes], command: Words) -> list[Any]:
        """Prepare a transaction: watch only the keys `watched`, and then run `command`. Returns all replies.
        Raises like `ask`."""
        watch: list[Words] = [("WATCH", *watched)] if watched else []
        replies = self.ask([("UNWATCH",), *watch, command])
        self._is_watching = True
        return replies

    def commit(self, command: Words) -> list[Any] | None:
        """Run `command` once, unless a watched key has changed, and return the replies to MULTI, to it and to
        EXEC. Returns None if the connection was lost since `begin`, in which case it may have run."""
        return self._ask_once([("MULTI",), command, ("EXEC",)]) if self._is_watching else None

    def close(self) -> None:
        self._is_watching = False
        super().close()

    def _ask_once(self, commands: Sequence[Words]) -> list[Any] | None:
        replies: list[Any] = [None] * len(commands)
        self._last_error, failed = self._attempt(commands, range(len(commands)), replies, set(), raw=True)
        return None if failed else replies
