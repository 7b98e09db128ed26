"""The invariants that keep an empty or outdated state from replacing a newer one, in runs with random
operators.

34. **Versions are unique**: all logs have the same users under one version. A node sends functions only with
    a version that its log has, and reports no older version than that. The first shard chooses versions above
    those of all other shards, and counts a shard as based on its state only after that shard has answered.
35. **Emptiness never replaces data**: a new log begins only after the archive has answered. After an accepted
    loss, a shard admits no client without the cluster's users.
39. **A node's own records disturb nothing**: a log gets no version while a data file is being uploaded.
"""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.access import acl
from azimuth.cluster.node import Node
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard import history
from azimuth.cluster.shard.envelope import decode_envelope
from azimuth.cluster.shard.messages import FunctionsMessage
from azimuth.cluster.shard.routing.gossip import FunctionsChange
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.interception import intercept
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId, ShardId

FUNCTIONS: Final = "functions"
UPLOAD_GAP_US: Final = 100_000  # an upload may still continue this long after its last piece


class SharedStateCheck:
    def __init__(self, sim: SimCluster) -> None:
        assert sim.safety is not None
        self.users: dict[int, acl.Access] = {}  # by version
        self.records = defaultdict[ShardId, history.HistoryRecord](history.HistoryRecord)  # committed ones
        self._sim, self._safety = sim, sim.safety
        self._answered: dict[NodeId, set[ShardId]] = {}  # the shards whose state each process has received
        self._last_piece: dict[ShardId, tuple[int, int]] = {}  # its term and time, in an unfinished upload
        self._proposed_users = defaultdict[ShardId, dict[tuple[int, int], acl.Access]](
            dict
        )  # by term, version
        self._needs_login: set[ShardId] = set()
        sim.safety.on_node_created.add(self._watch)
        sim.safety.on_proposed.add(self._on_proposed)
        sim.safety.on_committed.add(self._on_committed)

    def on_log_lost(self, shard: ShardId, *, needs_login: bool) -> None:
        self.records.pop(shard, None)
        self._proposed_users.pop(shard, None)
        if needs_login:
            self._needs_login.add(shard)

    def _watch(self, process: SimProcess, node: Node) -> None:
        answered = self._answered[process.id] = set()

        def on_message(
            receive: Callable[..., None], sender: NodeId, shard: ShardId, message: FunctionsMessage
        ) -> None:
            if isinstance(message, FunctionsChange):
                answered.add(shard)
            receive(sender, shard, message)

        intercept(node.functions, "on_message", on_message)
        intercept(node.functions._host, "send_functions", partial(self._on_send, node))

    def _on_send(self, node: Node, send: Callable[..., None], to: NodeId, message: FunctionsMessage) -> None:
        if isinstance(message, FunctionsChange) and node.history.is_enabled:
            sent, stored = (message.term, message.number), node.history.version(FUNCTIONS)
            assert sent <= stored if node.shard.id == self._sim.shards[0] else sent >= stored, (
                f"{node.node_id} sends functions of version {sent}, and its log has {stored} (34)"
            )
        send(to, message)

    def _on_proposed(self, shard: ShardId, entry: Entry) -> None:
        record = _history_record(entry)
        if entry.kind is EntryKind.CONTROL:
            users = acl.decode(entry.payload)
            earlier = self._proposed_users[shard].setdefault((entry.term, users.version), users)
            assert earlier == users, f"a leader proposes two users of version {users.version} (34)"
        term, piece_us = self._last_piece.pop(shard, (0, 0))
        if entry.kind is EntryKind.PIECE:
            self._last_piece[shard] = entry.term, self._sim.world.now
        elif record is not None:
            assert term != entry.term or self._sim.world.now > piece_us + UPLOAD_GAP_US, (
                f"shard {shard} logs a version during an upload (39)"
            )
            if shard == self._sim.shards[0] and entry.term == self._safety.shards[shard].term_max:
                self._check_versions(self._safety.shards[shard].leaders[entry.term], record)

    def _check_versions(self, sequencer: NodeId, proposed: history.HistoryRecord) -> None:
        """Check the versions of functions that the first shard's leader `sequencer` proposes."""
        first, *others = self._sim.shards
        before, version = self.records[first], proposed.version(FUNCTIONS)
        elsewhere = max((self.records[it].version(FUNCTIONS) for it in others), default=history.NO_VERSION)
        if version > before.version(FUNCTIONS) == history.NO_VERSION:
            assert version > elsewhere, (
                f"a new log chooses version {version}, and another has {elsewhere} (34)"
            )
        for shard in others:
            name = f"{FUNCTIONS} {shard}"
            assert (
                proposed.version(name) <= max(before.version(name), elsewhere)
                or shard in self._answered[sequencer]
            ), f"{sequencer} may overwrite the functions of shard {shard}, which has not answered (34)"

    def _on_committed(self, shard: ShardId, entry: Entry) -> None:
        if (record := _history_record(entry)) is not None:
            before = self.records[shard]
            assert before.history_id in (0, record.history_id), f"shard {shard} changes its history id (31)"
            self.records[shard] = before.merged(record)
        elif entry.kind is EntryKind.CONTROL:
            users = acl.decode(entry.payload)
            assert self.users.setdefault(users.version, users) == users, (
                f"two users of version {users.version} (34)"
            )
        for machine in self._sim.members_of(shard):
            if not isinstance(node := machine.node, AzimuthNode):
                continue
            admission, formation = node.inner.users, node.inner.bootstrap.history
            may_serve = admission.has_caught_up or (formation is not None and formation.loss_accepted)
            is_open = may_serve and admission.first_user()
            assert not (is_open and shard in self._needs_login), f"{machine.id} needs no login (35)"


def _history_record(entry: Entry) -> history.HistoryRecord | None:
    """Return the history record in `entry`, or None if it holds something else."""
    if entry.kind is not EntryKind.RECORD:
        return None
    tag, body = decode_envelope(entry.payload)
    return history.decode(body) if tag == history.TAG else None
