"""Converts a simulated run to the result format of a live run, so that the same report can show it.

The simulator sends its events one by one to a `Sink`; a `Listener` records them for the report. Times are
virtual microseconds. A fault's end is known if the scenario file or the fault plan gives its duration;
otherwise the report searches for the step that ends it (`live/report/node_states.py`). There is no recovery
time, because a simulated run ends with its own drills.
"""

from dataclasses import dataclass, field
from typing import Any, cast

from azimuth.cluster.live.harness.result import Record, StepDone
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.kernel.config import SimConfig
from azimuth.cluster.sim.kernel.trace import Sink
from azimuth.cluster.sim.outcome import Outcome
from azimuth.cluster.sim.scenario.expectations import EXPECTATION
from azimuth.cluster.sim.scenario.schema import Action, Scenario, Step, Trigger
from azimuth.cluster.sim.workloads.history import NEVER_US
from azimuth.cluster.types import NodeId


@dataclass(slots=True)
class Listener:
    """A callback that stores the simulator's events for the report. It also passes each event to the callback
    `then`, if one is given."""

    then: Sink | None = None
    events: list[tuple[int, str, str]] = field(default_factory=list)

    def __call__(self, when: int, actor: str, what: str) -> None:
        self.events.append((when, actor, what))
        if self.then is not None:
            self.then(when, actor, what)


def result_of(
    outcome: Outcome, listener: Listener, config: SimConfig, scenario: Scenario | None, command: str
) -> dict[str, Any]:
    """Convert a simulator run's outcome to the JSON result format that tests on real clusters use.

    The same HTML report can then show both kinds of run.
    """
    assert outcome.topology is not None
    topology = outcome.topology
    named = scenario or Scenario(
        f"seed {outcome.seed}", f"What seed {outcome.seed} draws", "", config.duration_us // 1000
    )
    finished = [op.ended_us for op in outcome.history if not op.final and op.ended_us < NEVER_US]
    record = Record(
        named, outcome.seed, "async" if outcome.subject == "async" else "journal", [], topology, "",
        began_us=outcome.work_began_us, ended_us=max(finished, default=outcome.work_began_us),
    )  # fmt: skip
    nodes = {node.id for node in topology.nodes}
    for when, actor, what in listener.events:
        if actor in nodes:
            name, *words = what.split()
            record.note(when, NodeId(actor), name, dict(word.partition("=")[::2] for word in words))
    record.steps = [_step(record, config, when, text) for when, text in outcome.faults]
    record.history = outcome.history
    record.shard_of = {
        op.number: topology.shard_of_slot(key_slot(op.key.encode())).id for op in outcome.history
    }
    # Record checks these itself
    record.violations = [each for each in outcome.violations if each.kind != EXPECTATION]
    result = record.as_json()
    return result | {
        "scenario": scenario.name if scenario else "",
        "on": "sim",
        "subject": outcome.subject,
        "command": command,
        "ok": outcome.ok if outcome.subject == "azimuth" else result["ok"],
    }


def _step(record: Record, config: SimConfig, after_us: int, text: str) -> StepDone:
    """Convert a fault from the simulator's trace to a report entry with its start, end and affected nodes.

    `text` looks like `isolate 0001-001` or `kill 0001-001 0002-003 (line 61)`. `after_us` is the time from
    the start of the workloads to the fault.
    """
    words, _, line = text.partition(" (line ")
    known = {node.id for node in record.topology.nodes}
    nodes = tuple(NodeId(word) for word in words.split() if word in known)
    action = " ".join(word for word in words.split() if word not in known)
    at_us = record.began_us + after_us
    planned = {(fault.at_us, fault.kind): fault.duration_us for fault in config.faults}
    lasts_us = [planned[after_us, action]] if (after_us, action) in planned else []
    lasts_us += [step.lasts_ms * 1000 for step in record.scenario.steps if f"{step.line})" == line]
    until_us = at_us + lasts_us[0] if lasts_us and lasts_us[0] else None
    hit = {seen.shard: seen.node for seen in record.primaries if seen.at_us <= at_us}
    step = Step(0, Trigger(at_ms=after_us // 1000), cast(Action, action), None)
    return StepDone(
        at_us, until_us, step, nodes, tuple(shard for shard, node in hit.items() if node in nodes)
    )
