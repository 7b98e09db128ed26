"""Mounts a small file system on a node's directory, so that its disk can really be full (Linux, root).

A tmpfs is mounted over the directory. `fill` writes until the kernel returns ENOSPC. From then on all of the
node's code gets ENOSPC too, for new WAL segments as well as for the engine's files. This needs neither FUSE
nor the shim; a run that uses it reports that to the user.

There are two limitations. Preallocated blocks stay writable on a full file system, and the WAL preallocates a
segment at a time, so the node notices only when it needs a new segment. And a tmpfs is memory, so it cannot
model a power cut. Use the shim for power cuts and for a disk on which every write fails.

`close` unmounts at once, even if files are still open, so it can also clean up after a killed run.
`leftovers` finds mounts that were never closed.
"""

import ctypes
import errno
import os
import sys
from pathlib import Path

from azimuth.cluster.errors import ConfigError

FILLER_NAME = "filler"
MARK = "azimuth-disk"  # the mount's source in /proc, which identifies these mounts
CHUNK = bytes(1 << 20)

MNT_DETACH = 2  # detach now, and free when the last user is gone
MS_NOSUID, MS_NODEV, MS_NOEXEC = 2, 4, 8


def can_mount() -> bool:
    """Return whether this process can mount a tmpfs, which needs Linux, root and CAP_SYS_ADMIN."""
    return sys.platform == "linux" and os.geteuid() == 0 and _may_mount()


class SmallDisk:
    """A tmpfs of `size_mb` MB on the empty directory `path`, which a test can fill to cause real ENOSPC
    errors. It is not mounted until `mount` is called."""

    def __init__(self, path: Path, size_mb: int) -> None:
        assert size_mb > 0
        self.path = path.absolute()
        self.size_mb = size_mb

    def mount(self) -> None:
        """Mount the tmpfs. Raises ConfigError if the process is not root on Linux, if the directory is not
        empty, or if the mount fails."""
        if sys.platform != "linux" or os.geteuid() != 0:
            raise ConfigError(f"cannot mount a small disk on {self.path}: that needs Linux and root")
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            if any(self.path.iterdir()):
                raise ConfigError(f"cannot mount a small disk on {self.path}: it is not empty")
        except OSError as error:
            raise ConfigError(f"cannot mount a small disk on {self.path}: {error.strerror}") from None
        options = f"size={self.size_mb}m,mode=0700"
        result = _libc().mount(
            MARK.encode(),
            os.fsencode(self.path),
            b"tmpfs",
            MS_NOSUID | MS_NODEV | MS_NOEXEC,
            options.encode(),
        )
        if result != 0:
            reason = os.strerror(ctypes.get_errno())
            raise ConfigError(f"cannot mount a small disk on {self.path}: {reason}")

    @property
    def mounted(self) -> bool:
        return self.path in leftovers(self.path)

    def fill(self) -> None:
        """Make the disk full by appending to a filler file until no space is left. Call this again to use up
        space that has been freed since."""
        assert self.mounted, "would fill the disk that we live on"
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW
        filler = os.open(self.path / FILLER_NAME, flags, 0o600)
        try:
            while True:
                os.write(filler, CHUNK)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
        finally:
            os.close(filler)

    def free(self) -> None:
        """Delete the filler file that `fill` wrote. Idempotent."""
        (self.path / FILLER_NAME).unlink(missing_ok=True)

    @property
    def free_bytes(self) -> int:
        found = os.statvfs(self.path)
        return found.f_bavail * found.f_frsize

    def close(self) -> None:
        """Unmount the tmpfs, even if files are still open. Its contents are lost. Idempotent."""
        while self.mounted:
            if _libc().umount2(os.fsencode(self.path), MNT_DETACH) != 0:
                reason = os.strerror(ctypes.get_errno())
                raise ConfigError(f"cannot unmount {self.path}: {reason}")

    def __enter__(self) -> SmallDisk:
        self.mount()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @staticmethod
    def leftovers(directory: Path = Path("/")) -> list[Path]:
        """Return the mount points of all `SmallDisk` file systems that are still mounted at or below
        `directory`."""
        return leftovers(directory)


def leftovers(directory: Path = Path("/")) -> list[Path]:
    """Return the mount points at or below `directory` where a full-disk test still has a tmpfs mounted.

    A path that is mounted several times is listed once per mount.
    """
    try:
        lines = Path("/proc/self/mountinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return []
    found = []
    for line in lines:
        before, _, after = line.partition(" - ")
        if after.split(" ")[:2] == ["tmpfs", MARK]:
            path = Path(_unescaped(before.split(" ")[4]))
            if path.is_relative_to(directory.absolute()):
                found.append(path)
    return sorted(found)


def _unescaped(text: str) -> str:
    r"""Decode the octal escapes in a path from /proc/self/mountinfo, such as \040 for a space."""
    pieces = text.split("\\")
    return pieces[0] + "".join(chr(int(piece[:3], 8)) + piece[3:] for piece in pieces[1:])


def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _may_mount() -> bool:
    """Return whether this process has CAP_SYS_ADMIN, which root in a container often lacks."""
    cap_sys_admin = 21
    try:
        for line in Path("/proc/self/status").read_text(encoding="utf-8").splitlines():
            if line.startswith("CapEff:"):
                return bool(int(line.split()[1], 16) >> cap_sys_admin & 1)
    except OSError:
        pass
    return False
