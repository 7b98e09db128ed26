"""Detects a member that runs on an old copy of its disk, and keeps committed entries that its shard has lost.

Each member stores the newest known `DiskState` of every member, and sends that table in its handshake and
its gossip. So a node has a peer's table before it gets a vote request or a vote from that peer.

1. A member announces only what is durable. So if anybody remembers more than its disk has, the disk is an old
   copy. Its log is then incomplete (raft/incomplete_log.py), and its next generation replaces the old state.
2. A member also begins a generation when it has caught up after a start. That exposes a copy from before the
   start, even if the peer has missed all later entries. Restarts of the copy alone cannot hide it.
3. If no reachable peer has seen the newer disk, the shard may elect a leader that lacks committed entries.
   So members also compare their recent terms (raft/term_history.py), and ignore each other's entries, votes
   and snapshots if those conflict. The one without a majority keeps its files, and `azimuth status` says so.

The table is saved beside the snapshots, in the background and at most once a second unless a generation
changes. It belongs to storage format 6, and stays empty until all members can read that.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import google_crc32c
import msgpack

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.host import SnapshotSetup
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.settings import ClusterSettings
from azimuth.cluster.node.shard_version import ShardVersion
from azimuth.cluster.raft.quorum import VoteResult
from azimuth.cluster.raft.term_history import TermHistory, TermSpan
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.shard.snapshot.store import SnapshotFiles, save_disk_states
from azimuth.cluster.types import Index, NodeId

FIRST_VERSION: Final = 8  # the first that reads storage format 6
SAVE_INTERVAL_US: Final = 1_000_000
WAIT_REPORTED_AFTER_US: Final = 1_000_000  # the other voters normally answer much sooner


class DiskState(NamedTuple):
    """What a member's disk has held. A greater state is a later one."""

    generation: int = 0
    term: int = 0
    commit_index: int = 0  # the last entry that was both committed and on that disk


def encode(states: Mapping[NodeId, DiskState], terms: Sequence[TermSpan]) -> bytes:
    """Encode a table, and the recent terms of its owner's log."""
    body: bytes = msgpack.packb([states, terms])
    return int(google_crc32c.value(body)).to_bytes(4, "little") + body


def decode(data: bytes) -> tuple[dict[NodeId, DiskState], list[TermSpan]]:
    """Decode the result of `encode`. Returns an empty table if `data` is empty or damaged."""
    if data and int.from_bytes(data[:4], "little") == google_crc32c.value(data[4:]):
        with suppress(ValueError, TypeError, AttributeError, msgpack.UnpackException):
            table, terms = msgpack.unpackb(data[4:])
            if all(type(it) is int and 0 <= it < 1 << 62 for row in (*table.values(), *terms) for it in row):
                states = {NodeId(node): DiskState(*row) for node, row in table.items()}
                return states, [TermSpan(*row) for row in terms]
    return {}, []


