"""The scenario parser: valid files, the message for each mistake, and no traceback for any input."""

import re
import tomllib
from dataclasses import fields
from pathlib import Path
from typing import Any, get_args

import pytest
import tomli_w
from hypothesis import given, settings
from hypothesis import strategies as st

from azimuth.cluster.errors import ConfigError, one_line, shown
from azimuth.cluster.scenario.parser import parse_scenario
from azimuth.cluster.scenario.schema import (
    ACTIONS,
    CONDITIONS,
    TARGETS,
    WORKLOADS,
    Action,
    Condition,
    Options,
    Scenario,
    Target,
    TargetKind,
    Trigger,
    WorkloadKind,
    times_of,
)
from azimuth.cluster.strict_toml import read_toml
from tests.scenario.toml_documents import values

FOLDER = Path(__file__).resolve().parents[2] / "scenarios"
FILES = {path.stem: path.read_text(encoding="utf-8") for path in sorted(FOLDER.glob("*.toml"))}

BASE = """\
title = "A title"
story = "A story."
duration_ms = 10000
subjects = ["azimuth", "async"]
[cluster]
shards = 2
[[workloads]]
kind = "register"
clients = 2
ops_per_second = 20
keys = 3
"""  # 11 lines


def parse(text: str) -> Scenario:
    return parse_scenario(text, "a.toml")


def with_steps(*steps: str, base: str = BASE) -> Scenario:
    return parse(base + "".join(f"[[steps]]\n{step}\n" for step in steps))


