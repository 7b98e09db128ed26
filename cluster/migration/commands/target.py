"""The cluster that follows the source, as the commands see it: its primaries, and the requests to them."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.migration.commands.report import Primaries
from azimuth.cluster.operations.admin import Unreachable, ask
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.operations.node_status import ACTIVE, NodeStatus
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.types import NodeId, ShardId

ELECTION_S: Final = 15.0
POLL_S: Final = 0.1


class Target:
    """A running cluster, with an open admin client."""

    def __init__(self, launcher: Launcher, admin: AdminClient) -> None:
        self.launcher = launcher
        self.admin = admin

    def statuses(self) -> dict[NodeId, NodeStatus]:
        return ask(self.launcher.topology, self.admin, self.launcher.node_ids())

    def primaries(self) -> Primaries:
        """Return the status of each shard's primary. Raises ConfigError if no node answers."""
        answers = self.statuses()
        if not answers:
            raise ConfigError("no node answers: start the cluster")
        confirmed = primaries_by_shard(answers.values(), confirmed=True)
        return {shard.id: confirmed.get(shard.id) for shard in self.launcher.topology.shards}

    def wait_for_primaries(self) -> dict[ShardId, NodeStatus]:
        """Return the status of each shard's primary, after an election if necessary. Raises AzimuthError if
        a shard stays without one."""
        waiter = Waiter(
            ELECTION_S * slowness(), poll_s=POLL_S, advice="`azimuth status` says why", clock=time
        )
        while True:
            primaries = self.primaries()
            missing = [shard for shard, status in primaries.items() if status is None]
            if not missing:
                return {shard: status for shard, status in primaries.items() if status is not None}
            waiter.sleep_or_raise(f"shard {', '.join(missing)}", "it has no primary")

    def change(self, shard: ShardId, request: admin_pb2.ReplicationRequest) -> admin_pb2.ReplicationReply:
        """Have the primary of `shard` commit `request`, retrying after a failover.

        Raises ConfigError if the shard refuses, and AzimuthError if the outcome is unknown.
        """
        waiter = Waiter(ELECTION_S * slowness(), poll_s=POLL_S, advice="run the command again", clock=time)
        failure = "it has no primary"
        while True:
            if (primary := self.primaries()[shard]) is not None:
                try:
                    reply = self.admin.replication(NodeId(primary.node), request)
                except Unreachable as error:
                    reply = admin_pb2.ReplicationReply(reason=str(error), may_retry=True)
                if reply.accepted:
                    return reply
                if not reply.may_retry:
                    raise ConfigError(reply.reason)
                failure = reply.reason
                # A request to a lost host takes longer than the timeout, so each new primary gets its own.
                waiter.deadline.extend_if_advanced(primary.term)
            waiter.sleep_or_raise(f"shard {shard} to confirm the change", failure)

    def source(self, request: admin_pb2.SourceRequest | None = None) -> admin_pb2.SourceReply:
        """Ask a node that follows the source for the source's state. A failure is in the reply."""
        request = request or admin_pb2.SourceRequest()
        active = [status for status in self.statuses().values() if status.replication.state in ACTIVE]
        reply = admin_pb2.SourceReply(reason="no node that follows the source answers")
        # Primaries come first: they have learned the source's current addresses.
        for status in sorted(active, key=lambda status: not status.confirmed):
            node = NodeId(status.node)
            if node in (replies := self.admin.source([node], request)):
                return replies[node]
        return reply


@contextmanager
def open_target(launcher: Launcher) -> Iterator[Target]:
    """Yield the cluster in the launcher's directory. Raises ConfigError if it cannot follow a source."""
    if launcher.config.durability == "async":
        raise ConfigError("an asynchronous cluster has no log, so it cannot follow another server")
    with launcher.admin() as admin:
        yield Target(launcher, admin)
