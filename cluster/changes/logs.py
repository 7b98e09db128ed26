"""Positions in a shard's log, the runs that are read from it, and the interface to the nodes' logs."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from azimuth.cluster.archive.layout import SlotChange
from azimuth.cluster.shard.routing.slot_ownership import SlotRecord
from azimuth.cluster.shard.routing.slots import SlotRange
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.types import Offset, ShardId


class TimePoint(NamedTuple):
    """An offset with a Unix time: the effects before it were executed by then, and the others later."""

    offset: Offset
    time_ms: int  # 0 says that the times of the following effects are not known, up to the next point


class LogRun(NamedTuple):
    """Consecutive committed entries of one shard. They end between two commands, outside any transaction."""

    start: StreamPoint
    end: StreamPoint
    effects: bytes  # from `start.offset` to `end.offset`
    records: Sequence[SlotChange]  # ascending; may repeat records from before `start`
    times: Sequence[TimePoint]  # ascending; a node leaves out those that are time marks in `effects`


class LogStart(NamedTuple):
    """A place in a shard's log at which reading can begin, with the state that earlier entries have left."""

    point: StreamPoint
    origin_id: int  # of the log's history record (shard/history.py); 0 if it has none
    record: SlotRecord
    initial_slots: Sequence[SlotRange]  # the shard owns them unless `record` says otherwise
    database: int = 0  # the one that the last SELECT before `point` has chosen
    time_ms: int = 0  # a time by which all earlier effects were executed; 0 if it is not known

    @property
    def is_beginning(self) -> bool:
        """Whether no change precedes it. The data with which a restored cluster begins are entry 1."""
        return self.point.index <= 1


class Cut(NamedTuple):
    """A shard's place at some time. The state in `start` is that at `offset`, which may follow its point."""

    start: LogStart
    offset: Offset


class LiveLogs(Protocol):
    """The logs on a cluster's running nodes.

    No method blocks. One that returns None has sent a request, and is called again with the same arguments
    until it has the answer. Lost connections and failovers only delay an answer. A request for a shard that
    the cluster has removed raises LogPositionGone, and one for a shard that is not known yet waits.
    """

    def shards(self) -> Sequence[ShardId]:
        """Return the cluster's shards, including one that is being added, as known some seconds ago."""
        ...

    def first(self, shard: ShardId) -> LogStart | None:
        """Return the earliest place from which a member's log leads to the present, without a bulk load."""
        ...

    def last(self, shard: ShardId) -> LogStart | None:
        """Return a place after every write that was acknowledged before the first of these calls."""
        ...

    def read(self, shard: ShardId, after: StreamPoint, origin_id: int) -> LogRun | None:
        """Return the next run, which starts at `after`. An idle shard returns an empty one each second.

        Raises LogPositionGone, or one of its subclasses, if no member's log continues `after`, or if
        `origin_id` is neither 0 nor the log's.
        """
        ...
