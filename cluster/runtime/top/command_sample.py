"""Estimates how often each key and each client occurs among a node's commands.

Lanes already report slow batches with their senders. At the start of each short period they report every
batch, until the period has its sample. So the cost does not grow with the load, and a light load is counted
exactly.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from azimuth.cluster.engine.protocol import EXPIRY_PROBE
from azimuth.cluster.front.native.core import SlowCommand
from azimuth.cluster.front.protocol.resp import parse_all
from azimuth.cluster.front.rules.determinism import as_typed
from azimuth.cluster.front.session.slow_log import keys_in
from azimuth.cluster.node.node import Node
from azimuth.cluster.runtime.logs.slow_log_watcher import SlowLogWatcher

PERIOD_S: Final = 0.25
RECORDS_PER_PERIOD: Final = 32


class CommandSample:
    """The estimated numbers of calls while `collect` runs."""

    def __init__(self, node: Node, watcher: SlowLogWatcher) -> None:
        self.by_key = defaultdict[bytes, float](float)
        self.by_client = defaultdict[tuple[bytes, bytes], float](float)  # by address and name
        self.sampled = 0  # commands
        self.seconds = 0.0
        self._node, self._watcher = node, watcher
        self._records: list[SlowCommand] = []  # of the current period

    async def collect(self, duration_s: float) -> None:
        """Sample the commands for `duration_s`."""
        watcher, info, loop = self._watcher, self._node.clients.info, asyncio.get_running_loop()
        began_s = loop.time()
        watcher.clients.on_recorded.add(self._on_recorded)
        try:
            while self.seconds < duration_s:
                self._records, commands_before = [], info.data_commands()
                watcher.record_all(self, is_wanted=True)
                await asyncio.sleep(PERIOD_S)
                self._count_period(info.data_commands() - commands_before)
                self.seconds = loop.time() - began_s
        finally:
            watcher.clients.on_recorded.remove(self._on_recorded)
            watcher.record_all(self, is_wanted=False)

    def _on_recorded(self, records: Sequence[SlowCommand]) -> None:
        if len(self._records) < RECORDS_PER_PERIOD:
            self._records += records
            self._watcher.record_all(self, is_wanted=len(self._records) < RECORDS_PER_PERIOD)

    def _count_period(self, total: int) -> None:
        """Count the records of a period in which the node has received `total` commands."""
        chosen = random.sample(self._records, min(len(self._records), RECORDS_PER_PERIOD))
        calls = [(record, args) for record in chosen for args in _commands_in(record.raw)]
        weight = max(1.0, total / len(calls)) if len(chosen) == RECORDS_PER_PERIOD else 1.0
        self.sampled += len(calls)
        for record, args in calls:
            self.by_client[record.address, record.name] += weight
            for key in dict.fromkeys(keys_in(args, self._node.clients.table)):
                self.by_key[key] += weight


def _commands_in(raw: bytes) -> list[list[bytes]]:
    """Return the client's commands in a record. A replica wraps a router's read in a transaction."""
    commands = [as_typed(args) for args in parse_all(raw)]
    is_wrapped = any(args[1].startswith(EXPIRY_PROBE[:100]) for args in commands[1:3] if args[1:])
    return commands[-2:-1] if is_wrapped else commands
