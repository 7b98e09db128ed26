"""Decides when a shard refuses writes that add data, because its members' disks are full.

1. Each member measures its own disk (`ShardSnapshots.disk_space`), and reports the result to the others.
2. The leader refuses writes while some voter's disk is full, unless a majority with ample space would remain.
   So members with similar disks never fail together, and one bad disk does not stop the shard.
3. A member without a recent report has ample space if it answers, and otherwise does not count.

The front refuses the commands that always add data. Only the engine knows what a script does, so it gets a
memory limit that refuses the same commands there (runtime/memory/engine.py). But the engine lets a script
add data after a deletion, and the reply of a forwarded script is logged. So if the log keeps growing, the
front also refuses all scripts that may write.
"""

import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final

from azimuth.cluster.front.commands.disk_full import DiskRefusal
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.features import Feature
from azimuth.cluster.node.part import Part
from azimuth.cluster.shard.snapshot.manager import DiskSpace
from azimuth.cluster.types import NodeId, Subscribers

MEASURE_US: Final = 20_000
REPORT_VALID_US: Final = 5_000_000  # reports are repeated twice a second, except for AMPLE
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

    def __init__(self, context: NodeContext, send: Callable[[NodeId, bytes], None]) -> None:
        self.space = DiskSpace.AMPLE  # of this node
        self.refusal = DiskRefusal()  # of this node, while it is the leader
        self.on_refusal_changed = Subscribers[[str]]()  # gets the reason
        self._context = context
        self._send = send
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

    def on_slow_tick(self, now_us: int) -> None:
        if self.space is DiskSpace.AMPLE:
            self._on_info(b"")
            return
        self._report()
        if self._ask_info is not None and not self._context.replica.is_loading:
            self._ask_info(self._on_info)

    def _on_info(self, info: bytes) -> None:
        if (snapshots := self._context.snapshots) is not None:
            found = _DATA_BYTES.search(info)
            snapshots.data_bytes = None if found is None else int(found[1])

    def _report(self) -> None:
        for peer in self._context.raft.peers:
            if self._context.features.has(peer, Feature.DISK):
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
            spaces = dict.fromkeys(raft.answering(), DiskSpace.AMPLE) | spaces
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
        reason = self.refusal.reason
        return [f"writes that add data get OOM, because {reason}"] if reason else found
