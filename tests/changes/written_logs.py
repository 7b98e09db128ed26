"""Logs that a test writes by hand, and a reader of them."""

from dataclasses import replace

from azimuth.cluster.archive.layout import SlotChange
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.logs import LogRun, LogStart, TimePoint
from azimuth.cluster.changes.reader import NOW, Reader
from azimuth.cluster.changes.tokens import decode_token
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.shard.log_reader import LogPositionGone
from azimuth.cluster.shard.routing.slot_ownership import Incoming, MoveId, SlotRecord
from azimuth.cluster.shard.routing.slots import SlotRange, key_slot
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.sim.model.commands import COMMAND_TABLE

TABLE = CommandTable.from_engine(COMMAND_TABLE)


class Log:
    """One shard's log, in which each call adds an entry."""

    def __init__(self, slots):
        self.starts = [LogStart(StreamPoint(1, 1, 0, 0), 7, SlotRecord(), slots)]
        self.runs = []
        self.compacted = 0  # the number of runs that are gone

    def _add(self, effects=b"", record=None, time_ms=None):
        last = self.starts[-1]
        end = StreamPoint(last.point.index + 1, 1, last.point.offset + len(effects), 0)
        records = [SlotChange(end.offset, record)] if record else []
        times = [TimePoint(end.offset, time_ms)] if time_ms else []
        self.runs.append(LogRun(last.point, end, effects, records, times))
        self.starts.append(last._replace(point=end, record=record or last.record))

    def write(self, *commands):
        self._add(b"".join(encode_command(command.encode().split()) for command in commands))

    def tick(self, time_ms):
        self._add(time_ms=time_ms)

    def change(self, **fields):
        record = self.starts[-1].record
        self._add(record=replace(record, version=record.version + 1, **fields))

    def compact(self):
        self.compacted = len(self.runs)


class WrittenLogs:
    """`LiveLogs` of two shards. The first owns the keys with the tag {b}, and the second those with {a}."""

    def __init__(self):
        self.logs = {"0001": Log([SlotRange(0, 8191)]), "0002": Log([SlotRange(8192, 16383)])}
        self.stalled = set()
        self.removed = set()

    def __getitem__(self, number):
        return self.logs[f"{number:04d}"]

    def add_shard(self):
        self.logs[f"{len(self.logs) + 1:04d}"] = Log([])

    def tick(self, time_ms):
        for log in self.logs.values():
            log.tick(time_ms)

    def begin_move(self, source, target, tag="b"):
        self[target].change(
            incoming=Incoming(MoveId(f"{source:04d}", 1, 1), frozenset({key_slot(tag.encode())}))
        )

    def give(self, source, target, tag="b"):
        ownership = self[source].starts[-1].record.ownership.given([key_slot(tag.encode())], f"{target:04d}")
        self[source].change(ownership=ownership)

    def learn(self, shard, other):
        """Record in `shard` what `other` knows of the owners. That is a claim if they include `shard`."""
        known = (self[each].starts[-1].record.ownership for each in (shard, other))
        self[shard].change(ownership=next(known).merged(next(known)))

    def finish_move(self, source, target, tag="b"):
        self.give(source, target, tag)
        self.learn(target, source)
        self[target].change(incoming=None)

    def shards(self):
        return sorted(self.logs.keys() - self.removed)

    def first(self, shard):
        return self.logs[shard].starts[self.logs[shard].compacted]

    def last(self, shard):
        return self.logs[shard].starts[-1]

    def read(self, shard, after, origin_id):
        log = self.logs[shard]
        if after.index - 1 < log.compacted or (shard in self.removed and after.index > len(log.runs)):
            raise LogPositionGone("it was compacted")
        return None if shard in self.stalled or after.index > len(log.runs) else log.runs[after.index - 1]

    def reader(self, start=NOW, patterns=(), names=()):
        """Return a reader that has found its start."""
        start = decode_token(start) if isinstance(start, str) else start
        reader = Reader("c1", self, None, TABLE, KeyFilter(patterns, names), start)
        while reader.token() is None:
            reader.poll()
        return reader


def drain(reader):
    """Return all changes that the reader can return now."""
    changes = reader.poll()
    while not reader.is_idle:
        changes += reader.poll()
    return changes


def texts(changes):
    return [b" ".join([change.name, *change.arguments]).decode() for change in changes]
