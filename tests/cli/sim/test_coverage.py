"""`azimuth sim sweep --coverage`: its figures, its list of marks, and its errors."""

import ast
import json
import shutil

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cli.sim.coverage import python_lines
from azimuth.cli.sim.coverage.marks import find_marks, logged_events
from azimuth.cluster import native
from azimuth.cluster.errors import ConfigError

pytestmark = pytest.mark.nightly

needs_gcov = pytest.mark.skipif(
    native.core is None or not (shutil.which("gcc") and shutil.which("gcov")), reason="needs gcc and gcov"
)
SCENARIO = """\
title = "Short"
story = "A zone fails."
duration_ms = 1000
[cluster]
shards = 1
[[workloads]]
kind = "list"
clients = 1
ops_per_second = 40
keys = 1
[[steps]]
at_ms = 100
action = "kill"
target = "az-a"
for_ms = 200
"""


def sweep(*arguments):
    return CliRunner().invoke(cli, ["sim", "sweep", "--seeds", "1", *arguments], catch_exceptions=False)


def test_events_are_found_behind_constants_and_conditions_but_not_at_the_debug_level():
    source = """
EVENT: Final = "constant"
log.info("plain", size=1)
log.error(EVENT)
log.warning("first" if ready else "second")
log_event = log.info if rare else log.debug
log_event("aliased")
log.debug("frequent")
client.info()
"""
    assert set(logged_events(ast.parse(source))) == {"constant", "plain", "first", "second", "aliased"}


def test_marks_of_the_product_and_of_the_checks_are_found():
    marks = find_marks()
    assert marks["became_pre_candidate"] == "cluster/raft/elections.py"
    assert {"archive_restored", "limit_resends", "settlement_absent"} <= marks.keys()
    assert all(name.isidentifier() for name in marks)


@pytest.mark.process
@needs_gcov
def test_missing_gcov_is_named_with_its_remedy(monkeypatch):
    monkeypatch.setenv("GCOV", "no-such-gcov")
    with pytest.raises(ConfigError, match=r"cannot run no-such-gcov: .*install gcc"):
        sweep("--coverage", "c")


def test_missing_coverage_package_is_named_with_its_remedy(monkeypatch):
    monkeypatch.setattr(python_lines, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"pip install 'azimuth-db\[coverage\]', or use --coverage c"):
        sweep("--coverage", "all")


def test_coverage_of_another_subject_is_refused():
    result = sweep("--coverage", "c", "--subject", "async")
    assert result.exit_code == 2
    assert "only the subject azimuth" in result.output


@pytest.mark.nightly
@pytest.mark.process
@needs_gcov
def test_sweep_reports_the_lines_and_marks_that_it_has_reached(tmp_path):
    pytest.importorskip("coverage")
    (scenario := tmp_path / "short.toml").write_text(SCENARIO, encoding="utf-8")
    result = sweep("--scenario", str(scenario), "--coverage", "all", "--json")
    report = json.loads(result.stdout)["coverage"]
    log = report["c"]["files"]["cluster/native/c/log.c"]
    assert 30 < log["percent"] < 100
    assert log["covered"] + len(log["missed"]) == log["lines"]
    assert report["c"]["files"]["cluster/native/c/fatal.c"]["percent"] < 50
    packages = report["python"]["packages"]
    assert packages.keys() == {f"cluster/{name}" for name in python_lines.PURE_PACKAGES}
    assert 30 < packages["cluster/raft"]["percent"] < 100
    assert "became_leader" not in report["marks"]["unreached"]
    assert report["marks"]["unreached"]["move_started"] == "cluster/slot_moves/manager.py"
