"""A time after the last segment of an idle shard is restored only if the shard confirms it."""

from dataclasses import replace

import pytest

from azimuth.cli.snapshot.to_time import choose_time, describe_choice
from azimuth.cluster.archive.commands import idle_shards
from azimuth.cluster.archive.commands.choose import check_complete, choose_plan
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.backups.commands.catalog import IncompleteData, no_report
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.control.local.launcher import Launcher
from tests.archive.support import ShardLog, archived


@pytest.fixture
def quiet(tmp_path, monkeypatch) -> ShardLog:
    """Return a shard that has stored its log up to second 10 and is idle until 16, beside a busy one."""
    monkeypatch.setattr(idle_shards, "POLL_S_MIN", 0)
    store = RepositoryStore(open_repository(str(tmp_path / "store")))
    log = archived(1, store=store, slots=["0-99"])
    for second in range(2, 17):
        log.mark(second * 1000)
        log.writer.append([], log.position, {}, flush=second == 10, may_defer=True)
    archived(15, store=store, shard="0002", slots=["100-16383"])
    return log


def choose(log: ShardLog, to_time: str, tmp_path):
    return choose_time(open_repository(log.store.location), to_time, None, Launcher(tmp_path / "none"), None)


def test_an_unconfirmed_time_is_refused_with_the_last_confirmed_one(quiet: ShardLog, tmp_path) -> None:
    with pytest.raises(IncompleteData, match=r"shard 0001 was idle.*--to-time 1970-01-01T00:00:10Z"):
        check_complete(choose(quiet, "1970-01-01T00:00:13Z", tmp_path))
    check_complete(choose(quiet, "1970-01-01T00:00:10Z", tmp_path))


@pytest.mark.parametrize("to_time", ["latest", "1970-01-01T00:00:15Z"])
def test_the_end_of_the_archive_names_the_time_of_the_idle_shard(quiet: ShardLog, to_time, tmp_path) -> None:
    choice = choose(quiet, to_time, tmp_path)
    check_complete(choice)
    text, fields = describe_choice(choice)
    assert text.endswith("00:00:15Z (idle shard 0001 as of 1970-01-01T00:00:10Z)")
    assert fields["idle_shards"] == ["0001"]


def test_a_running_cluster_is_asked_to_confirm_the_time(quiet: ShardLog) -> None:
    choice = choose_plan(quiet.store, "c1", 13_000, no_report)
    plan = idle_shards.confirm_idle_shards(
        choice, lambda: bool(quiet.flush()), no_report, may_wait_long=False
    ).plan
    assert (plan.complete_ms, plan.idle_shards, plan.incomplete) == (13_000, (), "")


def test_the_next_segment_of_an_unknown_cluster_is_awaited_while_it_is_due(quiet: ShardLog) -> None:
    choice = choose_plan(quiet.store, "c1", 13_000, no_report)
    choice = replace(choice, plan=choice.plan._replace(idle_until_ms=1 << 50))
    assert idle_shards.confirm_idle_shards(choice, None, no_report, may_wait_long=False).plan.incomplete
    confirmed = idle_shards.confirm_idle_shards(choice, None, lambda *_: quiet.flush(), may_wait_long=True)
    assert (confirmed.plan.complete_ms, confirmed.plan.incomplete) == (13_000, "")
