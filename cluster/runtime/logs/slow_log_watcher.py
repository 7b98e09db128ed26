"""Reads the engine's slow log soon after each slow batch, while its senders are still recorded
(front/session/slow_log.py). A node without slow batches reads nothing.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from azimuth.cluster.front.commands.parameters import LOG_LENGTHS
from azimuth.cluster.front.native.core import SlowCommand
from azimuth.cluster.front.session.slow_log import ALL_NOTED_BYTES_MAX, SLOW, Entry
from azimuth.cluster.node.host import Host
from azimuth.cluster.node.node import Node
from azimuth.cluster.runtime.valkey.engine import ValkeyEngine

READ_DELAY_US: Final = 100_000  # so that one read covers many batches
READ_TIMEOUT_US: Final = 10_000_000  # an engine that has died never answers
FIRST_COUNT: Final = 8  # a whole log is read only if that many entries are new


class SlowLogWatcher:
    """The timers that keep a node's `SlowClients` informed."""

    def __init__(self, node: Node, engine: ValkeyEngine, host: Host) -> None:
        self.clients = node.clients.lanes.slow_clients
        self._node, self._engine, self._host = node, engine, host
        self._newest: dict[bytes, Entry] = {}  # of each log, at the last read
        self._reading_until_us = 0
        self._is_read_due = False
        self.clients.on_recorded.add(self._on_recorded)

    def record_all(self, owner: object, *, is_wanted: bool) -> None:
        """Start or stop recording the fast batches too, on behalf of `owner`."""
        if is_wanted != (owner in self.clients.wanting_all):
            self.clients.wanting_all ^= {owner}
            self._node.clients.publish_state()

    def _on_recorded(self, commands: Sequence[SlowCommand]) -> None:
        self._plan_read()

    def _plan_read(self) -> None:
        if self.clients.unread_bytes > ALL_NOTED_BYTES_MAX // 2:
            self._maybe_read()
        if self.clients.unread_bytes and not self._is_read_due:
            self._is_read_due = True
            self._host.call_later(READ_DELAY_US, self._on_read_due)

    def _on_read_due(self) -> None:
        self._is_read_due = False
        self._maybe_read()
        self._plan_read()

    def _maybe_read(self) -> None:
        if self._host.now_us() >= self._reading_until_us:
            self._reading_until_us = self._host.now_us() + READ_TIMEOUT_US
            self.clients.begin_read()
            self._ask(dict.fromkeys(LOG_LENGTHS, FIRST_COUNT))

    def _ask(self, counts: dict[bytes, int]) -> None:
        commands = [
            ("SLOWLOG", "GET", str(count)) if log == SLOW else ("COMMANDLOG", "GET", str(count), log.decode())
            for log, count in counts.items()
        ]
        self._engine.ask(commands, partial(self._on_replies, counts))

    def _on_replies(self, counts: dict[bytes, int], replies: list[object]) -> None:
        # Redis has no COMMANDLOG, and an engine that runs a long script answers none of the commands.
        logs = {log: reply for log, reply in zip(counts, replies, strict=True) if isinstance(reply, list)}
        cut = [log for log, it in logs.items() if len(it) == counts[log] and self._newest.get(log) not in it]
        if cut:
            self._ask(counts | dict.fromkeys(cut, -1))
            return
        self._reading_until_us = 0
        if SLOW in logs:
            self._newest = {log: entries[0] for log, entries in logs.items() if entries}
            self.clients.end_read(logs)
        self._plan_read()
