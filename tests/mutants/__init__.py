"""Mutants: small changes of the product that break one rule, each with the test that must then fail.

Each module of this folder holds the mutants of one area in a tuple `MUTANTS`, and is found automatically:

    from tests.mutants import Mutant

    MUTANTS = (
        Mutant(
            why="a transient error is cached as a denial",
            file="cluster/access/engine_users.py",
            old="if is_transient(reply):",
            new="if False:",
            test="tests/front/test_users.py::test_busy_is_not_cached",
        ),
    )

A *simulator mutant* names a regression scenario, as in `test=regression(13)`, or a test in one of the
simulator's files that are named below, such as `ROUTER_TESTS`. The random sweep must find it as well,
unless `not_swept` says why it cannot. seeds.json has the seed that found each mutant, which the next
sweep tries first.

`python -m tests.mutants` runs them. tests/test_mutant_quotes.py checks quickly that the quotes are current.
"""

import importlib
import pkgutil
from dataclasses import dataclass

SEEDS_FILE = "tests/mutants/seeds.json"  # relative to the repository
REGRESSION_TEST = "tests/sim/test_regressions.py::test_regression["
ARRIVAL_ORDER_TESTS = "tests/sim/test_arrival_order.py::"
DATA_LOOP_TESTS = "tests/sim/test_data_loop.py::"
FEED_TESTS = "tests/sim/test_change_feed.py::"
MAINTENANCE_TESTS = "tests/sim/test_maintenance.py::"
RARE_PATH_TESTS = "tests/sim/test_rare_paths.py::"
ROUTER_TESTS = "tests/sim/test_routers.py::"
SLOT_JOB_TESTS = "tests/sim/invariants/test_slot_jobs.py::"
STALE_NODE_TESTS = "tests/sim/test_stale_nodes.py::"
SUBSCRIBER_TESTS = "tests/sim/test_subscribers.py::"
WRONG_CLOCK_TESTS = "tests/sim/test_wrong_clocks.py::"
ZONE_READ_TESTS = "tests/sim/test_zone_reads.py::"


def regression(number: int) -> str:
    """Returns the pytest node id of a scenario in tests/sim/regressions."""
    return f"{REGRESSION_TEST}{number}]"


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutant:
    """A small change of the product that breaks one rule, and the test that must then fail."""

    why: str  # the bug that the change introduces
    file: str  # relative to the repository
    old: str  # occurs exactly once in the file
    new: str
    test: str  # a pytest node id or a file; one failing test is enough
    not_swept: str = ""  # why the random sweep cannot find this simulator mutant

    @property
    def is_simulated(self) -> bool:
        return self.test.startswith(
            (
                REGRESSION_TEST,
                ARRIVAL_ORDER_TESTS,
                DATA_LOOP_TESTS,
                FEED_TESTS,
                MAINTENANCE_TESTS,
                RARE_PATH_TESTS,
                ROUTER_TESTS,
                SLOT_JOB_TESTS,
                STALE_NODE_TESTS,
                SUBSCRIBER_TESTS,
                WRONG_CLOCK_TESTS,
                ZONE_READ_TESTS,
            )
        )

    @property
    def changes_c(self) -> bool:
        return self.file.endswith((".c", ".h"))

    def apply(self, source: str) -> str:
        """Returns the changed source. Raises ValueError unless `old` occurs exactly once."""
        if (count := source.count(self.old)) != 1:
            raise ValueError(f"{self.file} contains the quote {count} times, not once: {self.old!r}")
        return source.replace(self.old, self.new)


def mutants_by_area() -> dict[str, tuple[Mutant, ...]]:
    """Imports every module of this folder and returns its mutants by the module's name."""
    areas = sorted(module.name for module in pkgutil.iter_modules(__path__) if module.name[0] != "_")
    return {area: tuple(importlib.import_module(f"{__name__}.{area}").MUTANTS) for area in areas}


def mutants_by_label() -> dict[str, Mutant]:
    """Returns every mutant by its label, which is "AREA: WHY"."""
    return {f"{area}: {it.why}": it for area, mutants in mutants_by_area().items() for it in mutants}
