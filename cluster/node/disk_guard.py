"""Decides when a shard refuses writes that add data, because its members' disks are full.

1. Each member measures its own disk (`ShardSnapshots.disk_space`), and reports the result to the others.
2. The leader refuses writes while some voter's disk is full, unless a majority with ample space would remain.
   So members with similar disks never fail together, and one bad disk does not stop the shard.
3. A member without a recent report has ample space if it answers, and otherwise does not count.
4. A follower drops entries for which its disk has no room, as if the network had lost them, so the leader
   sends them again. If that lasts, the follower asks for a snapshot, which may be smaller than its log.

The front refuses the commands that always add data. Only the engine knows what a script does, so it gets a
memory limit that refuses the same commands there (runtime/memory/engine.py). But the engine lets a script
add data after a deletion, and the reply of a forwarded script is logged. So if the log keeps growing, the
front also refuses all scripts that may write.
"""

import re
import sys
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final

from azimuth.cluster.engine.info import dataset_bytes
from azimuth.cluster.front.commands.disk_full import DiskRefusal
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft import AppendEntries, Message
from azimuth.cluster.shard.snapshot.manager import DiskSpace
from azimuth.cluster.types import Index, NodeId, Subscribers

MEASURE_US: Final = 20_000
REPORT_VALID_US: Final = 5_000_000  # reports are repeated twice a second, except for AMPLE
DROPPING_US: Final = 2_000_000  # a leader sends dropped entries again much sooner
_DATA_BYTES: Final = re.compile(rb"^used_memory_dataset:(\d+)", re.MULTILINE)


def blocking_members(
    spaces: Mapping[NodeId, DiskSpace], voters: Collection[NodeId], journal_only: Collection[NodeId] = ()
) -> list[NodeId]:
    """Return the voters for whose full disks the shard must refuse writes. `spaces` has the members that
    answer."""
    ample = {node for node in voters if spaces.get(node) is DiskSpace.AMPLE}
    if 2 * len(ample) > len(voters) and not ample.issubset(journal_only):
        return []
    return sorted(node for node in voters if spaces.get(node) is DiskSpace.FULL)


