"""Makes all shards begin their snapshots at one consistent cut. ../consistent_cut.py has the nodes' side.

Each step is one request to all shards at once, and begins when all have answered the previous one:

1. PREPARE: one node of each shard, its *saver*, finishes its running snapshot and begins no other.
2. HOLD: each primary stops committing writes.
3. SAVE: each saver begins a snapshot of its shard's committed state, and reports that state.
4. RELEASE: each primary reports its committed state, continues, and confirms that it still leads.

If the two reports of every shard are equal, all shards had the saved states at one instant: between the steps
3 and 4. No write is acknowledged before it commits, so a snapshot that has a write also has all that were
acknowledged before it was sent. This proof needs no clock, and the hold only makes equal reports likely.

If a slot has left one shard's log at that instant and has not reached the other's, the attempt fails too.
"""

import secrets
from collections.abc import Mapping
from typing import Any, Final, Protocol

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.waiting import CommandClock
from azimuth.cluster.runtime.pb.admin_pb2 import CutReply, CutRequest, ShardState
from azimuth.cluster.shard.routing.slots import check_coverage, parse_slot_range
from azimuth.cluster.types import NodeId

HOLD_MS: Final = 300  # the limit of a hold; it doubles after every second attempt
PREPARE_S: Final = 5.0
REPLY_S: Final = 1.0  # in addition to the limit of the hold
BUSY_POLL_S: Final = 0.1


class CallsNodes(Protocol):
    """The members of `AdminClient` that a consistent cut needs."""

    @property
    def clock(self) -> CommandClock: ...

    def call_each(
        self, requests: Mapping[NodeId, object], method: str, timeout_s: float
    ) -> dict[NodeId, Any]: ...


class CutFailed(Unreachable):
    """An attempt has failed, and another one may succeed. `saver` is the saver that was at fault, if any."""

    def __init__(self, reason: str, saver: NodeId | None = None) -> None:
        super().__init__(reason)
        self.saver = saver


class ConsistentCut:
    """One attempt at a consistent cut. It must be closed, so that the nodes delete its snapshots."""

    def __init__(self, admin: CallsNodes, primaries: Mapping[NodeId, NodeStatus], attempt: int) -> None:
        """`primaries` maps each shard's saver to the status of its primary. `attempt` counts from 0."""
        self.id = secrets.randbits(63) + 1
        self.states: dict[NodeId, ShardState] = {}  # by saver, once the cut is verified
        self._admin = admin
        self._primaries = primaries
        self._hold_ms = int((HOLD_MS << attempt // 2) * admin.clock.slowness())

    def take(self, report: Report) -> None:
        """Make the savers begin their snapshots, and verify that these form a cut. Raises CutFailed."""
        primaries = {saver: status.node for saver, status in self._primaries.items()}
        committed = {saver: status.commit_index for saver, status in self._primaries.items()}
        while any(it.is_busy for it in self._step(CutRequest.PREPARE, committed).values()):
            report("waiting for a node's running snapshot", 0, 0)
            self._admin.clock.sleep(BUSY_POLL_S)
        held = self._step(CutRequest.HOLD, dict.fromkeys(primaries.values(), 0))
        saved = self._step(CutRequest.SAVE, {saver: held[node].index for saver, node in primaries.items()})
        released = self._step(CutRequest.RELEASE, dict.fromkeys(primaries.values(), 0))
        for saver, node in primaries.items():
            if saved[saver].state != released[node].state:
                raise CutFailed(f"the shard of node {node} changed while its writes were held")
        try:
            check_coverage([parse_slot_range(text) for reply in saved.values() for text in reply.slots])
        except ConfigError as error:
            raise CutFailed(f"{error}, so slots are moving or a shard is missing") from None
        self.states = {saver: reply.state for saver, reply in saved.items()}

    def _step(self, step: CutRequest.Step, indexes: Mapping[NodeId, int]) -> dict[NodeId, CutReply]:
        """Send `step` to the nodes in `indexes`, each with its log index. Raises CutFailed unless all of them
        take it."""
        requests = {
            node: CutRequest(step=step, cut=self.id, index=index, hold_ms=self._hold_ms)
            for node, index in indexes.items()
        }
        timeout_s = PREPARE_S if step == CutRequest.PREPARE else REPLY_S + self._hold_ms / 1000
        replies = self._admin.call_each(requests, "Cut", timeout_s)
        for node in requests:
            if refusal := replies[node].refusal if node in replies else "it does not answer":
                is_saver = step in (CutRequest.PREPARE, CutRequest.SAVE)
                raise CutFailed(f"node {node}: {refusal}", node if is_saver else None)
        return replies

    def close(self) -> None:
        nodes = {*self._primaries, *(status.node for status in self._primaries.values())}
        request = CutRequest(step=CutRequest.DISCARD, cut=self.id)
        self._admin.call_each(dict.fromkeys(sorted(nodes), request), "Cut", REPLY_S)
