"""Running a user's shell command: its exit, its output, and the processes that it leaves."""

import pytest

from azimuth.cluster.control.local.processes import identify
from azimuth.cluster.live.app import program as programs
from azimuth.cluster.live.app.program import APP_DIRECTORY, HEAD_BYTES, MARKER, TAIL_BYTES, Program
from azimuth.cluster.live.harness.reaper import clear
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.process


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(programs, "TERMINATE_TIMEOUT_S", 0.2)
    (tmp_path / "run" / APP_DIRECTORY).mkdir(parents=True)
    started = []

    def start(command):
        started.append(Program(command, {MARKER: str(tmp_path / "run" / APP_DIRECTORY / "done")}))
        return started[-1]

    yield start
    for program in started:
        program.kill()


def wait_for_pids(path, count):
    wait_until(lambda: path.exists() and path.read_text().count("\n") == count, "the pids are written")
    return [int(line) for line in path.read_text().split()]


@pytest.mark.parametrize(
    ("command", "code", "ending"),
    [
        ("cat", 0, "exited with code 0"),
        ("exit 3", 3, "exited with code 3"),
        ("no-such-program", 127, "exited with code 127"),
        ("kill -9 $$", -9, "was ended by signal 9"),
    ],
)
def test_the_exit_is_reported(start, command, code, ending):
    end = start(command).finish(DEADLINE_S)
    assert (end.code, end.timed_out, end.describe()) == (code, False, ending)


def test_the_exit_is_awaited(start, tmp_path):
    program = start("echo $$ > pids; until [ -e stop ]; do sleep 0.01; done; exit 3")
    wait_for_pids(tmp_path / "pids", 1)
    assert program.is_running
    (tmp_path / "stop").touch()
    end = program.finish(DEADLINE_S)
    assert (end.code, end.timed_out) == (3, False)


def test_binary_output_becomes_printable_text(start):
    end = start(r"printf '\033[31mred\033[0m\r\n\033]0;x\007\000\377é'; echo err >&2").finish(DEADLINE_S)
    assert end.output == "red\n\\x1b]0;x\\x07\\x00\\xfféerr\n"


def test_long_output_keeps_its_start_and_its_end(start):
    end = start("echo first; head -c 300000 /dev/zero | tr '\\0' x; echo last").finish(DEADLINE_S)
    assert end.output_bytes == 300_011
    assert end.output.startswith("first\nxx") and end.output.endswith("xxlast\n")
    assert f"[{300_011 - HEAD_BYTES - TAIL_BYTES:,} bytes omitted]" in end.output


@pytest.mark.parametrize("on_term", ["", "exit 0"])
def test_a_program_that_never_ends_times_out_whatever_it_does_on_sigterm(start, tmp_path, on_term):
    program = start(f"trap '{on_term}' TERM; echo $$ > pids; while :; do echo more; done")
    (pid,) = wait_for_pids(tmp_path / "pids", 1)
    end = program.finish(0.05)
    assert end.timed_out and identify(pid) is None
    assert len(end.output) < HEAD_BYTES + TAIL_BYTES + 100


CHILDREN = "trap '' TERM; env -i sleep 600 & echo $! >> pids; setsid sleep 600 & echo $! >> pids"


def test_children_are_killed_even_with_another_environment_or_session(start, tmp_path):
    program = start(CHILDREN)
    pids = wait_for_pids(tmp_path / "pids", 2)
    assert program.finish(DEADLINE_S).code == 0
    assert [identify(pid) for pid in pids] == [None, None]


def test_the_reaper_kills_the_program_of_a_run_that_was_killed(start, tmp_path):
    start(f"{CHILDREN}; echo $$ >> pids; wait")
    pids = wait_for_pids(tmp_path / "pids", 3)
    clear(tmp_path / "run")
    assert [identify(pid) for pid in pids] == [None] * 3
