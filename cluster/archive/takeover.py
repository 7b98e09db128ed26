"""Decides whether a primary may begin to write its shard's archive.

It may if its copy of the cluster owns the archive (copy_ids.py). Otherwise it must become the owner for all
shards. It may do so at once if it is the owner's successor, as after a restart of all nodes: its log contains
what the owner has recorded and archived of this shard, and the members have their addresses. If not, the
owner may be another running copy. The primary then waits until the next segments of all shards are overdue,
unless an operator has accepted the loss of the shard's data since its last one.

A copy of the disks with the same addresses cannot tell that it is no restart, and a silent owner may only
have lost the store. So the new owner records whom it presumes to have stopped. If that copy still runs, it
takes the archive back, and presumes nothing, so that the two do not take turns.
"""

from contextlib import closing
from typing import Final

from azimuth.cluster.archive.writer import LastWriter
from azimuth.cluster.archive.writer_records import WriterRecord
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.log_reader import DataReplaced, LogPositionGone, OtherLog
from azimuth.cluster.shard.snapshot.manifest import StreamPoint

FLUSHES_OVERDUE: Final = 3  # a writer that has missed this many flushes has stopped
READS_MAX: Final = 8
WAITING: Final = (
    "its log may not continue the log archive, so it waits to see whether another copy of the cluster still "
    "writes there"
)
OTHER_COPY: Final = (
    "another running copy of this cluster writes the archive: stop one of them, or give it another store "
    "with `azimuth snapshot schedule --store`"
)


def own_record(context: NodeContext, time_ms: int, copy_id: int) -> WriterRecord:
    """Return the writer record of this primary at its committed position."""
    stream = context.replica.stream
    position = StreamPoint(stream.index, context.raft.term_at(stream.index), stream.offset, stream.crc)
    return WriterRecord(position, time_ms, _addresses(context), context.shard.id, copy_id)


def is_successor(context: NodeContext, last: LastWriter) -> bool:
    """Return whether this primary's log is known to continue that of the `last` writer. The primary must
    have committed a time mark since `last` was read."""
    if last.owner_id and not (last.record and last.record.copy_id == last.owner_id):
        return False  # the owner has not reached this shard yet
    own, theirs = _addresses(context), last.record.addresses if last.record else {}
    if own.keys() & theirs.keys() and not own.items() & theirs.items():
        return False
    positions = filter(None, [last.position, last.record and last.record.position])
    found = [_log_contains(context, position) for position in positions]
    return last.is_own or (True in found and False not in found)


def _addresses(context: NodeContext) -> dict[str, str]:
    return {node.id: f"{node.host}:{node.port}" for node in context.shard.nodes}


def _log_contains(context: NodeContext, position: StreamPoint) -> bool | None:
    """Return whether the committed log passes through `position`, or None if that part was compacted."""
    if position.index > context.replica.stream.index:
        return False
    with closing(context.committed_log.read_after(position)) as reader:
        try:
            for _ in range(READS_MAX):  # the next entry with effects has the checksum to compare
                if reader.offset == position.offset:
                    reader.read()
        except OtherLog:
            return False
        except LogPositionGone as gone:
            return isinstance(gone, DataReplaced) or None
    return True
