"""Choosing among the histories of a store, and refusing data that are marked as incomplete."""

from types import SimpleNamespace

import click
import pytest

from azimuth.cli.snapshot import to_time
from azimuth.cli.snapshot.to_time import choose_time
from azimuth.cluster.archive.commands.choose import check_complete, choose_plan
from azimuth.cluster.archive.commands.ends import ends_to_choose_from
from azimuth.cluster.archive.commands.listing import list_archives
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.backups.commands.catalog import IncompleteData, no_report
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.sim.archive.store import MemoryStore
from tests.archive.support import ShardLog, archived


def start_again_empty(store, seconds, lost_ms: int, **options) -> None:
    log = ShardLog(store, lost_ms=lost_ms, **options)
    for second in seconds:
        log.mark(second * 1000)
        log.flush()


@pytest.fixture
def store() -> MemoryStore:
    store = MemoryStore()
    store.location = "the store"
    return store


def ends_of(store, target_id: str = "") -> list:
    return [(end.time_ms, end.lost_shards) for end in ends_to_choose_from(store, None, target_id)]


@pytest.mark.parametrize("lost_ms", [5_000, 0], ids=["recorded", "not recorded, as by 0.3.0"])
def test_a_shard_that_started_again_empty_has_two_histories(store, lost_ms: int) -> None:
    archived(5, store=store)
    assert ends_of(store) == [(5_000, ())]
    start_again_empty(store, (20, 21), lost_ms)
    assert ends_of(store) == [(5_000, ("0001",)), (21_000, ())]
    assert ends_of(store, target_id="c1") == [(5_000, ("0001",))]


def test_shards_that_are_lost_together_end_one_history(store) -> None:
    shards = {"0001": ["0-99"], "0002": ["100-16383"]}
    for shard, slots in shards.items():
        archived(5, store=store, shard=shard, slots=slots)
    for first, (shard, slots) in enumerate(shards.items(), start=20):
        start_again_empty(store, range(first, 25), 5_000, shard=shard, slots=slots)
    assert ends_of(store) == [(5_000, ("0001", "0002")), (24_000, ())]


def test_a_gap_is_no_new_history(store) -> None:
    log = archived(5, store=store)
    log.writer.begin(log.position, ["0-16383"], log.record)
    log.add_base()
    log.second(20)
    assert ends_of(store) == [(20_000, ())]


def test_the_end_of_the_targets_own_archive_is_never_chosen(store) -> None:
    archived(5, store=store)
    with pytest.raises(ConfigError, match="that of the target itself"):
        ends_of(store, target_id="c1")


@pytest.mark.parametrize("has_terminal", [True, False])
def test_histories_are_listed_with_key_counts(store, has_terminal: bool, monkeypatch, capsys) -> None:
    archived(5, store=store)
    start_again_empty(store, (20, 21), 5_000)
    ends = ends_to_choose_from(store, None)
    monkeypatch.setattr(to_time, "has_terminal", lambda: has_terminal)
    monkeypatch.setattr(click, "prompt", lambda *text, **options: 2)

    def open_replayer(end):
        return SimpleNamespace(size=1, count_keys=lambda report: 5 if end.lost_shards else 0)

    if has_terminal:
        assert to_time.ask_for_history("the store", ends, open_replayer) is ends[1]
    else:
        with pytest.raises(ConfigError, match="2 histories: choose one with --cluster ID --to-time TIME"):
            to_time.ask_for_history("the store", ends, open_replayer)
    listed = capsys.readouterr().err
    assert "00:00:05Z, before shard 0001 lost or changed its disks: 5 keys" in listed
    assert "00:00:21Z, after that loss: 0 keys" in listed


def test_times_with_incomplete_data_are_listed_and_refused_also_after_a_failover(store) -> None:
    log = archived(3, store=store)
    log.incomplete = [(log.position.index + 1, "the copy is incomplete")]
    log.second(4)
    log.writer, log.incomplete = log.new_writer(), []
    log.writer.resume()
    log.second(5)
    log.incomplete = [(log.position.index + 1, "")]
    log.second(6)
    assert list_archives(store)[0].incomplete == ((3_000, 5_000, "the copy is incomplete"),)
    for second in (3, 6):
        check_complete(choose_plan(store, "c1", second * 1000, no_report))
    for second in (4, 5):
        with pytest.raises(IncompleteData, match=r"--to-time 1970-01-01T00:00:03Z.*--allow-incomplete"):
            check_complete(choose_plan(store, "c1", second * 1000, no_report))


def test_the_only_history_is_listed_once(tmp_path, monkeypatch) -> None:
    repository, listed, names = open_repository(str(tmp_path / "store")), [], RepositoryStore.names
    archived(3, store=RepositoryStore(repository))
    monkeypatch.setattr(RepositoryStore, "names", lambda store, at: listed.append(at) or names(store, at))
    choice = choose_time(repository, "latest", None, Launcher(tmp_path / "none"), None)
    assert (choice.plan.time_ms, listed.count("archive.c1/0001/")) == (3_000, 1)


@pytest.mark.parametrize(("to_time", "is_after_loss"), [("latest", True), ("1970-01-01T00:00:04Z", False)])
def test_a_rehearsal_names_a_loss_before_its_time(tmp_path, to_time, is_after_loss, capsys) -> None:
    repository = open_repository(str(tmp_path / "store"))
    archived(5, store=RepositoryStore(repository))
    start_again_empty(RepositoryStore(repository), (20, 21), 5_000)
    choose_time(repository, to_time, None, Launcher(tmp_path / "none"), None, is_rehearsal=True)
    assert ("has another one until 1970-01-01T00:00:05Z" in capsys.readouterr().err) == is_after_loss
