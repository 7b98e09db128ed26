"""`azimuth undo`: gives the keys that changed between two times their values from the first time.

The feed tells which keys changed, and which of those were written later (changed_keys.py). A replay of the
archive has the old values, one shard at a time (old_values.py), and undo_writer.py writes them. An undo keeps
no state in the cluster or on disk, so it can be repeated at any point.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Self

from azimuth.cluster.archive.commands.replayer import Replayer
from azimuth.cluster.archive.commands.scratch_data import ScratchData
from azimuth.cluster.backups.commands.catalog import Report, no_report
from azimuth.cluster.backups.commands.restore.run import check_up
from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.backups.commands.scratch_engine import Scratch
from azimuth.cluster.changes.changed_keys import (
    TEMPORARY_SUFFIX,
    TIME_ERROR_MS,
    ChangedKeys,
    Key,
    written_keys,
)
from azimuth.cluster.changes.commands.feed import Feed
from azimuth.cluster.changes.commands.old_values import OldValues
from azimuth.cluster.changes.commands.undo_writer import Outcome, UndoWriter
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.log_times import INTERVAL_MS
from azimuth.cluster.changes.reader import NOW, Now
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.control.slowness import now_ms
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import ShardId


class Undo:
    """One undo in the launcher's running cluster. It must be closed. Its methods raise AzimuthError.

    Call `read_changes`, then `discount_expiries` if `has_later_deletions`, and then `write`.
    """

    def __init__(
        self,
        launcher: Launcher,
        login: Login | None,
        patterns: Sequence[bytes],
        from_ms: int,
        *,
        is_dry_run: bool = False,
        replaces: bool = False,
    ) -> None:
        if not effective_config(launcher).snapshots.archive_days:
            raise ConfigError(
                "undo takes the old values from the log archive, and this cluster has none: "
                "`azimuth snapshot schedule --archive-days DAYS` begins one for later changes"
            )
        check_up(launcher)
        self._from_ms, self._is_dry_run = from_ms, is_dry_run
        self._keys = ChangedKeys(KeyFilter(patterns).matches)
        self._early = Counter[ShardId]()  # the changes between the time marks around `from_ms`
        self._first_changes: dict[ShardId, Change] = {}
        with_temporary = KeyFilter([*patterns, *(b"%b%b*" % (it, TEMPORARY_SUFFIX) for it in patterns)])
        with ExitStack() as stack:
            self._feed = stack.enter_context(Feed(launcher, login, with_temporary, from_ms))
            self._feed.reader.on_times = self._keys.add_times
            catch_up = partial(self._read, NOW, self._keys.add_later)
            self._writer = UndoWriter(
                launcher, login, self._keys, catch_up, is_dry_run=is_dry_run, replaces=replaces
            )
            stack.callback(self._writer.close)
            self._stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def cluster_time_ms(self) -> int | None:
        return self._writer.cluster_time_ms()

    @property
    def has_changes(self) -> bool:
        return bool(self._keys.slots())

    @property
    def has_later_deletions(self) -> bool:
        """Whether a key counts as written later only because of deletions, which may have been expiries."""
        return bool(self._keys.deletions)

    @property
    def early_changes(self) -> int:
        """The number of the changes to be undone that may have been made just before the first time."""
        latest = {shard: self._keys.latest_ms(it) or 0 for shard, it in self._first_changes.items()}
        return sum(count for it, count in self._early.items() if latest[it] - INTERVAL_MS < self._from_ms)

    def read_changes(self, until_ms: int, report: Report) -> int:
        """Read the changes up to `until_ms`, which are to be undone, and those since.

        Changes between the two time marks around `until_ms` count as later writes, although the feed shows
        them with an earlier time. Returns the number of those whose keys will not be listed as written later.
        """
        uncertain = 0

        def add(change: Change) -> None:
            self._keys.add(change)
            if change.time_ms < self._from_ms:
                self._early[change.shard] += 1
                self._first_changes.setdefault(change.shard, change)

        def add_later(change: Change) -> None:
            nonlocal uncertain
            self._keys.add_later(change)
            if change.time_ms <= until_ms:
                uncertain += not any(map(self._keys.is_written_later, written_keys(change)))

        self._read(until_ms, add, report, until_ms)
        certain_ms = until_ms + TIME_ERROR_MS
        self._read(NOW if self.has_changes or certain_ms > now_ms() else certain_ms, add_later, report)
        return uncertain

    def _read(
        self, until: Now | int, add: Callable[[Change], None], report: Report = no_report, end_ms: int = 0
    ) -> None:
        reader = self._feed.reader
        for batch in self._feed.batches(until):
            for change in batch:
                add(change)
            if end_ms:
                report("reading the changes", max(0, reader.time_ms - self._from_ms), end_ms - self._from_ms)
            else:
                report("reading the later changes", 0, 0)

    def discount_expiries(self, replayer: Replayer, report: Report) -> None:
        """Find out which later deletions were expiries. `replayer` has the data at the second time."""
        deleted = list(self._keys.deletions)

        def read(scratch: Scratch, data: ScratchData, slots: set[int]) -> None:
            for database in sorted({key.database for key in deleted}):
                names = [it.name for it in deleted if it.database == database and key_slot(it.name) in slots]
                for value in OldValues(scratch, data, database).read(names):
                    self._keys.discount_expiry(Key(database, value.name), value.expiry_times())

        replayer.visit({key_slot(key.name) for key in deleted}, read, report)

    def write(self, replayer: Replayer, report: Report) -> list[Outcome]:
        """Undo the changes, and return each key's outcome. `replayer` has the data at the first time."""
        outcomes = self._writer.outcomes
        verb = "comparing" if self._is_dry_run else "writing"

        def read(scratch: Scratch, data: ScratchData, slots: set[int]) -> None:
            changed = self._keys.in_slots(slots, lambda database: OldValues(scratch, data, database).names())
            before, total = len(outcomes), sum(map(len, changed.values()))
            for database, names in changed.items():
                self._writer.write(
                    OldValues(scratch, data, database),
                    names,
                    lambda: report(f"{verb} a shard's keys", len(outcomes) - before, total),
                )

        replayer.visit(self._keys.slots(), read, report)
        if self._keys.temporary and not self._is_dry_run:  # an undo that was killed may have left some
            handled = {outcome.key for outcome in outcomes}
            self._writer.remove(name for name, key in self._keys.temporary.items() if key in handled)
        return sorted(outcomes)