def error_of(text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        parse(text)
    return str(caught.value)


def error_of_steps(*steps: str, base: str = BASE) -> str:
    """Return the error message for `steps`, with lines counted from the first step's header."""
    message = error_of(base + "".join(f"[[steps]]\n{step}\n" for step in steps))
    match = re.fullmatch(r"a\.toml:(\d+): (.*)", message)
    assert match is not None, message
    return f"{int(match[1]) - base.count(chr(10))}: {match[2]}"


# -- valid files --


def test_a_file_becomes_a_scenario() -> None:
    scenario = with_steps(
        'at_ms = 1000\naction = "isolate"\ntarget = "primary_az:0001"\ndirection = "in"\nfor_ms = 500',
        'when = "primary_moved"\nafter_ms = 200\naction = "kill"\ntarget = "same"',
        'when = "previous_done"\naction = "cut"\nfrom = "0001-001"\nto = "replica:0002"',
    )
    assert (scenario.name, scenario.title, scenario.duration_ms) == ("a", "A title", 10_000)
    assert scenario.subjects == ("azimuth", "async")
    isolate, kill, cut = scenario.steps
    assert (isolate.line, isolate.trigger, isolate.target) == (
        12,
        Trigger(at_ms=1000),
        Target("primary_az", "0001"),
    )
    assert (isolate.options.direction, isolate.for_ms, isolate.lasts_ms) == ("in", 500, 500)
    assert (kill.trigger, kill.target) == (Trigger(when="primary_moved", after_ms=200), Target("same"))
    assert (cut.target, cut.options.link_from, cut.options.link_to) == (
        None,
        Target("node", "0001-001"),
        Target("replica", "0002"),
    )


@pytest.mark.parametrize(
    ("line", "sizes"), [("", ()), ("value_bytes = 0", (0,)), ("value_bytes = [9, 70000]", (9, 70_000))]
)
def test_value_sizes_are_optional_and_one_number_or_a_list(line: str, sizes: tuple[int, ...]) -> None:
    assert parse(BASE.replace("keys = 3", f"keys = 3\n{line}")).workloads[0].value_bytes == sizes


def test_power_cut_is_a_kill_that_loses_unsynced_data() -> None:
    cut, kill, harder = with_steps(
        'at_ms = 1\naction = "power_cut"\ntarget = "all"',
        'at_ms = 2\naction = "kill"\ntarget = "all"',
        'at_ms = 3\naction = "kill"\ntarget = "all"\nlose_unsynced = true',
    ).steps
    assert cut.options.lose_unsynced and harder.options.lose_unsynced and not kill.options.lose_unsynced


def test_clients_are_cut_off_only_if_the_step_says_so() -> None:
    links, clients = with_steps(
        'at_ms = 1\naction = "isolate"\ntarget = "az-a"',
        'at_ms = 2\naction = "isolate"\ntarget = "az-a"\nclients = true',
    ).steps
    assert (links.options.clients, clients.options.clients) == (False, True)


def test_each_az_repeats_once_per_az() -> None:
    scenario = with_steps('at_ms = 0\naction = "restart"\ntarget = "each_az"\nevery_ms = 1000')
    assert times_of(scenario.steps[0], scenario.cluster) == 3
    assert scenario.steps[0].lasts_ms == 500


def test_default_expectations_are_strict() -> None:
    expect = parse(BASE).expect
    assert (expect.lost, expect.stale_reads, expect.linearizable, expect.replicas_agree) == (0, 0, True, True)
    assert (expect.unavailable_ms_max, expect.minority_acked_max, expect.of("async")) == (None, None, None)
    weak = parse(BASE + "[expect]\nlost = 2\n[expect.async]\nlost_min = 3\n").expect
    asynchronous = weak.of("async")
    assert weak.lost == 2
    assert asynchronous is not None and asynchronous.lost_min == 3


def test_targets_print_as_they_were_written() -> None:
    steps = with_steps(
        *(
            f'at_ms = 1\naction = "kill"\ntarget = "{target}"'
            for target in ("az-b", "0002-003", "all", "primary:0002", "majority", "random_node", "same")
        )
    ).steps
    assert [str(step.target) for step in steps] == [
        "az-b", "0002-003", "all", "primary:0002", "majority", "random_node", "same",
    ]  # fmt: skip


# -- the tables --------------------------------------------------------------------------------------------


def test_tables_match_their_literal_types_in_order() -> None:
    assert tuple(ACTIONS) == get_args(Action)
    assert tuple(TARGETS) == get_args(TargetKind)
    assert tuple(CONDITIONS) == get_args(Condition)
    assert tuple(WORKLOADS) == get_args(WorkloadKind)


def test_every_option_of_an_action_is_a_field_with_its_default() -> None:
    """`Options` is filled from the table, so the two must have the same names and types."""
    defaults = {each.name: each.default for each in fields(Options)}
    seen = {option.attribute or key for spec in ACTIONS.values() for key, option in spec.options.items()}
    assert seen == set(defaults)
    for spec in ACTIONS.values():
        for key, option in spec.options.items():
            kind = option.kind if option.kind is not Target else type(None)
            assert type(defaults[option.attribute or key]) is kind
            if option.words:
                assert option.default in option.words


def test_undo_action_accepts_the_same_targets() -> None:
    for spec in ACTIONS.values():
        undo = next((each for name, each in ACTIONS.items() if name == spec.undo), None)
        if undo is not None:
            assert spec.targets <= undo.targets


# -- mistakes ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('title = "A title"\n', "", "1: title is missing; it must be a string"),
        ('"A title"', '""', "1: title: must not be empty"),
        ('"A title"', '"A\\nB"', "1: title: must be one line"),
        ('"A title"', '"\\u001b[2J"', "1: title: must be plain text"),
        ('"A title"', "7", "1: title: must be a string, not 7"),
        ("10000", "true", "3: duration_ms: must be a whole number, not true"),
        ("10000", "10_000.5", "3: duration_ms: must be a whole number, not 10000.5"),
        ("10000", "99", "3: duration_ms: must be from 1000 to 600000, not 99"),
        ("10000", "9" * 4000, "3: duration_ms: must be from 1000 to 600000, not a number that large"),
        ("10000", "9" * 5000, "1: not TOML: Exceeds the limit"),
        ("10000", "1979-05-27", "3: duration_ms: must be a whole number, not a time"),
        ("duration_ms", "duration", "3: duration: is unknown here; there are title, story, duration_ms,"),
        ('["azimuth", "async"]', '["async"]', "4: subjects: must name azimuth"),
        (
            '["azimuth", "async"]',
            '["azimuth",\n"redis"]',
            "5: subjects: 'redis' is unknown; there are azimuth, async",
        ),
        ('["azimuth", "async"]', '["azimuth", "azimuth"]', "4: subjects: azimuth is named twice"),
        ("shards = 2", "shards = 501", "6: shards: must be from 1 to 500, not 501"),
        ("shards = 2", "shard = 2", "6: shard: is unknown here; there are shards, replicas, azs, read_mode"),
        ("shards = 2", 'azs = ["a",\n\n"all"]', "8: azs: 'all' is a reserved target name"),
        ("shards = 2", 'azs = ["a", "a"]', "6: azs: a is named twice"),
        ("shards = 2", "azs = []", "6: azs: at least one availability zone is needed"),
        ("shards = 2", 'azs = [["a"]]', "6: azs: must be a string, not a list"),
        ("shards = 2", 'read_mode = "fast"', "6: read_mode: 'fast' is unknown; there are lease, quorum"),
        ("[cluster]\nshards = 2", "cluster = 3", "5: cluster: must be a table, not 3"),
        ("[cluster]", "[raft]\nlease_ms = 140\n[cluster]", "5: raft: lease_ms must be 20 % below"),
        (
            "[cluster]",
            "[raft]\nelection_timeout_ms = [1]\n[cluster]",
            "6: election_timeout_ms: must be two numbers",
        ),
        (
            "[cluster]",
            "[raft]\nelection_timeout_ms = [1, 0]\n[cluster]",
            "6: election_timeout_ms: must be from 1 to",
        ),
        ('"register"', '"kv"', "8: kind: 'kv' is unknown; there are register, list, counter"),
        ("clients = 2\n", "", "7: clients is missing; it must be a whole number"),
        (
            'kind = "register"\nclients = 2\nops_per_second = 20',
            'kind = "small"\nclients = 2\nops_per_second = 31',
            "11: keys: 103 operations a key; small takes at most 100",
        ),
        ('"register"\nclients = 2', '"small"\nclients = 9', "9: clients: small takes at most 8"),
        ("keys = 3", "keys = 3\nvalue_bytes = -1", "12: value_bytes: must be from 0 to 4194304"),
        ("keys = 3", "keys = 3\nvalue_bytes = []", "12: value_bytes: must be a size in bytes, or a list"),
        ('"register"', '"counter"\nvalue_bytes = 9', "9: value_bytes: counter writes no values"),
        ('"register"', '"list"\nvalue_bytes = 2000000', "9: value_bytes: 200 operations could write 381 MB"),
        ("keys = 3", 'keys = 3\n[[workloads]]\nkind = "register"', "13: kind: register appears twice"),
        (
            '"register"\nclients = 2\nops_per_second = 20\nkeys = 3',
            '"transaction"\nclients = 2\nops_per_second = 20\nkeys = 1',
            "11: keys: must be from 2 to",
        ),
        (
            "keys = 3",
            'keys = 3\n[[workloads]]\nkind = "session"\nclients = 2\nops_per_second = 20\nkeys = 3\n'
            '[[steps]]\nat_ms = 1\naction = "clock_drift"\ntarget = "all"\npercent = 1\n',
            "19: action: the session workload cannot be checked with clock_drift",
        ),
        (
            '[[workloads]]\nkind = "register"\nclients = 2\nops_per_second = 20\nkeys = 3\n',
            "",
            "1: there are no [[workloads]]",
        ),
        ("keys = 3", "keys = 3\n[expect]\nlost = -1", "13: lost: must be from 0 to"),
        ("keys = 3", "keys = 3\n[expect]\nserves = 1", "13: serves: must be true or false, not 1"),
        (
            "keys = 3",
            "keys = 3\n[expect]\nlosses = 1",
            "13: losses: is unknown here; there are lost, stale_reads,",
        ),
        (
            "keys = 3",
            "keys = 3\n[expect]\nminority_acked_max = 0",
            "13: minority_acked_max: no step isolates anything",
        ),
        (
            "keys = 3",
            "keys = 3\n[expect.pysyncobj]\nlost_min = 0",
            "12: pysyncobj: pysyncobj is not one of the scenario's subjects",
        ),
        (
            "keys = 3",
            "keys = 3\n[expect.azimuth]\nlost_min = 0",
            "12: azimuth: put the expectations for azimuth into [expect]",
        ),
        (
            "keys = 3",
            "keys = 3\n[expect.async]\nlost = 0",
            "13: lost: is unknown here; there are lost_min, stale_reads_min",
        ),
        ("keys = 3", "keys = 3\nsteps = 4", "12: steps: is unknown here"),
        ("keys = 3", "keys = = 3", "11: not TOML: Invalid value"),
        ("keys = 3", 'keys = "3', "11: not TOML:"),
        ("keys = 3", "keys = 3\nkeys = 4", "12: not TOML: Cannot overwrite a value"),
        ("[cluster]", "x = " + "[" * 5000 + "]" * 5000 + "\n[cluster]", "1: nested too deeply"),
    ],
)
def test_a_mistake_outside_the_steps_is_one_line(old: str, new: str, message: str) -> None:
    assert BASE.count(old) == 1
    found = error_of(BASE.replace(old, new))
    assert found.startswith(f"a.toml:{message}"), found
    assert "\n" not in found and len(found) < 600


