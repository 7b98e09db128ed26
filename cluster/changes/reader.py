"""The reader of a change feed: it finds its start and its end, and chooses the source of each shard.

A shard is read from a node. If no node has its position any more, it is read from the archive up to the
archive's end. A new shard is opened at the beginning of its log, and a removed one is dropped at its end.
"""

from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Final

from azimuth.cluster.archive.marks import MarkFormat
from azimuth.cluster.changes.archived_logs import ArchivedLogs
from azimuth.cluster.changes.cuts import Cuts, Steps, first_token, shard_token, with_marks
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.logs import Cut, LiveLogs, LogRun, TimePoint
from azimuth.cluster.changes.merger import Merger
from azimuth.cluster.changes.tokens import Token
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.shard.log_reader import LogPositionGone
from azimuth.cluster.types import ShardId


class Now(Enum):
    NOW = "now"


NOW: Final = Now.NOW


class FeedGone(AzimuthError):
    """The changes after a position can no longer be read. `earliest_ms` is the first time from which a feed
    can begin, or None if it can only begin now. With `may_be_archived`, the position is at or after the end
    of the archive, which may get it in a few seconds; the reader can then be polled again."""

    def __init__(self, reason: str, earliest_ms: int | None, *, may_be_archived: bool = False) -> None:
        super().__init__(reason)
        self.earliest_ms, self.may_be_archived = earliest_ms, may_be_archived


