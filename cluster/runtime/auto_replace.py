"""Replace a node that stays unreachable, if cluster.toml sets `auto_replace_after_s`.

The shard's primary identifies the lost member (cluster/node/auto_replace.py). If `azimuth` started the nodes
on this machine, the primary runs `azimuth node replace` as a child process, just as an operator would. If the
primary fails meanwhile, the next primary runs the command again and the replacement continues.

A node cannot start a process on another host. In a multi-host cluster it only logs an event for the operator.
"""

import asyncio
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.system.child_command import run_child
from azimuth.cluster.types import Log, NodeId

POLL_S: Final = 1.0
RETRY_S: Final = 60.0  # delay after a failed replacement
LAUNCHED_NAME: Final = "state.json"  # exists beside cluster.toml if `azimuth` starts the nodes


class AutoReplacer:
    def __init__(self, directory: Path, lost: Callable[[], NodeId | None], log: Log) -> None:
        """Prepare to replace nodes that stay unreachable. `directory` holds cluster.toml. `lost()` returns
        the id of the node to replace, or None."""
        self._directory = directory
        self._lost = lost
        self._log = log

    async def run(self) -> None:
        """Run `azimuth node replace` for each node that stays unreachable, until cancelled. If the cluster
        was not launched locally by `azimuth`, the need for a replacement is only logged."""
        reported: NodeId | None = None
        not_before_s = 0.0
        while True:
            await asyncio.sleep(POLL_S)
            lost = self._lost()
            if lost is None:
                reported = None
            elif not (self._directory / LAUNCHED_NAME).exists():
                if reported != lost:
                    self._log.warning("replacement_needed", peer=lost)
                reported = lost
            elif time.monotonic() >= not_before_s and not await self._replace(lost):
                not_before_s = time.monotonic() + RETRY_S

    async def _replace(self, lost: NodeId) -> bool:
        self._log.warning("replacement_begun", peer=lost)
        argv = [sys.executable, "-P", "-m", "azimuth.cli.main", "node", "replace", lost]
        try:
            # The command waits silently while the new node copies the data, and has its own timeouts.
            await run_child([*argv, "--dir", str(self._directory)], may_be_idle=True)
        except AzimuthError as error:
            self._log.warning("replacement_failed", peer=lost, reason=str(error))
            return False
        return True
