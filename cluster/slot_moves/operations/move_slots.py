"""Moves slots in a running cluster by sending requests to the owning primary until all have moved.

A single move transfers some slots from one shard to one other shard. This module splits larger changes into
such moves. A repeated command resumes where it was interrupted, and does nothing if the slots are in place.

Before each move, the command checks that all its remaining moves fit. It never times out a running move,
because the source ends one that does not advance.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.admin import Admin, Unreachable
from azimuth.cluster.operations.find_primary import find_primary
from azimuth.cluster.operations.modules import check_can_take_slots
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.progress import FEW_BYTES, CopyProgress, Part
from azimuth.cluster.operations.settings import recorded_rebalance
from azimuth.cluster.operations.shard_steps import unfinished_shard_changes
from azimuth.cluster.operations.slot_ranges import (
    ALL_SLOTS,
    count_slots,
    each_slot,
    intersect_ranges,
    split_ranges,
    subtract_ranges,
)
from azimuth.cluster.operations.unfinished import BY_SIZE
from azimuth.cluster.operations.waiting import Deadline
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.members import shard_of
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import decode_ownership, decode_record, with_first_owners
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.slot_moves.operations.cancel_moves import MoveCancelled, cancel_at
from azimuth.cluster.slot_moves.operations.slot_plans import Planned, plan_by_size, plan_rebalance
from azimuth.cluster.slot_moves.operations.slot_sizes import (
    ShardSizes,
    describe_shortage,
    read_sizes,
    require_primary,
)
from azimuth.cluster.types import NodeId, ShardId

NO_PROGRESS_TIMEOUT_S: Final = 60.0  # without a running move or an advancing cleanup
ATTEMPTS_MIN: Final = 3  # to start a move before that timeout counts, because a command may be suspended
STARTS_MAX: Final = 10  # of a move that failovers or flushes keep ending
RETRY_S_MAX: Final = 2.0
PLANS_MAX: Final = 3  # of one rebalancing, while other commands move slots too
# An interrupted move starts from zero, so a large one is then split. But each part scans both shards.
PART_BYTES: Final = 256 << 20
PARTS_MAX: Final = 8
# Broad searches wait for the end of a part, so a shard with indexes moves in smaller ones.
INDEXED_PART_BYTES: Final = 8 << 20
INDEXED_PARTS_MAX: Final = 32
CONFIRM_S: Final = 10.0
POLL_S: Final = 0.02
POLL_GROWTH: Final = 1.04  # so the end of a move is noticed after about 4 % of its time
POLL_S_MAX: Final = 0.25


@dataclass(frozen=True, slots=True)
class MoveProgress:
    """The progress of all moves of one command."""

    activity: str  # such as "moving slots to shard 0002"
    moved_slots: int
    total_slots: int
    copy: CopyProgress
    has_started: bool  # a source has accepted one of the moves

    def as_part(self) -> Part:
        """Describe the progress in bytes, or in slots if they have hardly any data."""
        if self.copy.total_bytes >= FEW_BYTES:
            return Part(f"{self.activity}: {self.copy}", self.copy.copied_bytes, self.copy.total_bytes)
        slots = f": {self.moved_slots:,} of {self.total_slots:,} slots" if self.total_slots else ""
        return Part(self.activity + slots, self.moved_slots, self.total_slots)


Report = Callable[[MoveProgress], None]


def read_owners(platform: Platform, client: Admin, nodes: Sequence[NodeId] | None = None) -> ShardMap:
    """Return the newest slot ownership that any of `nodes` (default all) knows. Raises ConfigError if no node
    answers or the cluster is asynchronous."""
    return _newest(platform, _request_slots(platform, client, nodes).values())


def _request_slots(
    platform: Platform, client: Admin, nodes: Sequence[NodeId] | None = None
) -> dict[NodeId, admin_pb2.SlotsReply]:
    if platform.config.durability == "async":
        raise ConfigError("slots of an asynchronous cluster cannot move")
    asked = platform.node_ids() if nodes is None else nodes
    answers = client.slots(asked) or client.slots(asked, CONFIRM_S)  # their machine may be busy
    if not answers:
        raise ConfigError(f"no node of the cluster in {platform.directory} answers")
    return answers


def _confirm_owners(platform: Platform, client: Admin, owners: ShardMap, shards: Iterable[ShardId]) -> None:
    """Update `owners` with all slots that `shards` had given away when the call began. Other nodes
    than their confirmed primaries may not know of that. Raises AzimuthError if one has no primary."""
    primaries = {shard: find_primary(client, platform, shard) for shard in shards}
    answers = client.slots([node for node in primaries.values() if node is not None], CONFIRM_S)
    for shard, node in primaries.items():
        if node not in answers:
            raise AzimuthError(
                f"shard {shard} has no primary to confirm its slots: see `azimuth status`, then try again"
            )
    owners.learn_slots(_newest(platform, answers.values()).ownership)


def _newest(platform: Platform, answers: Collection[admin_pb2.SlotsReply]) -> ShardMap:
    """Return the owners of slots according to `answers`. Logged first owners replace the configured ones."""
    logged = (decode_record(answer.record).first_owners for answer in answers)
    topology = platform.topology
    if first_owners := next(filter(None, logged), None):
        topology = replace(topology, shards=with_first_owners(topology.shards, first_owners)[0])
    owners = ShardMap(topology)
    for answer in answers:
        owners.learn_slots(decode_ownership(answer.ownership))
    return owners


def known_owners(platform: Platform) -> ShardMap:
    """Return the newest map of slots to shards that any node knows. If no node answers, return the map from
    cluster.toml."""
    with platform.admin() as client:
        return _newest(platform, client.slots(platform.node_ids()).values())


def move_slots(
    platform: Platform,
    client: Admin,
    slots: Sequence[SlotRange],
    to: ShardId,
    hold_ms: int = 0,
    report: Report | None = None,
    *,
    bytes_per_s: int = 0,
) -> int:
    """Move `slots` to shard `to` and return how many moved, not counting those that were already there.

    Raises AzimuthError if the move cannot be finished. Slots that have moved by then stay moved.
    """
    return SlotMover(platform, client, hold_ms, report, bytes_per_s).move(slots, to)


def rebalance_slots(
    platform: Platform,
    without: Collection[ShardId],
    hold_ms: int = 0,
    report: Report | None = None,
    *,
    by_size: bool = False,
    bytes_per_s: int = 0,
) -> list[Planned]:
    """Move slots until all shards have equally many, or with `by_size`, about equally many bytes. The shards
    in `without` get no slots. Returns the moves. Raises AzimuthError; slots that have moved stay moved."""
    moved: list[Planned] = []
    with platform.admin() as admin:
        mover = SlotMover(platform, admin, hold_ms, report, bytes_per_s)
        planned = mover.plan_rebalance(without, by_size=by_size)
        mover.check(planned)
        with recorded_rebalance(platform, [*without, *[BY_SIZE] * by_size]):
            for _ in range(PLANS_MAX):
                for number, move in enumerate(planned, 1):
                    mover.move(move.slots, move.to, planned[number:])
                moved += planned
                if not (planned := mover.plan_rebalance(without, by_size=by_size)):
                    return moved
            raise AzimuthError(
                "the slots are still not balanced, because another command moves them too: wait for it to "
                "end, then run this command again"
            )


class SlotMover:
    """The moves of one command. Its methods raise MoveCancelled after `azimuth slots cancel`."""

    def __init__(
        self,
        platform: Platform,
        admin: Admin,
        hold_ms: int = 0,
        report: Report | None = None,
        bytes_per_s: int = 0,
    ) -> None:
        """Prepare moves that pause clients for at most `hold_ms`, and copy at most `bytes_per_s`. With 0, the
        source chooses the pause, and the rate is unlimited."""
        self._platform, self._admin, self._on_progress = platform, admin, report
        self._hold_ms, self._bytes_per_s = hold_ms, bytes_per_s
        self._answers: dict[NodeId, admin_pb2.SlotsReply] = {}  # the latest
        self._cancelled_us: dict[NodeId, int] = {}  # as each node has first reported it
        self._scans: dict[ShardId, ShardSizes] = {}
        self._slot_bytes: Counter[int] | None = None  # by which a rebalance is planned
        self._mean_slot_bytes: dict[ShardId, float] = {}
        self._has_indexes = False
        self._own_move: tuple[NodeId, int] | None = None  # its primary and number, until its result is known
        self._moved_slots = self._total_slots = self._moved_bytes = self._moving_bytes = 0
        self._deadline = Deadline(NO_PROGRESS_TIMEOUT_S, platform.clock)
        self._attempts = 0  # to start a move, since one last ran
        self._cleanup_steps: set[tuple[NodeId, int]] = set()  # all that nodes have reported
        self._copy = CopyProgress()

    def read_owners(self) -> ShardMap:
        """Return the newest slot ownership that any node knows."""
        self._answers = _request_slots(self._platform, self._admin)
        for node, answer in self._answers.items():
            self._check_not_cancelled(node, answer)
        return _newest(self._platform, self._answers.values())

    def _check_not_cancelled(self, node: NodeId, answer: admin_pb2.SlotsReply) -> None:
        is_new = answer.cancelled_us not in (0, self._cancelled_us.setdefault(node, answer.cancelled_us))
        if is_new or (answer.was_cancelled and self._own_move == (node, answer.over)):
            raise MoveCancelled("the move was cancelled: `azimuth slots list` shows where the slots are")

    def _report(self, activity: str) -> None:
        if self._on_progress is not None:
            moved, has_started = self._moved_slots, bool(self._moved_slots or self._own_move)
            self._on_progress(MoveProgress(activity, moved, self._total_slots, self._copy, has_started))

    # -- planning --

    def plan_move(self, slots: Sequence[SlotRange], to: ShardId) -> list[Planned]:
        """Return the moves that bring `slots` to shard `to`. Raises ConfigError if a shard is unknown."""
        return _moves_to(self.read_owners(), slots, to)

    def plan_rebalance(self, without: Collection[ShardId], *, by_size: bool) -> list[Planned]:
        """Return the moves that a rebalance needs now. Raises ConfigError if an unknown shard has slots."""
        owners = self.read_owners()
        shards = [it.id for it in owners.topology.shards if owners.slots_of(it.id)]
        if not plan_rebalance(owners, without) or by_size:
            _confirm_owners(self._platform, self._admin, owners, shards)
        _check_owners_are_known(owners, [ALL_SLOTS])
        if not by_size:
            return plan_rebalance(owners, without)
        if self._slot_bytes is None:  # measured once, or a rebalance under writes might never end
            self._scan([it.id for it in owners.topology.shards])
            self._slot_bytes = Counter()
            for sizes in self._scans.values():
                self._slot_bytes |= sizes.bytes  # a slot that moves meanwhile has keys in two shards
        return plan_by_size(owners, without, self._slot_bytes)

    def _scan(self, shards: Iterable[ShardId]) -> None:
        def on_scanned(keys: int) -> None:
            self._report(f"measuring the slots ({keys:,} keys)")

        self._scans |= read_sizes(self._platform, self._admin, shards, on_scanned)

    def check(self, planned: Sequence[Planned]) -> str:
        """Raise ConfigError if the `planned` moves cannot start or do not fit, and otherwise return "".
        Returns the shortage instead of raising it while a running move or a cleanup distorts the sizes."""
        platform, admin, topology = self._platform, self._admin, self._platform.topology
        pairs = sorted({(move.source, move.to) for move in planned})
        shards = sorted({shard for pair in pairs for shard in pair})
        for source, to in pairs:
            _check_is_ready(platform, admin, to)
            if platform.config.modules:
                check_can_take_slots(platform, admin, source, to)
        sizes, owners = read_sizes(platform, admin, shards), _newest(platform, self._answers.values())
        self._has_indexes = any(it.memory.has_indexes for it in sizes.values())
        arriving = Counter[ShardId]()
        for source, to in pairs:
            arriving[to] += (size := sizes[source].memory.data_bytes)
            self._mean_slot_bytes.setdefault(source, size / max(1, count_slots(owners.slots_of(source))))
        if not describe_shortage(topology, arriving, sizes, self._answers):
            return ""  # even all data of the sources would fit, so no scan is needed
        sources = {source for source, _ in pairs}
        is_settled = not any(it.memory.is_changing for it in sizes.values())
        # An earlier scan is good enough to continue, but not to refuse.
        for outdated in (sources - self._scans.keys(), sources & self._scans.keys() if is_settled else set()):
            if outdated:
                self._scan(sorted(outdated))
            arriving.clear()
            for move in planned:
                arriving[move.to] += self._estimate_bytes(move.source, move.slots)
            if not (shortage := describe_shortage(topology, arriving, sizes, self._answers)):
                return ""
        if is_settled:
            raise ConfigError(shortage)
        return shortage

    def _estimate_bytes(self, source: ShardId, slots: Sequence[SlotRange]) -> int:
        if source in self._scans:
            return self._scans[source].needed_bytes(slots)
        return int(self._mean_slot_bytes.get(source, 0) * count_slots(slots))

    # -- moving --

    def move(self, slots: Sequence[SlotRange], to: ShardId, later: Sequence[Planned] = ()) -> int:
        """Move `slots` to shard `to`, and return how many were not there. `later` are the command's further
        moves. A signal that ends the command also cancels the running move. Raises AzimuthError."""
        before = self._moved_slots
        try:
            self._move(slots, to, later)
        except (KeyboardInterrupt, SystemExit) as interruption:
            interruption.add_note(self._cancel(slots, to))
            raise
        except AzimuthError as error:
            if self._moved_slots:
                error.add_note(f"{self._moved_slots:,} of {self._total_slots:,} slots had moved by then")
            raise
        return self._moved_slots - before

    def _cancel(self, slots: Sequence[SlotRange], to: ShardId) -> str:
        """Cancel the running moves of `slots` to shard `to`, and describe the result."""
        answers = self._admin.slots(self._platform.node_ids())
        moves = {node: it.moving for node, it in answers.items() if _carries(it.move, slots, to)}
        if self._own_move is not None:
            moves.setdefault(*self._own_move)
        try:
            for node, number in moves.items():
                cancel_at(self._admin, node, number)
        except AzimuthError as error:
            return str(error)
        return "the move has stopped: `azimuth slots list` shows where the slots are"

    def _move(self, slots: Sequence[SlotRange], to: ShardId, later: Sequence[Planned]) -> None:
        left, part_slots, starts, trouble, is_interrupted = 0, 0, 0, "", False
        while True:
            owners = self.read_owners()
            if not _moves_to(owners, slots, to):
                _confirm_owners(self._platform, self._admin, owners, [to])
            planned = _moves_to(owners, slots, to)
            remaining = [*planned, *(it for move in later for it in _moves_to(owners, move.slots, move.to))]
            left_before, left = left, sum(move.count for move in planned)
            if left < left_before:
                self._moved_slots += left_before - left
                self._moved_bytes, self._moving_bytes, starts = self._moved_bytes + self._moving_bytes, 0, 0
            self._total_slots = self._moved_slots + sum(move.count for move in remaining)
            if not planned:
                self._own_move = None
                self._report(f"moving slots to shard {to}")
                return
            trouble, move = self._take_result() or trouble, planned[0]
            if (node := self._find_running(move)) is not None:
                self._follow(node, self._answers[node].moving, remaining)
                continue
            if starts >= STARTS_MAX or (self._attempts >= ATTEMPTS_MIN and self._deadline.has_passed):
                raise AzimuthError(trouble or "the move keeps being interrupted: see `azimuth status`")
            if starts or self._attempts:
                self._platform.clock.sleep(min(POLL_S * 2**starts * (1 + self._attempts), RETRY_S_MAX))
            self._attempts += 1
            if trouble := self.check(remaining) or (self._describe_leftovers(move) if starts else ""):
                self._note_cleanups()
                continue
            is_interrupted |= starts > 0
            if (parts := self._count_parts(move, is_interrupted=is_interrupted)) > 1:
                part_slots = max(part_slots, -(-move.count // parts))
            trouble = self._start(split_ranges(move.slots, part_slots or move.count)[0], remaining)
            starts += not trouble

    def _count_parts(self, move: Planned, *, is_interrupted: bool) -> int:
        size = self._estimate_bytes(move.source, move.slots)
        if self._has_indexes:
            return min(INDEXED_PARTS_MAX, 1 + size // INDEXED_PART_BYTES)
        return min(PARTS_MAX, 1 + size // PART_BYTES) if is_interrupted else 1

    def _take_result(self) -> str:
        """Return why the command's last move has failed, or "". Raises AzimuthError if a repetition would
        fail too."""
        for node, answer in self._answers.items():
            if self._own_move == (node, answer.over):
                self._own_move = None
                if answer.refused:
                    raise AzimuthError(answer.trouble)
                return str(answer.trouble)
        return ""

    def _find_running(self, move: Planned) -> NodeId | None:
        """Return a primary whose running move has the source or the target of `move`, or None."""
        for node, answer in self._answers.items():
            if answer.moving and (shard_of(node) == move.source or answer.move.to_shard == move.to):
                return node
        return None

    def _describe_leftovers(self, move: Planned) -> str:
        """Describe the cleanup for which an offer of `move` would wait and might time out, or return ""."""
        records = (
            decode_record(it.record) for node, it in self._answers.items() if shard_of(node) == move.to
        )
        newest = max(records, key=lambda record: record.version, default=None)
        if newest is None or newest.leftovers.isdisjoint(each_slot(move.slots)):
            return ""
        return f"shard {move.to} has not deleted the keys of an earlier move: see `azimuth status`"

    def _note_cleanups(self) -> None:
        """Report the wait for a cleanup, and extend the deadline if a cleanup or a move advances."""
        steps = {(node, answer.cleanup_steps) for node, answer in self._answers.items()}
        if steps - self._cleanup_steps or any(answer.moving for answer in self._answers.values()):
            self._deadline.extend()
        self._cleanup_steps |= steps
        self._report("waiting for the keys of an earlier move to be deleted")

    def _start(self, slots: Sequence[SlotRange], remaining: Sequence[Planned]) -> str:
        """Move `slots` of the first `remaining` move. Returns why that has not started, or ""."""
        move = remaining[0]
        node = require_primary(self._platform, self._admin, move.source)
        if node not in self._cancelled_us:
            return f"node {node}, the primary of shard {move.source}, does not answer"
        request = admin_pb2.MoveSlotsRequest(
            slots=map(str, slots),
            to_shard=move.to,
            hold_ms=self._hold_ms,
            bytes_per_s=self._bytes_per_s,
            cancelled_us=self._cancelled_us[node],
        )
        self._report(f"moving slots to shard {move.to}")
        try:
            reply = self._admin.move_slots(node, request)
        except Unreachable as error:
            return str(error)
        if reply.accepted:
            self._own_move = node, reply.number
            self._follow(node, reply.number, remaining)
        return str(reply.reason)

    def _follow(self, node: NodeId, number: int, remaining: Sequence[Planned]) -> None:
        """Report the progress of a move until it ends or `node` misses a request. An earlier command's move
        of the same slots becomes this command's own."""
        goal, poll_s = remaining[0], POLL_S
        while (answer := self._admin.slots([node]).get(node)) is not None:
            self._check_not_cancelled(node, answer)
            if answer.moving != number:
                break
            if _carries(move := answer.move, goal.slots, goal.to):
                self._own_move, self._moving_bytes = (node, number), move.total_bytes
                moving = [*map(parse_slot_range, move.slots)]
                rest = sum(
                    self._estimate_bytes(it.source, subtract_ranges(it.slots, moving)) for it in remaining
                )
                done = self._moved_bytes
                self._copy = CopyProgress(
                    done + move.copied_bytes, done + move.total_bytes + rest, move.bytes_per_s
                )
                self._report(f"moving slots to shard {goal.to}")
            elif move.slots:
                self._report(f"waiting for another command's move from shard {shard_of(node)}")
            self._platform.clock.sleep(poll_s)
            poll_s = min(poll_s * POLL_GROWTH, POLL_S_MAX)
        self._attempts = 0
        self._deadline.extend()


