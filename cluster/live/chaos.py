"""Generates a random scenario of a given length from a seed.

A fault is injected every few seconds, usually alone and sometimes overlapping with one or two others. Each
fault heals soon, so the cluster keeps making progress between faults. The result is an ordinary `Scenario`,
which is run and checked like a scenario file. Its steps are optional, because a fault may hit a dead node.

The seed also decides whether the cluster has users and TLS, and whether it is a plain cluster (`SETUPS`). The
limit on command size is always small, and pipelines sometimes exceed it.

No generated scenario may lose an acknowledged write, so disks are lost in one zone only.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from azimuth.cluster.scenario.schema import (
    Action,
    ClusterPart,
    Direction,
    Expect,
    Options,
    Scenario,
    Step,
    Target,
    Trigger,
    WorkloadPart,
)
from azimuth.cluster.scenario.workloads.base import Setup
from azimuth.cluster.system.config import COMMAND_BYTES_LEAST

FIRST_MS: Final = 2_000
LAST_MS: Final = 6_000  # no fault starts within this time before the end
PAUSE_MS: Final = (800, 5_000)  # from one fault to the next
OVERLAP_PERCENT: Final = 30
ACKED_A_SECOND: Final = 3  # low, because shards are unavailable half of the time
_SMALL_LIMIT: Final = Setup(command_bytes_max=COMMAND_BYTES_LEAST, oversized_share=0.02)
SETUPS: Final = (  # indexed by the seed modulo 4
    _SMALL_LIMIT,
    replace(_SMALL_LIMIT, users=True, tls=True),
    replace(_SMALL_LIMIT, users=True, tls=True, plain=True),
    replace(_SMALL_LIMIT, users=True),
)

Drawn = tuple[Action, Target, Options, int | None]


def draw_chaos(seed: int, duration_ms: int, *, netns: bool = False) -> Scenario:
    """Generate a test scenario that injects random faults for `duration_ms`. The same arguments give the same
    scenario.

    The cluster has 3 AZs and usually 3 shards. Some seeds give one shard, which clients see as a standalone
    Redis server. With `netns`, only faults that work with network namespaces are used.
    """
    chance = random.Random(f"chaos {seed}")
    setup = SETUPS[seed % len(SETUPS)]
    cluster = ClusterPart(shards=1 if setup.plain else len(SHARDS))
    loses_disks = Target("az", chance.choice(cluster.azs))
    kinds = [kind for kind in KINDS if not (netns and kind in NO_NETNS)]
    steps: list[Step] = []
    at_ms = FIRST_MS
    while at_ms < duration_ms - LAST_MS:
        action, target, options, for_ms = draw_fault(chance, kinds, SHARDS[: cluster.shards], loses_disks)
        if netns and action == "isolate":
            target = Target("random_az")
        steps.append(Step(len(steps) + 1, Trigger(at_ms), action, target, options, for_ms, optional=True))
        lasts_ms = for_ms or options.down_ms or options.stall_ms or 0
        pause_ms = chance.randint(*PAUSE_MS)
        at_ms += pause_ms if chance.random() * 100 < OVERLAP_PERCENT else lasts_ms + pause_ms
    return Scenario(
        name="chaos",
        title=f"Chaos: {len(steps)} faults drawn from seed {seed}{_describe(setup)}",
        story="Faults of every kind hit random targets at random times. No acknowledged write may be lost.",
        duration_ms=duration_ms,
        cluster=cluster,
        setup=setup,
        workloads=WORKLOADS,
        steps=tuple(steps),
        expect=Expect(acked_min=max(1, duration_ms // 1000 * ACKED_A_SECOND)),
    )


def draw_fault(
    chance: random.Random, kinds: Sequence[str], shards: Sequence[str], loses_disks: Target
) -> Drawn:
    """Draw a fault of one of `kinds` for a cluster with `shards`. Only the zone `loses_disks` loses disks."""
    action, target, options, for_ms = KINDS[chance.choice(kinds)](chance)
    if action == "lose_disk":
        target = loses_disks
    elif target.name in SHARDS:
        target = replace(target, name=shards[SHARDS.index(target.name) % len(shards)])
    return action, target, options, for_ms


def _describe(setup: Setup) -> str:
    features = {"plain cluster": setup.plain, "users": setup.users, "TLS": setup.tls}
    names = ", ".join(name for name, is_on in features.items() if is_on)
    return f" ({names})" if names else ""


WORKLOADS: Final = (
    WorkloadPart("register", 8, 30, 6),
    WorkloadPart("list", 4, 15, 4),
    WorkloadPart("counter", 4, 15, 4),
    WorkloadPart("chain", 4, 10, 4),
    WorkloadPart("set", 4, 10, 4),
    WorkloadPart("transaction", 4, 10, 8),
    WorkloadPart("effects", 4, 10, 8),
    WorkloadPart("pipeline", 4, 15, 6),
)


def _target(chance: random.Random) -> Target:
    """Pick a random fault target: a zone, a node, a shard's primary or that primary's zone."""
    return chance.choice(
        (
            Target("random_az"),
            Target("random_node"),
            Target("primary", chance.choice(SHARDS)),
            Target("primary_az", chance.choice(SHARDS)),
        )
    )


SHARDS: Final = ("0001", "0002", "0003")


def _kill(c: random.Random) -> Drawn:
    return "kill", _target(c), Options(), c.randint(300, 5_000)


def _restart(c: random.Random) -> Drawn:
    return "restart", _target(c), Options(down_ms=c.randint(100, 2_000)), None


def _power_cut(c: random.Random) -> Drawn:
    target = c.choice((_target(c), Target("all")))
    return "power_cut", target, Options(lose_unsynced=True), c.randint(300, 3_000)


def _pause(c: random.Random) -> Drawn:
    return "pause", _target(c), Options(), c.randint(100, 4_000)


def _isolate(c: random.Random) -> Drawn:
    directions: tuple[Direction, ...] = ("both", "both", "in", "out")
    return "isolate", _target(c), Options(direction=c.choice(directions)), c.randint(200, 5_000)


def _slow(c: random.Random) -> Drawn:
    return "slow", _target(c), Options(delay_ms=c.choice((5, 30, 90, 300))), c.randint(500, 5_000)


def _lossy(c: random.Random) -> Drawn:
    return "lossy", _target(c), Options(drop_percent=c.choice((1, 5, 20))), c.randint(500, 5_000)


def _disk_full(c: random.Random) -> Drawn:
    return "disk_full", _target(c), Options(), c.randint(500, 4_000)


def _disk_stall(c: random.Random) -> Drawn:
    return "disk_stall", _target(c), Options(stall_ms=c.randint(100, 3_000)), None


def _lose_disk(c: random.Random) -> Drawn:
    return "lose_disk", Target("az"), Options(), c.randint(300, 3_000)  # `draw_fault` fills in the zone


def _clock_jump(c: random.Random) -> Drawn:
    return "clock_jump", _target(c), Options(jump_ms=c.choice((50, 200, 5_000, 3_600_000))), None


def _engine_kill(c: random.Random) -> Drawn:
    return "engine_kill", _target(c), Options(), None


def _engine_hang(c: random.Random) -> Drawn:
    return "engine_hang", _target(c), Options(), c.randint(100, 3_000)


def _engine_slow(c: random.Random) -> Drawn:
    return "engine_slow", _target(c), Options(delay_ms=c.choice((50, 200, 500))), c.randint(1_000, 4_000)


def _transfer(c: random.Random) -> Drawn:
    return "transfer", Target("shard", c.choice(SHARDS)), Options(), None


KINDS: Final[dict[str, Callable[[random.Random], Drawn]]] = {
    "kill": _kill,
    "restart": _restart,
    "power_cut": _power_cut,
    "pause": _pause,
    "isolate": _isolate,
    "slow": _slow,
    "lossy": _lossy,
    "disk_full": _disk_full,
    "disk_stall": _disk_stall,
    "lose_disk": _lose_disk,
    "clock_jump": _clock_jump,
    "engine_kill": _engine_kill,
    "engine_hang": _engine_hang,
    "engine_slow": _engine_slow,
    "transfer": _transfer,
}
NO_NETNS: Final = frozenset({"slow", "lossy"})
