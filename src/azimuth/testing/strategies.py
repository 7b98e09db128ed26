"""Hypothesis strategies for topologies, workloads, fault schedules and whole scenarios.

Azimuth must survive everything that they generate. Each fault ends by itself, only one zone loses disks,
and clocks drift less than leases tolerate. Examples shrink towards one shard and few, early, short faults.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.scenario.schema import ACTIONS, Action, ClusterPart
from azimuth.testing.scenario import Scenario

try:
    from hypothesis import strategies as st
except ModuleNotFoundError as error:
    error.add_note("azimuth.testing.strategies needs Hypothesis: pip install hypothesis")
    raise

__all__ = ["FAULTS", "fault_schedules", "scenarios", "topologies", "workloads"]

Table = dict[str, Any]

_FIRST_FAULT_MS: Final = 300  # some writes are acknowledged before it
_QUIET_END_MS: Final = 500
_DURATION_MS_LEAST: Final = 1000


def _times_ms(least: int, most: int) -> st.SearchStrategy[int]:
    return st.integers(least // 50, most // 50).map(lambda steps: steps * 50)


_LASTS: Final = {"for_ms": _times_ms(100, 2000)}
# The keys of each fault's step, besides its time and target. Examples shrink towards the first faults.
_KEYS: Final[Mapping[Action, Mapping[str, st.SearchStrategy[Any]]]] = {
    "isolate": {**_LASTS, "direction": st.sampled_from(("both", "in", "out"))},
    "kill": _LASTS,
    "power_cut": _LASTS,
    "pause": _LASTS,
    "slow": {**_LASTS, "delay_ms": st.sampled_from((5, 30, 90, 300))},
    "lossy": {**_LASTS, "drop_percent": st.sampled_from((1, 5, 30)), "duplicate_percent": st.integers(0, 5)},
    "disk_full": _LASTS,
    "disk_stall": {"stall_ms": _times_ms(100, 2000)},
    "lose_disk": _LASTS,
    "clock_jump": {"jump_ms": st.sampled_from((50, 200, 5000, 3_600_000))},
    "clock_drift": {**_LASTS, "percent": st.sampled_from((5, -5, 9, -9))},
    "engine_kill": {},
    "engine_hang": _LASTS,
    "engine_slow": {**_LASTS, "delay_ms": st.sampled_from((50, 200, 500))},
    "transfer": {},
}
FAULTS: Final[tuple[str, ...]] = tuple(_KEYS)
# Workloads whose checkers find a lost write, and which work with every fault.
_KINDS: Final = ("set", "list", "counter", "chain", "transaction")


@st.composite
def topologies(draw: st.DrawFn, *, max_shards: int = 3) -> Table:
    """Generate a `[cluster]` table: up to `max_shards` shards over three or five zones, with either read
    mode."""
    zones = draw(st.sampled_from((3, 5)))
    return {
        "shards": draw(st.integers(1, max_shards)),
        "replicas": draw(st.sampled_from((2, 1) if zones == 3 else (2, 3, 4))),
        "azs": [f"az-{letter}" for letter in "abcde"[:zones]],
        "read_mode": draw(st.sampled_from(("lease", "quorum"))),
    }


def workloads(*, kinds: Sequence[str] = _KINDS) -> st.SearchStrategy[list[Table]]:
    """Generate one or two `[[workloads]]` tables of the given kinds."""
    chosen = st.lists(st.sampled_from(kinds), min_size=1, max_size=2, unique=True)
    return chosen.map(
        lambda kinds: [{"kind": kind, "clients": 4, "ops_per_second": 60, "keys": 6} for kind in kinds]
    )


@st.composite
def fault_schedules(
    draw: st.DrawFn, topology: Mapping[str, Any], *, faults: Collection[str] = FAULTS, max_faults: int = 4
) -> list[Table]:
    """Generate from one to `max_faults` `[[steps]]` tables for the `[cluster]` table `topology`.

    `faults` selects among FAULTS. Faults may overlap, so each step but the first may have no effect, and is
    marked `optional`. Raises ConfigError for an unknown fault.
    """
    if unknown := sorted(set(faults) - set(FAULTS)):
        raise ConfigError(f"no strategy for the fault {shown(unknown[0])}; there are {', '.join(FAULTS)}")
    default = ClusterPart()
    regions = topology.get("regions", {})
    azs = topology.get("azs") or [az for zones in regions.values() for az in zones] or default.azs
    shards = [f"{number:04}" for number in range(1, topology.get("shards", default.shards) + 1)]
    certain = [f"{kind}:{shard}" for shard in shards for kind in ("primary", "primary_az", "shard")]
    certain += ["majority", "all"]
    any_target = [*certain, *azs, "random_node"]  # these may have no node, or none with an engine

    def takes(action: Action, target: str) -> bool:
        kind = "az" if target in azs else target.partition(":")[0]
        may_be_every_node = kind in ("all", "majority") or (kind == "shard" and len(shards) == 1)
        if action in ("isolate", "slow") and may_be_every_node:  # these affect the links to other nodes
            return False
        return kind in ACTIONS[action].targets

    @st.composite
    def step(draw: st.DrawFn, targets: Sequence[str]) -> tuple[int, Table]:
        action = draw(st.sampled_from([action for action in _KEYS if action in faults]))
        possible = [azs[0]] if action == "lose_disk" else [each for each in targets if takes(action, each)]
        keys = {"action": action, "target": draw(st.sampled_from(possible))}
        return draw(_times_ms(0, 1500)), keys | draw(st.fixed_dictionaries(dict(_KEYS[action])))

    steps: list[Table] = []
    at_ms = _FIRST_FAULT_MS
    for pause_ms, keys in [draw(step(certain)), *draw(st.lists(step(any_target), max_size=max_faults - 1))]:
        at_ms += pause_ms
        steps.append({"at_ms": at_ms, **keys, **({"optional": True} if steps else {})})
    return steps


@st.composite
def scenarios(
    draw: st.DrawFn,
    *,
    topologies: st.SearchStrategy[Table] = topologies(),  # noqa: B008  # strategies are immutable
    workloads: st.SearchStrategy[list[Table]] = workloads(),  # noqa: B008
    faults: Collection[str] = FAULTS,
    max_faults: int = 4,
) -> Scenario:
    """Generate a scenario from a topology, workloads and a fault schedule. It ends soon after its last fault.

    It expects that all guarantees hold, but no availability, because a majority of the zones may be down.
    """
    topology, load = draw(topologies), draw(workloads)
    steps = draw(fault_schedules(topology, faults=faults, max_faults=max_faults))
    end_ms = max(step["at_ms"] + step.get("for_ms", step.get("stall_ms", 0)) for step in steps)
    return Scenario.build(
        duration_ms=max(_DURATION_MS_LEAST, end_ms + _QUIET_END_MS),
        cluster=topology,
        workloads=load,
        steps=steps,
        expect={"acked_min": 0},
    )
