"""Draws mechanical mutations by seed, and reports how many of them the simulator's sweep finds.

Each mutation is applied to a scratch copy. The sweep skips the seeds that do not execute the changed line,
and stops at the first failing seed. If all seeds pass, the tests of the mutation's area judge it, without
those on real nodes or with sanitizers. Exit code 1 if a mutation survives that tests/mutations/harmless.py
does not list, and 2 if the unchanged code fails.
"""

import argparse
import contextlib
import json
import signal
import sys
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import StrEnum
from pathlib import Path

from pytest import ExitCode

import azimuth
from azimuth.cluster import native
from azimuth.cluster.sim.sweep import parse_seeds
from tests.mutants._scratch import ScratchCopies
from tests.mutations.areas import AREAS, draw
from tests.mutations.harmless import HARMLESS
from tests.mutations.operators import Mutation
from tests.release.checks import simulator_seeds

# A mutation can cause a loop that never ends, or that allocates without end.
TEST_TIMEOUT_S = 120
MEMORY_BYTES_MAX = 8 << 30
# AddressSanitizer cannot start under that limit.
PYTEST = ("pytest", "-x", "-m", "not e2e and not extended", "-k", "not sanitize")
PYTEST += ("-o", f"faulthandler_timeout={TEST_TIMEOUT_S}", "-o", "faulthandler_exit_on_timeout=true")


class Result(StrEnum):
    SWEEP = "found by the sweep"
    TESTS = "found only by other tests"
    HARMLESS = "harmless"
    SURVIVED = "SURVIVED"


class BaselineFailed(Exception):
    """The sweep or the tests fail on the unchanged code."""


def sweep_failure(copies: ScratchCopies, tree: Path, seeds: Sequence[int]) -> str:
    """Return how the sweep fails in `tree`, or "" if all its seeds pass."""
    if not seeds:
        return ""
    arguments = ["tests.mutants._sweep", ",".join(map(str, seeds)), "all"]
    _, output = copies.run_module(tree, arguments, MEMORY_BYTES_MAX)
    last_line = output.strip().rpartition("\n")[2]
    return "" if last_line == f"all {len(seeds)} seeds pass" else last_line or "the process has crashed"


def failed_test(copies: ScratchCopies, tree: Path, tests: tuple[str, ...]) -> str:
    """Return the first of `tests` that fails in `tree`, or "" if all pass."""
    code, output = copies.run_module(tree, [*PYTEST, *tests], MEMORY_BYTES_MAX)
    if code in (ExitCode.USAGE_ERROR, ExitCode.NO_TESTS_COLLECTED):
        raise RuntimeError(f"the tests did not run:\n{output[-3000:]}")
    failures = (line for line in output.splitlines() if line.startswith(("FAILED ", "ERROR ")))
    return "" if code == ExitCode.OK else next(failures, "a test has crashed or hung")


def judge(copies: ScratchCopies, area: str, mutation: Mutation, seeds: Sequence[int]) -> tuple[Result, str]:
    """Return what finds `mutation`, and the failure or the reason why it is harmless."""
    with copies.make(mutation) as tree:
        if failure := sweep_failure(copies, tree, seeds):
            return Result.SWEEP, failure
        if failure := failed_test(copies, tree, AREAS[area].tests):
            return Result.TESTS, failure
    reason = HARMLESS.get(mutation.key, "")
    return Result.HARMLESS if reason else Result.SURVIVED, reason


def run_baseline(
    copies: ScratchCopies, drawn: list[tuple[str, Mutation]], seeds: Sequence[int], jobs: int
) -> dict[str, list[int]]:
    """Run the sweep and the tests on the unchanged code, and return the seeds that execute the place of each
    mutation. Raises BaselineFailed."""
    places = sorted({mutation.place for _, mutation in drawn})
    tests = tuple(sorted({test for area, _ in drawn for test in AREAS[area].tests}))

    def trace(part: Sequence[int]) -> dict[str, list[int]]:
        code, output = copies.run_module(tree, ["tests.mutations.seeds", ",".join(map(str, part)), *places])
        last_line = output.strip().rpartition("\n")[2]
        if code:
            raise BaselineFailed(last_line)
        return json.loads(last_line)

    with copies.make(None) as tree, ThreadPoolExecutor(jobs) as pool:
        parts = list(pool.map(trace, filter(None, (seeds[at::jobs] for at in range(jobs)))))
        if failure := failed_test(copies, tree, tests):
            raise BaselineFailed(failure)
    return {place: sorted(seed for part in parts for seed in part[place]) for place in places}


