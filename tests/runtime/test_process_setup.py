"""Test logging to stderr, which may be a file on the disk that has failed."""

import json
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from azimuth.cluster.runtime.logs.events import AUDIT_NAME, History
from azimuth.cluster.runtime.logs.rotating_file import LineFile
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.process

FULL = Path("/dev/full")  # every write to it fails with ENOSPC

LOG_AND_EXIT = """
import sys
from azimuth.cluster.runtime.process_setup import JsonLog
log = JsonLog(node="0001-001")
for number in range(3000):
    log.error("disk_failed", number=number)
sys.exit(74)
"""


@pytest.mark.skipif(not FULL.exists(), reason="/dev/full is Linux's")
def test_logging_to_a_full_disk_does_not_change_the_exit_code() -> None:
    with FULL.open("wb") as full:
        result = subprocess.run([sys.executable, "-P", "-c", LOG_AND_EXIT], stderr=full, timeout=DEADLINE_S)
    assert result.returncode == 74


@pytest.mark.skipif(not FULL.exists(), reason="/dev/full is Linux's")
def test_startup_error_has_the_right_exit_code_when_stderr_is_full(tmp_path: Path) -> None:
    argv = ["--config", str(tmp_path / "none.toml"), "--node", "0001-001"]
    with FULL.open("wb") as full:
        ended = subprocess.run(
            [sys.executable, "-P", "-m", "azimuth.cluster.runtime.main", *argv],
            stderr=full,
            timeout=DEADLINE_S,
        )
    assert ended.returncode == 64


def test_each_event_is_one_line_of_json(tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-P", "-c", LOG_AND_EXIT], stderr=subprocess.PIPE, timeout=DEADLINE_S
    )
    lines = [json.loads(line) for line in result.stderr.splitlines()]
    assert [line["number"] for line in lines] == list(range(3000))
    assert {(line["event"], line["level"], line["node"]) for line in lines} == {
        ("disk_failed", "error", "0001-001")
    }


LOG_TO_A_FULL_PIPE = """
import sys
from azimuth.cluster.runtime.process_setup import JsonLog
log = JsonLog()
for number in range(10_000):
    log.info("filler", number=number, text="x" * 1000)
print("logged", flush=True)
sys.stdin.read()
"""


def test_logging_does_not_wait_for_a_full_pipe_and_reports_what_it_has_dropped() -> None:
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-P", "-c", LOG_TO_A_FULL_PIPE], **pipes) as process:
        assert process.stdout.readline() == b"logged\n"
        numbers = []
        while (line := json.loads(process.stderr.readline()))["event"] == "filler":
            numbers.append(line["number"])
    assert numbers == sorted(numbers)
    assert (line["event"], line["lines"]) == ("log_lines_dropped", 10_000 - len(numbers))


def test_logging_does_not_wait_for_a_hung_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    works, add = threading.Event(), LineFile.add
    monkeypatch.setattr(LineFile, "add", lambda file, line: works.wait(DEADLINE_S) and add(file, line))
    history = History(tmp_path)
    history.note("administered", "first")
    history.note("administered", "second")
    assert not history.is_synced
    works.set()
    wait_until(lambda: history.sync() or history.is_synced, "the lines are on disk")
    assert (tmp_path / AUDIT_NAME).read_text(encoding="utf-8") == "first\nsecond\n"
