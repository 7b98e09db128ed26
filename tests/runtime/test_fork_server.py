"""Test that nodes from the fork server look as if each had been started on its own."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path

import psutil
import pytest

from azimuth.cluster.control.local.processes import command_line
from azimuth.cluster.runtime.fork_server import MODULE, PYTHON, SpawnRequest, forker, is_possible
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not is_possible([PYTHON]), reason="only Linux lets a process rename itself"),
]
SLEEP = [*PYTHON, "timeit", "-n1", "-r1", "import time; time.sleep(600)"]
FAIL = [*PYTHON, "timeit", "1 / 0"]


@contextmanager
def opened(*paths: Path) -> Iterator[list[int]]:
    with ExitStack() as files:
        yield [files.enter_context(path.open("ab")).fileno() for path in paths]


@pytest.mark.parametrize("fields", [42, 50], ids=["missing", "zero"])
def test_nodes_are_not_forked_where_the_address_of_the_command_line_is_unknown(tmp_path, monkeypatch, fields):
    (tmp_path / "stat").write_text("7 (python)" + " 0" * fields)
    monkeypatch.setattr(f"{MODULE}.OWN_STAT", tmp_path / "stat")
    assert not is_possible([SLEEP])


def test_forked_node_has_its_own_session_directory_log_and_command_line(tmp_path: Path) -> None:
    with opened(tmp_path / "a.log", tmp_path / "b.log") as logs:
        with forker([SLEEP, FAIL], logs) as server:
            slow = server.spawn(SpawnRequest(SLEEP, str(tmp_path), logs[0]))
            server.spawn(SpawnRequest(FAIL, str(tmp_path), logs[1]))
        process = psutil.Process(slow)

        def standard_files() -> list[str]:
            return [os.readlink(f"/proc/{slow}/fd/{number}") for number in (0, 1, 2)]

        try:
            # The server returns the pid before the child has run. The child redirects its files last.
            wait_until(lambda: standard_files()[1] == os.devnull, "the child has set itself up")
            assert command_line(process) == SLEEP
            assert process.cwd() == str(tmp_path)
            assert os.getsid(slow) == slow
            assert standard_files() == [os.devnull, os.devnull, str(tmp_path / "a.log")]
            wait_until(lambda: "ZeroDivisionError" in (tmp_path / "b.log").read_text(), "it has failed")
        finally:
            process.send_signal(signal.SIGKILL)


def test_no_node_is_started_for_a_caller_that_has_been_killed(tmp_path: Path) -> None:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([*PYTHON, MODULE, "-" * 999], **pipes) as server:
        server.stdout.close()
        server.stdin.write(json.dumps(asdict(SpawnRequest(FAIL, str(tmp_path), 2))).encode() + b"\n")
        server.stdin.close()
        assert server.stderr.read() == b""  # a node would have printed its error here


def test_fork_server_is_not_used_for_commands_other_than_python() -> None:
    assert not is_possible([SLEEP, ["ip", "netns", "exec", "zone", *SLEEP]])
