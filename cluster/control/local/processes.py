"""Identifies and reliably kills processes that outlive the command that started them.

A pid alone does not identify a process, because the kernel reuses pids. A `ProcessRef` is a pid plus a start
time, and every signal is sent through one, so a stale record can never hit an unrelated process. On Linux the
start time is the boot id and the clock ticks since boot, which wall clock changes do not affect. Elsewhere it
is psutil's creation time.

A node is started as the leader of its own session. Its *family* consists of its descendants and the members
of its session: the node, its engine, and whatever the engine forks. A family is stopped before it is killed,
so that it cannot fork between being listed and being killed.

A zombie counts as gone, because it runs no code and holds no socket. The exception is a zombie that still has
a thread. A thread that SIGKILL caught in a disk write holds files, locks and ports until the write ends,
although the process is already shown as a zombie.
"""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from azimuth.cluster.operations.waiting import Waiter

POLL_S = 0.01


@dataclass(frozen=True, slots=True, order=True)
class ProcessRef:
    pid: int
    born: str  # start time; together with the pid it identifies the process


def _boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8").strip()
    except OSError:
        return ""


_BOOT_ID = _boot_id()


def _read_stat(pid: int) -> tuple[str, str] | None:
    """Return the state letter and start time of process `pid`, or None if there is no such process."""
    if _BOOT_ID:
        try:
            stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
        except OSError:
            return None
        fields = stat[stat.rindex(")") + 2 :].split()
        state, threads = fields[0], int(fields[17])
        return "D" if state == "Z" and threads > 1 else state, f"{_BOOT_ID}:{fields[19]}"
    try:
        process = psutil.Process(pid)
        state = {psutil.STATUS_ZOMBIE: "Z", psutil.STATUS_STOPPED: "T"}.get(process.status(), "R")
        return state, f"{process.create_time():.2f}"
    except psutil.NoSuchProcess:
        return None


def identify(pid: int) -> ProcessRef | None:
    """Return a reference to the process that has `pid` now. Returns None if there is none, or only a
    zombie."""
    found = _read_stat(pid)
    return None if found is None or found[0] in "ZXx" else ProcessRef(pid, found[1])


def command_line(process: psutil.Process) -> list[str]:
    """Return the command line arguments of `process`, without trailing empty strings.

    A node that was forked from the fork server (runtime/fork_server.py) overwrites the inherited command
    line, and the unused space reads as empty arguments. Raises psutil.Error if the process cannot be
    inspected.
    """
    words: list[str] = process.cmdline()
    while words and not words[-1]:
        words.pop()
    return words


def is_alive(ref: ProcessRef) -> bool:
    return identify(ref.pid) == ref


def is_stopped(ref: ProcessRef) -> bool:
    """Return whether the process is alive and suspended by SIGSTOP."""
    found = _read_stat(ref.pid)
    return found is not None and found[1] == ref.born and found[0] in "Tt"


def send_signal(ref: ProcessRef, number: signal.Signals) -> bool:
    """Send a signal to the process `ref`, and never to a later process that reuses its pid. Returns False if
    the process is gone."""
    if not is_alive(ref):
        return False
    try:
        os.kill(ref.pid, number)
    except ProcessLookupError:
        return False
    return True


def family(ref: ProcessRef) -> list[ProcessRef]:
    """Return the process, followed by its descendants and the members of its session in pid order. Returns []
    if the process is gone."""
    if not is_alive(ref):
        return []
    pids: set[int] = set()
    try:
        pids.update(child.pid for child in psutil.Process(ref.pid).children(recursive=True))
    except psutil.NoSuchProcess:
        pass
    pids.update(session_pids(ref.pid))
    pids.discard(ref.pid)
    refs = [identify(pid) for pid in sorted(pids)]
    return [ref, *(found for found in refs if found is not None)]


def session_pids(session: int) -> list[int]:
    """Return the pids in `session`, even if its leader has exited. A session id is not reused while it has
    members."""
    found = []
    for pid in psutil.pids():
        try:
            if os.getsid(pid) == session:
                found.append(pid)
        except OSError:
            continue
    return found


def signal_all(refs: Iterable[ProcessRef], number: signal.Signals) -> int:
    """Send a signal to each of `refs` that is alive, and return how many were signalled."""
    return sum(1 for ref in refs if send_signal(ref, number))


def wait_gone(refs: Sequence[ProcessRef], timeout_s: float) -> list[ProcessRef]:
    """Wait up to `timeout_s` for the processes to exit, and return those that are still alive."""
    for _ in Waiter(timeout_s, poll_s=POLL_S, clock=time).polls():
        reap_children()
        if not (alive := [ref for ref in refs if is_alive(ref)]):
            break
    return alive


def wait_held(refs: Sequence[ProcessRef], held: bool, timeout_s: float = 5.0) -> None:
    """Wait up to `timeout_s` until every live process in `refs` is suspended (if `held` is True) or running
    (if False). SIGSTOP and SIGCONT can take a while on a busy machine."""
    for _ in Waiter(timeout_s, poll_s=POLL_S / 10, clock=time).polls():
        if not any(is_alive(ref) and is_stopped(ref) != held for ref in refs):
            return


def kill_families(leaders: Sequence[ProcessRef], timeout_s: float = 10.0) -> list[ProcessRef]:
    """SIGKILL the processes `leaders`, their descendants and the other members of their sessions.

    Returns the processes that are still alive after `timeout_s`. All `leaders` get SIGSTOP first. That way
    all nodes of a zone fail at the same moment, and no node can restart its killed engine.
    """
    with uninterrupted():  # between stopping and killing, a Ctrl-C would leave them stopped
        signal_all(leaders, signal.SIGSTOP)
        wait_held(leaders, True)
        members = [member for leader in leaders for member in family(leader)]
        signal_all(leaders, signal.SIGKILL)
        signal_all(members, signal.SIGKILL)
        return wait_gone(members, timeout_s)


ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Defer SIGINT, SIGTERM and SIGHUP during the block, so that a second Ctrl-C cannot interrupt cleanup.

    Each deferred signal is delivered once at the end. Blocks may be nested.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    came: list[int] = []
    saved = {number: signal.signal(number, lambda n, _: came.append(n)) for number in ENDING_SIGNALS}
    try:
        yield
    finally:
        for number, handler in saved.items():
            signal.signal(number, handler)
        for put_off in sorted(set(came)):
            signal.raise_signal(put_off)


_children: list[subprocess.Popen[bytes]] = []
_children_lock = threading.Lock()


def keep_child(child: subprocess.Popen[bytes]) -> None:
    """Register a child process, so that `reap_children` reaps it after it exits."""
    with _children_lock:
        _children.append(child)


def reap_children() -> None:
    with _children_lock:
        _children[:] = [child for child in _children if child.poll() is None]


def end_children(children: Iterable[subprocess.Popen[Any]]) -> None:
    """Close the standard input of each child, then kill and reap it, whatever its state."""
    for child in children:
        if child.stdin is not None and not child.stdin.closed:
            try:
                child.stdin.close()
            except OSError:
                pass
        child.kill()
        child.wait()
