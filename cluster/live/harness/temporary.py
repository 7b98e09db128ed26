"""Throw-away clusters of real nodes, for the demo, benchmarks, live runs, the pytest plugin and tests.

`TemporaryClusters` is one temporary directory for any number of clusters. `close` kills their nodes and
deletes the directory. If the process dies first, its reaper (reaper.py) does the same.

`make_anywhere` creates a cluster on free ports, in any directory.
"""

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher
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
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.system.config import ClusterConfig

PREFIX: Final = "azlive-"  # short, because the engines' Unix socket paths are under it
START_ATTEMPTS: Final = 3  # another process may take a free port before we bind it


class TemporaryClusters:
    """A temporary directory for test clusters. Always call `close`, which kills their nodes and deletes the
    directory. If this process dies first, a helper process does that instead."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix=PREFIX))
        self._reaper = Reaper(self.directory)

    def launcher(self, name: str = "c") -> Launcher:
        """Return a launcher for the cluster in the subdirectory `name`, which need not exist yet."""
        return Launcher(self.directory / name)

    def close(self) -> None:
        """Kill all nodes and delete the directory. Idempotent. Ctrl-C is deferred until cleanup is done."""
        with uninterrupted(), ExitStack() as undo:  # runs in reverse order, even if a step fails
            undo.callback(self._reaper.dismiss)
            undo.callback(clear, self.directory)

    def __enter__(self) -> TemporaryClusters:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def make_anywhere(
    launcher: Launcher,
    options: UpOptions,
    on_progress: Progress | None = None,
    adjust: Callable[[ClusterConfig], ClusterConfig] = lambda config: config,
) -> UpResult:
    """Create and start a cluster as `azimuth up` does, but on free ports, and wait until every shard serves.

    `adjust` receives the planned configuration and returns the one to use. Raises AzimuthError, after
    cleaning up, on failure.
    """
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
