"""Reads the memory limits of the operating system: the host's memory, cgroups v1 and v2, and rlimits.

A file that is missing or unreadable means that there is no such limit. Swap is not counted. Functions take
the file system's root as an argument, for tests.
"""

import os
import re
import resource
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

ROOT: Final = Path("/")
UNLIMITED_BYTES: Final = 1 << 60  # cgroup v1 writes "no limit" as a number above this
OOM_SCORE_FIRST: Final = 1000
LOW_FRACTION: Final = 0.1  # a pool is low on memory if less than this part is available …
LOW_BYTES_MAX: Final = 512 << 20  # … and less than this
_PROCESS_SIZES: Final = re.compile(r"\nVm(Data|Size|RSS):\s+(\d+)")
_FIELD: Final = re.compile(r"^([^\s:]+):?[ \t]+(\d+)( kB)?$", re.MULTILINE)


class MemoryPool(NamedTuple):
    """Memory that several processes share: that of the host, or of a cgroup with a limit."""

    cgroup: str  # its path; "" for the host
    total_bytes: int
    available_bytes: int  # free, or file cache that the kernel can reclaim

    @property
    def name(self) -> str:
        return f"cgroup {self.cgroup}" if self.cgroup else "the host"


def memory_pools(root: Path = ROOT) -> list[MemoryPool]:
    """Return the total and available memory of the host, and then of each cgroup that limits this process."""
    meminfo = _fields(root / "proc/meminfo")
    total = meminfo.get("MemTotal") or os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    pools = [MemoryPool("", total, meminfo.get("MemAvailable", total))]
    for name, directory in _cgroups(root, _text(root / "proc/self/cgroup")):
        stat = _fields(directory / "memory.stat")
        limits = [
            _number(directory / file) for file in ("memory.max", "memory.high", "memory.limit_in_bytes")
        ]
        limit = min((size for size in limits if size is not None), default=UNLIMITED_BYTES)
        if limit >= UNLIMITED_BYTES:  # v1 also reports the limit of an ancestor that a container cannot see
            limit = stat.get("hierarchical_memory_limit", UNLIMITED_BYTES)
        if limit < UNLIMITED_BYTES:
            used = _number(directory / "memory.current") or _number(directory / "memory.usage_in_bytes") or 0
            cache = sum(
                stat.get(f"total_{kind}", stat.get(kind, 0)) for kind in ("active_file", "inactive_file")
            )
            pools.append(MemoryPool(name, limit, max(0, limit - used + cache)))
    return pools


def exhausted_pool(pools: Iterable[MemoryPool], resident_bytes: int) -> MemoryPool | None:
    """Return the first of `pools` (the host or a cgroup) that is nearly out of memory, or None.

    The caller is considering whether to kill a process that uses `resident_bytes`. Pools with at least
    `resident_bytes` still available are ignored, because killing the process would help them little.
    """
    for pool in pools:
        if pool.available_bytes < min(pool.total_bytes * LOW_FRACTION, LOW_BYTES_MAX, resident_bytes):
            return pool
    return None


def has_memory_for(pools: Iterable[MemoryPool], size: int) -> bool:
    """Return whether a new process of `size` bytes would leave none of `pools` nearly out of memory."""
    after = [pool._replace(available_bytes=pool.available_bytes - size) for pool in pools]
    return exhausted_pool(after, size) is None


@lru_cache(1)  # reading the mounts takes longer than reading the limits
def _cgroups(root: Path, membership: str) -> list[tuple[str, Path]]:
    """Return the path and directory of this process's memory cgroup and of its visible ancestors.
    `membership` is the text of /proc/self/cgroup."""
    found = []
    own: dict[str, PurePosixPath] = {}  # by the type of the file system
    for line in membership.splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or "memory" in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in _text(root / "proc/self/mountinfo").splitlines():
        mount, _, source = (part.split() for part in line.partition(" - "))
        if len(mount) < 5 or len(source) < 3 or source[0] not in own:
            continue
        if source[0] == "cgroup" and "memory" not in source[2].split(","):
            continue
        top, mount_point, cgroup = PurePosixPath(mount[3]), root / mount[4].lstrip("/"), own[source[0]]
        below = cgroup.relative_to(top) if cgroup.is_relative_to(top) else PurePosixPath()
        for level in (below, *below.parents):
            found.append((str(top / level), mount_point / level))
    return found


