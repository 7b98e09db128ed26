"""The simulator's check that listed times stay restorable, on archives that are written by hand."""

import pytest

from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.sim.archive.promises import PromiseChecker
from tests.archive.support import CLUSTER, ShardLog, archived, ranges, segments


class Listed:
    """An archive that was listed up to second 15, while its quiet shard was idle since second 10."""

    def __init__(self) -> None:
        self.quiet: ShardLog = archived(1, slots=["0-99"])
        self.quiet.mark(5_000)
        self.quiet.mark(10_000)
        self.quiet.writer.append([], self.quiet.position, {}, flush=True, may_defer=True)
        self.busy = archived(15, store=self.quiet.store, shard="0002", slots=["100-16383"])
        self._checker = PromiseChecker(1_000)
        assert (self.broken(), ranges(self.quiet.store)) == ([], [(1, 15)])

    def broken(self, listed: list[tuple[int, int]] | None = None) -> list[tuple[int, int]]:
        """Check the archive's current ranges, or the `listed` ones, which are in seconds."""
        store = self.quiet.store
        listed_ms = [(a * 1000, b * 1000) for a, b in listed or ranges(store)]
        return self._checker.check(Catalog(store, CLUSTER.cluster_id), listed_ms, cutoff_ms=0)


def test_the_first_write_of_an_idle_shard_may_withdraw_provisional_times() -> None:
    archive = Listed()
    archive.quiet.write("late")
    assert (archive.broken(), ranges(archive.quiet.store)) == ([], [(1, 10)])


def test_provisional_times_must_stay_while_the_idle_shard_stores_nothing() -> None:
    assert Listed().broken([(1, 14)]) == [(1_000, 15_000)]


def test_times_that_the_next_segment_reaches_must_stay() -> None:
    archive = Listed()
    archive.quiet.mark(12_000)
    archive.quiet.write("late")
    assert archive.broken([(1, 11)]) == [(1_000, 12_000)]


@pytest.mark.parametrize("shard", ["0001", "0002"])
def test_a_deleted_last_segment_breaks_the_promise(shard: str) -> None:
    archive = Listed()
    archive.quiet.store.delete([name for name in segments(archive.quiet) if f"/{shard}/" in name][-1])
    assert archive.broken() == [(1_000, 15_000)]
