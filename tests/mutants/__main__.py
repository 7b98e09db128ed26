"""Applies each mutant to a scratch copy of the repository and checks that its test fails there.

The tests must first pass without a mutant. A simulator mutant must also fail a seed of the random sweep.
Exit code 1 if a mutant survives or cannot be judged.
"""

import argparse
import contextlib
import signal
import sys
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from pytest import ExitCode

from azimuth.cluster import native
from tests.mutants import (
    DATA_LOOP_TESTS,
    RARE_PATH_TESTS,
    ROUTER_TESTS,
    SUBSCRIBER_TESTS,
    ZONE_READ_TESTS,
    Mutant,
    mutants_by_area,
)
from tests.mutants._scratch import ScratchCopies

# Only simulator mutants run in parallel. The tests of the others could take each other's ports.
_ONE_AT_A_TIME = threading.Lock()
CRASH_SIGNALS = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)


def label(area: str, mutant: Mutant) -> str:
    return f"{area}: {mutant.why}"


def not_yet_caught(chosen: Sequence[tuple[str, Mutant]], path: Path | None) -> list[tuple[str, Mutant]]:
    """Return the mutants of `chosen` that the file at `path` does not list, or all if there is no file."""
    caught = path.read_text(encoding="utf-8").splitlines() if path and path.exists() else []
    return [(area, mutant) for area, mutant in chosen if label(area, mutant) not in caught]


def pytest_command(tests: Sequence[str], options: argparse.Namespace) -> list[str]:
    return ["pytest", "-x", *tests, *(["-m", "not e2e"] if options.pure else [])]


def judge(copies: ScratchCopies, mutant: Mutant, options: argparse.Namespace) -> tuple[bool, str]:
    """Returns whether the result is acceptable, and a description of it."""
    if mutant.changes_c and native.core is None:
        return True, "skipped, the C extension is not in use"
    with contextlib.nullcontext() if mutant.is_simulated else _ONE_AT_A_TIME, copies.make(mutant) as tree:
        code, output = copies.run_module(tree, pytest_command([mutant.test], options))
        if options.pure and code == ExitCode.NO_TESTS_COLLECTED:
            return True, "skipped, the test starts real nodes"
        if code == ExitCode.OK:
            return False, f"SURVIVED {mutant.test}"
        if code != ExitCode.TESTS_FAILED and -code not in CRASH_SIGNALS:
            return False, f"THE TEST DID NOT RUN\n{output[-3000:]}"
        if not mutant.is_simulated or not options.seeds:
            return True, "caught"
        if mutant.not_swept:
            return True, f"caught; not swept: {mutant.not_swept}"
        path = "native" if mutant.test.startswith((DATA_LOOP_TESTS, RARE_PATH_TESTS)) else "python"
        path = "router" if mutant.test.startswith((ROUTER_TESTS, SUBSCRIBER_TESTS)) else path
        path = "zone" if mutant.test.startswith(ZONE_READ_TESTS) else path
        code, output = copies.run_module(tree, ["tests.mutants._sweep", f"0..{options.seeds}", path])
        if code != 0:
            return False, f"THE SWEEP DID NOT FIND IT\n{output[-3000:]}"
        return True, f"caught; {output.strip().splitlines()[-1][:200]}"


def run_mutants(
    copies: ScratchCopies, chosen: Sequence[tuple[str, Mutant]], options: argparse.Namespace
) -> int:
    """Checks that the tests pass without a mutant, judges each mutant, and returns the exit code."""
    tests = sorted({mutant.test for _, mutant in chosen if native.core is not None or not mutant.changes_c})
    if tests:
        print(f"running {len(tests)} tests without a mutant", flush=True)
        in_parallel = len(tests) > 1 and all(mutant.is_simulated for _, mutant in chosen)
        workers = ["-n", str(options.jobs)] if in_parallel else []
        with copies.make(None) as tree:
            code, output = copies.run_module(tree, [*pytest_command(tests, options), *workers])
        if code not in (ExitCode.OK, ExitCode.NO_TESTS_COLLECTED):
            print(f"A TEST FAILS WITHOUT A MUTANT\n{output[-6000:]}")
            return 1
    failures = 0
    with ThreadPoolExecutor(options.jobs) as pool:
        labels = {pool.submit(judge, copies, mutant, options): label(area, mutant) for area, mutant in chosen}
        try:
            for number, future in enumerate(as_completed(labels), 1):
                acceptable, result = future.result()
                failures += not acceptable
                print(f"[{number}/{len(chosen)}] {labels[future]}: {result}", flush=True)
                if options.resume and result.startswith("caught"):
                    with options.resume.open("a", encoding="utf-8") as file:
                        file.write(f"{labels[future]}\n")
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
            copies.stop_processes()
    print(f"{len(chosen)} mutants, {failures} failures")
    return 1 if failures else 0


def main() -> int:
    areas = mutants_by_area()
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("areas", nargs="*", help=f"default: all ({', '.join(areas)})")
    parser.add_argument("-k", dest="words", default="", help="only mutants whose `why` contains this text")
    parser.add_argument("--simulator", action="store_true", help="only simulator mutants")
    parser.add_argument(
        "--one-per-test", action="store_true", help="only one of the mutants that name a test"
    )
    parser.add_argument("--pure", action="store_true", help="skip mutants whose test starts real nodes")
    parser.add_argument("--seeds", type=int, default=500, help="length of the sweep (500); 0 for no sweep")
    parser.add_argument("--jobs", type=int, default=2, help="simulator mutants that run at the same time (2)")
    parser.add_argument(
        "--resume",
        type=Path,
        metavar="FILE",
        help="leave out the mutants in FILE, and add those that are caught",
    )
    options = parser.parse_args()
    if unknown := sorted(set(options.areas) - set(areas)):
        parser.error(f"no such file in tests/mutants: {', '.join(unknown)}")
    chosen = [
        (area, mutant)
        for area in options.areas or areas
        for mutant in areas[area]
        if options.words in mutant.why and (mutant.is_simulated or not options.simulator)
    ]
    if options.one_per_test:
        chosen = list({mutant.test: (area, mutant) for area, mutant in chosen}.values())
    if not chosen:
        parser.error("no mutant matches")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.closing(ScratchCopies()) as copies:
        code = run_mutants(copies, not_yet_caught(chosen, options.resume), options)
    if options.resume and not not_yet_caught(chosen, options.resume):
        options.resume.unlink()
    return code


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
