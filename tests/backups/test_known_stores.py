"""A store that a cluster has used never counts as empty while it is missing, and is not made again."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from azimuth.cluster.archive.layout import ClusterInfo
from azimuth.cluster.archive.process.runner import WorkerConfig, WorkerProcess
from azimuth.cluster.archive.writer import ShardWriter
from azimuth.cluster.backups.commands import daily
from azimuth.cluster.backups.commands.known_stores import forget_store, open_for_reading, open_for_writing
from azimuth.cluster.backups.commands.store import DirectoryRepository, StoreAbsent
from azimuth.cluster.backups.process import store_watch
from tests.backups.fake_nodes import keep_settings_in_memory, make_launcher


@pytest.fixture
def launcher(tmp_path, monkeypatch):
    keep_settings_in_memory(monkeypatch)
    return make_launcher(tmp_path / "cluster")


@pytest.mark.parametrize("has_mount_point", [True, False])
def test_unmounted_store_is_neither_listed_nor_written_until_it_is_back(launcher, tmp_path, has_mount_point):
    (path := tmp_path / "store").mkdir()
    (tmp_path / "link").symlink_to(path)
    opened = open_for_writing(launcher, str(path), pytest.fail)
    path.rename(tmp_path / "volume")
    if has_mount_point:
        path.mkdir()
    for use in (
        lambda: opened.write("it/key", b""),
        lambda: opened.read("it/key"),
        lambda: opened.folders(""),
        lambda: opened.keys_after("it/", "", 1),
        lambda: open_for_reading(launcher, f"{path}/"),
        lambda: open_for_writing(launcher, str(tmp_path / "link"), pytest.fail),
    ):
        with pytest.raises(StoreAbsent, match="mount its volume"):
            use()
    assert path.exists() == has_mount_point and not list(path.glob("*"))
    (tmp_path / "volume").rename(path)
    opened.write("it/key", b"")


@pytest.mark.process
def test_existing_store_is_adopted_and_an_emptied_one_must_be_forgotten(launcher, place):
    place.write("it/key", b"old")
    assert open_for_writing(launcher, place.location, pytest.fail).folders("") == ["it"]
    place.delete(place.list("")[0].key)  # the identity
    assert open_for_reading(launcher, place.location).read("it/key") == b"old"
    place.delete("it/key")
    with pytest.raises(StoreAbsent, match="--forget-store"):
        open_for_writing(launcher, place.location, pytest.fail)
    forget_store(launcher, place.location)
    open_for_writing(launcher, place.location, pytest.fail)


@pytest.mark.parametrize("user", ["", "schedule", "rotation"])
@pytest.mark.parametrize("is_replaced", [True, False])
def test_replaced_or_removed_directory_is_written_unless_more_depends_on_it(
    tmp_path, monkeypatch, user, is_replaced
):
    values = keep_settings_in_memory(monkeypatch)
    values["snapshots.retention_days"] = "7" if user == "schedule" else "0"
    launcher = make_launcher(tmp_path / "cluster", encryption="file:/keys" if user == "rotation" else "")
    open_for_writing(launcher, str(path := launcher.directory / "snapshots"), pytest.fail)
    path.rename(tmp_path / "moved")
    if is_replaced:
        DirectoryRepository(path).adopt()
    for _ in range(2):
        with pytest.raises(StoreAbsent) if user else nullcontext():
            open_for_writing(launcher, str(path), pytest.fail).write("it/key", b"")


def test_node_adopts_the_store_of_the_schedule_and_reports_its_absence(launcher, tmp_path, monkeypatch):
    monkeypatch.setattr(store_watch, "POLL_S", 0.001)
    values, path = {}, launcher.directory / "snapshots"

    async def until(condition):
        async with asyncio.timeout(60):
            while True:
                if condition():
                    return
                await asyncio.sleep(0.001)

    async def run():
        settings = SimpleNamespace(values=values, set=values.update, accepts_changes=True)
        watch = store_watch.StoreWatch(settings, lambda: launcher.config, launcher.directory, pytest.fail)
        watch.poll()
        await until(lambda: values)
        path.rename(tmp_path / "volume")
        await until(watch.problems)
        assert not path.exists()
        (tmp_path / "volume").rename(path)
        await until(lambda: not watch.problems())

    asyncio.run(run())


def test_encrypted_cluster_remembers_the_scheduled_store_of_each_host(tmp_path, monkeypatch):
    launcher, values = make_launcher(tmp_path / "cluster", encryption="kms:key"), {}
    monkeypatch.setattr("azimuth.cluster.runtime.settings.stores.has_one_host", lambda config: False)
    monkeypatch.setattr("socket.gethostname", lambda: "first")

    async def poll():
        settings = SimpleNamespace(values=values, set=values.update, accepts_changes=True)
        store_watch.StoreWatch(settings, lambda: launcher.config, launcher.directory, pytest.fail).poll()

    asyncio.run(poll())
    assert list(values) == [f"stores.host://first{launcher.directory}/snapshots"]


@pytest.mark.process
def test_archive_and_daily_snapshot_do_not_make_a_missing_store(launcher, tmp_path, monkeypatch, capsys):
    path = tmp_path / "store"

    async def ask_worker():
        loop = asyncio.get_running_loop()
        config = WorkerConfig(str(path), ClusterInfo("c1", "demo", False), "0001", "", "identity")
        worker, answer = WorkerProcess(lambda: config, loop), loop.create_future()
        worker.run(ShardWriter.resume, answer.set_result)
        await answer
        worker._end_child()
        worker.close()
        return answer.result()

    assert "mount its volume" in str(asyncio.run(ask_worker()))
    monkeypatch.setattr(daily, "NICE", 0)
    daily.main(
        [str(launcher.config_path), f"{tmp_path}/scratch", "0001-001", "00:00", "1", str(path), "identity"]
    )
    assert "mount its volume" in capsys.readouterr().out and not path.exists()
