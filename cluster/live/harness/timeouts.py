"""Chooses the timeouts of a live run's nodes, and describes them for the output, JSON and report.

A scenario file that sets a timeout in `[raft]`, or that runs with `--no-scaling`, gets exactly its timeouts.
Otherwise the defaults are multiplied by the machine's slowness (cluster/control/slowness.py), so that a busy
machine causes no elections. The times of the steps are never scaled, so a short fault may then cause no
failover.
"""

from dataclasses import dataclass, replace
from typing import Any

from azimuth.cluster.control.slowness import slowness, with_scaled_timeouts
from azimuth.cluster.raft.config import RaftConfig
from azimuth.cluster.scenario.schema import RouterPart, Scenario
from azimuth.cluster.system.config import ClusterConfig, Durability, Limits


@dataclass(frozen=True, slots=True)
class Timeouts:
    """The timeouts with which the nodes of a live run are started."""

    raft: RaftConfig
    limits: Limits
    slowness: float  # of the machine
    scaled_by: float  # the factor that was applied to the timeouts; 1 if none
    router: RouterPart | None = None  # the file's options, with a scaled wait for a primary

    def describe(self) -> str:
        """Return one line that states the timeouts, and whether and why they were scaled."""
        raft = self.raft
        times = (
            f"election timeout {raft.election_timeout_min_ms} to {raft.election_timeout_max_ms} ms, "
            f"heartbeat {raft.heartbeat_ms} ms, lease {raft.lease_ms} ms"
        )
        if self.scaled_by > 1:
            return (
                f"{times}: {self.scaled_by:g} times the default, because this machine is slow. Short "
                "faults may cause no failover; `scenario run --no-scaling` forbids this"
            )
        if self.slowness > 1:
            return f"{times}, not scaled, although this machine is {self.slowness:g} times slower"
        return times

    def as_json(self) -> dict[str, Any]:
        raft = self.raft
        return {
            "election_timeout_ms": [raft.election_timeout_min_ms, raft.election_timeout_max_ms],
            "heartbeat_ms": raft.heartbeat_ms,
            "lease_ms": raft.lease_ms,
            "slowness": self.slowness,
            "scaled_by": self.scaled_by,
            "text": self.describe(),
        }


def timeouts_for(scenario: Scenario, durability: Durability) -> Timeouts:
    """Return the timeouts for a live run of `scenario` on this machine. Raises ConfigError if
    AZIMUTH_SLOWNESS is invalid."""
    machine = round(slowness(), 1)
    factor = 1.0 if scenario.states_timeouts or durability == "async" else machine
    limits = Limits.for_round_trip(scenario.raft.round_trip_ms)
    scaled = with_scaled_timeouts(
        ClusterConfig(scenario.cluster.topology(), scenario.raft, limits=limits), factor
    )
    router = scenario.router
    if router is not None:
        router = replace(router, primary_wait_ms=round(router.primary_wait_ms * factor))
    return Timeouts(scaled.raft, scaled.limits, machine, factor, router)
