"""Benchmark results: medians, their ratio, and whether each reaches its goal."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, median
from typing import Any

from azimuth.cluster.live.bench.latencies import added, percentile
from azimuth.cluster.live.bench.load import GENERATOR, Figures

PERCENTILES = (1, 5, 10, 25, 50, 75, 90, 95, 99, 99.5, 99.9, 99.99)
BUSY_CORES = 0.95
# The first benchmarks have numbers as their ids. For all others, the id is the name.
NAMES = {
    "P1": "set",
    "P2": "set-latency",
    "P3": "get",
    "P4": "pipelined-set",
    "P5": "mixed",
    "P6": "failover",
    "P7": "simulator",
    "P8": "idle",
    "P9": "startup",
    "P10": "recovery",
    "P11": "encryption",
    "P12": "tls",
}


def name_of(id: str) -> str:
    """Return the readable name of a benchmark or a result row, such as "set.p99" for "P1.p99"."""
    benchmark, dot, detail = id.partition(".")
    return NAMES.get(benchmark, benchmark) + dot + detail


@dataclass(frozen=True, slots=True)
class Result:
    """One row of the benchmark's results table: a measured value and its goal.

    `ours` is Azimuth's value. `peer` is the value of a baseline system such as Valkey, or None. `reach` is
    the goal or None, and `at_least` says whether the goal is a minimum or a maximum. With a baseline, the
    goal applies to `ours / peer`. Without one, it applies to `ours`.
    """

    id: str
    work: str
    ours: float
    unit: str
    reach: float | None
    at_least: bool
    peer: float | None = None
    peer_name: str | None = None
    note: str = ""
    rounds: tuple[tuple[float, float], ...] = ()  # (ours, peer) of each round
    native_share: float | None = None  # of Azimuth's commands, from 0 to 1

    @property
    def ratio(self) -> float | None:
        return self.ours / self.peer if self.peer else None

    @property
    def reached(self) -> bool | None:
        if self.reach is None:
            return None
        figure = self.ours if self.ratio is None else self.ratio
        return figure >= self.reach if self.at_least else figure <= self.reach

    def as_json(self) -> dict[str, Any]:
        unit = " ×" if self.peer is not None else f" {self.unit}"
        reach = None if self.reach is None else f"{'≥' if self.at_least else '≤'} {self.reach:g}{unit}"
        return {
            "id": self.id,
            "name": name_of(self.id),
            "work": self.work,
            "ours": round(self.ours, 3),
            "peer": None if self.peer is None else round(self.peer, 3),
            "peer_name": self.peer_name,
            "ratio": None if self.ratio is None else round(self.ratio, 3),
            "reach": reach,
            "reached": self.reached,
            "unit": self.unit,
            "note": self.note,
            "rounds": [list(pair) for pair in self.rounds],
            "native_share": None if self.native_share is None else round(self.native_share, 4),
        }


def compared(
    id: str, work: str, unit: str, reach: float | None, at_least: bool, peer_name: str,
    pairs: Sequence[tuple[float, ...]], note: str = "",
) -> Result:  # fmt: skip
    """Build a row of the benchmark's results table that compares Azimuth with a baseline system.

    `pairs` holds (Azimuth's value, the baseline's value) for each round. The row shows each system's median.
    `reach` is the goal for Azimuth's median divided by the baseline's. The goal is a minimum if `at_least` is
    true, and otherwise a maximum.
    """
    rounds = tuple((round(ours, 3), round(peer, 3)) for ours, peer in pairs)
    ours, peer = (median(side) for side in zip(*rounds, strict=True))
    return Result(id, work, ours, unit, reach, at_least, peer, peer_name, note, rounds)


@dataclass(frozen=True, slots=True)
class Comparison:
    """The measurements from running the same load on several systems, for several rounds each. The first
    system is Azimuth."""

    id: str
    work: str
    rounds: Mapping[str, Sequence[Figures]]  # by the side's name
    # By side: (connections, figures)
    curves: dict[str, list[tuple[int, Figures]]] = field(default_factory=dict)
    note: str = ""  # a warning that applies to all sides

    def result(
        self,
        figure: Callable[[Figures], float],
        unit: str,
        reach: float | None,
        *,
        at_least: bool,
        id: str = "",
        of: str = "",
    ) -> Result:
        """Build a row of the benchmark's results table that compares Azimuth with the first baseline system.

        Any other baseline systems appear in the row's note.

        * `figure` extracts the value to compare from one round's measurements.
        * `reach` is the goal for Azimuth's value divided by the baseline's.
        * `at_least` makes that goal a minimum instead of a maximum.
        * `of` is appended to the row's description, for example ": p99".
        """
        found = {name: [figure(each) for each in rounds] for name, rounds in self.rounds.items()}
        (_, ours), *peers = found.items()
        if not peers:
            return Result(id or self.id, self.work + of, median(ours), unit, None, at_least, note=self.note)
        (peer_name, peer), *others = peers
        notes = [f"{median(ours) / median(each):.2f} × {name}" for name, each in others]
        if failed := sum(each.failed_before for rounds in self.rounds.values() for each in rounds):
            notes.append(f"rounds run again, since the primary changed: {failed}")
        for name, rounds in self.rounds.items():
            if max(each.generator_cores for each in rounds) > BUSY_CORES:
                notes.append(f"{name} may be faster than that: the load generator had no time left")
        if self.note:
            notes.append(self.note)
        if not id:
            notes.append(self._processor_text())
        pairs = list(zip(ours, peer, strict=True))
        row = compared(
            id or self.id, self.work + of, unit, reach, at_least, peer_name, pairs, "; ".join(notes)
        )
        our_rounds = next(iter(self.rounds.values()))
        shares = [each.native_share for each in our_rounds if each.native_share is not None]
        return replace(row, native_share=median(shares) if shares else None)

    def _processor_text(self) -> str:
        """Return a note for the benchmark report that lists each system's CPU time per operation.

        The load generator's CPU time is excluded. This metric is little affected by other load on the
        machine.
        """
        spent = {name: self._processor_us(name) for name in self.rounds}
        each = ", ".join(f"{sum(us.values()) - us[GENERATOR]:.0f} {name}" for name, us in spent.items())
        return f"µs of processor time an operation, without the load generator's: {each}"

    def _processor_us(self, name: str) -> dict[str, float]:
        rounds = self.rounds[name]
        return {role: round(fmean(each.cpu_us[role] for each in rounds), 1) for role in rounds[0].cpu_us}

    def as_json(self) -> dict[str, Any]:
        sides = {name: self._side(name) for name in self.rounds}
        return {"id": self.id, "name": name_of(self.id), "work": self.work, "sides": sides}

    def _side(self, name: str) -> dict[str, Any]:
        rounds = self.rounds[name]
        latencies = added(each.histogram for each in rounds)
        return {
            "ops_per_s": round(median(each.ops_per_s for each in rounds)),
            "latency_us": {str(percent): percentile(latencies, percent) for percent in PERCENTILES},
            "processor_us": self._processor_us(name),
            "generator_cores": round(max(each.generator_cores for each in rounds), 2),
            "curve": [
                {
                    "connections": connections,
                    "ops_per_s": round(each.ops_per_s),
                    "p50_us": each.p50_us,
                    "p99_us": each.p99_us,
                }
                for connections, each in self.curves.get(name, ())
            ],
        }