KILL = 'action = "kill"\ntarget = "az-a"'


@pytest.mark.parametrize(
    ("step", "message"),
    [
        (KILL, "1: the step has neither at_ms nor when; it needs exactly one of them"),
        (f'at_ms = 1\nwhen = "serving"\n{KILL}', "1: the step has both at_ms and when"),
        (f"at_ms = 1\nafter_ms = 1\n{KILL}", "3: after_ms: can only be used with when, not with at_ms"),
        (f'when = "quiet"\n{KILL}', "2: when: 'quiet' is unknown; there are serving, caught_up,"),
        (
            f'when = "previous_done"\n{KILL}',
            "2: when: previous_done refers to earlier steps, but this is the first step",
        ),
        (f'when = "primary_moved"\n{KILL}', "2: when: primary_moved refers to earlier steps"),
        (f"at_ms = 10001\n{KILL}", "2: at_ms: must be from 0 to 10000, not 10001"),
        (f"at_ms = 10000\n{KILL}", "1: the step begins at 10000 ms, and duration_ms is 10000"),
        (f'when = "serving"\nafter_ms = 10000\n{KILL}', "1: the step begins at 10000 ms"),
        (f"at_ms = 9000\nfor_ms = 1001\n{KILL}", "1: the step is over at 10001 ms, and duration_ms is 10000"),
        (f"at_ms = 4000\nrepeat = 7\nevery_ms = 1000\n{KILL}", "1: its last repetition begins at 10000 ms"),
        (f"at_ms = 1\nrepeat = 2\n{KILL}", "1: every_ms: repeat needs every_ms"),
        (
            f"at_ms = 1\nevery_ms = 2\n{KILL}",
            "3: every_ms: needs a repeat of at least 2, or the target each_az",
        ),
        (f"at_ms = 1\nrepeat = 0\n{KILL}", "3: repeat: must be from 1 to"),
        (
            f"at_ms = 1\nrepeat = 2\nevery_ms = 50\nfor_ms = 51\n{KILL}",
            "5: for_ms: each lasts 51 ms, longer than every_ms, 50",
        ),
        (
            'at_ms = 1\nrepeat = 2\nevery_ms = 50\naction = "disk_stall"\ntarget = "az-a"\nstall_ms = 60',
            "7: stall_ms: each lasts 60 ms",
        ),
        (
            'at_ms = 1\nrepeat = 2\nevery_ms = 50\naction = "restart"\ntarget = "az-a"',
            "5: action: each lasts 500 ms",
        ),
        ('at_ms = 1\naction = "kill"\ntarget = "each_az"', "1: every_ms: each_az needs every_ms"),
        (
            'at_ms = 1\naction = "kill"\ntarget = "each_az"\nevery_ms = 9\nrepeat = 2',
            "6: repeat: each_az is repeated for each AZ",
        ),
        (
            'at_ms = 1\naction = "explode"\ntarget = "az-a"',
            "3: action: 'explode' is unknown; there are kill, power_cut,",
        ),
        ('at_ms = 1\ntarget = "az-a"', "1: action is missing"),
        ('at_ms = 1\naction = "kill"', "1: target is missing"),
        (
            'at_ms = 1\naction = "kill"\ntarget = "az-d"',
            "4: target: 'az-d' is not a target; there are az-a, az-b, az-c, 0001-002, all,",
        ),
        (
            'at_ms = 1\naction = "kill"\ntarget = "0001-004"',
            "4: target: there is no node '0001-004'; there are 0001-001 to 0002-003",
        ),
        (
            'at_ms = 1\naction = "kill"\ntarget = "primary:0003"',
            "4: target: there is no shard '0003'; there are 0001 to 0002",
        ),
        ('at_ms = 1\naction = "kill"\ntarget = "primary:"', "4: target: there is no shard ''"),
        ('at_ms = 1\naction = "kill"\ntarget = "primary"', "4: target: 'primary' is not a target"),
        ('at_ms = 1\naction = "kill"\ntarget = "all:0001"', "4: target: 'all:0001' is not a target"),
        ('at_ms = 1\naction = "kill"\ntarget = "az:az-a"', "4: target: 'az:az-a' is not a target"),
        (
            'at_ms = 1\naction = "kill"\ntarget = "shard:0001"',
            "4: target: 'shard:0001' does not go here; there are az-a,",
        ),
        (
            'at_ms = 1\naction = "kill"\ntarget = "same"',
            "4: target: no earlier step chooses its target at run time",
        ),
        ('at_ms = 1\naction = "isolate"\ntarget = "all"', "4: target: 'all' does not go here"),
        (
            'at_ms = 1\naction = "transfer"\ntarget = "0001-001"',
            "4: target: '0001-001' does not go here; there are shard:0001",
        ),
        ('at_ms = 1\naction = "cut"\nfrom = "az-a"', "1: to is missing"),
        ('at_ms = 1\naction = "cut"\nfrom = "az-a"\nto = "az-a"', "5: to: az-a has no link to itself"),
        ('at_ms = 1\naction = "cut"\nfrom = "all"\nto = "az-a"', "4: from: 'all' does not go here"),
        (
            'at_ms = 1\naction = "cut"\nfrom = "az-a"\nto = "az-b"\ntarget = "az-c"',
            "6: target: cut takes from, to, not this",
        ),
        (
            f"at_ms = 1\n{KILL}\ndelay_ms = 3",
            "5: delay_ms: kill takes target, lose_unsynced, silent, not this",
        ),
        (f"at_ms = 1\n{KILL}\ncolour = 3", "5: colour: is unknown here; there are at_ms, when,"),
        (f'at_ms = 1\n{KILL}\n"a\\nb" = 3', "5: a b: is unknown here"),
        (f"at_ms = 1\n{KILL}\nlose_unsynced = 1", "5: lose_unsynced: must be true or false, not 1"),
        (
            'at_ms = 1\naction = "start"\ntarget = "az-a"\nfor_ms = 3',
            "5: for_ms: start cannot be undone; only these actions can: kill,",
        ),
        (
            'at_ms = 1\naction = "isolate"\ntarget = "az-a"\ndirection = "up"',
            "5: direction: 'up' is unknown; there are both, in, out",
        ),
        ('at_ms = 1\naction = "slow"\ntarget = "az-a"', "1: delay_ms is missing; it must be a whole number"),
        (
            'at_ms = 1\naction = "slow"\ntarget = "az-a"\ndelay_ms = 0',
            "5: delay_ms: must be from 1 to 60000, not 0",
        ),
        ('at_ms = 1\naction = "lossy"\ntarget = "all"', "1: lossy needs drop_percent or duplicate_percent"),
        (
            'at_ms = 1\naction = "lossy"\ntarget = "all"\ndrop_percent = 101',
            "5: drop_percent: must be from 0 to 100",
        ),
        ('at_ms = 1\naction = "clock_jump"\ntarget = "all"\njump_ms = 0', "5: jump_ms: must not be 0"),
        (
            'at_ms = 1\naction = "clock_drift"\ntarget = "all"\npercent = 21',
            "5: percent: must be from -20 to 20",
        ),
        (
            'at_ms = 1\naction = "clock_drift"\ntarget = "all"\npercent = -17',
            "5: percent: clocks at 100 % and 83 % of true time",
        ),
    ],
)
def test_a_mistake_in_a_step_is_one_line(step: str, message: str) -> None:
    found = error_of_steps(step)
    assert found.startswith(message), found


