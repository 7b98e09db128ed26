"""Refuses the Raft messages that no correct member could have sent, so that they cannot stop the node.

Such a message comes from another shard, from a second leader of a term or from an impossible term, or it
contradicts a committed entry, or it holds an entry that is malformed or does not continue the log. Its sender
has a bug, runs on the wrong data, or is no node at all.

1. A refused message changes nothing. It is logged, and `azimuth status` reports it while such messages keep
   coming.
2. An entry of a newer format is refused too, because anybody can claim a newer release. If its sender has
   announced a higher version, `azimuth status` advises an upgrade.
3. If the leader keeps sending an entry that does not continue the log, an earlier entry of this node may be
   forged. The node then stops its engine, and asks the leader for a snapshot that covers the refused entry.
   The node serves again once it has that snapshot or the entry, or when the refusals have ended.

A member that forges plausible votes or entries cannot be recognized at once. Only TLS keeps it out.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.stored_formats import validate_entry, validate_snapshot
from azimuth.cluster.raft import AppendEntries, Contradiction, Message
from azimuth.cluster.shard.continuity import PieceHasher, StillHashing, find_discontinuity, position_after
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.types import Index, NodeId
from azimuth.cluster.version import VERSION

REPORTED_US: Final = 10_000_000  # how long a refusal is reported, and no further one is logged
CONFIRMED_US: Final = 1_000_000  # a leader that repeats an entry for this long does not have another one
# Elections never get this far, and a term near the codec's limit would prevent all further ones.
TERMS_AHEAD_MAX: Final = 1 << 40
DIVERGED: Final = "waits for the leader's snapshot, because its log differs from the leader's"


@dataclass(slots=True)
class _Discontinuity:
    """An entry of the leader that does not continue this node's log, with the times of its refusals."""

    index: Index
    first_us: int
    last_us: int


class _NewerRelease(Contradiction):
    """The refusal of data in an unknown format, from a sender that claims to run a newer release."""


class Contradictions(Part):
    """The filter in front of a node's Raft core, with its last refusal."""

    def __init__(self, context: NodeContext, request_snapshot: Callable[[int], None]) -> None:
        """Create the filter. `request_snapshot(index)` asks the leader for a snapshot beyond that entry."""
        self._context = context
        self._request_snapshot = request_snapshot
        self._problem = ""
        self._until_us = 0
        self._discontinuity: _Discontinuity | None = None
        self._hasher = PieceHasher()

    def step(self, sender: NodeId, message: Message, now_us: int) -> None:
        """Pass `message` to Raft, or refuse it. A node that contains no errors, as in the simulator, raises
        Contradiction instead."""
        context = self._context
        try:
            if shard_of(sender) != shard_of(context.node_id):
                raise Contradiction("it belongs to another shard")
            if message.term > context.raft.term + TERMS_AHEAD_MAX:
                raise Contradiction("its term is too far ahead")
            if isinstance(message, AppendEntries) and message.entries:
                self._check_entries(sender, message, now_us)
            context.raft.step(sender, message, now_us)
        except StillHashing:
            pass  # the leader repeats the message, as if the network had lost it
        except Contradiction as error:
            self._refuse(sender, error, now_us)

    def maybe_accept_snapshot(self, sender: NodeId, snapshot: Snapshot) -> bool:
        """Return whether the manifest `snapshot`, which `sender` offers, is well-formed and agrees with the
        log. Otherwise refuses it as `step` does."""
        raft, stream, point = self._context.raft, self._context.replica.stream, snapshot.point
        try:
            self._validate(sender, lambda: validate_snapshot(snapshot))
            if point.term > raft.term:
                raise Contradiction("its snapshot is of a later term")
            raft.reclaim_log()
            # The entries after such a snapshot stay in the log, so they must continue it.
            keeps_log = (
                stream.index <= point.index < raft.last_index and raft.term_at(point.index) == point.term
            )
            if keeps_log and position_after(point.index, raft, stream) != (point.offset, point.crc):
                raise Contradiction("its snapshot does not match the log")
        except Contradiction as error:
            self._refuse(sender, error, self._context.host.now_us())
            return False
        return True

    def _check_entries(self, sender: NodeId, message: AppendEntries, now_us: int) -> None:
        raft = self._context.raft
        for received in message.entries:
            self._validate(sender, partial(validate_entry, received))
        raft.reclaim_log()
        entry = find_discontinuity(message, raft, self._context.replica.stream, self._hasher)
        if entry is None:
            return
        if (sender, message.term) == (raft.leader, raft.term):
            if self._discontinuity is None or self._discontinuity.index != entry.index:
                self._discontinuity = _Discontinuity(entry.index, now_us, now_us)
            self._discontinuity.last_us = now_us
        raise Contradiction(f"entry {entry.index} does not continue the log")

    def _validate(self, sender: NodeId, validate: Callable[[], object]) -> None:
        """Call `validate`, and convert its error to Contradiction."""
        try:
            validate()
        except NewerFormat as error:
            if self._context.peer_versions.get(sender, VERSION) > VERSION:
                raise _NewerRelease("it sends data of a newer release") from error
            raise Contradiction("it holds data of an unknown format") from error
        except ValueError as error:
            raise Contradiction(str(error)) from error

    def _refuse(self, sender: NodeId, error: Contradiction, now_us: int) -> None:
        context = self._context
        if not context.settings.contains_client_errors:
            raise error
        if now_us >= self._until_us:
            context.log.error("peer_broke_protocol", peer=sender, reason=str(error))
            # After a discontinuity the sender is the leader, whose snapshot this node may need.
            remedy = "stop that node" if self._discontinuity is None else "keep all members running"
            if isinstance(error, _NewerRelease):
                remedy = "upgrade this node, or stop that node if you have not upgraded it"
            self._problem = f"it refuses the Raft messages of {sender} ({error}): {remedy}"
            self._until_us = now_us + REPORTED_US

    def on_slow_tick(self, now_us: int) -> None:
        """Stop the engine while the log differs from the leader's, and start the engine again afterwards."""
        context, found = self._context, self._discontinuity
        raft, replica = context.raft, context.replica
        if found is None:
            return
        is_installing = context.snapshots is not None and context.snapshots.receiver.busy
        if raft.commit_index >= found.index or (now_us - found.last_us > REPORTED_US and not is_installing):
            self._discontinuity = None
            if replica.outdated == DIVERGED:
                replica.resume_engine()
        elif found.last_us - found.first_us >= CONFIRMED_US and not raft.is_leader:
            if not replica.outdated:
                context.log.error("log_diverged", index=found.index)
                replica.stop_engine(DIVERGED)
            self._request_snapshot(found.index - 1)

    def problems(self) -> list[str]:
        return [self._problem] if self._context.host.now_us() < self._until_us else []
