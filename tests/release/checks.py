"""The checks of a release. The endurance test of two hours is not one of them."""

import sys
from pathlib import Path

from tests.release.runner import Check, progress_file

SWEEPS, SEEDS_PER_SWEEP = 4, 500  # an interruption repeats only one sweep
UPGRADES = (
    "tests/e2e/test_upgrade_from_release.py",
    "tests/e2e/test_plain_upgrade.py",
    "tests/e2e/test_forked_snapshots.py",  # has the data of 0.1.0
)
POWER_CUT = "tests/live/faults/test_real_power_cut.py"
ENDURANCE = "tests/e2e/test_endurance.py"
# The reasons for skipping a combination of parameters that no machine can run.
INAPPLICABLE = ("the model has no", "only jemalloc delays", "required for a plain cluster")
NEEDS_C = ("native path", "C extension", "OpenSSL")


def release_checks(commit: str) -> list[Check]:
    """Return the checks of `commit`. Its hash chooses the seeds, so each commit gets new ones."""
    azimuth = str(Path(sys.executable).with_name("azimuth"))
    make = ["make", f"VENV={sys.prefix}"]
    seed = int(commit[:8], 16) * SWEEPS * SEEDS_PER_SWEEP

    def sweep(number: int) -> Check:
        first = seed + number * SEEDS_PER_SWEEP
        seeds = f"{first}..{first + SEEDS_PER_SWEEP}"
        return Check(f"seeds-{number + 1}", [azimuth, "sim", "sweep", "--keep-going", "--seeds", seeds])

    def resume(name: str) -> str:
        return f"--resume={progress_file(commit, name)}"

    def suite(name: str, target: str, *options: str) -> Check:
        return Check(
            name, [*make, target, f"PYTEST_OPTIONS={' '.join((resume(name), *options))}"], INAPPLICABLE
        )

    def on_nodes(name: str, *options: str) -> Check:
        return suite(name, "nightly-nodes", *options)

    without_c = ["env", "AZIMUTH_NATIVE=0", *make, "test", "test-processes", "test-stories"]
    return [
        suite("long-tests", "nightly-pure"),
        Check("spin", [sys.executable, "-m", "pytest", "tests/spin"]),
        *map(sweep, range(SWEEPS)),
        Check("operations", [azimuth, "chaos", "--operations", "--minutes", "30", "--seed", str(seed)]),
        on_nodes("upgrades", *UPGRADES),
        on_nodes("power-cut", POWER_CUT),
        Check("kubelets", [*make, "test-kubernetes"]),
        on_nodes("real-nodes", *(f"--ignore={path}" for path in (*UPGRADES, POWER_CUT, ENDURANCE))),
        Check("python-path", without_c, (*INAPPLICABLE, *NEEDS_C)),
        suite("extended", "nightly-extended"),
        Check("fuzz", [*make, "fuzz"]),
        Check("mutants", [sys.executable, "-m", "tests.mutants", resume("mutants")]),
    ]
