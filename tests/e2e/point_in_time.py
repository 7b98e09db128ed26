"""Restores a cluster from its archive to a point in time."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import redis

from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from tests.support.programs import azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until, written_text


def pass_a_second() -> str:
    """Wait until a whole second lies safely between the writes before and after this call, and return it."""
    second = int(time.time() + 1.5)
    wait_until(lambda: time.time() > second + 0.05, "the second has passed")
    return time_text(second * 1000)


def compact_log(cluster: RunningCluster, client: redis.Redis) -> None:
    """Take snapshots until the primary has compacted its log, so that an archive needs a base snapshot."""

    def is_compacted() -> bool:
        client.pipeline().set("temporary", 1).delete("temporary").execute()
        cluster.admin.snapshot(primary := cluster.primary(), lambda reply: None)
        return "log_compacted" in written_text(cluster.launcher.node_directory(primary) / "node.log")

    wait_until(is_compacted, "the log is compacted")


@contextmanager
def restored(directory: Path, store: object, to_time: str, *options: str) -> Iterator[RunningCluster]:
    cluster, port = RunningCluster(Launcher(directory)), free_base_port(3, 2, DEFAULT_AZS)
    try:
        azimuth(
            directory,
            "snapshot",
            "restore",
            "--to-time",
            to_time,
            "--store",
            str(store),
            "--port",
            str(port),
            *options,
        )
        yield cluster
    finally:
        cluster.close()
