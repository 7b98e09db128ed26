"""An ext4 file system on a loop device, whose power a test can cut."""

import fcntl
import os
import shutil
import struct
import subprocess
from pathlib import Path

from azimuth.cluster.live.faults.tmpfs import can_mount
from tests.support.waiting import wait_until

EXT4_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2  # write neither the journal nor dirty pages
IMAGE_BYTES = 1 << 30  # the image is sparse


def why_no_loop_disk() -> str:
    """Return why this process cannot make a `LoopDisk`, or "" if it can."""
    if not can_mount():
        return "mounting needs root on Linux"
    if not os.access("/dev/loop-control", os.W_OK):
        return "this system has no loop devices"
    return "" if shutil.which("mkfs.ext4") else "needs mkfs.ext4 (Debian: e2fsprogs)"


class LoopDisk:
    """A new file system that is mounted at `path` while the `with` block runs. The kernel releases the loop
    device when it is unmounted."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.image = path.with_suffix(".ext4")

    def __enter__(self) -> LoopDisk:
        self.path.mkdir()
        with self.image.open("wb") as image:
            image.truncate(IMAGE_BYTES)
        subprocess.run(["mkfs.ext4", "-q", "-E", "nodiscard", self.image], check=True)
        self._mount()
        return self

    def __exit__(self, *_: object) -> None:
        if self.path.is_mount():
            subprocess.run(["umount", "--lazy", self.path], check=True)
        self.image.unlink()

    def _mount(self) -> None:
        subprocess.run(["mount", "-t", "ext4", "-o", "loop", self.image, self.path], check=True)

    def sync(self) -> None:
        """Make everything on this file system durable."""
        subprocess.run(["sync", "--file-system", self.path], check=True)

    def cut_power(self) -> None:
        """Discard all changes that have not reached the device. Every further write and sync fails."""
        root = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(root, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(root)

    def restore_power(self) -> None:
        """Wait until no process uses the file system, and mount it again, which replays its journal."""
        unmount = ["umount", self.path]
        wait_until(lambda: subprocess.run(unmount, capture_output=True).returncode == 0, "it is unmounted")
        self._mount()
