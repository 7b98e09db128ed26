"""One benchmark run: its settings, its progress estimate, and the loop that alternates the sides."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from azimuth.cluster.live.bench.jobs import LIBRARIES
from azimuth.cluster.live.bench.load import Figures, Load
from azimuth.cluster.live.bench.load_loop import compile_loop
from azimuth.cluster.live.bench.results import Comparison, name_of
from azimuth.cluster.live.bench.targets import Contender
from azimuth.cluster.live.bench.workloads import WORKLOADS

CURVE_CONNECTIONS = (1, 2, 5, 10, 25, 50, 100, 200)
CURVE_SECONDS = 1.0
WARMUP_SHARE = 0.25  # of a round's length; the load's own warm-up is the upper limit

Say = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class BenchSettings:
    rounds: int = 5
    seconds: float = 3.0
    kills: int = 10
    data_mb: int = 1000
    curves: bool = False  # also measure latency over throughput, for the report
    modules: tuple[str, ...] = ()  # the values of `--module`, for the benchmarks of modules
    sustained_mb: int = 500
    sustained_seconds: float = 60.0


def with_compiled_loop(load: Load) -> tuple[Load, str]:
    """Return `load` with the compiled inner loop, and a warning for the results if that cannot be built."""
    library, failure = compile_loop()
    note = failure and f"the load generator ran in Python and may have been the bottleneck: {failure}"
    return replace(load, library=library), note


@dataclass(slots=True)
class Run:
    settings: BenchSettings
    say: Say
    comparisons: list[Comparison] = field(default_factory=list)

    def compare(
        self,
        id: str,
        work: str,
        load: Load,
        sides: Sequence[Contender],
        *,
        curve: bool = False,
        compiled: bool = True,
        setup_s: float = 0.0,
    ) -> Comparison:
        """Benchmark several systems under the same load, and return the measurements.

        `sides` lists the systems, and must begin with Azimuth. The systems take turns for several rounds.
        Also saves the measurements for the report.

        `curve` requests extra latency measurements at several connection counts. It is ignored if the
        benchmark settings disable these measurements. With `compiled=False`, the load generator's inner
        loop runs in Python for all systems, as it must for one that uses TLS. `setup_s` is added to each
        warm-up, for connections that are slow at first.
        """
        seconds = self.settings.seconds
        load = replace(load, seconds=seconds, warmup_s=setup_s + min(load.warmup_s, WARMUP_SHARE * seconds))
        note = ""
        if compiled and load.work not in LIBRARIES:
            load, note = with_compiled_loop(load)
        if load.work in WORKLOADS and WORKLOADS[load.work].needs_keys:
            for side in sides:
                side.fill(load)

        def on(side: Contender) -> Callable[[], Figures]:
            return lambda: side.run(load)

        rounds = self.alternate(name_of(id), [on(side) for side in sides])
        by_side = {side.name: each for side, each in zip(sides, zip(*rounds, strict=True), strict=True)}
        found = Comparison(id, work, by_side, note=note)
        if curve and self.settings.curves:
            self._add_curves(found, load, sides)
        self.comparisons.append(found)
        return found

    def _add_curves(self, comparison: Comparison, load: Load, sides: Sequence[Contender]) -> None:
        for connections in CURVE_CONNECTIONS:
            self.say(f"{name_of(comparison.id)}: latency over throughput, {connections} connections")
            step = replace(load, connections=connections, seconds=min(load.seconds, CURVE_SECONDS))
            for side in sides:
                comparison.curves.setdefault(side.name, []).append((connections, side.run(step)))

    def alternate[Figure](self, name: str, sides: Sequence[Callable[[], Figure]]) -> list[tuple[Figure, ...]]:
        """Call each measurement function in `sides` once per round, rotating which goes first. Return one
        tuple of results per round, in the order of `sides`."""
        rounds = []
        for number in range(self.settings.rounds):
            self.say(f"{name}: round {number + 1} of {self.settings.rounds}")
            order = [(number + place) % len(sides) for place in range(len(sides))]
            found = {which: sides[which]() for which in order}
            rounds.append(tuple(found[which] for which in range(len(sides))))
        return rounds


class Estimate:
    """An estimate of the remaining benchmark time, appended to progress messages. It adapts to the machine's
    speed."""

    def __init__(self, seconds: Sequence[float], say: Say, now: Callable[[], float] = time.monotonic) -> None:
        self._left = list(seconds)  # expected duration of each remaining measurement, the current one first
        self._say = say
        self._now = now
        self._began = self._running_since = now()
        self._done_s = 0.0  # expected duration of the finished measurements
        self._pace = 1.0

    def measurement_done(self) -> None:
        self._done_s += self._left.pop(0)
        self._running_since = self._now()
        self._pace = (self._running_since - self._began) / self._done_s

    def left_s(self) -> float:
        """Return the estimated number of seconds until all benchmarks are done.

        The estimate for the running benchmark never drops below a tenth of its expected duration.
        """
        if not self._left:
            return 0.0
        running = self._left[0] * self._pace
        left = max(running - (self._now() - self._running_since), running / 10)
        return left + sum(self._left[1:]) * self._pace

    def say(self, text: str) -> None:
        left = self.left_s()
        minutes = f"{left / 60:.0f} min" if left >= 90 else f"{max(left, 1):.0f} s"
        self._say(f"{text} (about {minutes} left)")
