"""Moves slots in a running cluster by sending requests to the owning primary until all have moved.

A single move transfers some slots from one shard to one other shard. This module splits larger changes into
such moves. A repeated command resumes where it was interrupted, and does nothing if the slots are in place.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Final

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.operations.admin import Admin, Unreachable
from azimuth.cluster.operations.find_primary import find_primary
from azimuth.cluster.operations.modules import check_can_take_slots
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.settings import recorded_rebalance
from azimuth.cluster.operations.shard_steps import unfinished_shard_changes
from azimuth.cluster.operations.slot_ranges import (
    complement_ranges,
    count_slots,
    split_ranges,
    subtract_ranges,
)
from azimuth.cluster.operations.waiting import NO_TIMEOUT, Deadline, Waiter
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import decode_ownership, decode_record, with_first_owners
from azimuth.cluster.types import SLOT_COUNT, NodeId, ShardId, Slot

NO_PROGRESS_TIMEOUT_S: Final = 60.0  # timeout without any slot moving
REFUSALS_MAX: Final = 3  # consecutive refusals without any slot moving
PLANS_MAX: Final = 3  # of one rebalancing, while other commands move slots too
CONFIRM_S: Final = 10.0
POLL_S: Final = 0.02
Report = Callable[[int, int], None]  # called with (done, total)


@dataclass(frozen=True, slots=True)
class Planned:
    """A planned move of slots from one shard to another."""

    slots: tuple[SlotRange, ...]
    source: ShardId
    to: ShardId

    @property
    def count(self) -> int:
        return count_slots(self.slots)


Reporting = Callable[[Planned, int, int], AbstractContextManager[Report]]  # see `rebalance_slots`


def read_owners(platform: Platform, client: Admin, nodes: Sequence[NodeId] | None = None) -> ShardMap:
    """Return the newest slot ownership that any of `nodes` (default all) knows. Raises ConfigError if no node
    answers or the cluster is asynchronous."""
    if platform.config.durability == "async":
        raise ConfigError("slots of an asynchronous cluster cannot move")
    answers = client.slots(platform.node_ids() if nodes is None else nodes)
    if not answers:
        raise ConfigError(f"no node of the cluster in {platform.directory} answers")
    return _newest(platform, answers.values())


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
    logged = (decode_record(answer.record).first_owners for answer in answers if answer.record)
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
    platform: Platform, client: Admin, slots: Sequence[SlotRange], to: ShardId, hold_ms: int, report: Report
) -> int:
    """Move `slots` to shard `to` and return how many moved, not counting those that were already there.

    Raises AzimuthError if the move cannot be finished. Slots that have moved by then stay moved.
    """
    if all(shard.id != to for shard in platform.topology.shards):
        known = ", ".join(shard.id for shard in platform.topology.shards)
        raise ConfigError(f"there is no shard {to}; there are {known}")
    total = left = -1
    deadline, refusals, trouble = Deadline(NO_PROGRESS_TIMEOUT_S, clock=platform.clock), 0, ""
    while True:
        owners = read_owners(platform, client)
        if not subtract_ranges(slots, owners.slots_of(to)):
            _confirm_owners(platform, client, owners, [to])
        missing = subtract_ranges(slots, owners.slots_of(to))
        total = count_slots(missing) if total < 0 else total
        report(total - count_slots(missing), total)
        if not missing:
            return total
        if count_slots(missing) != left:
            left, refusals = count_slots(missing), 0
            deadline.extend()
        elif refusals == REFUSALS_MAX or deadline.has_passed:
            raise AzimuthError(
                f"{total - left} of {total} slots have moved, then: {trouble or 'no further progress'}"
            )
        source = owners.owner(missing[0].first)
        _check_owner_is_known(owners, missing[0].first)
        _check_is_ready(platform, client, to)
        if platform.config.modules:
            check_can_take_slots(platform, client, source, to)
        mine = subtract_ranges(missing, complement_ranges(owners.slots_of(source)))
        begun_with = total - left

        def on_given(count: int) -> None:
            report(begun_with + count, total)  # noqa: B023  # called within this turn only

        trouble, refused = _move(client, platform, source, mine, to, hold_ms, on_given)
        refusals += refused


def _check_is_ready(platform: Platform, client: Admin, to: ShardId) -> None:
    """Raise ConfigError if the shard `to` is being removed, or may still lack users and functions because it
    is being added."""
    shards = {platform.topology.shards[0].id, to}
    statuses = client.statuses([node.id for node in platform.topology.nodes if node.shard in shards])
    for change in unfinished_shard_changes(platform.topology, statuses.values()):
        if change.shard == to:
            raise ConfigError(f"{change.description}, so it takes no slots: `{change.finish}` finishes that")


def _move(
    client: Admin,
    platform: Platform,
    source: ShardId,
    slots: Sequence[SlotRange],
    to: ShardId,
    hold_ms: int,
    on_given: Callable[[int], None],
) -> tuple[str, bool]:
    """Move `slots` from shard `source` to shard `to`, and wait until the migration ends.

    Returns (error message, is non-retryable); the message is "" on success. `hold_ms` limits how long clients
    of a moving slot are paused. `on_given` is called repeatedly with the number of slots moved so far.
    """
    primaries = {shard: find_primary(client, platform, shard) for shard in (to, source)}
    node = primaries[source]
    if node is None or primaries[to] is None:
        # Clients would be blocked by a move that cannot complete.
        return f"shard {to if node else source} has no serving primary", True
    try:
        begun = client.move_slots(node, [str(each) for each in slots], to, hold_ms)
        if not begun.accepted:
            platform.clock.sleep(
                POLL_S
            )  # another move is running, or a new primary has not learned of the last one
            return str(begun.reason), False
        waiter = Waiter(NO_TIMEOUT, poll_s=POLL_S, clock=platform.clock)
        while True:
            answer = client.slots([node]).get(node)
            if answer is None:
                return f"node {node}, the primary of shard {source}, does not answer", False
            if answer.moving != begun.number:
                was_last = answer.over == begun.number
                return str(answer.trouble) if was_last else "", was_last and answer.refused
            on_given(count_slots(slots) - answer.left)
            waiter.sleep_or_raise("the move to end")
    except Unreachable as error:
        return str(error), False


def plan_rebalance(owners: ShardMap, without: Collection[ShardId] = ()) -> list[Planned]:
    """Return the moves that give all shards equally many slots while moving the fewest. Shards in `without`
    get no slots."""
    shards = [shard.id for shard in owners.topology.shards]
    unknown = sorted(set(without) - set(shards))
    if unknown:
        raise ConfigError(f"there is no shard {unknown[0]}; there are {', '.join(shards)}")
    receivers = [shard for shard in shards if shard not in without]
    if not receivers:
        raise ConfigError("--without names every shard, but one must own the slots")
    share, more = divmod(SLOT_COUNT, len(receivers))
    owned = {shard: owners.slots_of(shard) for shard in shards}
    # The shards that already own the most slots keep the remainder, one slot each.
    ranked = sorted(receivers, key=lambda shard: (-count_slots(owned[shard]), shard))
    due = {shard: share + (place < more) for place, shard in enumerate(ranked)}
    spare = {shard: split_ranges(owned[shard], due.get(shard, 0))[1] for shard in shards}
    planned = []
    for to in receivers:
        lacks = due[to] - count_slots(owned[to])
        for source in shards:
            if lacks > 0 and spare[source]:
                given, spare[source] = split_ranges(spare[source], lacks)
                lacks -= count_slots(given)
                planned.append(Planned(tuple(given), source, to))
    return planned


def rebalance_slots(
    platform: Platform,
    without: Collection[ShardId],
    hold_ms: int,
    reporting: Reporting | None = None,
) -> list[Planned]:
    """Move slots until the nodes report equally many in all shards but those in `without`, which get none.

    Returns the moves. Each runs inside the context `reporting(move, slots moved before, slots planned)`,
    whose value receives the move's progress. Raises AzimuthError; slots that have moved stay moved.
    """
    moved: list[Planned] = []
    with platform.admin() as admin:
        planned = _plan_from_reports(platform, admin, without)
        with recorded_rebalance(platform, without):
            for _ in range(PLANS_MAX):
                total = sum(move.count for move in (*moved, *planned))
                for move in planned:
                    with (reporting or _without_reports)(
                        move, sum(it.count for it in moved), total
                    ) as report:
                        move_slots(platform, admin, move.slots, move.to, hold_ms, report)
                    moved.append(move)
                if not (planned := _plan_from_reports(platform, admin, without)):
                    return moved
            raise AzimuthError(
                "the slots are still not balanced, because another command moves them too: wait for it to "
                "end, then run this command again"
            )


def _plan_from_reports(platform: Platform, admin: Admin, without: Collection[ShardId]) -> list[Planned]:
    """Return the moves that a rebalance needs now. Raises ConfigError if an unknown shard has slots."""
    owners = read_owners(platform, admin)
    if not plan_rebalance(owners, without):
        _confirm_owners(
            platform, admin, owners, (it.id for it in owners.topology.shards if owners.slots_of(it.id))
        )
    listed = (slots for shard in owners.topology.shards for slots in owners.slots_of(shard.id))
    for slots in complement_ranges(listed):
        _check_owner_is_known(owners, slots.first)
    return plan_rebalance(owners, without)


def _without_reports(move: Planned, before: int, total: int) -> AbstractContextManager[Report]:
    return nullcontext(lambda done, total: None)


def _check_owner_is_known(owners: ShardMap, slot: Slot) -> None:
    """Raise ConfigError if the command's topology lacks the shard that owns `slot`."""
    owner = owners.owner(slot)
    if all(shard.id != owner for shard in owners.topology.shards):
        raise ConfigError(
            f"slot {slot} belongs to shard {owner}, which cluster.toml lacks: run `azimuth node "
            "sync`. If that shard was removed with its slots, restore a snapshot"
        )