class Reader:
    """One reader of a cluster's changes, from `start` on, which is `NOW`, a Unix time in ms or a token.

    `poll` raises FeedGone, UnknownTimes, and the errors of the archive. After one of the latter it may be
    called again, once the start and the end have been found.
    """

    def __init__(
        self,
        cluster_id: str,
        live: LiveLogs,
        archive: ArchivedLogs | None,
        table: CommandTable,
        key_filter: KeyFilter,
        start: Now | int | Token,
    ) -> None:
        self.is_idle = False  # the last poll made no progress, so the caller should wait for a node
        self.on_times: Callable[[ShardId, Sequence[TimePoint]], None] | None = None  # gets those of each run
        self._cluster_id, self._live, self._archive = cluster_id, live, archive
        self._table, self._filter = table, key_filter
        self._marks = MarkFormat(cluster_id)
        self._cuts = Cuts(live, archive, self._marks)
        self._merger: Merger | None = None
        self._in_archive: set[ShardId] = set()
        self._until: Now | int | None = None
        self._ends: dict[ShardId, int] = {}  # a removed shard has none, and is read to its end
        self._searches = deque[Steps[None]]()  # nothing is read until these have ended
        self._opening: dict[ShardId, Steps[None]] = {}
        self._dropped: set[ShardId] = set()
        self._turn = 0
        if not isinstance(start, Token):
            self._searches.append(self._find_start(start))
        elif start.cluster_id == cluster_id:
            self._merger = Merger(start, table, key_filter)
        else:
            raise ConfigError(f"the token is from the cluster {start.cluster_id}, and this is {cluster_id}")

    def token(self) -> Token | None:
        """Return the position after the last batch, or None if the start has not been found yet."""
        return None if self._merger is None else self._merger.token()

    def offsets(self) -> dict[ShardId, int]:
        token = self.token()
        return {} if token is None else {shard: it.position.offset for shard, it in token.shards.items()}

    @property
    def time_ms(self) -> int:
        """The time that the slowest shard with slots has reached; 0 if it is not known."""
        if self._merger is None:
            return 0
        owners, decoders = self._merger.owners(), self._merger.decoders
        return min((it.position.time_ms for shard, it in decoders.items() if shard in owners), default=0)

    def stop_at(self, until: Now | int) -> None:
        """Return only the changes up to `until`, which is `NOW` or a Unix time in ms that has passed."""
        self._searches.append(self._find_ends(until))

    @property
    def is_finished(self) -> bool:
        """Whether all changes up to the last `stop_at` have been returned."""
        merger = self._merger
        if merger is None or self._until is None or self._searches or self._opening:
            return False
        return merger.owners() <= merger.decoders.keys() and merger.has_reached(self._ends)

    def poll(self) -> list[Change]:
        """Return the next changes, of one shard. The last of them ends a command, transaction or script."""
        self.is_idle = True
        if not self._searches:
            assert self._merger is not None
            return self._read(self._merger)
        try:
            self.is_idle = not next(self._searches[0])
        except StopIteration:
            self._searches.popleft()
            self.is_idle = False
        return []

    # -- the start and the end --

    def _fail(self, reason: str, *, may_be_archived: bool = False) -> Steps[None]:
        raise FeedGone(reason, (yield from self._cuts.earliest_ms()), may_be_archived=may_be_archived)

    def _find_cuts(self, time: Now | int, *, is_end: bool) -> Steps[dict[ShardId, Cut]]:
        """Return the places at `time` of all shards that had not been removed by then."""
        shards, cuts = set(self._live.shards()), dict[ShardId, Cut]()
        if time is not NOW and self._archive is not None:
            self._archive.refresh()
            shards.update(self._archive.shards())
        for shard in sorted(shards):
            try:
                cut = yield from self._find_cut(shard, time, is_end=is_end)
            except LogPositionGone as error:
                if shard in self._live.shards():  # a removed one matters only if it owned slots then
                    yield from self._fail(f"shard {shard}: {error}")
            else:
                cuts.update({} if cut is None else {shard: cut})
        return cuts

    def _find_cut(self, shard: ShardId, time: Now | int, *, is_end: bool = True) -> Steps[Cut | None]:
        return self._cuts.now(shard) if time is NOW else self._cuts.at(shard, time, is_end=is_end)

    def _find_start(self, time: Now | int) -> Steps[None]:
        while (
            token := first_token(self._cluster_id, (yield from self._find_cuts(time, is_end=False)))
        ) is None:
            if time is not NOW:
                yield from self._fail("the logs do not tell which shard owned each slot at that time")
            yield False
        self._merger = Merger(token, self._table, self._filter)
        if time is not NOW and self._archive is not None:
            self._in_archive.update(token.shards)

    def _find_ends(self, until: Now | int) -> Steps[None]:
        cuts = yield from self._find_cuts(until, is_end=True)
        assert self._merger is not None
        for shard in sorted(self._merger.decoders.keys() - cuts.keys()):  # it was added a moment ago
            if until is NOW and (cut := (yield from self._cuts.now(shard))):
                cuts[shard] = cut
        for shard in sorted(self._merger.decoders.keys() & cuts.keys()):
            # An end in a new log may precede the position, and then no read would notice the loss.
            position, (end, offset) = self._merger.decoders[shard].token().position, cuts[shard]
            is_other = position.origin_id and end.origin_id not in (0, position.origin_id)
            if offset <= position.offset and (is_other or (until is NOW and offset < position.offset)):
                yield from self._fail(f"shard {shard}: it has lost all its disks, and has begun a new log")
        self._until, self._ends = until, {shard: cut.offset for shard, cut in cuts.items()}

    def _open(self, merger: Merger, shard: ShardId) -> Steps[None]:
        try:
            cut = yield from self._cuts.beginning(shard)
            until = self._until
            if (
                until is not None
                and shard not in self._ends
                and (end := (yield from self._find_cut(shard, until)))
            ):
                self._ends[shard] = end.offset
        except LogPositionGone as error:
            if shard in merger.owners() or shard in self._live.shards():
                self._searches.append(self._fail(f"shard {shard}: {error}"))
            return
        # Only a move gives an added shard its slots, whatever a node's configuration says.
        merger.open(shard, shard_token(shard, cut._replace(start=cut.start._replace(initial_slots=()))))

    # -- reading --

    def _read(self, merger: Merger) -> list[Change]:
        new = merger.owners().union(set(self._live.shards()) - self._dropped) - merger.decoders.keys()
        for shard in sorted(new | self._opening.keys()):
            steps = self._opening.pop(shard, None) or self._open(merger, shard)
            if next(steps, None) is None:
                self.is_idle = False
            else:
                self._opening[shard] = steps
        shards = sorted(merger.decoders)
        for _ in shards if not self._searches else ():
            self._turn += 1
            shard = shards[self._turn % len(shards)]
            try:
                if changes := self._advance(merger, shard):
                    return changes
            except LogPositionGone as error:
                archive, offset = self._archive, merger.decoders[shard].position.point.offset
                is_ahead = (
                    type(error) is LogPositionGone and archive is not None and archive.end(shard) <= offset
                )
                self._searches.append(self._fail(f"shard {shard}: {error}", may_be_archived=is_ahead))
                self.is_idle = False
                break
        return []

    def _advance(self, merger: Merger, shard: ShardId) -> list[Change]:
        decoder, end = merger.decoders[shard], self._ends.get(shard)
        has_ended = end is not None and decoder.position.offset >= end
        if merger.is_waiting(shard) or (has_ended and decoder.record is None):
            return []
        if decoder.run is None:
            if (run := self._next_run(merger, shard)) is None:
                return []
            decoder.add(run)
            if self.on_times is not None:
                self.on_times(shard, run.times)
        self.is_idle = False
        return merger.advance(shard, end)

    def _next_run(self, merger: Merger, shard: ShardId) -> LogRun | None:
        archive, position = self._archive, merger.decoders[shard].position
        place = shard, position.point, position.origin_id
        if archive is not None and shard in self._in_archive and (run := archive.read(*place)):
            return run
        self._in_archive.discard(shard)
        try:
            run = self._live.read(*place)
        except LogPositionGone:
            if archive is not None:
                archive.refresh()
                if run := archive.read(*place):
                    self._in_archive.add(shard)
                    return run
            if shard in merger.owners() or shard in self._live.shards():
                raise
            del merger.decoders[shard]  # a later gift to it would open its log again
            self._dropped.add(shard)
            self.is_idle = False
            return None
        return run and with_marks(run, self._marks)
