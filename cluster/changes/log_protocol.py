"""The requests with which the feed reads a node's log, and their answers.

They are the argument and the reply of AZIMUTH.LOG on the client port, and of the admin request `ReadLog`.
Both are msgpack arrays, to which a later release may append fields.
"""

from dataclasses import astuple
from enum import IntEnum
from typing import Any, Final, NamedTuple

import msgpack

from azimuth.cluster.archive.layout import SlotChange
from azimuth.cluster.changes.logs import LogRun, LogStart, TimePoint
from azimuth.cluster.shard.log_reader import LOG_START
from azimuth.cluster.shard.routing.slot_ownership import decode_record
from azimuth.cluster.shard.routing.slots import SlotRange
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.types import NodeId, ShardId

COMMAND: Final = b"AZIMUTH.LOG"
WAIT_US: Final = 1_000_000  # a node answers within this time


class Kind(IntEnum):
    READ = 0  # the next `LogRun`
    FIRST = 1  # the member's earliest `LogStart`
    LAST = 2  # a `LogStart` after all acknowledged writes
    SHARDS = 3  # a list of `ShardMembers`
    COMMANDS = 4  # the engine's reply to COMMAND
    HAS_STREAM = 5  # whether a feed has ever begun the request's stream
    ADD_STREAM = 6  # True, once the cluster remembers that one has
    ARCHIVE = 7  # the cluster-wide settings that say whether there is an archive, and where


class Status(IntEnum):
    OK = 0
    UNAVAILABLE = 1  # for now; the body of this and the next two is the reason
    REFUSED = 2  # the user lacks a login or a permission, or the node is too old
    COMPACTED = 3
    OTHER_LOG = 4  # the body is the reason
    REPLACED = 5  # the body is the index of the bulk load
    UNREACHABLE = 6  # only a transport reports this, with the reason


class Request(NamedTuple):
    kind: Kind
    cluster_id: str
    node: NodeId  # another node may have taken over its address
    after: StreamPoint = LOG_START
    origin_id: int = 0
    stream: str = ""

    def encode(self) -> bytes:
        return bytes(msgpack.packb([*self[:3], astuple(self.after), self.origin_id, self.stream]))


def decode_request(data: bytes) -> Request:
    """Decode a request from an untrusted sender. Raises ValueError if it is malformed."""
    try:
        kind, cluster_id, node, after, origin_id, stream, *_ = msgpack.unpackb(data)
        if not all(type(number) is int and number >= 0 for number in (*after, origin_id)):
            raise ValueError("a position has a field that is not a natural number")
        return Request(
            Kind(kind), str(cluster_id), NodeId(str(node)), StreamPoint(*after), origin_id, str(stream)
        )
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise ValueError(f"not a request of the change feed: {error}") from None


class Answer(NamedTuple):
    status: Status
    body: Any
    is_current: bool = False  # the node follows its shard's leader closely, or is that leader
    is_leader: bool = False

    def encode(self) -> bytes:
        return bytes(msgpack.packb(self))


def decode_answer(data: bytes) -> Answer:
    status, body, is_current, is_leader, *_ = msgpack.unpackb(data)
    return Answer(Status(status), body, is_current, is_leader)


class ShardMembers(NamedTuple):
    """A node's knowledge of one shard."""

    shard: ShardId
    version: int  # of `members`; GONE_VERSION if the shard was removed
    members: bytes  # see shard/routing/members.py
    leader: NodeId | None


def run_body(run: LogRun) -> list[Any]:
    records = [(offset, record.encode()) for offset, record in run.records]
    return [astuple(run.start), astuple(run.end), run.effects, records, run.times]


def run_of(body: list[Any]) -> LogRun:
    start, end, effects, records, times, *_ = body
    changes = [SlotChange(offset, decode_record(record)) for offset, record in records]
    return LogRun(StreamPoint(*start), StreamPoint(*end), effects, changes, [TimePoint(*it) for it in times])


def lacks_times(body: list[Any]) -> bool:
    """Return whether the run in `body` has effects whose time its sender does not know."""
    return not all(time_ms for _, time_ms in body[4])


def start_body(start: LogStart) -> list[Any]:
    point, origin_id, record, slots, database, time_ms = start
    return [astuple(point), origin_id, record.encode(), slots, database, time_ms]


def start_of(body: list[Any]) -> LogStart:
    point, origin_id, record, slots, database, time_ms, *_ = body
    ranges = [SlotRange(*each) for each in slots]
    return LogStart(StreamPoint(*point), origin_id, decode_record(record), ranges, database, time_ms)