@pytest.mark.parametrize(
    ("steps", "message"),
    [
        ((f"at_ms = 5\n{KILL}", f"at_ms = 4\n{KILL}"), "6: at_ms: 4 is before 5 of a step above"),
        (
            (
                'when = "serving"\naction = "kill"\ntarget = "random_az"',
                'at_ms = 4\naction = "start"\ntarget = "same"',
            ),
            "6: at_ms: the step at line 12 may not have found its target by then; use when",
        ),
        (
            (f"at_ms = 1\n{KILL}", 'at_ms = 2\naction = "start"\ntarget = "same"'),
            "8: target: no earlier step chooses its target at run time (primary:0001, primary_az:0001,",
        ),
        (
            (
                'at_ms = 1\naction = "clock_drift"\ntarget = "az-a"\npercent = 10',
                'at_ms = 1\naction = "clock_drift"\ntarget = "az-b"\npercent = -10',
            ),
            "10: percent: clocks at 110 % and 90 % of true time are more than 20 % apart",
        ),
    ],
)
def test_step_that_conflicts_with_earlier_steps_is_refused(steps: tuple[str, ...], message: str) -> None:
    found = error_of_steps(*steps)
    assert found.startswith(message), found


@pytest.mark.parametrize(
    ("cluster", "target", "message"),
    [
        ('azs = ["a", "b"]', "minority", "a cluster with 2 AZs has no minority"),
        ("replicas = 0", "replica:0001", "shard 0001 has no replica"),
        ('azs = ["x", "y", "z"]', "az-a", "'az-a' is not a target; there are x, y, z, 0001-002,"),
    ],
)
def test_a_target_that_this_cluster_does_not_have_is_refused(cluster: str, target: str, message: str) -> None:
    base = BASE.replace("shards = 2", cluster)
    found = error_of_steps(f'at_ms = 1\naction = "kill"\ntarget = "{target}"', base=base)
    assert found.startswith(f"4: target: {message}"), found


