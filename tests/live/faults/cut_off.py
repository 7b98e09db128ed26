"""The expected behaviour of an isolated primary, shared by the tests of both kinds of link faults."""

from collections.abc import Callable
from typing import Any

from azimuth.cluster.types import NodeId
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until


def check_replaced_and_follows(
    cluster: RunningCluster, client: Any, old: NodeId, direction: str, cut: Callable[[], Callable[[], None]]
) -> None:
    """Check that the primary `old` is replaced when it is cut off, and catches up after healing.

    `cut` cuts its links and returns the undo function.
    """
    nodes = cluster.launcher.node_ids()
    cluster.try_until_acked(client, "SET", "key", f"before {direction}")
    undo = cut()

    def moved() -> bool:
        answers = cluster.admin.statuses(nodes)
        serving = {node for node, answer in answers.items() if answer.serving == "primary"}
        return bool(serving) and old not in serving

    wait_until(moved, f"another node is primary while {old} is cut off ({direction})")
    assert cluster.try_until_acked(client, "GET", "key") == f"before {direction}"
    cluster.try_until_acked(client, "SET", "key", f"after {direction}")
    undo()
    cluster.wait_caught_up()
    assert cluster.try_until_acked(client, "GET", "key") == f"after {direction}"
