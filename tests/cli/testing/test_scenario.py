"""`azimuth scenario` finds files by name and path, shows and checks them, and prints errors as FILE:LINE."""

import json
import re
from dataclasses import fields
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import azimuth.cli.testing.scenario as subject
from azimuth.cli.commands import cli
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.scenario.schema import Expect
from azimuth.testing import Scenario

pytestmark = pytest.mark.nightly

ROOT = Path(__file__).resolve().parents[3]
NAMES = sorted(path.stem for path in (ROOT / "scenarios").glob("*.toml"))
GOOD = """\
title = "Mine"
story = "It is short."
duration_ms = 2000
[[workloads]]
kind = "counter"
clients = 1
ops_per_second = 10
keys = 1
[[steps]]
when = "serving"
after_ms = 100
action = "restart"
target = "each_az"
every_ms = 600
"""


def scenario(*arguments: str) -> Result:
    return CliRunner().invoke(cli, ["scenario", *arguments], env={"COLUMNS": "160"})


def test_byte_order_mark_is_accepted(here: Path) -> None:
    (here / "mine.toml").write_text(GOOD, encoding="utf-8-sig")
    assert subject.load(here / "mine.toml").title == "Mine"


# -- finding -----------------------------------------------------------------------------------------------


def test_a_name_is_found_in_the_checkout_from_anywhere(here: Path) -> None:
    assert subject.find("az_loss") == subject.find("az_loss.toml") == ROOT / "scenarios" / "az_loss.toml"


def test_local_scenarios_folder_takes_precedence_and_adds_names(here: Path) -> None:
    (here / "scenarios").mkdir()
    for name in ("az_loss", "mine"):
        (here / "scenarios" / f"{name}.toml").write_text(GOOD)
    assert subject.find("az_loss") == Path("scenarios/az_loss.toml")
    assert [path.stem for path in subject.known_files()] == sorted([*NAMES, "mine"])


def test_path_takes_precedence_over_names(here: Path) -> None:
    (here / "az_loss").write_text(GOOD)
    assert subject.find("az_loss") == Path("az_loss")
    assert subject.load(Path("az_loss")).title == "Mine"


