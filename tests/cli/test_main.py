"""Signal handling and exit codes of the entry point, from import to exit."""

import ast
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from azimuth.cli import commands
from azimuth.cli.main import Ending
from tests.support.waiting import DEADLINE_S

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

INTERRUPTED_AT_AN_IMPORT = """
import os, signal, sys

class Impatient:
    def find_spec(self, name, path=None, target=None):
        if name == "grpc":
            for number in (signal.SIGINT, signal.SIGHUP, signal.SIGINT):
                os.kill(os.getpid(), number)

sys.meta_path.insert(0, Impatient())
sys.argv = ["azimuth", "status"]
from azimuth.cli.main import main
main()
"""


def run(*argv: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "COLUMNS": "100", "TERM": "dumb"}
    return subprocess.run(
        [sys.executable, "-P", *argv], capture_output=True, text=True, timeout=DEADLINE_S, env=environment
    )


@pytest.fixture
def ending() -> Iterator[Ending]:
    saved = {number: signal.signal(number, signal.SIG_DFL) for number in SIGNALS}
    yield Ending()
    for number, handler in saved.items():
        signal.signal(number, handler)


@pytest.mark.process
def test_ctrl_c_during_imports_exits_silently() -> None:
    result = run("-c", INTERRUPTED_AT_AN_IMPORT)
    assert (result.returncode, result.stdout, result.stderr) in ((130, "", ""), (129, "", ""))


@pytest.mark.parametrize("first", SIGNALS)
def test_first_signal_raises_and_later_ones_are_ignored(ending: Ending, first: signal.Signals) -> None:
    ending.listen()
    ending.ready()
    with pytest.raises((KeyboardInterrupt, SystemExit)) as caught:
        signal.raise_signal(first)
    wanted = None if first == signal.SIGINT else 128 + first
    assert getattr(caught.value, "code", None) == wanted
    for number in SIGNALS:
        signal.raise_signal(number)  # a repeated signal during cleanup


def test_signal_before_ready_is_raised_at_ready(ending: Ending) -> None:
    ending.listen()
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGINT)
    with pytest.raises(SystemExit) as caught:
        ending.ready()
    assert caught.value.code == 143


def test_signal_raises_again_after_the_quiet_period(ending: Ending) -> None:
    ending.listen()
    ending.ready()
    ending.quiet_s = 0
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)


def test_a_signal_that_the_parent_ignores_stays_ignored(ending: Ending) -> None:
    """`nohup azimuth up`, or `azimuth up &` in a script."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    ending.listen()
    ending.ready()
    assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    signal.raise_signal(signal.SIGHUP)


@pytest.mark.process
def test_closed_stdout_is_not_an_error() -> None:
    """`azimuth … >&-`"""
    script = (
        "import sys; from azimuth.cli import main; main.open_what_is_closed(); print(1); sys.stdout.flush()"
    )
    result = subprocess.run(
        ["sh", "-c", 'exec "$@" >&-', "sh", sys.executable, "-c", script], timeout=DEADLINE_S
    )
    assert result.returncode == 0


@pytest.mark.process
def test_a_group_without_a_command_shows_its_help() -> None:
    result = run("-m", "azimuth.cli.main", "az")
    assert (result.returncode, result.stdout) == (2, "")
    lines = result.stderr.splitlines()
    assert lines[0] == "Usage: azimuth az [OPTIONS] COMMAND [ARGS]..."
    assert "Commands:" in lines


def test_a_group_is_loaded_with_all_its_commands() -> None:
    """If a module adds commands to another module's group, PLACES must name the adding module."""
    root = Path(commands.__file__).parent
    for path in root.rglob("*.py"):
        module = ".".join(path.relative_to(root).with_suffix("").parts)
        source = path.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("azimuth.cli."):
                for name in (alias.name for alias in node.names):
                    if re.search(rf"\b{name}\.(command|add_command|group)\(", source):
                        assert f"{module}:{name}" in commands.PLACES.values()