def test_messages_quote_the_given_file_name_on_one_line() -> None:
    with pytest.raises(ConfigError) as caught:
        parse_scenario("", "some/where/x\ny.toml")
    assert str(caught.value) == "some/where/x y.toml:1: title is missing; it must be a string"
    assert parse_scenario(BASE, "some/where/x.toml").name == "x"


# -- the files of the project ------------------------------------------------------------------------------


@pytest.mark.parametrize("name", sorted(FILES))
def test_every_file_is_a_scenario_of_some_seconds_under_load(name: str) -> None:
    scenario = parse_scenario(FILES[name], f"{name}.toml")
    assert scenario.name == name
    assert 10_000 <= scenario.duration_ms <= 20_000
    assert 80 <= sum(workload.ops_per_second for workload in scenario.workloads) <= 120
    uses = {"session", "leaderboard", "stream", "geo", "bank"}
    errands = {"queue", "script", "message", "broadcast"}
    forwarded = dict.fromkeys(("router", "plain"), frozenset({"counter", "queue", "broadcast"}))
    expected = {"uses": uses, "errands": errands | {"transaction"}, **forwarded}.get(
        name.partition("_")[0], set(WORKLOADS) - uses - errands - {"small", "pipeline"}
    )
    if scenario.router is not None and scenario.router.read_from != "primary":
        expected = {"counter", "register"}  # they read
    if name.startswith("incident_"):
        assert "\nSource: " in scenario.story
    else:
        assert {workload.kind for workload in scenario.workloads} == expected
    assert scenario.steps
    assert len(scenario.title) <= 80
    assert 200 <= len(scenario.story) <= 700
    assert scenario.expect.lost == scenario.expect.stale_reads == 0
    assert scenario.expect.linearizable and scenario.expect.replicas_agree and scenario.expect.serves


