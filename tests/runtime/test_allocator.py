"""Test that the allocator reuses the memory of large values."""

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.process

FAULTS = """
import resource, sys
from azimuth.cluster.runtime.process_setup import keep_memory

if sys.argv[1] == "keep":
    keep_memory(256 << 20)

def faults(size):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    bytearray(size)[::4096] = b"x" * (size // 4096)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

size = 40 << 20
faults(size)
print(faults(size))
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="mallopt is glibc's")
def test_a_large_value_does_not_touch_fresh_pages_each_time() -> None:
    def faults(how: str) -> int:
        done = subprocess.run([sys.executable, "-c", FAULTS, how], capture_output=True, text=True, check=True)
        return int(done.stdout)

    pages = (40 << 20) // 4096
    assert faults("as it is") >= pages
    assert faults("keep") < pages // 10


THREADS = """
import threading, psutil
from azimuth.cluster.runtime.process_setup import keep_memory, limit_heaps, release_free_memory

def work():
    blocks = [b"x" * (size << 20) for size in (1, 2, 3)]
    together.wait()

limit_heaps(16 << 20)
keep_memory(16 << 20)
together, before = threading.Barrier(6), psutil.Process().memory_info().rss
threads = [threading.Thread(target=work) for _ in range(6)]
for step in (threading.Thread.start, threading.Thread.join):
    for thread in threads:
        step(thread)
release_free_memory()
print(psutil.Process().memory_info().rss - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="mallopt is glibc's")
def test_threads_together_keep_no_more_than_a_small_limit() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", THREADS])) < 16 << 20
