"""Finds out from a shard's replication stream which writes were executed although their replies were lost.

A missing key does not show that, because a client may have deleted it since. The stream is read with INFO and
PSYNC. If the user may not run them, the admin service is asked.
"""

import re
from typing import Final, NamedTuple

from azimuth.cluster.backups.commands.restore.shard_link import ShardLink
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.shard.stream import first_keys_in

STATUS_S: Final = 5.0
ATTEMPTS_MAX: Final = 3


class StreamPosition(NamedTuple):
    """A position in a shard's replication stream."""

    replication_id: bytes  # empty if the user may not run INFO
    offset: int


def read_position(launcher: Launcher, link: ShardLink) -> StreamPosition | None:
    """Return a position that is not before any committed write that `link` has seen, or None if no node
    reports one."""
    for _ in range(ATTEMPTS_MAX):  # the link finds another node if its own has just failed
        (info,) = link.run([("INFO", "replication")], raw=True)
        if not isinstance(info, Exception):
            fields = dict(re.findall(rb"(\w+):(\w+)", info))
            return StreamPosition(fields[b"master_replid"], int(fields[b"master_repl_offset"]))
        with launcher.admin() as admin:
            for status in admin.statuses([link.node] if link.node else [], STATUS_S).values():
                return StreamPosition(b"", status.commit_offset)
    return None


def keys_written_since(
    launcher: Launcher, link: ShardLink, start: StreamPosition | None
) -> set[bytes] | None:
    """Return the first key of each write that the shard has executed since `start`. Returns None if that
    part of the stream cannot be read. The link must have reached the current primary."""
    primary = link.node
    if start is None or (end := read_position(launcher, link)) is None or link.node != primary:
        return None
    stream = (
        link.read_stream(start.replication_id, start.offset, end.offset) if start.replication_id else None
    )
    if stream is not None:
        return first_keys_in(stream)
    if primary is None or end.offset < start.offset:
        return None
    with launcher.admin() as admin:
        return admin.written_keys(primary, start.offset, end.offset)
