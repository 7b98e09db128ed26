"""A node that stays away is replaced, if cluster.toml asks for it (`auto_replace_after_s`).

The shard's primary names the lost member (cluster/node/auto_replace.py). Where `azimuth` started the nodes,
on this machine, the primary gives the same command as an operator would: `azimuth node replace`, as a process
of its own. If the primary goes meanwhile, the next one gives it again, and it goes on.

On several hosts a node cannot start a process elsewhere. So there it is an event that says what to type.
"""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from azimuth.cluster.runtime.valkey.binary import GUARD, guarded
from azimuth.cluster.types import Log, NodeId

LOOK_S: Final = 1.0
RETRY_S: Final = 60.0  # after one that failed
LAUNCHED_NAME: Final = "state.json"  # beside cluster.toml, where `azimuth` starts the nodes


class AutoReplacer:
    def __init__(self, directory: Path, lost: Callable[[], NodeId | None], log: Log) -> None:
        """`directory` has cluster.toml."""
        self._directory = directory
        self._lost = lost
        self._log = log

    async def run(self) -> None:
        """Until it is cancelled."""
        told: NodeId | None = None
        not_before_s = 0.0
        while True:
            await asyncio.sleep(LOOK_S)
            lost = self._lost()
            if lost is None:
                told = None
            elif not (self._directory / LAUNCHED_NAME).exists():
                if told != lost:
                    self._log.warning("replacement_needed", peer=lost)
                told = lost
            elif time.monotonic() >= not_before_s and not await self._replace(lost):
                not_before_s = time.monotonic() + RETRY_S

    async def _replace(self, lost: NodeId) -> bool:
        self._log.warning("replacement_begun", peer=lost)
        argv = [sys.executable, "-P", "-m", "azimuth.cli.main", "node", "replace", lost]
        try:
            process = await asyncio.create_subprocess_exec(
                *guarded([*argv, "--dir", str(self._directory)]),
                stdin=subprocess.PIPE if GUARD == "pipe" else subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
            )
        except OSError as error:
            self._log.warning("replacement_failed", peer=lost, reason=str(error.strerror))
            return False
        assert process.stderr is not None
        try:
            said = (await process.stderr.read()).decode(errors="replace").strip()
            code = await process.wait()
        except asyncio.CancelledError:
            process.kill()
            raise
        if code:
            reason = said.splitlines()[-1] if said else f"exit code {code}"
            self._log.warning("replacement_failed", peer=lost, reason=reason)
        return code == 0