class DiskGuard(Part):
    """The disk states of a shard's members, as one of them knows them. It does nothing until `enable`."""

    def __init__(
        self,
        context: NodeContext,
        send: Callable[[NodeId, bytes], None],
        request_snapshot: Callable[[int], None],
    ) -> None:
        """Create the guard. `request_snapshot(index)` asks the leader for a snapshot beyond that entry."""
        self.space = DiskSpace.AMPLE  # of this node
        self.refusal = DiskRefusal()  # of this node, while it is the leader
        self.on_refusal_changed = Subscribers[[str]]()  # gets the reason
        self._context = context
        self._send = send
        self._request_snapshot = request_snapshot
        self._dropping_since_us = self._dropping_until_us = 0
        self._is_enabled = False
        self._ask_info: Callable[[Callable[[bytes], None]], None] | None = None
        self._reports: dict[NodeId, tuple[DiskSpace, int]] = {}  # with the time of receipt
        self._next_measure_us = 0
        self._refused_at_bytes = 0  # the stream's `payload_bytes` when the refusal began

    def enable(self, ask_info: Callable[[Callable[[bytes], None]], None] | None) -> None:
        """Start measuring the disk. `ask_info` requests the engine's INFO, and is None without an engine."""
        self._is_enabled, self._ask_info = True, ask_info

    def on_tick(self, now_us: int) -> None:
        snapshots = self._context.snapshots
        if not self._is_enabled or snapshots is None or now_us < self._next_measure_us:
            return
        self._next_measure_us = now_us + MEASURE_US
        before, self.space = self.space, snapshots.disk_space()
        if self.space is not before:
            self._report()
            if self.space is DiskSpace.FULL:
                self._context.log.warning("disk_nearly_full")
        self._decide(now_us)
        snapshots.needs_room = self.space is DiskSpace.FULL or bool(self.refusal.reason)

    def maybe_admit(self, message: Message, now_us: int) -> bool:
        """Return whether `message` may be passed to Raft. It may not if its entries would be appended to the
        log, and the disk has no room for them."""
        raft, snapshots = self._context.raft, self._context.snapshots
        if not (self._is_enabled and snapshots and isinstance(message, AppendEntries) and message.entries):
            return True
        raft.reclaim_log()  # the C extension may hold entries that it has not written
        if message.term < raft.term or message.prev_index > raft.last_index:
            return True  # Raft rejects it
        unqueued = raft.log.entries(Index(raft.log.handed_index + 1), raft.last_index, sys.maxsize)
        if snapshots.has_room_for([*unqueued, *message.entries]):
            return True
        if now_us >= self._dropping_until_us:
            self._dropping_since_us = now_us
            self._context.log.warning("log_has_no_room", last_index=raft.last_index)
        self._dropping_until_us = now_us + DROPPING_US
        return False

    def _is_log_stuck(self, now_us: int) -> bool:
        """Return whether this follower has been dropping entries for a while."""
        last_drop_us = self._dropping_until_us - DROPPING_US
        return now_us < self._dropping_until_us and last_drop_us - self._dropping_since_us >= DROPPING_US

    def on_slow_tick(self, now_us: int) -> None:
        snapshots = self._context.snapshots
        if self._is_log_stuck(now_us) and snapshots is not None and snapshots.job is None:
            self._request_snapshot(self._context.raft.last_index)
        if self.space is DiskSpace.AMPLE:
            self._on_info(b"")
            return
        self._report()
        if self._ask_info is not None and not self._context.replica.is_loading:
            self._ask_info(self._on_info)

    def _on_info(self, info: bytes) -> None:
        if (snapshots := self._context.snapshots) is not None:
            found = _DATA_BYTES.search(info)
            snapshots.data_bytes = None if found is None else dataset_bytes(found[1].decode())

    def _report(self) -> None:
        for peer in self._context.raft.peers:
            self._send(peer, self.space.encode())

    def on_message(self, sender: NodeId, body: bytes) -> None:
        now_us = self._context.host.now_us()
        with suppress(ValueError):  # a state of a newer release
            self._reports[sender] = DiskSpace(body.decode()), now_us
        self._decide(now_us)

    def _decide(self, now_us: int) -> None:
        context, raft = self._context, self._context.raft
        self._reports = {node: it for node, it in self._reports.items() if now_us - it[1] < REPORT_VALID_US}
        spaces = {node: space for node, (space, _) in self._reports.items()} | {context.node_id: self.space}
        reason = ""
        if raft.is_leader and DiskSpace.FULL in spaces.values():
            spaces = dict.fromkeys(raft.answering() + raft.awaited(), DiskSpace.AMPLE) | spaces
            journal_only = [node.id for node in context.shard.nodes if node.journal_only]
            if full := blocking_members(spaces, raft.membership.voters, journal_only):
                reason = f"the disk of {', '.join(full)} is nearly full: delete keys, or add disk space"
        logged, snapshots = context.replica.stream.payload_bytes, context.snapshots
        if not (reason and self.refusal.reason):
            self._refused_at_bytes = logged
        has_grown = snapshots is not None and logged - self._refused_at_bytes > snapshots.script_bytes_max
        if (refusal := DiskRefusal(reason, has_grown)) != self.refusal:
            self.refusal = refusal
            if reason:
                context.log.warning("writes_refused", reason=reason, includes_scripts=has_grown)
            else:
                context.log.info("writes_accepted")
            self.on_refusal_changed.notify(reason)

    def problems(self) -> list[str]:
        """Describe a full disk and the refusal of writes, for `azimuth status`."""
        found = ["its disk is nearly full"] if self.space is DiskSpace.FULL else []
        if self._is_log_stuck(self._context.host.now_us()):
            found = ["it falls behind, because its disk has no room for the log: add disk space"]
        reason = self.refusal.reason
        return [f"writes that add data get OOM, because {reason}"] if reason else found
