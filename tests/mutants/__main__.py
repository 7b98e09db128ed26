"""Applies each mutant to a scratch copy of the repository and checks that its test fails there.

The tests must first pass without a mutant. A simulator mutant must also fail a seed of the random sweep.
Exit code 1 if a mutant survives or cannot be judged.
"""

import argparse
import contextlib
import json
import re
import signal
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from queue import SimpleQueue

from pytest import ExitCode

from azimuth.cluster import native
from azimuth.cluster.control.local.port_range import ports_apart
from tests.mutants import (
    DATA_LOOP_TESTS,
    RARE_PATH_TESTS,
    ROUTER_TESTS,
    SEEDS_FILE,
    SUBSCRIBER_TESTS,
    ZONE_READ_TESTS,
    Mutant,
    mutants_by_area,
    mutants_by_label,
)
from tests.mutants._changes import PARTS, changed_or_in_part
from tests.mutants._scratch import ROOT, ScratchCopies

CRASH_SIGNALS = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)
_SEEDS_LOCK = threading.Lock()


def stored_seeds() -> dict[str, int]:
    """Return the seed that has found each mutant, by the mutant's label."""
    with _SEEDS_LOCK:
        return json.loads((ROOT / SEEDS_FILE).read_bytes())


def store_seed(label: str, seed: int) -> None:
    """Store the seed that has found a mutant, and remove the seeds of mutants that no longer exist."""
    path, labels = ROOT / SEEDS_FILE, mutants_by_label()
    with _SEEDS_LOCK:
        seeds = json.loads(path.read_bytes()) | {label: seed}
        kept = {name: seeds[name] for name in sorted(seeds) if name in labels}
        path.write_text(json.dumps(kept, indent=1) + "\n", encoding="utf-8")


def not_yet_caught(chosen: Mapping[str, Mutant], path: Path | None) -> dict[str, Mutant]:
    """Return the mutants of `chosen` that the file at `path` does not list, or all if there is no file."""
    caught = path.read_text(encoding="utf-8").splitlines() if path and path.exists() else []
    return {label: mutant for label, mutant in chosen.items() if label not in caught}


def pytest_command(tests: Sequence[str], options: argparse.Namespace) -> list[str]:
    return ["pytest", "-x", *tests, *(["-m", "not e2e"] if options.pure else [])]


def judge(
    copies: ScratchCopies, label: str, mutant: Mutant, ports: range, options: argparse.Namespace
) -> tuple[bool, str]:
    """Returns whether the result is acceptable, and a description of it."""
    if mutant.changes_c and native.core is None:
        return True, "skipped, the C extension is not in use"
    with copies.make(mutant) as tree:
        code, output = copies.run_module(tree, pytest_command([mutant.test], options), ports=ports)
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
        first = [str(seeds[label])] if label in (seeds := stored_seeds()) else []
        code, output = copies.run_module(tree, ["tests.mutants._sweep", f"0..{options.seeds}", path, *first])
        if code != 0 or not (found := re.search(r"(?m)^seed (\d+) fails: .*", output)):
            return False, f"THE SWEEP DID NOT FIND IT\n{output[-3000:]}"
        store_seed(label, int(found[1]))
        return True, f"caught; {found[0][:200]}"


def run_mutants(copies: ScratchCopies, chosen: Mapping[str, Mutant], options: argparse.Namespace) -> int:
    """Checks that the tests pass without a mutant, judges each mutant, and returns the exit code."""
    tests = sorted(
        {mutant.test for mutant in chosen.values() if native.core is not None or not mutant.changes_c}
    )
    if tests:
        print(f"running {len(tests)} tests without a mutant", flush=True)
        workers = ["-n", str(options.jobs), "--dist", "loadgroup"] if len(tests) > 1 else []
        with copies.make(None) as tree:
            code, output = copies.run_module(tree, [*pytest_command(tests, options), *workers])
        if code not in (ExitCode.OK, ExitCode.NO_TESTS_COLLECTED):
            print(f"A TEST FAILS WITHOUT A MUTANT\n{output[-6000:]}")
            return 1
    free_ports: SimpleQueue[range] = SimpleQueue()
    for ports in ports_apart(options.jobs):
        free_ports.put(ports)

    def judge_on_free_ports(label: str) -> tuple[bool, str, float]:
        ports, began_s = free_ports.get(), time.monotonic()
        try:
            return *judge(copies, label, chosen[label], ports, options), time.monotonic() - began_s
        finally:
            free_ports.put(ports)

    failures = 0
    with ThreadPoolExecutor(options.jobs) as pool:
        labels = {pool.submit(judge_on_free_ports, label): label for label in chosen}
        try:
            for number, future in enumerate(as_completed(labels), 1):
                acceptable, result, duration_s = future.result()
                failures += not acceptable
                print(f"[{number}/{len(chosen)}] ({duration_s:.0f} s) {labels[future]}: {result}", flush=True)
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
    parser.add_argument("--label", action="append", help="only the mutant `AREA: WHY`; may be repeated")
    parser.add_argument(
        "--changed-or-part",
        type=int,
        metavar="N",
        help=f"only mutants changed since the previous release, and part N of {PARTS} of the others",
    )
    parser.add_argument("--simulator", action="store_true", help="only simulator mutants")
    parser.add_argument(
        "--one-per-test", action="store_true", help="only one of the mutants that name a test"
    )
    parser.add_argument("--pure", action="store_true", help="skip mutants whose test starts real nodes")
    parser.add_argument("--seeds", type=int, default=500, help="length of the sweep (500); 0 for no sweep")
    parser.add_argument("--jobs", type=int, default=2, help="mutants that run at the same time (2)")
    parser.add_argument(
        "--resume",
        type=Path,
        metavar="FILE",
        help="leave out the mutants in FILE, and add those that are caught",
    )
    options = parser.parse_args()
    if unknown := sorted(set(options.areas) - set(areas)):
        parser.error(f"no such file in tests/mutants: {', '.join(unknown)}")
    chosen = {
        label: mutant
        for label, mutant in mutants_by_label().items()
        if label.partition(":")[0] in (options.areas or areas)
        and label in (options.label or [label])
        and options.words in mutant.why
        and (mutant.is_simulated or not options.simulator)
    }
    if options.changed_or_part is not None:
        chosen = changed_or_in_part(chosen, options.changed_or_part)
    if options.one_per_test:
        chosen = dict({mutant.test: (label, mutant) for label, mutant in chosen.items()}.values())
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
