"""Refuses the commands that add data to the log while the shard's disks are full (node/disk_guard.py)."""

from typing import Final, NamedTuple

from azimuth.cluster.errors import OutOfMemory
from azimuth.cluster.front.protocol.command_sets import SCRIPTS
from azimuth.cluster.front.protocol.command_table import CommandSpec

_LOGGED_MESSAGES: Final = frozenset({"publish", "spublish"})


class DiskRefusal(NamedTuple):
    """What a leader refuses because of full disks. By default, that is nothing."""

    reason: str = ""
    includes_scripts: bool = False  # all that may write, instead of those that the engine refuses


def check_disk_space(spec: CommandSpec, refusal: DiskRefusal, *, may_write: bool) -> None:
    """Raise OutOfMemory if `refusal` applies to the command of `spec`."""
    if not refusal.reason:
        return
    if "denyoom" in spec.flags or spec.name in _LOGGED_MESSAGES:
        raise OutOfMemory(f"command not allowed, because {refusal.reason}")
    if refusal.includes_scripts and may_write and spec.name in SCRIPTS:
        raise OutOfMemory(f"only read-only scripts (EVAL_RO, FCALL_RO) are allowed, because {refusal.reason}")
