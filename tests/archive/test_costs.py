"""The requests that a writer sends: they do not grow with the archive's age, and an idle shard sends few."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from azimuth.cluster.archive import pages
from azimuth.cluster.archive.catalog import Catalog, list_generations
from azimuth.cluster.archive.plan import NotRestorable, plan_restore
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.sim.archive.store import MemoryStore
from tests.archive.support import POLICY, ShardLog, archived, keys_at, ranges, restored
from tests.support.seeds import seeds


class CountingStore(MemoryStore):
    def __init__(self) -> None:
        super().__init__()
        self.counts = Counter()

    def names_after(self, folder, after, count):
        names = super().names_after(folder, after, count)
        self.counts.update(lists=1, listed=len(names))
        return names

    def write(self, name, data) -> None:
        self.counts.update(writes=1, written=len(data))
        super().write(name, data)

    def create(self, name, data) -> bool:
        self.counts.update(writes=1, written=len(data))
        return super().create(name, data)

    def delete(self, name) -> None:
        self.counts.update(deletes=1)
        super().delete(name)


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "PAGE_NAMES", 5)


def test_resuming_and_pruning_list_only_the_ends_of_an_old_archive(small_pages) -> None:
    def cost(seconds: int) -> Counter:
        policy = replace(POLICY, part_bytes=1 << 20)
        log = archived(seconds, bases=range(10, seconds, 10), store=CountingStore(), policy=policy)
        log.writer = log.new_writer()
        assert log.writer.resume().position == log.position
        log.prune(25_000)
        counts = log.store.counts.copy()
        assert ranges(log.store) == [(20, seconds)]
        return counts

    young, old = cost(60), cost(600)
    assert old["listed"] < young["listed"] + 30
    assert old["lists"] < young["lists"] + 25


@pytest.mark.parametrize("seed", seeds(10, 200))
def test_the_end_of_a_generation_is_that_of_a_whole_listing(small_pages, seed: int) -> None:
    rng = random.Random(seed)
    log = archived(last := rng.randrange(1, 60), bases=rng.sample(range(60), rng.randrange(4)))
    for name in rng.sample(log.store.names("archive.c1/0001/"), rng.randrange(min(3, last))):
        log.store.delete(name)
    (whole,) = list_generations(log.store, "c1", "0001")
    end = pages.list_end(log.store, whole.folder)
    assert end.tail == whole.tail
    assert end.tail is None or end.base_for(end.tail.end) == whole.base_for(whole.tail.end)


@pytest.mark.parametrize("seed", seeds(5, 100))
def test_pruning_in_pages_deletes_the_same_objects(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    bases, cutoff_ms = rng.sample(range(40), 5), rng.randrange(45_000)
    whole, paged = archived(40, bases), archived(40, bases)
    whole.prune(cutoff_ms)
    monkeypatch.setattr(pages, "PAGE_NAMES", rng.randrange(1, 9))
    paged.prune(cutoff_ms)
    assert paged.store.names("") == whole.store.names("")


def test_a_store_that_refuses_to_prune_is_reported_and_still_archived(monkeypatch) -> None:
    def refuse(names):
        raise AzimuthError("access denied")

    log = archived(9, bases=(5,))
    with monkeypatch.context() as patched:
        patched.setattr(log.store, "delete_many", refuse)
        log.prune(8_000)
    log.second(10)
    assert log.writer.progress().prune_failure == "access denied"
    log.prune(8_000)
    assert (log.writer.progress().prune_failure, ranges(log.store)) == ("", [(5, 10)])


def idle(log: ShardLog, first: int, last: int) -> None:
    """Mark the seconds from `first` to `last`, with the regular flush after every tenth."""
    for second in range(first, last + 1):
        log.mark(second * 1000)
        log.writer.append([], log.position, {}, flush=second % 10 == 0, may_defer=True)


def test_an_idle_shard_stores_one_segment_in_five_minutes_and_replaces_none() -> None:
    log = archived(1, store=CountingStore(), policy=replace(POLICY, small_segment_bytes=32 << 10))
    idle(log, 2, 600)
    log.store.counts.clear()
    idle(log, 601, 3_600)
    assert (log.store.counts["writes"], log.store.counts["deletes"]) == (10, 0)
    assert log.store.counts["written"] < 500_000
    assert log.writer.progress().idle_ms == 3_600_000


def test_the_first_write_after_an_idle_period_is_stored_at_once() -> None:
    log = archived(1)
    idle(log, 2, 1_003)
    assert plan_restore(Catalog(log.store, "c1"), 1_003_500).idle_shards == ("0001",)
    log.write("late")
    with pytest.raises(NotRestorable):
        keys_at(log, 1_004_000)
    idle(log, 1_004, 1_010)
    assert keys_at(log, 1_004_000) == ["k1", "late"]


def test_an_idle_shard_does_not_hold_back_the_restore_of_a_busy_one() -> None:
    quiet = archived(1, slots=["0-99"])
    busy = archived(1, store=quiet.store, shard="0002", slots=["100-16383"])
    idle(quiet, 2, 200)
    stored_ms = quiet.writer.progress().archived.time_ms
    for second in range(2, 201):
        busy.second(second)
    assert stored_ms < 200_000
    assert ranges(quiet.store) == [(1, 200)]
    assert [len(keys) for _, _, keys in restored(quiet.store, 200_000)] == [1, 200]
    assert plan_restore(Catalog(quiet.store, "c1"), 200_000).complete_ms == stored_ms


def test_an_idle_shard_that_misses_its_next_segment_ends_the_restorable_times() -> None:
    quiet = archived(1, slots=["0-99"])
    idle(quiet, 2, 10)
    archived(100, store=quiet.store, shard="0002", slots=["100-16383"])
    assert ranges(quiet.store) == [(1, 28)]
