"""Refuses the commands that add data to the log while the shard's disks are full (node/disk_guard.py)."""

from typing import Final

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.protocol.command_table import CommandSpec

_LOGGED_MESSAGES: Final = frozenset({"publish", "spublish"})


class DiskFull(ReplyError):
    """The shard has no disk space for more data. Clients know the code from `maxmemory`."""

    code = "OOM"


def check_disk_space(spec: CommandSpec, refusal: str) -> None:
    """Raise DiskFull if there is a reason `refusal`, and the command of `spec` adds data."""
    if refusal and ("denyoom" in spec.flags or spec.name in _LOGGED_MESSAGES):
        raise DiskFull(f"command not allowed, because {refusal}")