def test_scenario_files_use_almost_every_action() -> None:
    used = {step.action for name, text in FILES.items() for step in parse_scenario(text, name).steps}
    assert set(ACTIONS) - used == {"resume"}


def test_scenarios_that_expect_async_losses_isolate_a_primary_or_cut_all_power() -> None:
    """A scenario that expects `async` to lose writes must contain a fault that causes such a loss."""
    strong = {}
    for name, text in FILES.items():
        scenario = parse_scenario(text, name)
        asynchronous = scenario.expect.of("async")
        if asynchronous is not None and asynchronous.lost_min > 0:
            strong[name] = scenario
    assert {"az_loss", "power_cut_all", "az_partition_symmetric", "minority_serves_nothing"} <= set(strong)
    for name, scenario in strong.items():
        assert any(
            (
                step.action == "isolate"
                and step.target is not None
                and step.target.kind in ("primary_az", "primary_region", "minority")
            )
            or (step.action == "power_cut" and step.target == Target("all"))
            for step in scenario.steps
        ), name


# -- any input ---------------------------------------------------------------------------------------------

WORDS = sorted({word for text in FILES.values() for word in re.findall(r"[\w.:-]+|[^\w\s]", text)})
junk = st.sampled_from(
    [*WORDS, *"\n\"'[]{}\0\r\té", '"""', "[[", "]]", "-1", "1e9", "nan", "9" * 30, "true", "[]"]
)


