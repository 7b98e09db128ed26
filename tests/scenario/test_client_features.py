"""Scenario files with a plain cluster, TLS, users or a router."""

import json

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cli.testing.app_options import AppSettings
from azimuth.cli.testing.scenario_run import suits_options
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.harness.cluster import fault_tools_for
from azimuth.cluster.scenario.parser import parse_scenario
from azimuth.cluster.scenario.schema import SizeOverride
from azimuth.cluster.sim.sweep import run_seed
from azimuth.testing import Scenario

HEAD = 'title = "A title"\nstory = "A story."\nduration_ms = 2000\n'
WORKLOAD = '[[workloads]]\nkind = "counter"\nclients = 4\nops_per_second = 40\nkeys = 1\n'
PLAIN = "[cluster]\nplain = true\n"
# No shard has a primary for a second.
OUTAGE = '[[steps]]\nat_ms = 300\naction = "kill"\ntarget = "majority"\nfor_ms = 1000\n'


def parse(text, **options):
    return parse_scenario(HEAD + text + WORKLOAD, "a.toml", **options)


def test_file_without_the_keys_has_no_client_feature():
    assert parse("").client_features == []


def test_router_table_gives_the_options_of_the_router_command():
    scenario = parse('[router]\npipeline_order = "slot"\ncross_slot = "refuse"\nprimary_wait_ms = 700\n')
    command = cli.get_command(None, "router")
    values = command.make_context("router", scenario.router.arguments()).params
    assert [values[name] for name in ("pipeline_order", "cross_slot", "primary_wait_ms")] == [
        "slot", "refuse", 700,
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("text", "expected"),
    [("", [None, "primary"]), ('zone = "az-b"\nread_from = "zone-session"\n', ["az-b", "zone-session"])],
)
def test_router_table_gives_the_zone_and_the_source_of_reads(text, expected):
    arguments = parse(f"[router]\n{text}").router.arguments()
    values = cli.get_command(None, "router").make_context("router", arguments).params
    assert [values["zone"], values["read_from"]] == expected


def test_empty_router_table_survives_a_change_of_the_scenario():
    changed = Scenario.load("plain_router_az_loss").replace(duration_ms=15_000)
    assert parse_scenario(changed.toml, "a.toml").client_features == ["plain", "tls", "users", "router"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (PLAIN + "shards = 2\n", "6: shards: a plain cluster has one shard"),
        (PLAIN + '[[steps]]\nat_ms = 1\naction = "empty"\ntarget = "shard:0001"\n', "8: action: empty needs"),
        ('[router]\npipeline_order = "any"\n', "5: pipeline_order: 'any' is unknown; there are total, slot"),
        ('[router]\nzone = "mars"\n', "5: zone: 'mars' is unknown; there are az-a, az-b, az-c"),
        ('[router]\nread_from = "zone"\n', "5: read_from: zone needs the router's zone"),
        ("[router]\nport = 6379\n", "5: port: is unknown here"),
        (
            'subjects = ["azimuth", "async"]\n[router]\n',
            "4: subjects: only azimuth can run a file with router",
        ),
        ("[router]\n" + WORKLOAD.replace("counter", "message"), "6: kind: a router refuses SSUBSCRIBE"),
        (
            '[router]\n[[steps]]\nat_ms = 1\naction = "isolate"\ntarget = "az-a"\n'
            "[expect]\nminority_acked_max = 0\n",
            "10: minority_acked_max: a router hides",
        ),
    ],
)
def test_impossible_combination_is_refused_with_its_line(text, message):
    with pytest.raises(ConfigError, match=f"a.toml:{message}"):
        parse(text)


def test_options_that_contradict_the_file_are_refused():
    with pytest.raises(ConfigError, match="leave --shards out"):
        parse(PLAIN, size=SizeOverride(shards=2))
    with pytest.raises(ConfigError, match="leave --compare out"):
        fault_tools_for(parse(PLAIN), durability="async", netns=False)
    with pytest.raises(ConfigError, match="leave --netns out"):
        fault_tools_for(parse("[router]\n"), durability="journal", netns=True)
    with pytest.raises(ConfigError, match="only the subject azimuth"):
        run_seed(1, subject="async", scenario=parse("[router]\n"))


def test_options_add_to_the_features_of_the_file():
    scenario = AppSettings(tls=True).applied_to(parse(PLAIN + "users = true\n"))
    assert scenario.client_features == ["plain", "tls", "users"]


def test_all_leaves_out_only_the_files_that_contradict_its_options(capsys):
    scenario = parse(PLAIN + "[router]\n")
    assert suits_options(scenario, AppSettings(), None)
    assert suits_options(scenario, AppSettings("app", plain=True, router=True), 1)
    assert suits_options(parse(""), AppSettings("app"), 4)
    assert not suits_options(scenario, AppSettings(), 4)
    assert not suits_options(scenario, AppSettings("app", plain=True), None)
    assert "a is left out: with --app it needs --plain --router" in capsys.readouterr().err


@pytest.mark.parametrize(("wait_ms", "is_hidden"), [(4000, True), (200, False)])
def test_simulated_router_hides_an_outage_only_if_it_waits_long_enough(wait_ms, is_hidden, tmp_path):
    path = tmp_path / "a.toml"
    path.write_text(f"{HEAD}{PLAIN}[router]\nprimary_wait_ms = {wait_ms}\n{WORKLOAD}{OUTAGE}")
    result = json.loads(
        CliRunner().invoke(cli, ["scenario", "run", str(path), "--on", "sim", "--json"]).stdout
    )
    assert result["result"] == "held"
    assert (result["failed"] + result["in_doubt"] == 0) == is_hidden
