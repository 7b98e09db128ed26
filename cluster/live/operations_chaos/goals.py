"""Checks whether a command has reached its goal, without using the command's code or output.

Each check returns what is wrong, or "". It raises NoEvidence while a fault hides the answer.
"""

import time
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import closing
from typing import Final

import hiredis

from azimuth.cluster.control.local.processes import ProcessRef, is_alive
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.clients.raw_client import Connection, Lost
from azimuth.cluster.live.harness.cluster import LiveCluster
from azimuth.cluster.operations.cluster_status import primary_of
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.scenario.workloads.users import PASSWORD
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.shard.routing.slots import parse_slot_range, slots_in
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import SLOT_COUNT, NodeId, ShardId

FIRST_SHARD: Final = ShardId("0001")
REPLY_S: Final = 10.0


class NoEvidence(AzimuthError):
    """The nodes that could show whether a goal was reached do not answer now."""


class ClusterState:
    """The reports of all nodes at one moment."""

    def __init__(self, cluster: LiveCluster, answers: Mapping[NodeId, NodeStatus]) -> None:
        self._cluster = cluster
        self._answers = answers

    def primary(self, shard: ShardId) -> NodeStatus:
        found = primary_of((it for it in self._answers.values() if it.shard == shard), confirmed=True)
        if found is None:
            raise NoEvidence(f"shard {shard} has no primary")
        return found

    def owners(self) -> dict[int, ShardId]:
        """Return the shard whose primary claims each slot."""
        primaries = (it for it in self._answers.values() if it.is_primary and it.confirmed)
        claims = [
            (slot, it.shard)
            for it in primaries
            for slot in slots_in([*map(parse_slot_range, it.slots or ())])
        ]
        if not len(claims) == len(owners := dict[int, ShardId](claims)) == SLOT_COUNT:
            raise NoEvidence("not every slot has exactly one primary")
        return owners

    def require_healthy(self) -> None:
        """Raise NoEvidence unless all voters of the shards with slots serve and may vote."""
        for shard in set(self.owners().values()):
            for node in self.primary(shard).voters:
                if (it := self._answers.get(node)) is None or not it.is_serving or it.recovering:
                    raise NoEvidence(f"{node} has not recovered")

    def call(self, shard: ShardId, *words: str) -> object:
        """Send a command to the primary of `shard`, and return its reply."""
        node, timeout_s = self._cluster.known[self.primary(shard).node], REPLY_S * slowness()
        try:
            with closing(Connection((node.host, node.port), timeout_s, self._cluster.security)) as connection:
                return connection.exchange(
                    pack([word.encode() for word in words]), 1, time.monotonic() + timeout_s
                )[0]
        except (OSError, Lost) as error:
            raise NoEvidence(f"{node.id}: {error}") from None

    def check_moved(self, slots: range, to: ShardId) -> str:
        owners = self.owners()
        left = sum(owners[slot] != to for slot in slots)
        return f"{left:,} of the slots are not in shard {to}" if left else ""

    def check_balanced(self, shards: Collection[ShardId]) -> str:
        counts = Counter(self.owners().values())
        is_even = counts.keys() == set(shards) and max(counts.values()) - min(counts.values()) <= 1
        return "" if is_even else f"the shards have these numbers of slots: {dict(counts)}"

    def check_added(self, shard: ShardId) -> str:
        first = self.primary(FIRST_SHARD)
        if first.reserved_shard == shard or first.shards_numbers_used < int(shard):
            return f"shard {shard} has not been added"
        self.primary(shard)
        return ""

    def check_closed(self, shard: ShardId) -> str:
        is_closed = shard in self.primary(FIRST_SHARD).closed_shards
        return "" if is_closed and shard not in self.owners().values() else f"shard {shard} can own slots"

    def check_deleted(self, shard: ShardId) -> str:
        is_listed = any(it.id == shard for it in self._cluster.topology.shards)
        return f"cluster.toml still lists shard {shard}" if is_listed else self.check_closed(shard)

    def check_members(self, shard: ShardId, replicas: int, gone: NodeId | None = None) -> str:
        """Check that `shard` has `replicas` and not the node `gone`, and that it can lose any zone."""
        primary = self.primary(shard)
        voters = [node for node in self._cluster.topology.shard(shard).nodes if not node.joining]
        if sorted(primary.voters) != sorted(node.id for node in voters):
            return f"cluster.toml differs from the voters {', '.join(primary.voters)}"
        if gone in primary.voters or primary.learners:
            return f"the members are {', '.join((*primary.voters, *primary.learners))}"
        if 2 * max(Counter(node.az for node in voters).values()) >= len(voters):
            return f"shard {shard} cannot lose every zone"
        found = sum(not node.journal_only for node in voters) - 1
        return "" if found == replicas else f"shard {shard} has {found} replicas instead of {replicas}"

    def check_replaced(self, node: NodeId) -> str:
        """Check that `node` is no longer a voter of its shard."""
        return f"{node} is still a voter" if self._is_member(node) else ""

    def check_ended(self, processes: Mapping[NodeId, ProcessRef]) -> str:
        """Check that none of `processes` still runs a member of the cluster."""
        left = [node for node, ref in processes.items() if is_alive(ref) and self._is_member(node)]
        return f"the old processes of {', '.join(left)} still run" if left else ""

    def check_started(self, nodes: Collection[NodeId]) -> str:
        """Check that the members among `nodes` have been started. A fault may have killed them since."""
        started = self._cluster.launcher.state().nodes
        left = [node for node in nodes if node not in started and self._is_member(node)]
        return f"{', '.join(left)} did not start" if left else ""

    def _is_member(self, node: NodeId) -> bool:
        closed = self.primary(FIRST_SHARD).closed_shards
        return shard_of(node) not in closed and node in self.primary(shard_of(node)).voters

    def check_user(self, name: str, exists: bool) -> str:
        """Check that every shard with slots accepts the login of `name`, or that each refuses it."""
        for shard in sorted(set(self.owners().values())):
            reply = self.call(shard, "AUTH", name, PASSWORD)
            if reply != b"OK" and not str(reply).startswith("WRONGPASS"):
                raise NoEvidence(f"shard {shard}: {reply}")
            if (reply == b"OK") != exists:
                return f"shard {shard} {'refuses' if exists else 'accepts'} the user {name}"
        return ""

    def check_function(self, name: str, result: int) -> str:
        """Check that the function `name` returns `result` in every shard with slots."""
        for shard in sorted(set(self.owners().values())):
            reply = self.call(shard, "FCALL", name, "0")
            if isinstance(reply, hiredis.ReplyError) and not str(reply).startswith("ERR"):
                raise NoEvidence(f"shard {shard}: {reply}")
            if reply != result:
                return f"the function {name} returns {reply} instead of {result} in shard {shard}"
        return ""
