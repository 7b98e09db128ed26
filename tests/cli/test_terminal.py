"""Users' text is printed as it is: no markup is interpreted, and no control character reaches the
terminal."""

import io
import json
import queue
import re
import subprocess
import sys
from pathlib import Path

import pytest
from rich.progress import Progress
from rich.table import Table
from rich.text import Text

from azimuth.cli import output
from azimuth.cli.output import LiteralConsole, print_json, text_column
from azimuth.cli.terminal import EscapingStream
from azimuth.cli.testing.run_options import spinner
from azimuth.cluster.operations.progress import Part
from tests.support.programs import AZIMUTH

MARKUP = "[bold]EUR[/x] :smile:"
CONTROLS = "a\x1b]0;title\x07\x9b2J\x7f\u202eb"


def has_controls(text: str) -> bool:
    return bool(re.search("\x1b\\]|[\x07\x9b\x7f\u202e]", text))


@pytest.fixture
def screen(monkeypatch: pytest.MonkeyPatch) -> io.StringIO:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    return io.StringIO()


def test_table_shows_text_literally_and_keeps_its_own_colours(screen: io.StringIO) -> None:
    table = Table(MARKUP, "second column", title=MARKUP, caption=CONTROLS)
    table.add_row(MARKUP, Text(CONTROLS, "red"))
    LiteralConsole(file=EscapingStream(screen), width=200).print(table, MARKUP, CONTROLS, highlight=False)
    assert screen.getvalue().count(MARKUP) == 4
    assert not has_controls(screen.getvalue())
    assert "\x1b[31m" in screen.getvalue()


def test_progress_bar_and_spinner_show_text_literally(
    screen: io.StringIO, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Progress(text_column("{task.description}"), console=LiteralConsole(file=screen, width=200)) as bar:
        bar.add_task(f"bar {MARKUP}{CONTROLS}")
    monkeypatch.setattr(sys, "stderr", EscapingStream(screen))
    with spinner(MARKUP) as status:
        status.set_text(f"spinner {MARKUP}{CONTROLS}")
    assert f"bar {MARKUP}" in screen.getvalue() and f"spinner {MARKUP}" in screen.getvalue()
    assert not has_controls(screen.getvalue())


def test_escaped_json_keeps_its_meaning(screen: io.StringIO, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", EscapingStream(screen))
    print_json({"key": CONTROLS})
    assert not has_controls(screen.getvalue())
    assert json.loads(screen.getvalue()) == {"key": CONTROLS}


@pytest.mark.process
def test_error_message_of_a_command_has_no_control_characters(tmp_path: Path) -> None:
    command = [*AZIMUTH, "status", "--dir", str(tmp_path / CONTROLS)]
    done = subprocess.run(command, capture_output=True, encoding="utf-8")
    assert "a\\u001b]0;title" in done.stderr and not has_controls(done.stderr)


def test_commands_use_no_part_of_rich_that_interprets_markup() -> None:
    unsafe = re.compile(
        r"\bConsole\(|\bTextColumn\(|from_markup|from_ansi|markup=True|console\.status\((?!Text)"
    )
    files = [path for path in (Path(__file__).parents[2] / "cli").rglob("*.py") if path.name != "output.py"]
    assert files and not [path for path in files if unsafe.search(path.read_text(encoding="utf-8"))]


def test_long_job_prints_its_latest_progress_to_a_pipe(monkeypatch):
    lines = queue.Queue()
    monkeypatch.setattr(output, "PROGRESS_LINE_S", 0.001)
    monkeypatch.setattr(output.click, "echo", lambda line, err: lines.put((line, err)))
    with output.progress("checking", in_pipe=True) as on_progress:
        assert lines.get(timeout=60) == ("checking", True)
        on_progress(Part("250 keys", 250, 1000))
        while (line := lines.get(timeout=60)[0]) == "checking":
            pass
    assert line == "250 keys (25%)"
