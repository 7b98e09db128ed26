"""Stops the writes of a whole cluster through its logs, and resumes them (node/write_stop.py).

The stop has no timeout, so it outlasts failovers, restarts and a paused command.
"""

from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.node.setting_names import WRITE_STOP
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.settings import NodeSettings, commit_settings

WAIT_S: Final = 30.0
POLL_S: Final = 0.1


def stop_writes(platform: Platform, admin: Admin, shards: Sequence[ShardSpec], now_ms: int) -> int:
    """Stop all writes, and wait until `shards` have committed their last ones.

    Returns the time of the stop, which is `now_ms` unless an earlier one is still in effect. Raises
    AzimuthError, after which the caller must call `resume_writes`.
    """
    nodes = NodeSettings(platform, admin)
    nodes.survey()
    before, _ = commit_settings(
        platform, nodes, lambda values: {} if WRITE_STOP in values else {WRITE_STOP: str(now_ms)}
    )
    value = before.get(WRITE_STOP, str(now_ms))

    def has_stopped(primary: NodeStatus) -> bool:
        return primary.writes_stopped and primary.unfinished.get(WRITE_STOP) == value

    await_primaries(admin, shards, " that has finished its writes and slot moves", has_stopped)
    return int(value)


def await_primaries(
    admin: Admin,
    shards: Sequence[ShardSpec],
    description: str = "",
    condition: Callable[[NodeStatus], bool] = lambda primary: True,
) -> None:
    """Wait until each of `shards` has a primary that meets `condition`. Raises AzimuthError at the timeout,
    with the condition's `description`."""
    waiter = admin.clock.waiter(WAIT_S, poll_s=POLL_S, advice="see `azimuth status`")
    for shard in shards:
        members = [node.id for node in shard.nodes]
        while not any(it.confirmed and condition(it) for it in admin.statuses(members).values()):
            waiter.sleep_or_raise(f"a primary of shard {shard.id}{description}")


def resume_writes(platform: Platform, admin: Admin) -> None:
    """End a stop of writes, also one whose commit is in doubt. Raises AzimuthError."""
    nodes = NodeSettings(platform, admin)
    nodes.survey()
    nodes.wait_for(commit_settings(platform, nodes, lambda values: {WRITE_STOP: None})[1])
