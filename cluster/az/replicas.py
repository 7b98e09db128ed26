"""Plan which members to add and remove so that a shard gains or loses one replica and stays equally durable.

Journal-only members are added and removed automatically to keep the number of voters odd and at least three,
each in the zone with the fewest members. So with three zones, no zone ever holds a majority. With regions,
the number of members in the region counts first, and the number in the zone second.

The plan depends only on the current members. After an interruption, the first plan makes the journal-only
members fit the number of engines, and the next plan changes a replica. A `joining` node is reused if the plan
needs such a node, and is removed otherwise.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from typing import Literal

from azimuth.cluster.az.regions import NO_REGIONS, Regions, count_by_region, missing_regions, region_risks
from azimuth.cluster.az.topology import REPLICAS_MAX, NodeSpec, Topology, voters_needed
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.types import Az, NodeId, ShardId


@dataclass(frozen=True, slots=True)
class Place:
    """A planned new member of a shard: its zone, and whether it is journal-only (has no engine).

    `taken` is an already joining node that will become this member, or None if a node must be created.
    """

    az: Az
    journal_only: bool
    taken: NodeSpec | None = None


@dataclass(frozen=True, slots=True)
class Plan:
    """The members to add to a shard (`comes`) and to remove from it (`goes`)."""

    comes: tuple[Place, ...]
    goes: tuple[NodeSpec, ...]


@dataclass(frozen=True, slots=True)
class Goal:
    """The intended result of a membership change: the nodes that become voters, and the voters that leave."""

    comes: tuple[NodeSpec, ...]
    goes: tuple[NodeSpec, ...]

    @property
    def shard(self) -> ShardId:
        return (*self.comes, *self.goes)[0].shard

    @property
    def replicas_added(self) -> int:
        """The change in the number of replicas, which is negative for a removal."""
        return sum(not it.journal_only for it in self.comes) - sum(not it.journal_only for it in self.goes)

    @property
    def replaced(self) -> NodeId | None:
        """The leaving voter if one node of the same zone and kind replaces it, and otherwise None."""
        return self.goes[0].id if len(self.goes) == 1 and _places(self.comes) == _places(self.goes) else None

    @property
    def command(self) -> str:
        """The command that finishes the change."""
        if self.replaced is not None:
            return f"azimuth node replace {self.replaced}"
        return f"azimuth replica {'remove' if self.replicas_added < 0 else 'add'} {self.shard}"

    @property
    def description(self) -> str:
        comes, goes = (" and ".join(node.id for node in nodes) for nodes in (self.comes, self.goes))
        action = f"taking the place of {goes}" if goes else f"joining shard {self.shard}"
        return f"{comes} {'is' if len(self.comes) == 1 else 'are'} {action}"

    def conflict(self) -> ConfigError:
        """Return the error for another change of the same shard."""
        return ConfigError(
            f"{self.description}: first finish that with `{self.command}`, or add --undo to cancel it"
        )

    def applied_to(self, voters: Sequence[NodeSpec]) -> list[NodeSpec]:
        """Return the voters after the change, given the `voters` before it."""
        return [*(node for node in voters if node not in self.goes), *self.comes]

    def has_same_result(self, other: Goal) -> bool:
        """Return whether `other` differs at most in the ids and addresses of its new nodes."""
        return self.goes == other.goes and _places(self.comes) == _places(other.comes)

    def is_replica_change(self, change: Literal[1, -1], az: str | None) -> bool:
        """Return whether the command to add (`change` = 1) or remove (-1) a replica in `az` has this goal."""
        zones = [node.az for node in (*self.comes, *self.goes) if not node.journal_only]
        is_in_zone = az is None or all(zone == az for zone in zones)
        return self.replaced is None and self.replicas_added in (0, change) and is_in_zone


def _places(nodes: Sequence[NodeSpec]) -> list[tuple[Az, bool]]:
    return sorted((node.az, node.journal_only) for node in nodes)


def possible_goals(
    nodes: Sequence[NodeSpec], topology: Topology, primary: NodeId, healthy: Collection[NodeId]
) -> list[Goal]:
    """Return the goals for which a command could have added the joining ones of a shard's `nodes`. Goals that
    use more of them come first, and then those that remove an unhealthy voter."""
    joining = [node for node in nodes if node.joining]
    pairs = [Goal((new,), (old,)) for new in joining for old in nodes if not old.joining]
    goals = [goal for goal in pairs if goal.replaced is not None]
    changes: tuple[Literal[1, -1], ...] = (1, -1) if joining else ()
    # The replica that was to leave may have become the primary since.
    for stays, change, az in product((primary, None), changes, (None, *topology.azs)):
        with suppress(ConfigError):
            plan = plan_replicas(nodes, topology.azs, change, primary=stays, az=az, regions=topology.regions)
            comes = tuple(place.taken for place in plan.comes if place.taken is not None)
            if comes and len(comes) == len(plan.comes):
                goals.append(Goal(comes, tuple(node for node in plan.goes if not node.joining)))
    return sorted(goals, key=lambda goal: (-len(goal.comes), all(node.id in healthy for node in goal.goes)))


def plan_replicas(
    nodes: Sequence[NodeSpec],
    azs: Sequence[Az],
    change: Literal[1, -1],
    *,
    primary: NodeId | None,
    az: Az | None = None,
    regions: Regions = NO_REGIONS,
    unhealthy: Collection[NodeId] = (),
) -> Plan:
    """Plan which members to add and remove so that a shard gains or loses one replica.

    `nodes` are the shard's current members. `change` is 1 to add a replica and -1 to remove one. `az`
    optionally selects the replica's zone. An `unhealthy` replica is removed before any other, if the shard
    survives the loss of a zone without it. Raises ConfigError if the change is impossible.
    """
    replicas = [node for node in nodes if not (node.journal_only or node.joining) and node.id != primary]
    for replica in replicas:
        if change < 0 and replica.id in unhealthy:
            with suppress(ConfigError):
                plan = _plan(nodes, azs, change, [replica], az, regions)
                check_plan(nodes, plan, regions)
                return plan
    return _plan(nodes, azs, change, replicas, az, regions)


def _plan(
    nodes: Sequence[NodeSpec],
    azs: Sequence[Az],
    change: Literal[1, -1],
    removable: Sequence[NodeSpec],
    az: Az | None,
    regions: Regions,
) -> Plan:
    """Plan as `plan_replicas` does, with the choice of a replica to remove limited to `removable`."""
    there = [node for node in nodes if not node.joining]
    engines = [node for node in there if not node.journal_only]
    journals = [node for node in there if node.journal_only]
    coming, going = list[Place](), list[NodeSpec]()
    load = Counter(node.az for node in engines)
    is_settled = len(there) == voters_needed(len(engines))
    if is_settled and change > 0:
        if len(engines) > REPLICAS_MAX:
            raise ConfigError(f"shard {nodes[0].shard} has {REPLICAS_MAX} replicas, which is the maximum")
        where = az or _emptiest_zone(azs, load, regions)
        coming.append(Place(where, journal_only=False))
        load[where] += 1
    elif is_settled:
        gone = _replica_to_remove(nodes[0].shard, removable, load, az, regions)
        going.append(gone)
        load[gone.az] -= 1
    for _ in range(voters_needed(load.total()) - load.total()):
        where = _emptiest_zone(azs, load, regions)
        load[where] += 1
        stays = next((node for node in journals if node.az == where), None)
        if stays is None:
            coming.append(Place(where, journal_only=True))
        else:
            journals.remove(stays)
    waiting = [node for node in nodes if node.joining]
    comes = [_taken(place, waiting) for place in coming]
    return Plan(tuple(comes), (*going, *journals, *waiting))


def on_hosts(plan: Plan, hosts: Mapping[Az, Sequence[str]]) -> Plan:
    """Return a copy of a membership change plan that respects the allowed hosts.

    `hosts` lists the allowed hosts of each zone. If the plan would reuse a joining node on another host, the
    copy removes that node and adds a new one.
    """
    waiting = [place.taken for place in plan.comes if place.taken is not None]
    misplaced = [node for node in waiting if node.host not in hosts.get(node.az, [node.host])]
    comes = [Place(it.az, it.journal_only) if it.taken in misplaced else it for it in plan.comes]
    return Plan(tuple(comes), (*plan.goes, *misplaced))


def check_plan(nodes: Sequence[NodeSpec], plan: Plan, regions: Regions = NO_REGIONS) -> None:
    """Raise ConfigError if a shard would not survive the loss of a zone or a region after a planned
    membership change."""
    stay = [node for node in nodes if not node.joining and node not in plan.goes]
    members: list[NodeSpec | Place] = [*stay, *plan.comes]
    if risks := region_risks(regions, members, len(members)):
        shard, engines = nodes[0].shard, Counter(node.az for node in nodes if not node.journal_only)
        zone = _emptiest_zone(regions.azs, engines, regions)
        remedy = (
            f"first add a replica in region {regions.of(zone)}: `azimuth replica add {shard} --az {zone}`"
        )
        raise ConfigError(
            f"shard {shard} would not survive the loss of region {risks[0].region} ({risks[0].reason}): "
            f"{missing_regions(regions) or remedy}"
        )
    ((az, voters),) = Counter(member.az for member in members).most_common(1)
    if 2 * voters > len(members):
        raise ConfigError(
            f"shard {nodes[0].shard} would not survive the loss of {az}: choose another zone with --az, or "
            "first add a replica in a zone that has none"
        )


def _emptiest_zone(azs: Sequence[Az], load: Counter[Az], regions: Regions) -> Az:
    """Return the zone with the lowest `load` within the region with the lowest `load`."""
    by_region = count_by_region(regions, load.elements())
    rank = {region.name: place for place, region in enumerate(regions.ranked())}
    return min(
        azs, key=lambda az: (by_region[regions.of(az)], rank.get(regions.of(az), 0), load[az], azs.index(az))
    )


def _replica_to_remove(
    shard: ShardId, removable: Sequence[NodeSpec], load: Counter[Az], az: Az | None, regions: Regions
) -> NodeSpec:
    replicas = [node for node in removable if az in (None, node.az)]
    if not replicas:
        where = f" in {az}" if az else ""
        raise ConfigError(f"shard {shard} has no replica{where} that can be removed")
    by_region = count_by_region(regions, load.elements())
    return max(
        replicas,
        key=lambda node: (
            by_region[regions.of(node.az)],
            not regions.is_preferred(node.az),
            load[node.az],
            node.id,
        ),
    )


def _taken(place: Place, waiting: list[NodeSpec]) -> Place:
    for node in waiting:
        if (node.az, node.journal_only) == (place.az, place.journal_only):
            waiting.remove(node)
            return Place(place.az, place.journal_only, node)
    return place