@st.composite
def mutated(draw: st.DrawFn) -> str:
    """Draw a real scenario file with a few words replaced, inserted, duplicated or removed."""
    text = FILES[draw(st.sampled_from(sorted(FILES)))]
    for _ in range(draw(st.integers(1, 4))):
        spans = [match.span() for match in re.finditer(r"[\w.:-]+|[^\w\s]|\n", text)]
        begin, end = spans[draw(st.integers(0, len(spans) - 1))]
        kind = draw(st.sampled_from(["replace", "insert", "cut", "double"]))
        if kind == "replace":
            text = text[:begin] + draw(junk) + text[end:]
        elif kind == "insert":
            text = text[:begin] + draw(junk) + text[begin:]
        elif kind == "cut":
            text = text[:begin] + text[begin + draw(st.integers(1, 300)) :]
        else:
            line_end = text.find("\n", begin) + 1
            text = text[:line_end] + text[text.rfind("\n", 0, begin) + 1 :]
    return text


def scenario_or_one_line(text: str) -> None:
    try:
        scenario = parse(text)
    except ConfigError as error:
        assert re.fullmatch(r"a\.toml:[1-9]\d*: [^\n\r]{1,600}", str(error)), str(error)
        assert int(str(error).split(":")[1]) <= text.count("\n") + 1
        assert str(error).isprintable()
    else:
        assert scenario.workloads and scenario.title


