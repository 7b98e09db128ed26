"""Helpers of the tests of standbys and archives."""

from typing import Any

from azimuth.cluster.control.monitoring.events import read_history
from tests.support.programs import azimuth_json
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until


def url_of(cluster: RunningCluster, scheme: str = "redis://") -> str:
    return "{}{}:{}".format(scheme, *cluster.address(cluster.primary()))


def links(standby: RunningCluster) -> list[dict[str, Any]]:
    return [
        link
        for shard in azimuth_json(standby, "replication", "status")["shards"]
        for link in shard["sources"]
    ]


def flushes(cluster: RunningCluster, count: int) -> list:
    def found() -> list:
        return [event for event in read_history(cluster.launcher) if event.event == "flushed"]

    wait_until(lambda: len(found()) >= count, f"{count} flushes are logged")
    return found()
