"""A failed allocation or a broken invariant in C ends the process, with a message that names the cause."""

import os
import signal
import subprocess
import sys
import textwrap

import pytest

from azimuth.cluster import native

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

SETUP = """
import glob, resource, socket, sys
from azimuth.cluster import native
from azimuth.cluster.native.binding import ffi, lib
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
core = native.make_core()
"""
LEADER = """
log = ffi.new("Log *", {"leads": True, "last": 5, "stable": 5, "peers_count": 2, "lease_us": 100})
"""
REPLY_AT_THE_GATE = r"""
from azimuth.cluster.front.native.core import NativeCommand
from tests.native.stepped_core import SteppedCore
core = SteppedCore()
core.learn(NativeCommand("dbsize", 1, key_specs=()))
core.serve()
lane, client = core.take_wanted_lanes()[0].id, core.adopt()
core.attach(lane)
core.receive(client, b"*1\r\n$6\r\nDBSIZE\r\n")
core.turn(1)
core.receive_from_engine(lane, b":1\r\n*3\r\n$6\r\nmaster\r\n:50\r\n*0\r\n", 1)
core.turn(1)
def release_past_the_gate():
    found = lib.lane_find(core._front, lane)
    lib.reply_deliver_copy(core._front, found, lib.reply_at(found, 0))
"""


def run(program: str) -> subprocess.CompletedProcess[bytes]:
    source = SETUP + textwrap.dedent(program)
    return subprocess.run([sys.executable, "-c", source], capture_output=True, timeout=120, check=False)


@pytest.mark.skipif(sys.platform != "linux", reason="needs the data thread and RLIMIT_AS")
@pytest.mark.skipif("libasan" in os.environ.get("LD_PRELOAD", ""), reason="ASan replaces the allocator")
def test_failed_allocation_ends_the_process_before_a_later_reply_is_sent() -> None:
    done = run("""
        core.start()
        # A thread allocates its thread-local data when it first runs, so wait until both threads sleep.
        while sum(") S " not in open(path).read() for path in glob.glob("/proc/self/task/*/stat")) > 1:
            pass
        ours, theirs = socket.socketpair()
        client, large = core.adopt(ours.detach()), bytes(256 << 20)
        size = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (size + (128 << 20),) * 2)
        core.write(client, large)
        core.write(client, b"+second")
        print(theirs.recv(100))
    """)
    assert (done.returncode, done.stdout) == (-signal.SIGABRT, b"")
    assert b"out of memory: cannot allocate 268435456 bytes" in done.stderr


@pytest.mark.parametrize(
    ("program", "rule"),
    [
        (LEADER + "log.peers[0].match = 6; lib.log_count_answers(log)", "no follower is ahead"),
        (LEADER + "log.leads = False; lib.log_count_answers(log)", "only a leader commits and holds a lease"),
        (REPLY_AT_THE_GATE + "core.advance(49, 9, 0); release_past_the_gate()", "only committed data"),
        (REPLY_AT_THE_GATE + "core.advance(50, 0, 0); release_past_the_gate()", "leadership is proven"),
    ],
    ids=["commit", "lease", "gate before the commit", "gate without a lease"],
)
def test_broken_invariant_ends_the_process(program: str, rule: str) -> None:
    done = run(program)
    assert rule in done.stderr.decode()
    assert done.returncode == -signal.SIGABRT
