"""Finds out from a shard's replication stream which writes were executed although their replies were lost.

A missing key does not show that, because a client may have deleted it since.
"""

import re
from typing import Any, NamedTuple

import hiredis

from azimuth.cluster.control.snapshots.restore.shard_link import ShardLink


class StreamPosition(NamedTuple):
    """A position in a shard's replication stream."""

    replication_id: bytes
    offset: int


def read_position(link: ShardLink) -> StreamPosition | None:
    """Return the end of the shard's stream, or None if the user may not run INFO."""
    (info,) = link.run([("INFO", "replication")], raw=True)
    if isinstance(info, Exception):
        return None
    fields = dict(re.findall(rb"(\w+):(\w+)", info))
    return StreamPosition(fields[b"master_replid"], int(fields[b"master_repl_offset"]))


def keys_written_since(link: ShardLink, start: StreamPosition | None) -> set[bytes] | None:
    """Return the first key of each write that the shard has executed since `start`. Returns None if that
    part of the stream cannot be read. The link must have reached the current primary."""
    if start is None or (end := read_position(link)) is None:
        return None
    if (stream := link.read_stream(start.replication_id, start.offset, end.offset)) is None:
        return None
    reader: Any = hiredis.Reader()
    reader.feed(stream)
    return {words[1] for words in iter(reader.gets, False) if words[1:] and words[0].upper() != b"SELECT"}
