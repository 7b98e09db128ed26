"""Moves slots in a running cluster by sending requests to the owning primary until all have moved.

A single move transfers some slots from one shard to one other shard. This module splits larger changes into
such moves. A repeated command resumes where it was interrupted, and does nothing if the slots are in place.
"""

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.control.admin_client import AdminClient, Unreachable
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.modules import check_can_take_slots
from azimuth.cluster.control.operations.find_primary import find_primary
from azimuth.cluster.control.shard_steps import unfinished_shard_changes
from azimuth.cluster.control.waiting import NO_TIMEOUT, Deadline, Waiter
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slot_ownership import decode_ownership, decode_record, with_first_owners
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.shard.slot_moves.manager import SLOTS_MAX
from azimuth.cluster.types import SLOT_COUNT, NodeId, ShardId, Slot

NO_PROGRESS_TIMEOUT_S: Final = 60.0  # timeout without any slot moving
REFUSALS_MAX: Final = 3  # consecutive refusals without any slot moving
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
        return sum(last - first + 1 for first, last in self.slots)


def read_owners(launcher: Launcher, client: AdminClient, nodes: Sequence[NodeId] | None = None) -> ShardMap:
    """Return the newest slot ownership that any of `nodes` (default all) knows. Raises ConfigError if no node
    answers or the cluster is asynchronous."""
    if launcher.config.durability == "async":
        raise ConfigError("slots of an asynchronous cluster cannot move")
    answers = client.slots(launcher.node_ids() if nodes is None else nodes)
    if not answers:
        raise ConfigError(f"no node of the cluster in {launcher.directory} answers")
    return _newest(launcher, answers.values())


def _newest(launcher: Launcher, answers: Collection[admin_pb2.SlotsReply]) -> ShardMap:
    """Return the owners of slots according to `answers`. Logged first owners replace the configured ones."""
    logged = (decode_record(answer.record).first_owners for answer in answers if answer.record)
    topology = launcher.topology
    if first_owners := next(filter(None, logged), None):
        topology = replace(topology, shards=with_first_owners(topology.shards, first_owners)[0])
    owners = ShardMap(topology)
    for answer in answers:
        owners.learn_slots(decode_ownership(answer.ownership))
    return owners


def known_owners(launcher: Launcher) -> ShardMap:
    """Return the newest map of slots to shards that any node knows. If no node answers, return the map from
    cluster.toml."""
    with launcher.admin() as client:
        return _newest(launcher, client.slots(launcher.node_ids()).values())


def move_slots(
    launcher: Launcher, client: AdminClient, slots: Iterable[Slot], to: ShardId, hold_ms: int, report: Report
) -> int:
    """Move `slots` to shard `to` and return how many moved, not counting those that were already there.

    Raises AzimuthError if the move cannot be finished. Slots that have moved by then stay moved.
    """
    if all(shard.id != to for shard in launcher.topology.shards):
        known = ", ".join(shard.id for shard in launcher.topology.shards)
        raise ConfigError(f"there is no shard {to}; there are {known}")
    wanted = sorted(set(slots))
    total = left = -1
    deadline, refusals, trouble = Deadline(NO_PROGRESS_TIMEOUT_S), 0, ""
    while True:
        owners = read_owners(launcher, client)
        missing = [slot for slot in wanted if owners.owner(slot) != to]
        total = len(missing) if total < 0 else total
        report(total - len(missing), total)
        if not missing:
            return total
        if len(missing) != left:
            left, refusals = len(missing), 0
            deadline.extend()
        elif refusals == REFUSALS_MAX or deadline.has_passed:
            raise AzimuthError(
                f"{total - left} of {total} slots have moved, then: {trouble or 'no further progress'}"
            )
        source = owners.owner(missing[0])
        if all(shard.id != source for shard in launcher.topology.shards):
            raise ConfigError(
                f"slot {missing[0]} belongs to shard {source}, which cluster.toml lacks: run `azimuth node "
                "sync`. If that shard was removed with its slots, restore a snapshot"
            )
        _check_is_ready(launcher, client, to)
        if launcher.config.modules:
            check_can_take_slots(launcher, client, source, to)
        mine = [slot for slot in missing if owners.owner(slot) == source][:SLOTS_MAX]
        begun_with = total - left

        def on_given(count: int) -> None:
            report(begun_with + count, total)  # noqa: B023  # called within this turn only

        trouble, refused = _move(client, launcher, source, mine, to, hold_ms, on_given)
        refusals += refused


def _check_is_ready(launcher: Launcher, client: AdminClient, to: ShardId) -> None:
    """Raise ConfigError if the shard `to` is being removed, or may still lack users and functions because it
    is being added."""
    shards = {launcher.topology.shards[0].id, to}
    statuses = client.statuses([node.id for node in launcher.topology.nodes if node.shard in shards])
    for change in unfinished_shard_changes(launcher.topology, statuses.values()):
        if change.shard == to:
            raise ConfigError(f"{change.description}, so it takes no slots: `{change.finish}` finishes that")


def _move(
    client: AdminClient,
    launcher: Launcher,
    source: ShardId,
    slots: Sequence[Slot],
    to: ShardId,
    hold_ms: int,
    on_given: Callable[[int], None],
) -> tuple[str, bool]:
    """Move `slots` from shard `source` to shard `to`, and wait until the migration ends.

    Returns (error message, is non-retryable); the message is "" on success. `hold_ms` limits how long clients
    of a moving slot are paused. `on_given` is called repeatedly with the number of slots moved so far.
    """
    primaries = {shard: find_primary(client, launcher, shard) for shard in (to, source)}
    node = primaries[source]
    if node is None or primaries[to] is None:
        # Clients would be blocked by a move that cannot complete.
        return f"shard {to if node else source} has no serving primary", True
    try:
        begun = client.move_slots(node, [str(each) for each in ranges_of(slots)], to, hold_ms)
        if not begun.accepted:
            time.sleep(POLL_S)  # another move is running, or a new primary has not learned of the last one
            return str(begun.reason), False
        waiter = Waiter(NO_TIMEOUT, poll_s=POLL_S)
        while True:
            answer = client.slots([node]).get(node)
            if answer is None:
                return f"node {node}, the primary of shard {source}, does not answer", False
            if answer.moving != begun.number:
                was_last = answer.over == begun.number
                return str(answer.trouble) if was_last else "", was_last and answer.refused
            on_given(len(slots) - answer.left)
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
    owned = {shard: [slot for run in owners.slots_of(shard) for slot in _all(run)] for shard in shards}
    # The shards that already own the most slots keep the remainder, one slot each.
    ranked = sorted(receivers, key=lambda shard: (-len(owned[shard]), shard))
    due = {shard: share + (place < more) for place, shard in enumerate(ranked)}
    spare = {shard: owned[shard][due.get(shard, 0) :] for shard in shards}
    planned = []
    for to in receivers:
        lacks = due[to] - len(owned[to])
        for source in shards:
            if lacks > 0 and spare[source]:
                given, spare[source] = spare[source][:lacks], spare[source][lacks:]
                lacks -= len(given)
                planned.append(Planned(tuple(ranges_of(given)), source, to))
    return planned


def _all(run: SlotRange) -> Iterable[Slot]:
    return map(Slot, range(run.first, run.last + 1))
