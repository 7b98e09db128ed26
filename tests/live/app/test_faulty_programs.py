"""`az_loss` with default options finds five common mistakes, in whichever shard the program has its keys."""

import json
import shlex
import subprocess
import sys

import pytest

from tests.live.app import programs
from tests.support.programs import AZIMUTH

pytestmark = pytest.mark.e2e
DEADLINE_S = 800.0
TAGS = {"0001": "b", "0002": "c", "0003": "a"}
# The check that each faulty program fails, and a part of its reason or of the program's output.
FAILURES = {
    "no_error_handling": ("app_exit", "exited with code 1"),
    "no_timeout": ("app_exit", "did not exit in time"),
    "retries_incr": ("app_exit", "increments have counted"),
    "loses_a_job": ("app_exit", "jobs are lost"),
    "never_reconnects": ("app_traffic", "must reconnect"),
}
IN_CI = {("retries_incr", "0002")}
CASES = [
    pytest.param(name, shard, marks=[pytest.mark.feature("use/testing-your-app")] * ((name, shard) in IN_CI))
    for name in programs.PROGRAMS
    for shard in TAGS
]


def run(directory, name, version, shard):
    """Return the result of `az_loss` with a program, and the reasons of its unmet checks by their names."""
    app = shlex.join([sys.executable, programs.__file__, name, version, TAGS[shard]])
    argv = [*AZIMUTH, "scenario", "run", "az_loss", "--json", "--report", "out", "--app", app]
    done = subprocess.run(argv, cwd=directory, capture_output=True, text=True, timeout=DEADLINE_S)
    assert done.stdout, done.stderr
    result = json.loads(done.stdout)
    assert list(result["application"]["answered_by_shard"]) == [shard]
    assert done.returncode == (result["result"] != "held")
    return result, {each["name"]: each["found"] for each in result["expectations"] if not each["met"]}


@pytest.mark.parametrize(("name", "shard"), CASES)
def test_faulty_program_does_not_hold(tmp_path, name, shard):
    result, unmet = run(tmp_path, name, "faulty", shard)
    check, reason = FAILURES[name]
    assert reason in unmet[check] + result["application"]["output"]
    assert result["lost"] == 0


@pytest.mark.parametrize("shard", TAGS)
@pytest.mark.parametrize("name", programs.PROGRAMS)
def test_corrected_program_holds(tmp_path, name, shard):
    result, unmet = run(tmp_path, name, "corrected", shard)
    app = result["application"]
    assert unmet == {}, app["output"]
    assert app["failovers"] >= 1 and app["unanswered"] >= 1 and app["longest_pause_ms"] > 0