def _carries(move: admin_pb2.RunningMove, slots: Sequence[SlotRange], to: ShardId) -> bool:
    """Return whether `move` brings some of `slots` to shard `to`."""
    return move.to_shard == to and bool(intersect_ranges(map(parse_slot_range, move.slots), slots))


def _moves_to(owners: ShardMap, slots: Sequence[SlotRange], to: ShardId) -> list[Planned]:
    """Return a move to shard `to` from each other owner of `slots`. Raises ConfigError for an unknown
    shard."""
    shards = [shard.id for shard in owners.topology.shards]
    if to not in shards:
        raise ConfigError(f"there is no shard {to}; there are {', '.join(shards)}")
    _check_owners_are_known(owners, slots)
    owned = {shard: intersect_ranges(slots, owners.slots_of(shard)) for shard in shards if shard != to}
    return [Planned(tuple(ranges), source, to) for source, ranges in owned.items() if ranges]


def _check_is_ready(platform: Platform, client: Admin, to: ShardId) -> None:
    """Raise ConfigError if the shard `to` is being removed, or may still lack users and functions because it
    is being added."""
    shards = {platform.topology.shards[0].id, to}
    statuses = client.statuses([node.id for node in platform.topology.nodes if node.shard in shards])
    for change in unfinished_shard_changes(platform.topology, statuses.values()):
        if change.shard == to:
            raise ConfigError(f"{change.description}, so it takes no slots: `{change.finish}` finishes that")


def _check_owners_are_known(owners: ShardMap, slots: Sequence[SlotRange]) -> None:
    """Raise ConfigError if the command's topology lacks a shard that owns some of `slots`."""
    listed = (it for shard in owners.topology.shards for it in owners.slots_of(shard.id))
    if unknown := subtract_ranges(slots, listed):
        slot, owner = unknown[0].first, owners.owner(unknown[0].first)
        raise ConfigError(
            f"slot {slot} belongs to shard {owner}, which cluster.toml lacks: run `azimuth node "
            "sync`. If that shard was removed with its slots, restore a snapshot"
        )