class ProcessMemory(NamedTuple):
    """The memory usage of one process, in bytes. All fields are 0 if the process has exited or the system is
    not Linux."""

    data_bytes: int  # counts against RLIMIT_DATA
    virtual_bytes: int  # counts against RLIMIT_AS
    resident_bytes: int


def process_memory(pid: int) -> ProcessMemory:
    sizes = dict(_PROCESS_SIZES.findall(_text(f"{ROOT}/proc/{pid}/status")))
    return ProcessMemory(*(1024 * int(sizes.get(name, 0)) for name in ("Data", "Size", "RSS")))


def anonymous_bytes(pid: int) -> int:
    """Return the resident memory of a process without its mapped files, which the kernel can reclaim. Returns
    0 if there is no such process, or the system is not Linux."""
    pages = _text(f"{ROOT}/proc/{pid}/statm").split() if pid else []
    return (int(pages[1]) - int(pages[2])) * resource.getpagesize() if pages else 0


def rlimit_room_bytes(pid: int) -> int | None:
    """Return how much more a process may allocate under its rlimits, or None if it has no limit."""
    rooms: list[int] = []
    if sys.platform == "linux":  # macOS does not enforce these limits
        used = process_memory(pid)
        for kind, size in ((resource.RLIMIT_DATA, used.data_bytes), (resource.RLIMIT_AS, used.virtual_bytes)):
            with suppress(OSError):
                if (soft := resource.prlimit(pid, kind)[0]) != resource.RLIM_INFINITY:
                    rooms.append(max(0, soft - size))
    return min(rooms, default=None)


class DataLimit:
    """The soft RLIMIT_DATA of another process, which can be lowered for a while. Linux only."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._original: tuple[int, int] | None = None  # while it is lowered

    def lower(self, size: int) -> None:
        """Lower the process's soft RLIMIT_DATA to `size` bytes. The limit never exceeds its original
        value."""
        if sys.platform == "linux":
            with suppress(OSError):
                soft, hard = self._original or resource.prlimit(self._pid, resource.RLIMIT_DATA)
                self._original = soft, hard
                size = size if soft == resource.RLIM_INFINITY else min(size, soft)
                resource.prlimit(self._pid, resource.RLIMIT_DATA, (size, hard))

    def restore(self) -> None:
        original, self._original = self._original, None
        if sys.platform == "linux" and original is not None:
            with suppress(OSError):
                resource.prlimit(self._pid, resource.RLIMIT_DATA, original)


def prefer_for_oom_kill(pid: int) -> None:
    """Make the kernel kill process `pid` before others when memory runs out."""
    with suppress(OSError):
        (ROOT / f"proc/{pid}/oom_score_adj").write_text(str(OOM_SCORE_FIRST), encoding="utf-8")


def oom_kills() -> int:
    """Return how many processes the kernel has killed for lack of memory, on the host or in any cgroup."""
    found = re.search(r"\noom_kill (\d+)", _text(ROOT / "proc/vmstat"))
    return int(found[1]) if found else 0


def _text(path: Path | str) -> str:
    try:
        with open(path, "rb", buffering=0) as file:  # a text file takes twice as long to open
            return file.read().decode(errors="replace")
    except OSError:
        return ""


def _number(path: Path) -> int | None:
    text = _text(path).strip()
    return int(text) if text.isdecimal() else None


def _fields(path: Path) -> dict[str, int]:
    """Parse lines such as `name 12` and `Name: 12 kB`. Sizes are returned in bytes."""
    return {name: int(size) * (1024 if unit else 1) for name, size, unit in _FIELD.findall(_text(path))}
