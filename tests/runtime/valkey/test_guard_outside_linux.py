"""Test engines and child commands as on macOS: with the guard's `pipe` method, and without /proc."""

import asyncio
import os
import signal
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.system import child_command
from azimuth.cluster.system.valkey import binary
from tests.support.engine_driver import DEADLINE_S, new_primary
from tests.support.waiting import wait_until, written_text

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def like_macos(monkeypatch):
    """Hide /proc from Azimuth. psutil still reads it, in place of the system calls that it uses on macOS."""
    real_open = Path.open

    def open_outside_proc(path, *arguments, **options):
        if path.is_relative_to("/proc"):
            raise FileNotFoundError(path)
        return real_open(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", open_outside_proc)
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.setattr(binary, "sys", SimpleNamespace(platform="darwin", executable=sys.executable))
    monkeypatch.setattr(child_command, "GUARD", "pipe")
    monkeypatch.setattr(child_command, "guarded", partial(binary.guarded, how="pipe"))


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


async def until_ended(processes):
    await asyncio.to_thread(wait_until, lambda: all(map(has_ended, processes)), "the processes have ended")


async def start_idle_child(tmp_path):
    """Return the task that runs a sleeping command, and the command's process with its descendants."""
    file = tmp_path / "pid"
    argv = ["/bin/sh", "-c", 'echo $$ > "$0"; exec sleep 600', str(file)]
    task = asyncio.create_task(child_command.run_child(argv))
    await asyncio.to_thread(wait_until, lambda: written_text(file).endswith("\n"), "the child runs")
    child = psutil.Process(int(written_text(file)))
    return task, [child, *child.children()]


@pytest.mark.ci
async def test_child_that_computes_silently_is_not_taken_for_hung(monkeypatch):
    monkeypatch.setattr(child_command, "STALL_S", 0.5)
    program = "import time\nwhile time.process_time() < 1.2: pass\nprint('done')"
    assert await child_command.run_child([sys.executable, "-c", program]) == "done"


@pytest.mark.ci
async def test_hung_child_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(child_command, "STALL_S", 1.0)
    task, processes = await start_idle_child(tmp_path)
    with pytest.raises(AzimuthError, match="no progress"):
        await task
    await until_ended(processes)


async def test_cancelled_child_is_killed(tmp_path):
    task, processes = await start_idle_child(tmp_path)
    task.cancel()
    await asyncio.wait([task], timeout=DEADLINE_S)
    await until_ended(processes)


async def test_failure_of_a_child_is_reported():
    with pytest.raises(AzimuthError, match="exit code 3"):
        await child_command.run_child(["/bin/sh", "-c", "exit 3"])
    with pytest.raises(AzimuthError, match="cannot run /no/such/program"):
        await child_command.run_child(["/no/such/program"])


@pytest.mark.ci
async def test_engine_is_hung_only_if_it_neither_answers_nor_computes(make_valkey):
    engine, recorder, client = await new_primary(make_valkey, guard="pipe", ping_interval_s=0.05)
    process = psutil.Process(engine.pid)
    processes = [process, *process.children()]
    assert f"process_id:{engine.pid}\r\n".encode() in await client.call("INFO", "server")
    engine.hung_after_s = 0.5
    compute = "local from = os.clock() while os.clock() - from < 1 do end return 1"
    assert await client.call("EVAL", compute, 0) == 1
    process.suspend()
    _, reason = await recorder.until_event("died")
    assert str(reason).startswith("hung")
    await until_ended(processes)


async def test_signal_that_ended_the_engine_is_named(make_valkey):
    engine, recorder = await make_valkey(guard="pipe")
    os.kill(engine.pid, signal.SIGKILL)
    _, reason = await recorder.until_event("died")
    assert "SIGKILL" in str(reason)
