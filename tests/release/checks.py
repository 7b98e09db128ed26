"""The checks of a release, and their budgets on two cores, which add up to two hours.

The checks run after CI has passed, so they leave out CI's tests. The exceptions are Spin and the power cut,
which are short, and which a release must not skip.
"""

import sys
from pathlib import Path

from tests.release.runner import Check, progress_file, results_directory
from tests.support.selection import SANITIZER_TESTS, UPGRADE_TESTS

AZIMUTH = str(Path(sys.executable).with_name("azimuth"))
PYTEST = (sys.executable, "-m", "pytest")
IN_PARALLEL = ("-n", "2", "--dist", "loadgroup")
# The first words of a command that sets the environment of its tests.
WITH_VALKEY = ("env", f"AZIMUTH_ENGINE={sys.prefix}/valkey/bin/valkey-server")
WITHOUT_C = ("env", "AZIMUTH_NATIVE=0")
WITH_DEFAULT_TIMEOUTS = ("env", "AZIMUTH_SLOWNESS=1")
# The reasons for skipping a combination of parameters that no machine can run.
INAPPLICABLE = ("the model has no", "only jemalloc delays", "required for a plain cluster")
NEEDS_C = ("native path", "C extension", "OpenSSL")

SIMULATOR_SEEDS = 500
KUBELETS = "tests/deploy/real_kubelets"
KUBELET_TESTS = (
    f"{KUBELETS}/test_faults.py::test_installed_cluster_is_healthy_and_reaps_orphans",
    f"{KUBELETS}/test_faults.py::test_deleted_primary_causes_no_error",
    f"{KUBELETS}/test_upgrade.py::test_upgrade_from_the_previous_release_causes_no_error",
)
# Large keys and restores on the bundled engine, Valkey 9.0 and Redis 8.8.
ENGINE_TESTS = (
    "tests/e2e/test_other_engines.py",
    "tests/e2e/test_large_values_move.py::"
    "test_large_values_of_each_type_pass_the_comparison_while_they_are_written",
)
POWER_CUT = "tests/live/faults/test_real_power_cut.py::test_power_cut_of_ext4_loses_no_acknowledged_write"


def seed_of(version: str) -> int:
    """Return the seed that chooses the random inputs of the checks of the release `version`."""
    major, minor, patch = map(int, version.split(".")[:3])
    return major * 10_000 + minor * 100 + patch


def simulator_seeds(version: str) -> str:
    """Return the range of seeds that the release `version` sweeps."""
    return f"{seed_of(version) * SIMULATOR_SEEDS}..{(seed_of(version) + 1) * SIMULATOR_SEEDS}"


def release_checks(version: str, commit: str) -> list[Check]:
    """Return the checks of a release, with the short ones first. The three numbers of `version` choose all
    seeds, so a fix is checked with the inputs that failed. `commit` only names the results' directory."""
    seed, seeds = seed_of(version), simulator_seeds(version)
    part = sum(map(int, version.split(".")[:3]))

    def resume(name: str) -> str:
        return f"--resume={progress_file(commit, name)}"

    def tests(name: str, budget_minutes: int, environment: tuple[str, ...], *options: str) -> Check:
        records = (resume(name), f"--durations-to={results_directory(commit) / name}.durations")
        inapplicable = INAPPLICABLE + (NEEDS_C if environment == WITHOUT_C else ())
        return Check(name, budget_minutes, [*environment, *PYTEST, *records, *options], inapplicable)

    properties = ("-m", "hypothesis", f"--hypothesis-seed={seed}")
    mutants = ("-m", "tests.mutants", "--seeds=0", f"--changed-or-part={part}")
    return [
        tests("spin", 1, (), "-n", "2", "tests/spin"),
        tests("power-cut", 1, WITH_VALKEY, POWER_CUT),
        Check("fuzz", 4, [sys.executable, "-m", "tests.fuzz", "--seconds=20", f"--seed={seed}"]),
        tests("without-c", 3, WITHOUT_C, *IN_PARALLEL, "-m", "story"),
        tests("properties", 3, ("env", "AZIMUTH_EXAMPLES=30"), *IN_PARALLEL, *properties),
        tests("upgrade", 5, WITH_VALKEY, "-n", "2", "--suite=upgrade", *UPGRADE_TESTS),
        tests("sanitizers", 6, (), "-n", "2", "--suite=sanitizers", SANITIZER_TESTS),
        Check("seeds", 12, [AZIMUTH, "sim", "sweep", "--keep-going", "--seeds", seeds]),
        tests("long-tests", 20, (), *IN_PARALLEL, "--suite=long"),
        tests("engines", 3, (), "-n", "2", "-m", "e2e", *ENGINE_TESTS),
        tests("real-nodes", 37, WITH_VALKEY, *IN_PARALLEL, "--suite=real-nodes"),
        Check("mutants", 15, [sys.executable, *mutants, resume("mutants")]),
        tests("kubelets", 10, WITH_DEFAULT_TIMEOUTS, *KUBELET_TESTS),
    ]