class DiskStates(Part):
    """A node's table of the disks of its shard's members, and the checks of its own disk against it."""

    def __init__(
        self,
        context: NodeContext,
        setup: SnapshotSetup | None,
        files: SnapshotFiles | None,
        settings: ClusterSettings,
        version: ShardVersion,
        send: Callable[[NodeId], None],
    ) -> None:
        """Start from the table that `setup` found. `send(peer)` sends gossip, which includes `announced`."""
        self._context, self._setup, self._files = context, setup, files
        self._settings, self._version, self._send = settings, version, send
        self._saved = b"" if setup is None else setup.found.disk_states
        self._states, terms = decode(self._saved)
        self._terms = TermHistory(terms)
        self._own = self._states.get(context.node_id, DiskState())  # its generation may not be durable yet
        self._is_incomplete = setup is not None and setup.is_log_incomplete
        self._cut_end = None if setup is None else setup.cut_end
        self._incomplete_since_us = context.host.now_us()
        self._has_caught_up = self._is_saving = self._is_urgent = False
        self._next_save_us = 0
        self._conflicts: set[NodeId] = set()  # the peers that have committed other entries than this node
        self._is_outvoted = False  # the other voters are no majority; this lasts until the process ends

    @property
    def announced(self) -> bytes:
        """The table for the shard's members, or nothing while it is empty."""
        return encode(self._states, self._terms.spans) if self._states else b""

    def conflicts_with(self, peer: NodeId) -> bool:
        """Return whether the Raft messages of `peer` could replace entries that this node has committed."""
        return self._is_outvoted or peer in self._conflicts

    def on_raft_created(self) -> None:
        """Give a new Raft state machine what is known about its log. Call this before any message."""
        if self._is_incomplete:
            self._context.raft.on_log_incomplete(self._cut_end)
        self._check_own(self._own)

    def on_message(self, sender: NodeId, data: bytes) -> None:
        """Merge the table in a peer's handshake or gossip, and check this node's disk against it."""
        context = self._context
        if self._files is None or shard_of(sender) != context.shard.id:
            return
        states, terms = decode(data)
        self._compare_terms(sender, terms)
        if self.conflicts_with(sender):
            return
        for node, state in states.items():
            if node == context.node_id:
                self._check_own(state)
            elif node in context.raft.peers:
                known = self._states.get(node, DiskState())
                self._is_urgent |= state.generation > known.generation
                self._states[node] = max(known, state)
        self._save_if_due()

    def _check_own(self, remembered: DiskState) -> None:
        """Mark the log as incomplete if this node's disk has less than it is `remembered` to have had."""
        raft, own = self._context.raft, self._own
        if remembered.generation < own.generation:
            return
        is_ahead = remembered.term > raft.term or remembered.commit_index > raft.last_index
        if remembered.generation == own.generation and not is_ahead:
            self._own = max(own, remembered)
        else:
            if not raft.recovering:
                self._on_old_disk(remembered)
            self._own, self._is_urgent = DiskState(remembered.generation + 1), True
        raft.earlier_commit_index = Index(self._own.commit_index)

    def _on_old_disk(self, remembered: DiskState) -> None:
        context = self._context
        assert self._setup is not None, "a node without files has no table"
        context.log.error("old_disk", last_index=context.raft.last_index, remembered=remembered._asdict())
        self._is_incomplete, self._cut_end, self._incomplete_since_us = True, None, context.host.now_us()
        context.raft.on_log_incomplete(None)
        self._setup.shell.mark_log_incomplete(True)  # before the next generation replaces the evidence

    def _compare_terms(self, peer: NodeId, terms: Sequence[TermSpan]) -> None:
        """Record whether `peer`, whose log has `terms`, has committed other entries than this node."""
        raft = self._context.raft
        if not self._terms.conflicts_with(terms):
            self._conflicts.discard(peer)
            self._terms.learn_elections(terms)
        elif peer not in self._conflicts:
            self._conflicts.add(peer)
            self._context.log.error("committed_entries_differ", peer=peer)
            self._is_outvoted |= raft.quorum.vote(dict.fromkeys(self._conflicts, False)) is VoteResult.LOST

    def on_tick(self, now_us: int) -> None:
        context, raft = self._context, self._context.raft
        if self._setup is None or (self._has_caught_up and not self._is_incomplete):
            return
        if self._is_incomplete and raft.is_log_complete:
            self._setup.shell.mark_log_incomplete(False)
            self._is_incomplete = False
            context.log.info("log_complete", last_index=raft.last_index)
        is_enabled = self._states or self._version.committed >= FIRST_VERSION
        is_current = raft.leader is not None and raft.term_at(raft.commit_index) == raft.term
        is_stored = raft.is_log_complete and raft.stable_index >= raft.leader_commit_index
        if not self._has_caught_up and is_enabled and is_current and is_stored:
            self._has_caught_up = self._is_urgent = True
            self._own = self._own._replace(generation=self._own.generation + 1)
            self._save_if_due()

    def on_slow_tick(self, now_us: int) -> None:
        for peer in self._context.raft.peers_with_lost_entries:  # the table may lack its last second
            if peer in self._states:
                self._states[peer] = DiskState(self._states[peer].generation + 1)
        self._save_if_due()

    def _update_own(self) -> None:
        """Advance this node's own state and its recent terms to what its disk holds now."""
        raft, own = self._context.raft, self._own
        index = min(raft.commit_index, raft.stable_index)
        self._own = DiskState(own.generation, raft.durable_term, max(own.commit_index, index))
        if self._states.get(raft.node_id, DiskState()).generation == own.generation:
            self._states[raft.node_id] = self._own
        self._terms.extend(raft.log, index)
        if raft.is_leader:
            self._terms.learn_elections([TermSpan(raft.term, 0, 0, self._context.wall_ms())])

    def _save_if_due(self) -> None:
        context, now_us = self._context, self._context.host.now_us()
        if self._files is None or context.installing or not (self._states or self._own.generation):
            return
        self._update_own()
        if self._is_saving or not (self._is_urgent or now_us >= self._next_save_us):
            return
        peers = {node: state for node, state in self._states.items() if node in context.raft.peers}
        data = encode(peers | {context.node_id: self._own}, self._terms.spans)
        self._is_urgent = False
        if data != self._saved:
            self._settings.mark_storage_format()  # its file is written first
            self._is_saving, self._next_save_us = True, now_us + SAVE_INTERVAL_US
            self._files.run(partial(save_disk_states, data=data), partial(self._on_saved, data, self._own))

    def _on_saved(self, data: bytes, own: DiskState, error: Exception | None) -> None:
        """Announce a generation that has become durable. A failed save is repeated after the interval."""
        context, self._is_saving = self._context, False
        if error is not None:
            context.log.debug("disk_states_not_saved", reason=str(error))
            return
        self._saved = data
        if own.generation > self._states.get(context.node_id, DiskState()).generation:
            self._states[context.node_id] = own
            for peer in context.raft.peers:
                self._send(peer)
        self._save_if_due()

    def problems(self) -> list[str]:
        context, incomplete = self._context, self._context.raft.incomplete_log
        if self._is_outvoted:
            return [
                "it has acknowledged writes that its shard has lost, and keeps its files unchanged: stop it, "
                "save them with `azimuth snapshot salvage NAME`, and start it on an empty disk "
                "(docs/operate/recovery.md)"
            ]
        if self._conflicts and context.raft.leader is None:
            return [f"its acknowledged writes differ from those of {', '.join(sorted(self._conflicts))}"]
        if incomplete is None or context.host.now_us() < self._incomplete_since_us + WAIT_REPORTED_AFTER_US:
            return []
        problem = (
            "its log may lack acknowledged writes, after a torn write, damage or an old copy of its disk"
        )
        if silent := ", ".join(incomplete.unanswered()):
            return [f"{problem}, so it waits for {silent}: start that, on an empty disk if its own is gone"]
        return [f"{problem}, and it is catching up"]