def score(counts: Counter[Result]) -> str:
    harmful = counts.total() - counts[Result.HARMLESS]
    found = counts[Result.SWEEP] + counts[Result.TESTS]
    return (
        f"{counts.total()} mutations, of which {counts[Result.HARMLESS]} are harmless. "
        f"Of the other {harmful}, the sweep finds {counts[Result.SWEEP]}, and all tests find {found}."
    )


def run(copies: ScratchCopies, drawn: list[tuple[str, Mutation]], options: argparse.Namespace) -> int:
    """Judge the mutations, print each result and the score, and return the exit code."""
    print("running the sweep and the tests without a mutation", file=sys.stderr)
    try:
        seeds = run_baseline(copies, drawn, options.seeds, options.jobs)
    except BaselineFailed as failure:
        print(f"the unchanged code fails: {failure}", file=sys.stderr)
        return 2
    counts, rows = Counter[Result](), []
    progress = sys.stderr if options.json else sys.stdout
    with ThreadPoolExecutor(options.jobs) as pool, contextlib.redirect_stdout(sys.stderr):  # cffi prints
        futures = [pool.submit(judge, copies, area, it, seeds[it.place]) for area, it in drawn]
        try:
            for number, ((area, mutation), future) in enumerate(zip(drawn, futures, strict=True), 1):
                result, detail = future.result()
                counts[result] += 1
                runs = len(seeds[mutation.place])
                row = {"area": area, "mutation": str(mutation), "seeds": runs}
                rows.append(row | {"result": result, "detail": detail})
                verdict = f"{runs} seeds execute it; {result}{': ' * bool(detail)}{detail[:200]}"
                print(f"[{number}/{len(drawn)}] {mutation}\n    {verdict}", file=progress, flush=True)
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
            copies.stop_processes()
    print(json.dumps({"counts": counts, "mutations": rows}) if options.json else score(counts))
    return 1 if counts[Result.SURVIVED] else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutations", description=__doc__)
    parser.add_argument("areas", nargs="*", help=f"default: all ({', '.join(AREAS)})")
    parser.add_argument("--seed", type=int, required=True, help="chooses the mutations")
    parser.add_argument("--count", type=int, default=40, help="number of mutations (40)")
    seeds = simulator_seeds(azimuth.__version__)
    parser.add_argument("--seeds", type=parse_seeds, default=seeds, help=f"of the sweep ({seeds})")
    parser.add_argument("--only", type=int, action="append", help="judge only the mutation with this number")
    parser.add_argument("--jobs", type=int, default=2, help="mutations that run at the same time (2)")
    parser.add_argument("--list", action="store_true", help="print the mutations without judging them")
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object")
    options = parser.parse_args()
    options.areas = options.areas or list(AREAS)
    if unknown := sorted(set(options.areas) - set(AREAS)):
        parser.error(f"no such area: {', '.join(unknown)}; there are {', '.join(AREAS)}")
    if native.core is None:
        parser.error("the sweep needs the C extension; install a C compiler, and do not set AZIMUTH_NATIVE=0")
    try:
        drawn = draw(options.seed, options.count, options.areas)
    except ValueError:
        parser.error(f"an area has too few mutations for --count {options.count}")
    drawn = [each for number, each in enumerate(drawn, 1) if not options.only or number in options.only]
    if options.list:
        print("\n".join(str(mutation) for _, mutation in drawn))
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.closing(ScratchCopies()) as copies:
        return run(copies, drawn, options)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