def test_missing_scenario_folder_is_reported(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subject, "BESIDE_PACKAGE", here / "nowhere")
    result = scenario("list")
    assert (result.exit_code, result.output) == (
        1,
        "Error: there is no *.toml file in ./scenarios\n",
    )
    with pytest.raises(
        ConfigError, match=r"no scenario 'az_loss'; there is no \*\.toml file in \./scenarios; give a path"
    ):
        subject.find("az_loss")
    result = scenario("run", "--all", "--on", "sim")
    assert isinstance(result.exception, ConfigError), "a CI job that runs nothing must not be green"
    assert "--all found no scenario" in str(result.exception)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("nonsense", "no scenario 'nonsense'; there are az_drain, az_flapping, "),
        ("", "no scenario ''; there are "),
        ("no/such.toml", "no/such.toml: no such file"),
        ("such.toml", "such.toml: no such file"),
        ("/", "/: no such file"),
        ("a\nb", "no scenario 'a\\nb'; there are "),
        ("a\0b", "no scenario 'a\\x00b'; there are "),
        ("x" * 5000, "no scenario 'xxx"),
    ],
)
def test_unknown_scenario_gives_a_one_line_error(here: Path, name: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        subject.find(name)
    assert str(caught.value).startswith(message)
    assert str(caught.value).isprintable()


def test_unreadable_file_gives_a_one_line_error(here: Path) -> None:
    (here / "latin.toml").write_bytes(b'title = "x"\nstory = "\xe9"\n')
    (here / "large.toml").write_text("# " + "x" * 300_000)
    (here / "directory.toml").mkdir()
    for name, message in (
        ("latin.toml", "latin.toml:2: not UTF-8; save the file as UTF-8"),
        ("large.toml", "large.toml: larger than 64 kB; this is not a scenario"),
        ("directory.toml", "directory.toml: is a directory"),
        ("gone.toml", "gone.toml: no such file or directory"),
    ):
        with pytest.raises(ConfigError) as caught:
            subject.load(Path(name))
        assert str(caught.value) == message


# -- list, show, check -------------------------------------------------------------------------------------


def test_list_names_every_scenario_and_where_it_can_run(here: Path) -> None:
    result = scenario("list")
    assert result.exit_code == 0
    for name in NAMES:
        assert re.search(rf"^{name} ", result.output, re.M)
    assert re.search(r"^clock_drift .* simulator, processes *$", result.output, re.M)
    assert re.search(r"^az_loss .* simulator, processes *$", result.output, re.M)


def test_list_json_is_one_object(here: Path) -> None:
    rows = {row["name"]: row for row in json.loads(scenario("list", "--json").output)["scenarios"]}
    assert sorted(rows) == NAMES
    assert rows["power_cut_all"]["runs_live"] is True
    assert rows["az_loss"] == {
        "name": "az_loss",
        "path": str(ROOT / "scenarios" / "az_loss.toml"),
        "title": "An availability zone is lost in the middle of writes, and comes back",
        "duration_ms": 12000,
        "steps": 4,
        "runs_live": True,
        "subjects": ["azimuth", "async", "pysyncobj"],
    }


def test_list_continues_after_a_broken_file_and_fails(here: Path) -> None:
    (here / "scenarios").mkdir()
    (here / "scenarios" / "broken.toml").write_text("title = 3")
    result = scenario("list")
    assert result.exit_code == 1
    assert result.stderr == "scenarios/broken.toml:1: title: must be a string, not 3\n"
    assert "az_loss" in result.stdout


@pytest.mark.parametrize("name", NAMES)
def test_show_prints_every_step(here: Path, name: str) -> None:
    result = scenario("show", name)
    assert result.exit_code == 0
    parsed = subject.load(subject.find(name))
    assert parsed.title in result.output
    for step in parsed.steps:
        assert re.search(rf"^ *{step.line}  .*\b{step.action}\b", result.output, re.M)
    assert "no lost write" in result.output


def test_show_lists_every_limit(here: Path) -> None:
    names = [each.name for each in fields(Expect) if each.name.endswith(("_min", "_max"))]
    limits = {name: 700 + number for number, name in enumerate(sorted(names, reverse=True))}
    isolate = {"at_ms": 100, "action": "isolate", "target": "az-a"}
    Scenario.build(steps=[isolate], expect=limits).save(here / "mine.toml")
    shown = scenario("show", "mine.toml").output
    assert len(limits) > 8 and all(f"{name} = {value}" in shown for name, value in limits.items())


def test_show_draws_a_timeline(here: Path) -> None:
    """A repetition starts at ● and lasts along ━. A step that waits for a condition has no bar."""
    result = scenario("show", "az_flapping")
    bar = re.search(r"[●━ ]*●[●━ ]*", result.output)
    assert bar is not None and bar[0].count("●") == 8
    (here / "mine.toml").write_text(GOOD)
    shown = scenario("show", "mine.toml").output
    assert "serving + 100 ms" in shown and "restart each_az every 600 ms" in shown and "●" not in shown
    (here / "mine.toml").write_text(GOOD.replace('when = "serving"\nafter_ms = 100', "at_ms = 0"))
    assert scenario("show", "mine.toml").output.count("●") == 3


def test_show_does_not_interpret_markup_or_escape_sequences(here: Path) -> None:
    (here / "mine.toml").write_text(GOOD.replace("Mine", "[red]Mine[/red]"))
    assert "[red]Mine[/red]" in scenario("show", "mine.toml").output
    (here / "mine.toml").write_text(GOOD.replace("Mine", "\\u001b[2JMine"))
    result = scenario("show", "mine.toml")
    assert isinstance(result.exception, ConfigError)
    assert (
        str(result.exception)
        == "mine.toml:1: title: must be plain text, without the control character U+001B"
    )


def test_check_prints_one_line_per_file(here: Path) -> None:
    (here / "good.toml").write_text(GOOD)
    (here / "bad.toml").write_text(GOOD.replace('target = "each_az"', 'target = "az-z"'))
    good = scenario("check", "good.toml", "az_loss")
    assert good.exit_code == 0
    assert good.output.splitlines()[0] == "good.toml: ok, 2 s, 1 step, 1 workload"
    assert good.output.count("\n") == 2
    both = scenario("check", "good.toml", "bad.toml", "gone.toml")
    assert both.exit_code == 1
    assert both.stdout == "good.toml: ok, 2 s, 1 step, 1 workload\n"
    first, second = both.stderr.splitlines()
    assert first.startswith(
        "bad.toml:13: target: 'az-z' is not a target; there are az-a, az-b, az-c, 0001-002, all,"
    )
    assert second == "gone.toml: no such file"


def test_check_json_is_one_object(here: Path) -> None:
    (here / "good.toml").write_text(GOOD)
    result = scenario("check", "--json", "good.toml", "gone.toml")
    assert result.exit_code == 1
    assert json.loads(result.stdout) == {
        "ok": False,
        "files": [
            {"file": "good.toml", "ok": True, "error": None},
            {"file": "gone.toml", "ok": False, "error": "gone.toml: no such file"},
        ],
    }


def test_all_bundled_scenarios_are_valid(here: Path) -> None:
    result = scenario("check", *NAMES)
    assert (result.exit_code, result.output.count(": ok, ")) == (0, len(NAMES))
