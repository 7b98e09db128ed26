"""Namespaces and cgroups in which a kubelet can run without changing the real machine.

A sandbox has no default route, sees only its own cgroups, and cannot write the kernel's settings other than
those of its network. All its processes end when it is closed, or when the process that started it ends.
"""

import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from tests.support.waiting import wait_until

CGROUP_ROOT = Path("/sys/fs/cgroup")
NAMESPACES = ("--net", "--mount", "--uts", "--ipc", "--cgroup", "--pid")


class Cgroup:
    """A cgroup of version 1, with one directory in each hierarchy. The keys of `directories` are the
    hierarchies' mount options, such as "memory" or "name=systemd"."""

    def __init__(self, directories: dict[str, Path]) -> None:
        self.directories = directories

    @classmethod
    def of_this_process(cls) -> Cgroup:
        """Return the caller's cgroup. It has no directories on a machine with only version 2."""
        rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text("utf-8").splitlines())
        return cls({name: _mount_point(name) / path.lstrip("/") for _, name, path in rows if name})

    def create_child(self, name: str) -> Cgroup:
        """Create a cgroup below this one. Its default CPU weight is that of one ordinary process."""
        for parent in self.directories.values():
            (parent / name).mkdir()
            for setting in ("cpuset.cpus", "cpuset.mems"):  # a cpuset without them accepts no process
                if (parent / setting).exists():
                    (parent / name / setting).write_bytes((parent / setting).read_bytes())
        return Cgroup({hierarchy: parent / name for hierarchy, parent in self.directories.items()})

    def enter(self, argv: Sequence[str | Path]) -> list[str]:
        """Return a command that runs `argv` in this cgroup."""
        script = 'while [ "$1" != -- ]; do echo 0 > "$1/tasks" || exit; shift; done; shift; exec "$@"'
        return ["sh", "-c", script, "sh", *map(str, self.directories.values()), "--", *map(str, argv)]

    def cpu_time_s(self) -> float:
        """Return the CPU time that all present and past processes in and below this cgroup have used."""
        (usage,) = (path for it in self.directories.values() for path in it.glob("cpuacct.usage"))
        return int(usage.read_bytes()) / 1e9

    def remove(self) -> None:
        """Remove this cgroup and all below it, once their processes have ended."""

        def try_to_remove() -> bool:
            for top in self.directories.values():
                for directory in sorted(top.glob("**/"), reverse=True):
                    with suppress(OSError):
                        directory.rmdir()
            return not any(top.exists() for top in self.directories.values())

        wait_until(try_to_remove, "the cgroups are removed")


def _mount_point(hierarchy: str) -> Path:
    return CGROUP_ROOT / hierarchy.removeprefix("name=")


class Sandbox:
    """One set of namespaces, with the host name `name` and a cgroup of that name below `parent`."""

    def __init__(self, name: str, parent: Cgroup) -> None:
        self._cgroup = parent.create_child(name)
        self._servers: list[subprocess.Popen[bytes]] = []
        # `cat` ends with its input, and Linux ends a PID namespace with its first process.
        init = ["catatonit", "--", "sh", "-c", "echo started && exec cat"]
        command = self._cgroup.enter(["unshare", *NAMESPACES, "--kill-child", "--mount-proc", *init])
        pipe = subprocess.PIPE
        self._unshare = subprocess.Popen(command, stdin=pipe, stdout=pipe, start_new_session=True)
        try:
            assert self._unshare.stdout.readline(), "this user may not create namespaces"
            self.pid = psutil.Process(self._unshare.pid).children()[0].pid
            self._isolate(name)
        except BaseException:
            self.close()
            raise

    def _isolate(self, name: str) -> None:
        self.run("mount", "-n", "-t", "tmpfs", "tmpfs", "/run")
        self.run("mount", "-t", "sysfs", "-o", "ro", "sysfs", "/sys")
        self.run("mount", "-t", "tmpfs", "tmpfs", CGROUP_ROOT)
        for hierarchy in self._cgroup.directories:
            options = f"none,{hierarchy}" if hierarchy.startswith("name=") else hierarchy
            self.run("mount", "--mkdir", "-t", "cgroup", "-o", options, "cgroup", _mount_point(hierarchy))
        for settings in ("/proc/sys/fs", "/proc/sys/kernel", "/proc/sys/vm"):
            self.run("mount", "--bind", "-o", "ro", settings, settings)
        self.run("hostname", name)
        self.run("ip", "link", "set", "lo", "up")
        self.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")

    def enter(self, argv: Sequence[str | Path]) -> list[str]:
        """Return a command that runs `argv` in this sandbox."""
        return self._cgroup.enter(["nsenter", f"--target={self.pid}", *NAMESPACES, *argv])

    def enter_network(self, argv: Sequence[str | Path]) -> list[str]:
        """Return a command that runs `argv` with this sandbox's network, but the caller's files and PIDs."""
        return self._cgroup.enter(["nsenter", f"--target={self.pid}", "--net", *argv])

    def run(self, *argv: str | Path) -> None:
        """Run a command in this sandbox, and assert that it succeeds."""
        done = subprocess.run(self.enter(argv), capture_output=True, text=True)
        assert done.returncode == 0, f"{argv}: {done.stderr}"

    def spawn(self, log: Path, *argv: str | Path) -> None:
        """Start a server in this sandbox, and append its output to `log`."""
        with log.open("ab") as file:
            self._servers.append(subprocess.Popen(self.enter(argv), stdout=file, stderr=file))

    def close(self) -> None:
        """Kill all processes of this sandbox, which also ends its mounts and its network. Idempotent."""
        self._unshare.stdin.close()
        for process in (self._unshare, *self._servers):
            process.wait()
        self._unshare.stdout.close()
        self._cgroup.remove()
