"""Mounts a small file system on a node's directory, so that its disk can really be full (Linux, root).

It is a tmpfs, mounted over the directory. `fill` writes until the kernel says ENOSPC; from then on the node
gets it as well, whatever code it runs: from the log's new segments and from the engine's files. It needs
neither FUSE nor the shim; a run that uses it tells the user.

Two things to know. Blocks that are reserved stay writable on a full file system, and the log reserves a
segment at a time: the node notices when it needs the next one, or at its start if it has none. And a tmpfs is
memory: it survives every process and no power cut. For power cuts, and for a disk on which nothing can be
written at all, there is the shim.

`close` unmounts at once, even if files are still open, so it also cleans up after a killed run. `leftovers`
finds mounts that were never closed.
"""

import ctypes
import errno
import os
import sys
from pathlib import Path

from azimuth.cluster.errors import ConfigError

FILLER_NAME = "filler"
MARK = "azimuth-disk"  # the mount's source: what /proc says of it, and how we know ours
CHUNK = bytes(1 << 20)

MNT_DETACH = 2  # gone from the tree now, freed with its last user
MS_NOSUID, MS_NODEV, MS_NOEXEC = 2, 4, 8


def can_mount() -> bool:
    """Whether a `SmallDisk` can be had here: Linux, root, and allowed to mount."""
    return sys.platform == "linux" and os.geteuid() == 0 and _may_mount()


class SmallDisk:
    """A tmpfs of `size_mb` over the directory `path`, which must be empty. Not mounted before `mount`."""

    def __init__(self, path: Path, size_mb: int) -> None:
        assert size_mb > 0
        self.path = path.absolute()
        self.size_mb = size_mb

    def mount(self) -> None:
        """Raises ConfigError of one line: not root, not Linux, not an empty directory, refused by the
        kernel."""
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
        """Nothing more fits: a file takes all blocks that are left. May be called again: then it takes what
        became free."""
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
        """The end of `fill`. Idempotent."""
        (self.path / FILLER_NAME).unlink(missing_ok=True)

    @property
    def free_bytes(self) -> int:
        found = os.statvfs(self.path)
        return found.f_bavail * found.f_frsize

    def close(self) -> None:
        """Unmount, even if files are still open. Their contents are lost. Idempotent."""
        while self.mounted:
            if _libc().umount2(os.fsencode(self.path), MNT_DETACH) != 0:
                reason = os.strerror(ctypes.get_errno())
                raise ConfigError(f"cannot unmount {self.path}: {reason}")

    def __enter__(self) -> "SmallDisk":
        self.mount()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @staticmethod
    def leftovers(directory: Path = Path("/")) -> list[Path]:
        """As the function of the module."""
        return leftovers(directory)


def leftovers(directory: Path = Path("/")) -> list[Path]:
    """Where small disks are mounted at or below `directory`, one path for each mount."""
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
    r"""The kernel writes a blank in a path as \040."""
    pieces = text.split("\\")
    return pieces[0] + "".join(chr(int(piece[:3], 8)) + piece[3:] for piece in pieces[1:])


def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _may_mount() -> bool:
    """Root in a container often may not: the capability decides."""
    cap_sys_admin = 21
    try:
        for line in Path("/proc/self/status").read_text(encoding="utf-8").splitlines():
            if line.startswith("CapEff:"):
                return bool(int(line.split()[1], 16) >> cap_sys_admin & 1)
    except OSError:
        pass
    return False
