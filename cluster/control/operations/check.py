"""`azimuth check`: lets each shard's primary compare all of its keys with its replicas."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from azimuth.cluster.az.topology import ShardSpec
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.layout_refresh import refresh_layout
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.operations.admin import Unreachable, ask
from azimuth.cluster.operations.cluster_status import primary_of
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.progress import Part, Progress, within
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.consistency.compare import Mismatch
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.types import NodeId, ShardId

ATTEMPTS: Final = 3  # a failover ends a shard's check, and the next primary starts it again
PRIMARY_WAIT_S: Final = 5.0
POLL_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class ShardCheck:
    """The result of comparing the keys of one shard's primary with those of its replicas."""

    shard: ShardId
    primary: NodeId | None = None
    keys: int = 0
    compared: Sequence[str] = ()  # replicas that took part in the whole check
    skipped: dict[str, str] = field(default_factory=dict)  # the other replicas, with the reason
    mismatches: Sequence[Mismatch] = ()
    stopped_early: bool = False  # there may be more mismatches
    error: str = ""  # why the check did not finish

    @property
    def is_complete(self) -> bool:
        """Whether the consistency check compared all keys of the shard on all replicas."""
        return not (self.error or self.skipped or self.stopped_early)


def check_cluster(launcher: Launcher, shard_ids: Sequence[str], on_progress: Progress) -> list[ShardCheck]:
    """Compare the keys of each primary with those of its replicas, one shard after another. An empty
    `shard_ids` means all shards. Raises ConfigError."""
    if launcher.config.durability == "async":
        raise ConfigError(
            "an asynchronous cluster has no log, so its members cannot be compared at one offset"
        )
    shards = {shard.id: shard for shard in launcher.topology.shards}
    for shard_id in shard_ids:
        if shard_id not in shards:
            raise ConfigError(f"no shard {shown(shard_id)}; the cluster has {', '.join(shards)}")
    chosen = [shard for shard in shards.values() if not shard_ids or shard.id in shard_ids]
    with launcher.admin() as admin:
        results = [
            _check_shard(launcher, admin, shard, within(on_progress, f"shard {shard.id}", done, len(chosen)))
            for done, shard in enumerate(chosen)
        ]
    if not shard_ids:  # the nodes may now report shards that were unknown at the start
        launcher = refresh_layout(launcher.directory)
        if added := [shard.id for shard in launcher.topology.shards if shard.id not in shards]:
            results += check_cluster(launcher, added, on_progress)
    return results


def _check_shard(
    launcher: Launcher, admin: AdminClient, shard: ShardSpec, on_progress: Progress
) -> ShardCheck:
    last: list[admin_pb2.CheckReply] = []

    def on_reply(reply: admin_pb2.CheckReply) -> None:
        last[:] = [reply]
        on_progress(Part(f"{reply.keys:,} keys", reply.keys, reply.keys_total))

    error = ""
    for _ in range(ATTEMPTS):
        status = _wait_for_primary(launcher, admin, shard)
        if status is None:
            return ShardCheck(shard.id, error="it has no primary; `azimuth status` says why")
        primary = status.node
        try:
            admin.check(primary, on_reply)
        except Unreachable as unreachable:
            error = str(unreachable)
            time.sleep(POLL_S)
            continue
        (reply,) = last
        mismatches = [Mismatch.from_message(each) for each in reply.mismatches]
        return ShardCheck(
            shard.id,
            primary,
            reply.keys,
            list(reply.compared),
            dict(reply.skipped),
            mismatches,
            reply.stopped_early,
        )
    return ShardCheck(shard.id, error=error)


def _wait_for_primary(launcher: Launcher, admin: AdminClient, shard: ShardSpec) -> NodeStatus | None:
    """Return the status of the shard's primary. Return None if none appears within a few seconds."""
    for _ in Waiter(PRIMARY_WAIT_S * slowness(), poll_s=POLL_S, clock=time).polls():
        answers = ask(launcher.topology, admin, [node.id for node in shard.nodes])
        primary = primary_of(answers.values(), confirmed=True)
        if primary is not None or not answers:
            break
    return primary
