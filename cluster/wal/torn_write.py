"""Tells a torn write from damage at the end of the WAL, and finds out how far the lost records reached.

The log is written over zeros, so each part of a torn write that missed the disk reads as zeros. A bad record
without such a part was written completely, and is damaged. One with such a part may be either, because a disk
can also lose a sector that it had synced. Both functions read only the stored bytes, so they need no key.
"""

from typing import Final

from azimuth.cluster.raft.messages import LogPosition
from azimuth.cluster.types import Index
from azimuth.cluster.wal.format import ENTRY_KINDS, MARK, RECORD_HEADER_BYTES, peek_header

# Fewer than any disk writes at once, and more than any intact header has in a row
_UNWRITTEN: Final = bytes(32)


def may_be_torn(data: bytes, position: int, used: int) -> bool:
    """Return whether a torn write can explain the invalid record at `position` of the segment `data`, which
    holds only zeros from `used` on."""
    header = peek_header(data, position)
    end = position + RECORD_HEADER_BYTES if header is None else header.payload_end
    lacks_start, lacks_end = data[position] == 0, used < end
    return lacks_start or lacks_end or data.find(_UNWRITTEN, position, min(used, end + len(_UNWRITTEN))) >= 0


def find_cut_end(data: bytes, position: int, used: int, last: LogPosition) -> LogPosition | None:
    """Return the last entry of the records from `position` to `used`, judging by their headers.

    `last` has the current term and the index of the last valid entry. Returns None unless all these records
    are entries that continue the log in that term. They may then include a term or a vote.
    """
    while position < used:
        header = peek_header(data, position)
        last = LogPosition(last.term, Index(last.index + 1))
        if header is None or header.kind not in ENTRY_KINDS or (header.term, header.entry_index) != last:
            return None
        if data.find(MARK, position + 1, header.payload_end) >= 0:
            return None  # a damaged length may hide further records
        position = header.payload_end + (-header.payload_end & 7)
    return last
