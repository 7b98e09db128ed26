"""A new copy of a source in the shard's own log, so that any later primary can finish the switch to it.

The copy is a sequence of MessagePack values: its batches, and then its end. It is cut into pieces, which are
published on a secret channel like a position marker (record.py). Every member keeps its log from
`Position.logged_after` on, as long as its disk has room.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import msgpack

from azimuth.cluster.migration.connection import BATCH_BYTES, CopyEnd
from azimuth.cluster.migration.link import CopyCommand
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.raft.log import SLICE_ENTRIES_MAX
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.search.queries.definitions import decode_definitions
from azimuth.cluster.shard.stream import commands_in
from azimuth.cluster.types import Index

SINCE_VERSION: Final = 8
type Part = Sequence[CopyCommand] | CopyEnd


def commands_to_log(channel: bytes, part: Part) -> Iterator[Sequence[bytes]]:
    """Yield the commands that add a batch or the end of a copy to the log."""
    if isinstance(part, CopyEnd):
        data = msgpack.packb(part._asdict() | {"indexes": part.indexes.encode() if part.indexes else None})
    else:
        data = msgpack.packb(part)
    for at in range(0, len(data), 4 * BATCH_BYTES):
        yield b"SPUBLISH", channel, data[at : at + 4 * BATCH_BYTES]


def read_logged(
    raft: RaftNode, channel: bytes, after: int, last: int, expect_work: Callable[[int], None]
) -> Iterator[Part]:
    """Yield the parts of the copy on `channel` in the committed entries that follow `after`, up to `last`. A
    batch may be empty, so that no step reads much. Ends early if the entries are compacted. `expect_work`
    gets the size of an incomplete value, which the next piece may cause to be copied in one step."""
    unpacker, fed_bytes = msgpack.Unpacker(max_buffer_size=0), 0
    while raft.first_index - 1 <= after < last:
        entries = raft.entries(Index(after + 1), Index(min(last, after + SLICE_ENTRIES_MAX)), BATCH_BYTES)
        after = entries[-1].index
        for entry in entries:
            if entry.kind is EntryKind.EFFECTS and channel in entry.payload:
                for words in commands_in(entry.payload):
                    if words[:2] == [b"SPUBLISH", channel]:
                        fed_bytes += len(words[2])
                        expect_work(fed_bytes - unpacker.tell())
                        unpacker.feed(words[2])
        yield ()
        yield from map(_decoded, unpacker)


def _decoded(value: Any) -> Part:
    if isinstance(value, dict):
        return CopyEnd(**value)._replace(indexes=value["indexes"] and decode_definitions(value["indexes"]))
    return [CopyCommand(*fields) for fields in value]