@given(mutated())
@settings(max_examples=200)
def test_a_mutated_file_is_a_scenario_or_one_clear_line(text: str) -> None:
    scenario_or_one_line(text)


@given(st.text(max_size=60) | st.lists(junk, max_size=30).map("".join))
@settings(max_examples=200)
def test_any_text_is_a_scenario_or_one_clear_line(text: str) -> None:
    scenario_or_one_line(text)


top_keys = st.sampled_from(
    ["title", "story", "duration_ms", "subjects", "cluster", "raft", "workloads", "steps", "expect"]
)


@pytest.mark.nightly
@given(st.dictionaries(top_keys, values))
@settings(max_examples=150)
def test_any_value_in_the_place_of_another_is_one_clear_line(document: dict[str, Any]) -> None:
    base = tomllib.loads(FILES["az_loss"])
    scenario_or_one_line(tomli_w.dumps({**base, **document}))


def test_quoted_values_in_messages_are_short_and_printable() -> None:
    assert shown("a\nb") == "'a\\nb'"
    assert len(shown("x" * 1000)) < 50
    assert shown(1 << 20_000) == "a number that large"
    assert one_line("a\x1b[2J\n b\ud800") == "a [2J b "
    with pytest.raises(ConfigError, match="is unknown here"):
        read_toml('"\\u001b" = 1', "a.toml").only("b")


PASTED = """
title = "{title}"
story = "{title}"
duration_ms = 1000
[[workloads]]
kind = "set"
clients = 1
ops_per_second = 1
keys = 1
"""


@pytest.mark.parametrize("char", "\u00a0\u202f\u2009\u3000\u00ad\u200b\u200c\u200e\ufeff\uf8ff\U000e0067")
def test_pasted_text_keeps_its_special_spaces_and_invisible_characters(char):
    step = f'[[steps]]\nat_ms = 0\naction = "kill"\ntarget = "primary:key=a{char}b"'
    scenario = parse_scenario(PASTED.format(title=f"Zone{char}A") + step, "pasted.toml")
    assert scenario.title == scenario.story == f"Zone{char}A"
    assert scenario.steps[0].target.selector == f"key=a{char}b"


def test_pasted_text_loses_its_tabs_and_changes_of_direction():
    assert parse_scenario(PASTED.format(title="\u202eZone\tA\u202c"), "pasted.toml").title == "Zone A"


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("story = ", "story\u00a0= ", r":3: not TOML: .*U\+00A0 NO-BREAK SPACE"),
        ('"set"', "\u201cset\u201d", r":6: not TOML: .*U\+201C LEFT DOUBLE QUOTATION MARK"),
        ('"A"', '"\u200b\u00a0"', "title: must not be empty"),
        ('"A"', '"A\u2028B"', "title: must be one line"),
    ],
)
def test_error_names_the_pasted_character_that_cannot_be_used(old, new, error):
    with pytest.raises(ConfigError, match=error):
        parse_scenario(PASTED.format(title="A").replace(old, new), "pasted.toml")


def test_step_on_the_router_implies_a_router_and_only_kills_or_starts_it():
    text = PASTED.format(title="A") + '[[steps]]\nat_ms = 0\naction = "kill"\ntarget = "router"\n'
    assert parse_scenario(text, "router.toml").router is not None
    with pytest.raises(ConfigError, match="does not go here"):
        parse_scenario(text.replace("kill", "isolate"), "router.toml")
    with pytest.raises(ConfigError, match="has no disk"):
        parse_scenario(text + "lose_unsynced = true", "router.toml")
