"""Tests that no file of an encrypted cluster ever contains a key or a value in clear text."""

import os
import shutil
import tempfile
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.create import create_set
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.restore.run import restore_set
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, down, free_base_port, up
from azimuth.cluster.control.operations.keys import ask_keys, enable, rotate
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.system.security.master_keys import FileProvider
from tests.e2e.small_logs import NODES, SmallLogs
from tests.support.checked_load import CheckedLoad
from tests.support.running_cluster import Cluster, RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

MARK = "geheim"


def quiet(text: str) -> None:
    """Ignore a progress message."""


class Search(threading.Thread):
    """A thread that repeatedly reads every file under `roots` and records those that contain the marker."""

    def __init__(self, *roots: Path) -> None:
        super().__init__(daemon=True)
        self._roots = roots
        self._over = threading.Event()
        self.found: set[str] = set()
        self.rounds = self.files = 0

    def run(self) -> None:
        while not self._over.is_set():
            self.look()

    def look(self) -> None:
        for root in self._roots:
            for directory, _, names in os.walk(root):
                for path in (Path(directory, name) for name in names):
                    try:
                        if path.is_file() and MARK.encode() in path.read_bytes():
                            self.found.add(str(path))
                        self.files += 1
                    except OSError:
                        continue  # the file was deleted meanwhile
        self.rounds += 1

    def stop(self) -> None:
        self._over.set()
        self.join()


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield a directory for clusters and all temporary files, with a path short enough for Unix sockets."""
    tmp_path_factory.getbasetemp()  # fix pytest's own directory first, because it must outlive this one
    root = Path(tempfile.mkdtemp(prefix="azk-"))
    (root / "t").mkdir()
    monkeypatch.setenv("TMPDIR", str(root / "t"))
    monkeypatch.setattr(tempfile, "tempdir", None)
    yield root
    shutil.rmtree(root, ignore_errors=True)


@pytest.fixture
def provider(tmp_path: Path) -> str:
    FileProvider(tmp_path / "a.keys").create()
    return f"file:{tmp_path / 'a.keys'}"


def test_no_file_of_a_node_shows_a_key_whatever_happens(place: Path, provider: str) -> None:
    """The search runs throughout snapshots, log compaction, a lost disk and a crash of all nodes."""
    search = Search(place)
    with SmallLogs(place / "c", encrypt=provider) as cluster:
        search.start()
        cluster.write(100_000, tag=MARK)
        cluster.write_until_cut()
        lost = next(node for node in NODES if node != cluster.primary())
        cluster.launcher.kill([lost])
        shutil.rmtree(cluster.data(lost))
        cluster.write(100_000, tag=MARK)
        cluster.again()
        cluster.wait_caught_up()
        assert cluster.events(lost, "snapshot_received"), "it had to be installed"
        digest = cluster.digest()
        cluster.launcher.kill(cluster.launcher.node_ids())
        cluster.again()
        assert cluster.digest() == digest
    finish(search, place)


def finish(search: Search, place: Path) -> None:
    """Assert that the remaining files are clean too, and that the search does find a planted marker."""
    rounds = search.rounds
    wait_until(lambda: search.rounds > rounds + 1, "what is left was searched")
    assert search.found == set()
    (place / "plain").write_text(MARK, encoding="utf-8")
    wait_until(lambda: bool(search.found), "it finds what is there")
    search.stop()


def test_no_file_of_a_snapshot_or_a_restore_shows_a_key(place: Path, provider: str) -> None:
    search = Search(place)
    store = open_repository(str(place / "store"))
    cluster, other = (RunningCluster(Launcher(place / name)) for name in "cr")
    try:
        cluster.up(encrypt=provider)
        search.start()
        with cluster.client() as client:
            client.set("value", f"{MARK} value")
            client.hset(f"{MARK}-hash", "field", MARK)
            client.execute_command("HPEXPIRE", f"{MARK}-hash", 10**9, "FIELDS", 1, "field")
        create_set(store, "one", cluster.launcher, cluster.admin, no_report, datetime.now(UTC))
        cluster.close()
        options = UpOptions(shards=1, port=free_base_port(1, 2, DEFAULT_AZS), encrypt=provider)
        assert restore_set(store, "one", other.launcher, options, no_report).keys == 2
        with other.client() as client:
            assert client.get("value") == f"{MARK} value"
            assert client.hget(f"{MARK}-hash", "field") == MARK
    finally:
        cluster.close()
        other.close()
    finish(search, place)


@pytest.mark.feature("operate/security")
def test_a_running_cluster_is_encrypted_and_its_key_changed_while_clients_write(
    place: Path, provider: str, tmp_path: Path
) -> None:
    with Cluster(place / "c") as cluster:
        with cluster.client() as client:
            client.set(f"{MARK}-key", MARK)
        search = Search(place)
        search.look()
        assert search.found, "a plain one shows it"
        with CheckedLoad.to(cluster.addresses, clients=2) as load:
            load.wait_for_progress()
            restarted = enable(cluster.launcher, provider, quiet).restarted
            assert set(restarted) == set(cluster.launcher.node_ids())
            load.wait_for_progress()
            pids = {node: ref.pid for node, ref in cluster.launcher.running().items()}
            other = f"file:{tmp_path / 'b.keys'}"
            for to in (None, other):
                assert rotate(cluster.launcher, to, quiet).is_complete
            Path(provider.removeprefix("file:")).unlink()
            load.wait_for_progress()
        load.verify()
        assert {node: ref.pid for node, ref in cluster.launcher.running().items()} == pids, "no node stopped"
        search = Search(place)
        search.look()
        assert search.found == set()

        keys = Path(other.removeprefix("file:"))
        kept = keys.rename(tmp_path / "away")
        assert all("no such file" in each.trouble for each in ask_keys(cluster.launcher))
        with cluster.client() as client:
            assert client.get(f"{MARK}-key") == MARK, "and it serves"
        down(cluster.launcher)
        with pytest.raises(AzimuthError, match=r"key file .*b\.keys: no such file") as caught:
            up(cluster.launcher, UpOptions())
        assert "\n" not in str(caught.value)
        kept.rename(keys)
        cluster.again()
        with cluster.client() as client:
            assert client.get(f"{MARK}-key") == MARK
