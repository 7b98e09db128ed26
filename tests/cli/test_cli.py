"""The command line as a user sees it: help with examples, one-line errors, exit codes, and no tracebacks."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.status import judge
from azimuth.cluster.control.local.up import UpOptions, plan, up
from tests.cli.in_process import azimuth
from tests.support.launcher_fixtures import FAKE_NODE, MakeLauncher
from tests.support.programs import AZIMUTH
from tests.support.waiting import DEADLINE_S


def commands(group: click.Group, prefix: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    for name, command in sorted(group.commands.items()):
        yield (*prefix, name)
        if isinstance(command, click.Group):
            yield from commands(command, (*prefix, name))


def test_no_released_command_was_removed() -> None:
    names = {" ".join(path) for path in commands(cli)}
    zone = {
        f"az {name}" for name in ("kill", "start", "pause", "resume", "isolate", "heal", "drain", "undrain")
    }
    one = {f"node {name}" for name in ("kill", "start", "pause", "resume", "replace", "run")}
    files = {f"scenario {name}" for name in ("list", "show", "check", "run")}
    simulator = {f"sim {name}" for name in ("run", "sweep", "shrink", "determinism")}
    saved = "create list describe delete copy verify export restore import"
    snapshots = {f"snapshot {name}" for name in saved.split()}
    people = {f"user {name}" for name in ("create", "update", "delete", "list")}
    lists = {f"acl {name}" for name in ("create", "update", "delete", "apply", "list")}
    shards = {"shard", "shard add", "shard remove", "example", "example list", "example run"}
    slots = {"slots", "slots cancel", "slots list", "slots move", "slots rebalance"}
    parameters = {"parameters", "parameters list", "parameters set"}
    top = "up down status failover events logs metrics demo bench az node scenario sim chaos snapshot"
    ours = zone | one | files | simulator | snapshots | people | lists | slots | shards | parameters
    assert {*top.split(), "user", "acl", "certs"} | ours <= names, "programs call them"


@pytest.mark.parametrize("path", [(), *commands(cli)], ids=" ".join)
def test_help_contains_an_example(path: tuple[str, ...]) -> None:
    result = CliRunner().invoke(cli, [*path, "--help"])
    assert result.exit_code == 0
    assert f"azimuth {' '.join(path)}".strip() in result.output.replace("cli", "azimuth", 1)
    assert "Example" in result.output or not path
    assert "azimuth " in result.output.partition("Options:")[0]
    assert "\b" not in result.output and "u0008" not in result.output  # a paragraph marker out of place


@pytest.mark.process
def test_subprocess_gives_the_same_output_and_exit_code() -> None:
    for arguments in ((), ("--version",), ("status", "--dir", "/dev/null")):
        argv = [*AZIMUTH, *arguments]
        environment = {**os.environ, "COLUMNS": "200", "TERM": "dumb"}
        real = subprocess.run(argv, capture_output=True, text=True, env=environment, stdin=subprocess.DEVNULL)
        here = azimuth(*arguments)
        assert (real.returncode, real.stdout, real.stderr) == (here.returncode, here.stdout, here.stderr)
    assert azimuth("--version").stdout.startswith("azimuth 0.")
    assert "azimuth up" in azimuth().stdout


@pytest.mark.process
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["nonsense"], "No such command 'nonsense'"),
        (["up", "--nonsense"], "No such option"),
        (["up", "--shards", "many"], "'many' is not a valid integer"),
        (["up", "--shards", "-1"], "-1 is not between"),
        (["up", "--port", "99999"], "99999"),
        (["up", "--azs", ""], "azs"),
        (["up", "--azs", "a,b"], "no majority"),
        (["up", "--engine", "/no/such/engine"], "no such file"),
        (["up", "--engine", "/bin/true"], "neither a Valkey nor a Redis"),
        (["up", "--dir", "/proc/nope/deep"], "does not exist"),
        (["up", "--dir", "/dev/null"], "not a directory"),
        (["up", "--election-timeout-ms", "fast"], "is not MIN,MAX"),
        (["up", "--election-timeout-ms", "300,100"], "MAX above MIN"),
        (["status"], "no cluster in"),
        (["down"], "no cluster in"),
        (["az", "kill", "az-a"], "no cluster in"),
        (["az", "kill"], "Missing argument 'AZ'"),
        (["node", "start", "0001-001"], "no cluster in"),
        (["node", "run", "--config", "none.toml", "--node", "0001-001"], "none.toml"),
        (["logs", "0001-001"], "no cluster in"),
        (["snapshot", "create"], "give a NAME, or --automatic"),
        (["snapshot", "create", "x", "--automatic"], "give a NAME, or --automatic"),
        (["snapshot", "create", "x"], "no cluster in"),
        (["snapshot", "describe", "x"], "no snapshot x in"),
        (["snapshot", "describe", "../x"], "must be letters, digits and '-'"),
        (["snapshot", "list", "--store", "ftp://x"], "must be a directory or s3://BUCKET/PREFIX"),
        (["snapshot", "list", "--store", ""], "the store's name is empty"),
        (["snapshot", "export", "x", "--to", ""], "Invalid value for '--to': the path is empty"),
        (["snapshot", "list", "--dir", ""], "Invalid value for '--dir': the path is empty"),
        (["snapshot", "restore", "x"], "Missing option '--dir'"),
        (["snapshot", "restore", "x", "--dir", "new"], "no snapshot x in"),
        (["snapshot", "export", "x", "--to", "rdb"], "no snapshot x in"),
        (["snapshot", "import", "none.rdb"], "no such file"),
        (["snapshot", "import", "/etc/passwd", "--dir", "new"], "Wrong signature"),
        (["bench", "--only", "P77"], "no measurement 'P77'; there are set"),
    ],
)
def test_usage_error_is_one_line_and_creates_nothing(
    tmp_path: Path, arguments: list[str], words: str
) -> None:
    result = azimuth(*arguments, cwd=tmp_path)
    assert result.returncode not in (0, None)
    assert words in result.stderr
    assert result.stderr.startswith("azimuth: ")
    assert len(result.stderr.splitlines()) == 1
    assert result.stdout == ""
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "text",
    [
        "",
        "shards = 3",
        "not toml at all [",
        'cluster_id = "x"\nname = "y"\nazs = []\ncolour = "red"\n',
        "\x00\xff",
    ],
)
def test_invalid_cluster_toml_gives_a_one_line_error(tmp_path: Path, text: str) -> None:
    (tmp_path / ".azimuth").mkdir()
    (tmp_path / ".azimuth" / "cluster.toml").write_bytes(text.encode("latin-1"))
    for arguments in (["status"], ["up"], ["az", "kill", "az-a"], ["down"]):
        result = azimuth(*arguments, cwd=tmp_path)
        assert result.returncode == 1
        assert result.stderr.startswith("azimuth: ")
        assert "cluster.toml" in result.stderr
        assert len(result.stderr.splitlines()) == 1


@pytest.mark.parametrize(
    "arguments", [["down"], ["down", "--wipe"], ["az", "kill", "az-a"], ["status"]], ids=str
)
def test_nothing_is_written_into_a_directory_without_a_cluster(tmp_path: Path, arguments: list[str]) -> None:
    (tmp_path / "thesis.tex").write_text("years of work")
    result = azimuth(*arguments, "--dir", str(tmp_path))
    assert result.returncode == 1
    assert result.stderr.startswith(f"azimuth: no cluster in {tmp_path}")
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.tex"]


@pytest.mark.process
def test_commands_on_a_running_cluster(
    make_launcher: MakeLauncher, options: UpOptions, tmp_path: Path
) -> None:
    """The nodes are fakes. The commands cannot distinguish them from real ones as long as they start none."""
    launcher = make_launcher()
    up(launcher, options)
    where = ["--dir", str(launcher.directory)]

    def run(*arguments: str) -> str:
        result = azimuth(*arguments, *where)
        assert result.returncode == 0, result.stderr
        assert result.stderr == ""
        return result.stdout

    assert "already running" in run("up")
    assert json.loads(run("up", "--json"))["started"] == []
    overview = json.loads(run("status", "--json"))
    assert overview["shards"][0]["primary"] == "0001-001"
    table = run("status")
    assert "0001-003" in table and "az-c" in table and f"127.0.0.1:{options.port}" in table
    assert run("az", "pause", "az-b") == "az-b: paused 0001-002\n"
    assert run("az", "pause", "az-b") == "az-b: paused already, nothing to do\n"
    assert run("az", "start", "az-b") == "az-b: 0001-002 paused; use resume\n"
    assert run("az", "resume", "az-b") == "az-b: resumed 0001-002\n"
    assert run("az", "resume", "az-b") == "az-b: not paused, nothing to do\n"
    assert run("az", "isolate", "az-c") == "az-c: isolated\n"
    assert run("az", "isolate", "az-c") == "az-c: isolated already, nothing to do\n"
    assert run("az", "heal", "az-c") == "az-c: healed\n"
    assert run("az", "heal", "az-c") == "az-c: not isolated, nothing to do\n"
    assert run("az", "start", "az-a") == "az-a: running already, nothing to do\n"
    assert run("node", "kill", "0001-003") == "0001-003: killed 0001-003\n"
    assert run("node", "kill", "0001-003") == "0001-003: dead already, nothing to do\n"
    assert run("node", "pause", "0001-003") == "0001-003: not running, nothing to do\n"
    assert run("az", "kill", "az-b") == "az-b: killed 0001-002\n"
    assert json.loads(run("logs", "0001-001", "-n", "1")) == {"event": "node_started"}
    assert "az-b is dead" in run("status")
    assert run("down") == "stopped 1 node\n"
    assert run("status").startswith("down: the cluster is stopped") and "dead" not in run("status")
    run("up")
    run("az", "kill", "az-a"), run("az", "kill", "az-b"), run("az", "kill", "az-c")
    assert run("status").startswith("down: no primary")
    assert run("down") == "no node was running\n"
    assert "deleted" in run("down", "--wipe")
    assert not launcher.directory.exists()


def test_status_watch_with_json_prints_one_object_per_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    looks = iter([{"look": 1}, {"look": 2}])

    def collect(*_: object) -> dict[str, int]:
        with suppress(StopIteration):
            return next(looks)
        raise KeyboardInterrupt

    monkeypatch.setattr("azimuth.cli.cluster.lifecycle.collect", collect)
    monkeypatch.setattr("azimuth.cli.cluster.lifecycle.WATCH_INTERVAL_S", 0)
    monkeypatch.setattr(Launcher, "admin", lambda *_, **__: nullcontext())
    shown = CliRunner().invoke(cli, ["status", "--watch", "--json"]).stdout
    assert [json.loads(line) for line in shown.splitlines()] == [{"look": 1}, {"look": 2}]


@pytest.mark.process
def test_unknown_names_are_answered_with_the_known_ones(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    up(launcher, options)
    wrong_az = azimuth("az", "kill", "az-x", "--dir", str(launcher.directory))
    assert (wrong_az.returncode, wrong_az.stdout) == (1, "")
    assert "this cluster has az-a, az-b, az-c" in wrong_az.stderr
    wrong_node = azimuth("logs", "0001-009", "--dir", str(launcher.directory))
    assert "this cluster has 0001-001, 0001-002, 0001-003" in wrong_node.stderr
    assert FAKE_NODE[0] == sys.executable


@pytest.mark.process
def test_following_a_log_ends_cleanly_on_ctrl_c(make_launcher: MakeLauncher, options: UpOptions) -> None:
    import signal

    launcher = make_launcher()
    up(launcher, options)
    argv = [
        *AZIMUTH,
        "logs",
        "0001-001",
        "-f",
        "--dir",
        str(launcher.directory),
    ]
    process = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        assert "launched" in process.stdout.readline()
        assert "node_started" in process.stdout.readline()
        with open(launcher.log_path(launcher.node("0001-001").id), "a", encoding="utf-8") as log:
            log.write("one more\n")
        assert process.stdout.readline() == "one more\n"
        process.send_signal(signal.SIGINT)
        _, complaints = process.communicate(timeout=DEADLINE_S)
    finally:
        process.kill()
        process.wait()
    assert (process.returncode, complaints.strip()) == (130, "")


def node_row(name: str, az: str, role: str | None = "replica", state: str = "running") -> dict[str, Any]:
    return {"id": name, "az": az, "role": role, "state": state}


@pytest.mark.parametrize(
    ("changes", "isolated", "verdict"),
    [
        ({}, [], ("ok", "all serve: 3 nodes in 1 shard")),
        ({"0001-002": (None, "dead")}, [], ("degraded", "az-b is dead")),
        (
            {"0001-003": ("rebuilding", "running")},
            ["az-b"],
            ("degraded", "az-c is rebuilding, az-b is isolated"),
        ),
        (
            {"0001-001": (None, "dead"), "0001-002": (None, "paused")},
            [],
            ("down", "no primary in shard 0001, az-a is dead, az-b is paused"),
        ),
    ],
)
def test_verdict_names_what_is_missing(
    changes: dict[str, tuple[str | None, str]], isolated: list[str], verdict: tuple[str, str]
) -> None:
    nodes = [
        node_row("0001-001", "az-a", "primary"),
        node_row("0001-002", "az-b"),
        node_row("0001-003", "az-c"),
    ]
    for node in nodes:
        node["role"], node["state"] = changes.get(node["id"], (node["role"], node["state"]))
    primary = "0001-001" if nodes[0]["role"] else None
    assert judge([{"id": "0001", "primary": primary, "nodes": nodes}], isolated) == verdict


@pytest.mark.process
def test_the_shell_completes_the_names_of_the_cluster(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    launcher.create(plan(options))

    def completed(*words: str) -> list[str]:
        environment = {"_AZIMUTH_COMPLETE": "bash_complete", "COMP_CWORD": str(len(words))}
        environment |= {"COMP_WORDS": " ".join(["azimuth", *words]), "AZIMUTH_DIR": str(launcher.directory)}
        shown = CliRunner().invoke(cli, [], env=environment, prog_name="azimuth").stdout
        return [line.removeprefix("plain,") for line in shown.splitlines() if line]

    assert completed("az", "kill", "") == ["az-a", "az-b", "az-c"]
    assert completed("logs", "0001-00") == ["0001-001", "0001-002", "0001-003"]
    assert completed("az", "kill", "--dir", "/dev/null", "") == []
