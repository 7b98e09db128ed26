"""Invariant 29, **no job of a slot move acts without permission** from its shard's committed log.

* A cleanup scans and deletes only while the log lists its slots as leftovers. None begins after the
  primary has proposed a record that no longer lists them.
* A key is restored only into a slot that is arriving, and a repeated piece does not restore it again.
* The end of a move is reported only when no decision of that move can commit any more.
* A node reports, as in a manifest, exactly the slots that its log owns.

An action is compared with the checker's records (slot_log.py) at the node's position in the log. So a deposed
primary may use an outdated record; nothing that it writes can commit.

This module also reports the phases of moves, and counts long jobs as the marks `job:<job>:<batches>`.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.shard.routing.slot_ownership import MoveId, decode_record
from azimuth.cluster.shard.routing.slots import key_slot, parse_slot_range
from azimuth.cluster.sim.invariants.interception import intercept
from azimuth.cluster.sim.invariants.slot_log import SlotLog, SlotState, slot_mask
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.slot_moves.engine_link import EngineCall
from azimuth.cluster.slot_moves.messages import (
    Command,
    MoveGiven,
    MoveOffer,
    MoveOver,
    MovePiece,
    MoveRequest,
    SlotMessage,
    SlotUpdate,
)
from azimuth.cluster.slot_moves.source import Export, Phase
from azimuth.cluster.types import NodeId, ShardId, Slot

COUNTED_BATCHES: Final = (1, 10, 50)
RECENT_MESSAGES_MAX: Final = 32
_PHASES: Final = {MoveOffer: "offer", MovePiece: "copy", MoveGiven: "decision_committed", MoveOver: "end"}
_SOURCE_PHASES: Final = {Phase.VERIFY: "verify", Phase.CATCH_UP: "catch_up", Phase.HOLD: "pause"}


class SlotJobs:
    """The checker of the slot moves of all nodes."""

    def __init__(self) -> None:
        self.ended: set[MoveId] = set()
        # By receiving shard, each with its sender, for the fault that duplicates them
        self.recent_messages: defaultdict[ShardId, deque[tuple[NodeId, SlotMessage]]] = defaultdict(
            lambda: deque(maxlen=RECENT_MESSAGES_MAX)
        )
        self._watched: dict[NodeId, AzimuthNode] = {}

    def watch(self, process: SimProcess, log: SlotLog) -> None:
        """Start checking the node of `process`, unless it is checked already."""
        if isinstance(node := process.node, AzimuthNode) and self._watched.get(process.id) is not node:
            self._watched[process.id] = node
            _NodeJobs(self, process, node, log)


class _NodeJobs:
    """The checker of one node's slot moves."""

    def __init__(self, jobs: SlotJobs, process: SimProcess, node: AzimuthNode, log: SlotLog) -> None:
        self._jobs, self._node, self._log = jobs, node.inner, log
        self._sim, self._id, self._shard = process.sim, process.id, process.spec.shard
        self._configured_slots = slot_mask(process.machine.configured.shard(self._shard).slots)
        self._cleanup_slots: frozenset[Slot] = frozenset()
        self._batches = Counter[str]()  # of the running job of each kind
        self._sent = Counter[MoveId]()  # the number of each move's last request
        self._checked_inputs = 0, 0
        self._proposed = 0, b""  # the term and the encoding of the last proposed record
        self._received: set[tuple[object, MoveId, int]] = set()  # each piece's executor, move and number
        self._due_restores = Counter[bytes]()  # by key: received, and not yet sent to the engine
        moves = node.inner.moves
        intercept(moves.incoming, "_on_piece", self._on_piece)
        intercept(moves.host, "propose_slots", self._on_proposal)
        intercept(moves.host, "execute", self._on_execute)
        intercept(moves.host, "send_slots", self._on_send)
        intercept(moves.engine, "send", self._on_copy)
        intercept(moves, "start", self._on_start)
        intercept(moves, "give", self._on_decision)
        self._owned = moves.owned
        intercept(moves, "owned", self._on_report)
        intercept(moves, "update_held", self._on_slots_changed)
        intercept(moves, "_sweep", self._on_cleanup)

    def _require(self, permits: Callable[[SlotState], bool], action: str) -> None:
        """Check that a record between the node's applied index and its commit index `permits` an action."""
        applied, committed = self._node.replica.stream.index, self._node.raft.commit_index

        def check() -> None:
            assert any(map(permits, self._log.states_between(applied, committed))), (
                f"{self._id} {action} (29)"
            )

        self._log.when_committed(committed, check)

    def _count_batch(self, job: str) -> None:
        self._batches[job] += 1
        if self._batches[job] in COUNTED_BATCHES:
            self._sim.trace.marks[f"job:{job}:{self._batches[job]}"] += 1

    def _on_start(self, start: Callable[..., Export], *arguments: object, **options: object) -> Export:
        export = start(*arguments, **options)

        def on_enter(enter: Callable[..., None], phase: Phase, **options: object) -> None:
            enter(phase, **options)
            if phase in _SOURCE_PHASES:
                self._sim.phases.reach(_SOURCE_PHASES[phase], self._shard, self._id, export.to)

        intercept(export, "_enter", on_enter)
        return export

    def _on_proposal(self, propose: Callable[[bytes], None], record: bytes) -> None:
        propose(record)
        self._proposed = self._node.raft.term, record

    def _on_cleanup(self, begin: Callable[[frozenset[Slot]], None], slots: frozenset[Slot]) -> None:
        term, record = self._proposed
        assert term != self._node.raft.term or slots <= decode_record(record).leftovers, (
            f"{self._id} begins a cleanup whose end it has proposed (29)"
        )
        self._cleanup_slots, self._batches["cleanup"] = slots, 0
        self._sim.phases.reach("cleanup", self._shard, self._id)
        begin(slots)

    def _on_piece(
        self, receive: Callable[..., None], sender: NodeId, request: MoveRequest, piece: MovePiece
    ) -> None:
        """Allow each RESTORE of `piece` once, unless this piece has been received before."""
        identity = self._node.moves.incoming.pieces, request.move, request.number
        if identity not in self._received:
            self._received.add(identity)
            self._due_restores.update(words[1] for words in piece.writes if words[0] == b"RESTORE")
        receive(sender, request, piece)

    def _on_copy(self, send: Callable[..., EngineCall], commands: Sequence[Command]) -> EngineCall:
        for words in commands:
            if words[0] == b"SCAN":
                self._count_batch("find")
            elif words[0] == b"RESTORE":
                assert self._due_restores[words[1]], f"{self._id} executes a repeated piece again (29)"
                self._due_restores[words[1]] -= 1
        if slots := {key_slot(words[1]) for words in commands if words[0] in (b"RESTORE", b"UNLINK")}:
            self._require(
                lambda it: all(map(it.is_arriving, slots)), "restores into a slot that is not arriving"
            )
        return send(commands)

    def _on_execute(self, execute: Callable[..., None], words: Sequence[bytes], on_reply: object) -> None:
        if words[0] == b"UNLINK":
            slots = frozenset(map(key_slot, words[1:]))
            self._require(lambda it: slots <= it.record.leftovers, "deletes keys that are not leftovers")
        elif words[0] == b"SCAN":
            slots = self._cleanup_slots
            self._require(
                lambda it: slots <= it.record.leftovers, "continues a cleanup whose record has ended"
            )
        if words[0] in (b"SCAN", b"UNLINK"):
            self._count_batch("cleanup")
        execute(words, on_reply)

    def _on_slots_changed(self, update: Callable[[], None]) -> None:
        """Check the slots that the node would report now, because a snapshot can begin at any time."""
        update()
        moves = self._node.moves
        if (inputs := (moves.record.version, len(moves.host.orphans))) != self._checked_inputs:
            self._checked_inputs = inputs
            self._check_matches_record(self._owned())

    def _on_report(self, owned: Callable[[], list[str]]) -> list[str]:
        ranges, version = owned(), self._node.moves.record.version
        self._check_matches_record(ranges)
        self._require(
            lambda it: it.record.version == version, "reports the slots of a record that is not current"
        )
        return ranges

    def _check_matches_record(self, ranges: list[str]) -> None:
        """Check that `ranges` are exactly the slots that the node's slot record gives to its shard."""
        node, record = self._node, self._node.moves.record
        allowed = [0 if record.awaited else self._log.owned_in(record.ownership)]
        if not (record.version or node.replica.stream.offset):
            # Until its first record, a log takes its slots from cluster.toml.
            allowed.append(self._configured_slots)
        assert slot_mask(map(parse_slot_range, ranges)) in allowed, (
            f"{self._id} reports other slots than its log owns (29)"
        )

    def _on_decision(self, give: Callable[..., bool], slots: frozenset[Slot], to: ShardId) -> bool:
        is_proposed, export = give(slots, to), self._node.moves.export
        if is_proposed and export is not None:
            assert export.move not in self._jobs.ended or self._node.raft.term < self._log.term, (
                f"{self._id} proposes a decision after the end of its move was reported (29)"
            )
            self._log.decisions[export.move] = self._node.raft.last_index
            self._sim.phases.reach("decision_proposed", self._shard, self._id, to)
        return is_proposed

    def _on_send(self, send: Callable[..., None], to: NodeId, message: SlotMessage) -> None:
        if not isinstance(message, SlotUpdate):
            if (self._id, message) not in (recent := self._jobs.recent_messages[shard_of(to)]):
                recent.append((self._id, message))
            if isinstance(message, MoveRequest):
                self._on_request(message, shard_of(to))
        send(to, message)

    def _on_request(self, request: MoveRequest, target: ShardId) -> None:
        if request.number:
            if request.number <= self._sent[request.move]:
                return  # it is sent again
            self._sent[request.move] = request.number
        if isinstance(request.body, MoveOffer):
            self._batches["find"] = self._batches["copy"] = 0
            self._log.decisions[request.move] = 0
        elif isinstance(request.body, MovePiece):
            self._count_batch("copy")
            if request.body.is_last:
                self._sim.phases.reach("seal", self._shard, self._id, target)
        elif isinstance(request.body, MoveOver):
            self._check_end(request)
        if request.number:  # otherwise it answers a question
            self._sim.phases.reach(_PHASES[type(request.body)], self._shard, self._id, target)

    def _check_end(self, request: MoveRequest) -> None:
        """Check that no decision can commit for the move whose end `request` reports.

        A committed entry of a later term proves that. Without one, only the move's own primary knows which
        decisions it has proposed.
        """
        move, log, raft = request.move, self._log, self._node.raft
        is_own = request.number > 0 or raft.term == move.term
        self._jobs.ended.add(move)

        def check() -> None:
            assert log.term > move.term or (is_own and log.index >= log.decisions[move]), (
                f"{self._id} reports the end of a move whose decision can still commit (29)"
            )

        if move in log.decisions:  # otherwise the move began in a log that was lost
            log.when_committed(raft.commit_index, check)
