"""Copy a WAL to another directory, entry by entry. Used to encrypt an unencrypted log."""

from azimuth.cluster.types import Index
from azimuth.cluster.wal.storage import DurableLog
from azimuth.cluster.wal.writer import WalWriter

SLICE_BYTES = 4 << 20


def copy_log(source: DurableLog, target: WalWriter) -> None:
    """Copy the hard state, entries and snapshot mark into the empty log `target`. They are durable on
    return."""
    base = Index(source.first_index - 1)
    target.write([(source.hard_state, [])])
    if base:
        target.mark_snapshot(base, source.term(base))
    low = source.first_index
    while low <= source.last_index:
        entries = source.entries(low, source.last_index, SLICE_BYTES)
        target.write([(None, entries)])
        low = Index(entries[-1].index + 1)
    if source.snapshot is not None:
        target.mark_snapshot(source.snapshot.index, source.snapshot.term)
    target.write_sync_marker()
