"""Throw-away clusters of real nodes, for the demo, measurements, live runs, the pytest plugin and tests.

`TemporaryClusters` is one temporary directory for any number of clusters. `close` ends whatever runs out of
it and deletes it. If the process dies before that, its keeper (reaper.py) does the same.

`make_anywhere` makes a new cluster on ports that are free, wherever its directory is.
"""

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher, Progress
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.control.local.up import (
    DEFAULT_AZS,
    DEFAULT_REPLICAS,
    DEFAULT_SHARDS,
    UpOptions,
    UpResult,
    free_base_port,
    make,
    plan,
)
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.harness.reaper import Reaper, clear
from azimuth.cluster.runtime.config import ClusterConfig

PREFIX: Final = "azlive-"  # short: engines have sockets there
START_ATTEMPTS: Final = 3  # another process may take a free port before we bind it


class TemporaryClusters:
    """`close` is due, whatever happens; it may be called again."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix=PREFIX))
        self._reaper = Reaper(self.directory)

    def launcher(self, name: str = "c") -> Launcher:
        """Of a cluster in here, which need not be there yet."""
        return Launcher(self.directory / name)

    def close(self) -> None:
        """An interrupt waits until it is done."""
        with uninterrupted(), ExitStack() as undo:  # last one first, each whatever becomes of the others
            undo.callback(self._reaper.dismiss)
            undo.callback(clear, self.directory)

    def __enter__(self) -> "TemporaryClusters":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def make_anywhere(
    launcher: Launcher,
    options: UpOptions,
    on_progress: Progress | None = None,
    adjust: Callable[[ClusterConfig], ClusterConfig] = lambda config: config,
) -> UpResult:
    """As `azimuth up`, on free ports. Returns when every shard serves. Raises AzimuthError; then nothing
    remains. `adjust` is given the description before anything is started."""
    launcher.check_usable()
    shards = DEFAULT_SHARDS if options.shards is None else options.shards
    replicas = DEFAULT_REPLICAS if options.replicas is None else options.replicas
    for attempt in range(1, START_ATTEMPTS + 1):
        port = free_base_port(shards, replicas, options.azs or DEFAULT_AZS)
        try:
            return make(launcher, adjust(plan(replace(options, port=port))), on_progress)
        except AzimuthError as error:
            if attempt == START_ATTEMPTS or not is_about_ports(error):
                raise
    raise AssertionError("unreachable")


def is_about_ports(error: AzimuthError) -> bool:
    return "in use" in str(error) or "cannot listen" in str(error)
