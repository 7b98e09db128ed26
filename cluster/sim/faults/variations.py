"""The variations of a random run: further inputs, limits and faults, of which each seed enables a subset.

Each variation has its own random numbers, so adding one changes neither the others nor the base
configuration (`swarm.draw_base_config`). A variation returns a configuration that it does not suit unchanged.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.sim.faults import further_faults, inputs, prologues, routers, timeouts, zone_reads
from azimuth.cluster.sim.kernel.config import SimConfig

RARE_FACTOR: Final = 0.2


@dataclass(frozen=True, slots=True)
class Variation:
    """A change that some random runs make to their base configuration."""

    name: str  # also seeds its random numbers
    share: float  # of all runs
    apply: Callable[[random.Random, SimConfig], SimConfig]


# They are applied in this order.
VARIATIONS: Final[tuple[Variation, ...]] = (
    Variation("sessions", 0.5, inputs.add_sessions),
    Variation("subscribers", 0.4, inputs.add_subscribers),
    Variation("reference clients", 0.6, inputs.add_reference_clients),
    Variation("early reader", 0.3, inputs.add_early_reader),
    Variation("limits", 0.85, inputs.lower_limits),
    Variation("racing clients", 0.3, inputs.add_racing_clients),
    Variation("kills between disk calls", 0.2, further_faults.add_kills_between_disk_calls),
    Variation("learners", 0.15, further_faults.add_learners),
    Variation("uneven disks", 0.3, further_faults.add_uneven_disks),
    Variation("late answers", 0.2, further_faults.add_late_answers),
    Variation("router faults", 0.6, further_faults.add_router_faults),
    Variation("full nodes", 0.3, further_faults.add_full_nodes),
    Variation("unlogged changes", 0.1, further_faults.add_unlogged_changes),
    Variation("final crash loop", 0.5, further_faults.add_final_engine_crashes),
    Variation("password changes", 0.8, further_faults.add_password_changes),
    Variation("bursts", 0.5, inputs.add_bursts),
    Variation("final move", 0.7, further_faults.add_final_move),
    Variation("final failover", 0.4, further_faults.add_final_failover),
    Variation("caches", 0.8, routers.add_caches),
    Variation("client lists", 0.5, routers.add_client_lists),
    Variation("state changes", 0.6, routers.add_state_changes),
    Variation("whole MSET", 0.5, routers.keep_mset_whole),
    Variation("zone reads", 0.5, zone_reads.add_zone_reads),  # it removes some of the earlier faults
    Variation("uneven timeouts", 0.1, timeouts.add_uneven_timeouts),
    Variation("far clocks", 0.25, further_faults.add_far_clocks),
)
# These are late, because they delay all earlier faults.
LATE_VARIATIONS: Final[tuple[Variation, ...]] = (
    Variation("forgotten vote", 0.3, prologues.add_forgotten_vote),
    Variation("paused handshake", 0.25, prologues.add_paused_handshake),
    Variation("reset handshakes", 0.6, prologues.add_reset_handshakes),
    Variation("late closes", 0.12, prologues.add_late_closes),
    Variation("ordered moves", 0.25, prologues.add_ordered_moves),
    Variation("long starvation", 0.3, prologues.add_long_starvation),
    Variation("long outage", 0.6, routers.add_long_outage),
    Variation("unmounted volumes", 0.7, prologues.add_unmounted_volumes),
    Variation("disk damage", 0.35, prologues.add_disk_damage),
    Variation("stale nodes", 0.15, prologues.add_stale_nodes),
)


def draw_variations(
    config: SimConfig, variations: Sequence[Variation] = (*VARIATIONS, *LATE_VARIATIONS)
) -> SimConfig:
    """Return `config` with those of `variations` that its seed enables."""
    for variation in variations:
        rng = random.Random(f"{variation.name} {config.seed}")
        is_rare = variation in LATE_VARIATIONS and config.reads_at_replicas  # its outage ends those reads
        if rng.random() < variation.share * (RARE_FACTOR if is_rare else 1):
            config = variation.apply(rng, config)
    return config
