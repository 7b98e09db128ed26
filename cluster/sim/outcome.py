"""The result of a simulated run."""

from dataclasses import dataclass, field
from typing import Any

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.scenario.result.observations import Observations
from azimuth.cluster.scenario.result.verdict import RunResult, Verdict
from azimuth.cluster.scenario.workloads.history import Op, Violation


@dataclass(slots=True)
class Outcome:
    """The violations, statistics and history of a finished run."""

    seed: int
    subject: str
    result: RunResult
    observations: Observations
    violations: list[Violation]
    trace_hash: str
    unseed: int
    virtual_us: int
    outages_ms: list[int]  # each period in which a shard had no primary while clients ran, to 20 ms
    unavailable_ms: int  # total over all shards of the 100 ms intervals with requests but no success
    faults: list[tuple[int, str]]
    marks: dict[str, int] = field(default_factory=dict)
    messages: int = 0
    events: int = 0
    pending: list[str] = field(default_factory=list)
    work_began_us: int = 0  # true time to which the times in `faults` are relative
    proof: list[Op] = field(default_factory=list)  # the operations that the violations name
    history: list[Op] = field(default_factory=list)
    topology: Topology | None = None
    path: str = "python"  # "native" if the nodes ran the C extension

    @property
    def ok(self) -> bool:
        return not self.violations

    @property
    def verdict(self) -> str:
        """The `verdict` of `azimuth sim run`: "ok", "violation" or "not_verified"."""
        if self.ok:
            return "ok"
        return "not_verified" if self.result.verdict is Verdict.NOT_VERIFIED else "violation"

    @property
    def acked(self) -> int:
        return self.result.acked

    @property
    def in_doubt(self) -> int:
        return self.result.in_doubt

    @property
    def failed(self) -> int:
        return self.result.failed

    @property
    def lost(self) -> int:
        return self.result.lost

    @property
    def stale_reads(self) -> int:
        return self.result.stale_reads


def as_json(outcome: Outcome) -> dict[str, Any]:
    return {
        "seed": outcome.seed,
        "subject": outcome.subject,
        "verdict": outcome.verdict,
        **outcome.result.as_json(),
        "violations": [
            {"kind": item.kind, "key": item.key, "text": item.text, "ops": list(item.ops)}
            for item in outcome.violations
        ],
        "path": outcome.path,
        "trace_hash": outcome.trace_hash,
        "unseed": outcome.unseed,
        "virtual_s": round(outcome.virtual_us / 1e6, 3),
        "outages_ms": outcome.outages_ms,
        "unavailable_ms": outcome.unavailable_ms,
        "faults": [{"at_ms": when // 1000, "what": text} for when, text in outcome.faults],
    }
