"""Checks the model of slot moves with Spin: its properties hold, and they need each guard."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

MODEL = Path(__file__).with_name("slot_moves.pml")

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not (shutil.which("spin") and shutil.which("gcc")), reason="needs spin and gcc"),
]


class Bounds(NamedTuple):
    """The limits of one exhaustive search. The model explains what counts as an event."""

    shards: int
    moves: int
    events: int
    is_large: bool = False
    has_removal: bool = False


SMALL_KEY = Bounds(shards=2, moves=1, events=4)
LARGE_KEY = Bounds(shards=2, moves=1, events=4, is_large=True)
REPEATED_OR_RETURNING = Bounds(shards=2, moves=2, events=2)
PASSED_ON = Bounds(shards=3, moves=2, events=1)
THREE_MOVES = Bounds(shards=3, moves=3, events=0)
REMOVAL = Bounds(shards=3, moves=2, events=0, has_removal=True)
REMOVAL_WITH_FAULTS = Bounds(shards=3, moves=1, events=2, has_removal=True)
SEARCHES = [SMALL_KEY, LARGE_KEY, REPEATED_OR_RETURNING, PASSED_ON, THREE_MOVES, REMOVAL, REMOVAL_WITH_FAULTS]

GUARDS = dict(
    re.findall(r"#define (\w+) (\d+)", MODEL.read_text().split("/* The guards.")[1].split("\n\n")[0])
)
# The search that needs each guard, unless it is SMALL_KEY.
NEEDED_BY = {
    "OFFER_WAITS_FOR_CLEANUP": THREE_MOVES,
    "OFFER_WAITS_FOR_EARLIER_MOVE": PASSED_ON,
    "PIECE_NAMES_ITS_MOVE": REPEATED_OR_RETURNING,
    "EXPIRY_OF_LARGE_KEY_ENDS_MOVE": LARGE_KEY,
    "OUTCOME_NAMES_ITS_MOVE": PASSED_ON,
    "CLEANUP_WAITS_FOR_COMMIT": THREE_MOVES,
    "CLOSED_SHARD_GETS_NO_OFFER": REMOVAL,
    "OFFER_PASSES_ON_CLOSED_SHARD": REMOVAL,
    "CLOSING_ENDS_MOVE": REMOVAL,
    "REMOVAL_WAITS_FOR_OWNER": REMOVAL,
}


@pytest.fixture(scope="module")
def verifier(tmp_path_factory):
    """Generate and compile Spin's verifier for the model."""
    directory = tmp_path_factory.mktemp("spin")
    shutil.copy(MODEL, directory)
    subprocess.run(["spin", "-a", MODEL.name], cwd=directory, check=True)
    options = ["-O1", "-w", "-DSAFETY", "-DNOREDUCE", "-DNOFAIR", "-DNOCOMP"]
    subprocess.run(["gcc", *options, "-o", "pan", "pan.c"], cwd=directory, check=True)
    return directory / "pan"


def search(verifier, bounds, disabled_guard="0"):
    """Search the states within `bounds`, and return the verifier's report. After a violation, `pan -r` prints
    its steps if it runs with the same environment and directory."""
    variables = {name.upper(): str(int(value)) for name, value in bounds._asdict().items()}
    variables["DISABLED_GUARD"] = disabled_guard
    command = [verifier, "-n", "-b", "-w22"]  # with -b, a search that reaches the depth limit fails
    return subprocess.run(command, cwd=verifier.parent, env=variables, capture_output=True, text=True).stdout


@pytest.mark.parametrize("bounds", SEARCHES, ids=str)
def test_no_order_of_steps_loses_a_write_or_leaves_work_unfinished(verifier, bounds):
    report = search(verifier, bounds)
    assert "errors: 0" in report and "not completed" not in report, report


@pytest.mark.parametrize("guard", GUARDS)
def test_property_is_violated_without_a_guard(verifier, guard):
    report = search(verifier, NEEDED_BY.get(guard, SMALL_KEY), GUARDS[guard])
    assert "assertion violated" in report, report
