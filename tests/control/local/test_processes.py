"""Signals reach exactly the process that was meant."""

import os
import platform
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator

import psutil
import pytest

from azimuth.cluster.control.local.processes import (
    ProcessRef,
    family,
    identify,
    is_alive,
    is_stopped,
    kill_families,
    send_signal,
    uninterrupted,
    wait_gone,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

PARENT = """
import subprocess, sys, time
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
print(child.pid, flush=True)
time.sleep(600)
"""


@pytest.fixture
def start() -> Iterator[Callable[[str], subprocess.Popen[str]]]:
    processes: list[subprocess.Popen[str]] = []

    def run(code: str) -> subprocess.Popen[str]:
        argv = [sys.executable, "-c", code]
        processes.append(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, start_new_session=True))
        return processes[-1]

    yield run
    for process in processes:
        ref = identify(process.pid)
        if ref is not None:
            kill_families([ref])
        process.kill()
        process.wait()
        if process.stdout is not None:
            process.stdout.close()


Start = Callable[[str], "subprocess.Popen[str]"]

SYS_EXIT = {"x86_64": 60, "aarch64": 93}.get(platform.machine()) if sys.platform == "linux" else None
LEADER_GONE = f"""
import ctypes, threading, time
threading.Thread(target=time.sleep, args=(600,)).start()
print("about to end", flush=True)
ctypes.CDLL(None).syscall({SYS_EXIT}, 0)  # this thread alone
"""


def named(process: subprocess.Popen[str]) -> ProcessRef:
    ref = identify(process.pid)
    assert ref is not None
    return ref


def test_process_is_identified_by_pid_and_start_time(start: Start) -> None:
    ref = named(start("import time; time.sleep(600)"))
    assert is_alive(ref)
    stranger = ProcessRef(ref.pid, "born at another time")
    assert not is_alive(stranger)
    assert not send_signal(stranger, signal.SIGKILL)
    assert family(stranger) == []
    assert kill_families([stranger]) == []
    assert is_alive(ref), "a signal meant for an earlier owner of the pid has hit the new one"


def test_a_zombie_counts_as_gone(start: Start) -> None:
    process = start("pass")
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # ended, and not reaped
    assert psutil.Process(process.pid).status() == psutil.STATUS_ZOMBIE
    assert identify(process.pid) is None


def test_killing_a_family_takes_its_children_too(start: Start) -> None:
    process = start(PARENT)
    assert process.stdout is not None
    child = identify(int(process.stdout.readline()))
    leader = named(process)
    assert child is not None
    assert family(leader) == [leader, child]
    assert kill_families([leader]) == []
    assert not is_alive(leader)
    assert not is_alive(child)


def test_a_child_whose_parent_died_is_still_found_by_its_session(start: Start) -> None:
    process = start(
        f"import subprocess, sys, time\nsubprocess.Popen([sys.executable, '-c', {PARENT!r}])\ntime.sleep(600)"
    )
    assert process.stdout is not None
    grandchild = identify(int(process.stdout.readline()))
    leader = named(process)
    middle = next(ref for ref in family(leader) if ref not in (leader, grandchild))
    send_signal(middle, signal.SIGKILL)
    assert wait_gone([middle], 10) == []
    assert grandchild is not None
    assert grandchild in family(leader)
    assert kill_families([leader]) == []
    assert not is_alive(grandchild)


def test_is_stopped_follows_sigstop_and_sigcont(start: Start) -> None:
    ref = named(start("import time; time.sleep(600)"))
    assert not is_stopped(ref)
    send_signal(ref, signal.SIGSTOP)
    wait_until(lambda: is_stopped(ref), "it is stopped")
    assert is_alive(ref)
    send_signal(ref, signal.SIGCONT)
    wait_until(lambda: not is_stopped(ref), "it runs")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_uninterrupted_defers_signals_until_the_outermost_block_ends(number: signal.Signals) -> None:
    received: list[int] = []
    saved = signal.signal(number, lambda number, frame: received.append(number))
    try:
        with uninterrupted():
            with uninterrupted():
                os.kill(os.getpid(), number)
                os.kill(os.getpid(), number)
            assert received == [], "an inner section has ended, the outer one has not"
        assert received == [number]
        with uninterrupted():
            pass
        assert received == [number]
    finally:
        signal.signal(number, saved)


@pytest.mark.skipif(SYS_EXIT is None, reason="ends one thread by the number of a Linux system call")
def test_zombie_with_a_live_thread_counts_as_alive(start: Start) -> None:
    """A thread in a disk write survives SIGKILL until the write ends. Meanwhile the process looks like a
    zombie, but still holds its files, locks and ports."""
    process = start(LEADER_GONE)
    ref = named(process)
    assert process.stdout is not None and process.stdout.readline() == "about to end\n"
    wait_until(lambda: psutil.Process(process.pid).status() == psutil.STATUS_ZOMBIE, "its first thread ends")
    assert is_alive(ref)
    assert wait_gone([ref], 0.0) == [ref]
    assert kill_families([ref]) == []
    assert not is_alive(ref)
