"""Regions: groups of availability zones that can fail together.

A shard survives the loss of a region if a majority of its voters and at least one engine are outside that
region. This needs three regions. The third one may hold only a journal-only node, as in the layout 2 + 2 + 1.

A cluster without regions has `NO_REGIONS`, for which every check here passes.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.strict_toml import Table
from azimuth.cluster.types import Az

REGIONS_LEAST: Final = 3  # with two regions, one of them holds a majority


@dataclass(frozen=True, slots=True, order=True)
class Region:
    name: str
    azs: tuple[Az, ...]


class Member(Protocol):
    """An existing or planned voter of a shard."""

    @property
    def az(self) -> Az: ...
    @property
    def journal_only(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class Regions:
    """The regions of a cluster, and the one in which its primaries should run. False if there are none."""

    each: tuple[Region, ...] = ()
    preferred: str = ""  # "": primaries are spread over all zones

    def __bool__(self) -> bool:
        return bool(self.each)

    @property
    def names(self) -> list[str]:
        return [region.name for region in self.each]

    @property
    def azs(self) -> tuple[Az, ...]:
        """The zones of all regions, in the order in which they were given."""
        return tuple(az for region in self.each for az in region.azs)

    def named(self, name: str) -> Region:
        """Return the region called `name`. Raises ConfigError if there is none."""
        for region in self.each:
            if region.name == name:
                return region
        known = ", ".join(self.names) or "no regions"
        raise ConfigError(f"no region {shown(name)}; this cluster has {known}")

    def of(self, az: Az) -> str:
        """Return the name of the region that contains `az`, or "" if the cluster has no regions."""
        return next((region.name for region in self.each if az in region.azs), "")

    def is_preferred(self, az: Az) -> bool:
        """Return whether `az` is in the preferred region. Returns False if no region is preferred."""
        return bool(self.preferred) and self.of(az) == self.preferred

    def ranked(self) -> list[Region]:
        """Return the regions in the order in which they get engines: the preferred one, then those with the
        most zones, then in the given order."""
        return sorted(self.each, key=lambda region: (region.name != self.preferred, -len(region.azs)))


NO_REGIONS: Final = Regions()


def read_regions(parent: Table) -> Regions:
    """Read the table `regions` and the key `preferred_region` from `parent`. `Topology` validates them."""
    table = parent.table("regions")
    each = (Region(name, tuple(map(Az, table.take_list(name, str)))) for name in table.values)
    return Regions(tuple(each), parent.take("preferred_region", str, ""))


def check_regions(regions: Regions, azs: Sequence[Az]) -> None:
    """Raise ConfigError unless each of `azs` is in exactly one region and the preferred region exists."""
    if regions.preferred and regions.preferred not in regions.names:
        known = f"there are {', '.join(regions.names)}" if regions else "the cluster has no regions"
        raise ConfigError(f"preferred_region: {shown(regions.preferred)} is not a region; {known}")
    for name, count in Counter(regions.names).items():
        if count > 1:
            raise ConfigError(f"regions: {name} is named twice")
    for region in regions.each:
        if not region.azs:
            raise ConfigError(f"regions: {region.name} has no zone")
    for az, count in Counter(regions.azs).items():
        if az not in azs:
            raise ConfigError(f"regions: zone {shown(az)} is not one of {', '.join(azs)}")
        if count > 1:
            raise ConfigError(f"regions: zone {az} is listed twice; a zone belongs to one region")
    if regions and (unlabelled := [az for az in azs if not regions.of(az)]):
        raise ConfigError(f"regions: zone {unlabelled[0]} is in no region; add it to one")


# -- placement ---------------------------------------------------------------------------------------------


class RegionRisk(NamedTuple):
    """A region whose loss would stop a shard."""

    region: str
    reason: str  # what the shard would lack
    remedy: str  # what to add

    def __str__(self) -> str:
        return f"without region {self.region} {self.reason}; {self.remedy}"


def region_risks(regions: Regions, available: Collection[Member], voters: int) -> list[RegionRisk]:
    """Return the regions whose loss would leave a shard without a majority or without an engine.

    The shard has `voters` voting members, of which only those in `available` count as working.
    """
    risks = []
    for name in regions.names:
        left = [member for member in available if regions.of(member.az) != name]
        others = " or ".join(other for other in regions.names if other != name)
        if 2 * len(left) <= voters:
            reason = f"only {len(left)} of its {voters} voters are left, no majority"
            missing = voters - 2 * len(left) + 1
            remedy = f"add {missing} more {'voter' if missing == 1 else 'voters'} in {others}"
            risks.append(RegionRisk(name, reason, missing_regions(regions) or remedy))
        elif all(member.journal_only for member in left):
            risks.append(RegionRisk(name, "no node with an engine is left", f"add a replica in {others}"))
    return risks


def missing_regions(regions: Regions) -> str:
    """Return advice to add regions if there are too few to survive the loss of one, and otherwise ""."""
    if len(regions.each) >= REGIONS_LEAST:
        return ""
    if len(regions.each) == 1:
        return "add zones in two more regions"
    return "add a zone in a third region, where one journal-only node for each shard is enough"


def plan_zones(regions: Regions, shard_index: int, voters: int, engines: int) -> list[Az]:
    """Return the zone of each voter of a new shard. The first `engines` voters run an engine, and the very
    first is the initial primary.

    Voters are spread evenly over the regions, and journal-only voters go to the last regions of
    `Regions.ranked`. Successive shards (`shard_index`) start in successive zones of each region.
    """
    first, *others = regions.ranked()
    if len(others) >= voters:  # more regions than voters: shards use different ones
        others = _rotated(others, shard_index)
    ranked = [first, *others]
    zones: list[Az] = []
    for rank, region in enumerate(ranked):
        count = len(range(rank, voters, len(ranked)))
        zones += [region.azs[(shard_index + member) % len(region.azs)] for member in range(count)]
    if regions.preferred:
        return zones
    by_name = sorted(zones[:engines], key=regions.azs.index)
    return [*_rotated(by_name, shard_index), *zones[engines:]]


def default_replicas(regions: Regions) -> int:
    """Return the default number of replicas for a cluster with regions: 3 (the layout 2 + 2 + 1) if two
    regions have several zones, and otherwise 2 (1 + 1 + 1)."""
    return 3 if sum(len(region.azs) > 1 for region in regions.each) >= 2 else 2


def count_by_region(regions: Regions, azs: Iterable[Az]) -> Counter[str]:
    """Count how many of `azs` are in each region."""
    return Counter(regions.of(az) for az in azs)


def _rotated[Item](items: list[Item], by: int) -> list[Item]:
    by %= len(items)
    return items[by:] + items[:by]
