"""`azimuth scenario run` without real nodes: JUnit, reports, histories, and options that are refused."""

import json
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cli.testing import scenario_run
from azimuth.cli.testing.app_options import AppSettings
from azimuth.cli.testing.junit import junit_xml
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.harness.timeouts import timeouts_for
from azimuth.testing import Scenario

pytestmark = pytest.mark.nightly

KILL = {"at_ms": 300, "action": "kill", "target": "az-a", "for_ms": 300}
HELD = Scenario.build(duration_ms=1500, cluster={"shards": 1}, expect={"acked_min": 0}, steps=[KILL])
FILES = {
    "held": HELD,
    "broken": HELD.replace(expect={"acked_min": 0, "failovers_max": 0}),
    "not_verified": HELD.replace(steps=[KILL, {"at_ms": 400, "action": "kill", "target": "az-a"}]),
    "two_zones": HELD.replace(cluster={"shards": 1, "azs": ["az-a", "az-b"]}),
    "second_shard": HELD.replace(cluster={"shards": 2}, steps=[{**KILL, "target": "0002-001"}]),
}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, scenario in FILES.items():
        scenario.save(f"{name}.toml")


def run(*arguments):
    return CliRunner().invoke(cli, ["scenario", "run", *arguments])


def test_junit_has_a_suite_for_each_run_and_only_held_passes():
    done = run("held.toml", "broken.toml", "not_verified.toml", "--on", "sim", "--junit", "ci/junit.xml")
    assert done.exit_code == 1
    root = ElementTree.parse("ci/junit.xml").getroot()
    failures = {suite.get("name"): {each.get("type") for each in suite.iter("failure")} for suite in root}
    assert failures == {
        "held (sim, seed 1)": set(),
        "broken (sim, seed 1)": {"broken"},
        "not_verified (sim, seed 1)": {"not_verified"},
    }
    assert (root.get("tests"), root.get("failures")) == (str(len(list(root.iter("testcase")))), "4")


def test_a_run_that_cannot_finish_is_an_error_in_junit(monkeypatch):
    def fail(*arguments):
        raise AzimuthError("no port\x00 is <free>")

    monkeypatch.setattr(scenario_run, "run_live", fail)
    assert run("held.toml", "--junit", "junit.xml").exit_code != 0
    assert ElementTree.parse("junit.xml").find(".//error").get("message") == "no port\\x00 is <free>"


def test_no_scaling_reaches_both_runs_of_a_comparison_that_the_file_does_not_name(monkeypatch):
    factors = {}

    def run_live(scenario, seed, durability, how):
        factors[durability] = timeouts_for(scenario, durability).scaled_by
        return scenario_run.run_in_simulator(scenario, seed, how)

    monkeypatch.setenv("AZIMUTH_SLOWNESS", "8")
    monkeypatch.setattr(scenario_run, "run_live", run_live)
    result = json.loads(run("held.toml", "--compare", "async", "--no-scaling", "--json").stdout)
    assert factors == {"journal": 1, "async": 1}
    assert "--no-scaling" in result["azimuth"]["command"]


def test_sim_run_takes_the_scenario_as_an_argument():
    done = CliRunner().invoke(cli, ["sim", "run", "broken.toml"])
    assert (done.exit_code, "at most 0 failovers" in done.stdout) == (1, True)


def test_the_junit_file_of_an_earlier_run_does_not_survive_a_refusal(tmp_path):
    (tmp_path / "junit.xml").write_text(junit_xml([]))
    assert run("missing.toml", "--junit", "junit.xml").exit_code != 0
    assert (tmp_path / "junit.xml").read_text() == ""


def test_a_simulated_run_writes_a_report_and_a_history(tmp_path):
    done = run(
        "held.toml", "--on", "sim", "--plain", "--users", "--report", "out", "--history", "h", "--json"
    )
    result = json.loads(done.stdout)
    assert (done.exit_code, result["result"], result["report"]) == (0, "held", "out/held.html")
    assert result["command"].endswith("--plain --users")
    assert "in the simulator" in (tmp_path / "out" / "held.html").read_text()
    events = [json.loads(line) for line in (tmp_path / "h").read_text().splitlines()]
    assert sum(event["type"] == "ok" and not event["final"] for event in events) == result["acked"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("two_zones.toml",), "use at least three zones, or --on sim"),
        (("held.toml", "--app", " "), "--app is empty"),
        (("held.toml", "--check", "true"), "need --app"),
        (("held.toml", "--app", "true", "--on", "sim"), "need real processes"),
        (("held.toml", "--app", "true", "--netns"), "cannot be used with --netns"),
        (("az_loss", "--tls", "--compare", "async"), "--compare cannot be used"),
        (("held.toml", "--app", "true", "--app-timeout", "0"), "not in the range"),
        (("held.toml", "--history", "h", "--times", "2"), "takes one run"),
        (("held.toml", "--module", "missing.so"), "no such file"),
        (("second_shard.toml", "--plain"), "kill needs several shards"),
        (("held.toml", "--junit", "held.toml/junit.xml"), "--junit held.toml"),
    ],
)
def test_impossible_options_are_refused_before_anything_starts(arguments, message):
    done = run(*arguments)
    assert done.exit_code != 0 and message in f"{done.output} {done.exception}"


def test_the_options_for_parallel_and_repeated_runs_give_the_same_settings():
    settings = AppSettings("a 'b'", "-c", 2.5, plain=True, tls=True, users=True, modules=("x.so 1", "y.so"))
    values = scenario_run.run.make_context("run", settings.arguments()).params
    assert AppSettings(**{name: values[name] for name in AppSettings.__slots__}) == settings
