"""Collect the observations of a simulated run, from which its result is computed."""

from typing import cast

from azimuth.cluster.scenario.effects import StepDone
from azimuth.cluster.scenario.result.observations import Observations
from azimuth.cluster.scenario.schema import Action, Scenario, Step, Trigger
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.types import NodeId


def observe(sim: SimCluster, scenario: Scenario, began_us: int, ended_us: int) -> Observations:
    """Return the history and node events of a finished run. The caller adds the steps and violations."""
    shards = {
        key: sim.first_topology.shard_of_slot(key_slot(key.encode())).id
        for key in {op.key for op in sim.history}
    }
    run = Observations(
        scenario=scenario,
        seed=sim.config.seed,
        topology=sim.topology if sim.shards == list(sim.tags) else sim.first_topology,
        subject=sim.subject.name,
        began_us=began_us,
        ended_us=ended_us,
        history=sim.history,
        shard_of={op.number: shards[op.key] for op in sim.history},
        answered_by=sim.answered_by,
        known={machine.id: machine.spec for machine in sim.machines.values() if machine.incarnations},
        removed_us={it.id: it.down_since_us for it in sim.machines.values() if it.gone},
        minority_acked=sim.minority_acked,
        no_primary_ms=max(sim.availability.outages_ms(), default=0),
    )
    for at_us, node, what, fields in sim.trace.noted:
        run.note(at_us, NodeId(node), what, fields)
    if not sim.is_azimuth:  # other subjects do not log their changes of primary
        run.primaries = sim.availability.primaries
    return run


def random_faults(sim: SimCluster, run: Observations) -> list[StepDone]:
    """Return the faults in the trace of a random run as steps. A fault's end is known only if it was
    planned."""
    planned = {(run.began_us + fault.at_us, fault.kind): fault.duration_us for fault in sim.config.faults}
    steps = []
    for at_us, text in sim.trace.faults:
        nodes = tuple(NodeId(word) for word in text.split() if word in sim.machines)
        action = " ".join(word for word in text.split() if word not in sim.machines)
        lasts_us = planned.get((at_us, action))
        primaries = {seen.shard: seen.node for seen in run.primaries if seen.at_us <= at_us}
        hit = tuple(shard for shard, node in primaries.items() if node in nodes)
        step = Step(0, Trigger(at_ms=run.at_ms(at_us)), cast(Action, action), None)
        steps.append(StepDone(at_us, at_us + lasts_us if lasts_us else None, step, nodes, hit))
    return steps
