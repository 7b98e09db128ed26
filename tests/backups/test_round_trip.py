"""End-to-end tests that import an RDB file, take a snapshot and restore it into other real clusters.

The tests are few and long, because a cluster takes seconds to start.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, down, free_base_port, up
from tests.backups.real_clusters import (
    KEYS,
    check_holds,
    cluster_client,
    port_of,
    refusal,
    snapshot_json,
)
from tests.backups.stock_server import Valkey
from tests.support.running_cluster import RunningCluster

pytestmark = pytest.mark.e2e


def check_filled_again(launcher: Launcher, foreign: Valkey, store: str, tmp_path: Path) -> None:
    """Empty an existing cluster, then check that damaged files change nothing and that the snapshot is
    restored."""
    client = cluster_client(launcher)
    client.flushall()
    client.function_flush()
    whole = (foreign.directory / "dump.rdb").read_bytes()
    for name, data in (
        ("cut", whole[: len(whole) // 2]),
        ("flipped", whole[:2000] + bytes([whole[2000] ^ 1]) + whole[2001:]),
        ("no_rdb", b"not an RDB file\n"),
    ):
        (tmp_path / name).write_bytes(data)
        refusal("import", tmp_path / name, "--dir", launcher.directory)
        assert client.dbsize() == 0, name
    client.close()
    assert snapshot_json("restore", "story", "--store", store, "--dir", launcher.directory)["keys"] == KEYS
    check_holds(launcher, foreign.client)


def test_imported_file_is_snapshotted_and_restored_into_other_clusters(
    tmp_path: Path, foreign: Valkey, bucket: str
) -> None:
    rdb, store = foreign.directory / "dump.rdb", f"s3://{bucket}/story"
    launchers = [Launcher(tmp_path / name) for name in ("seeded", "same", "more")]
    seeded, same, more = launchers
    try:
        done = snapshot_json("import", rdb, "--dir", seeded.directory, "--shards", "1", "--replicas", "0",
                       "--port", port_of(1))  # fmt: skip
        assert (done["keys"], done["functions"], done["expired"]) == (KEYS, 1, 0)
        check_holds(seeded, foreign.client)
        said = refusal("import", rdb, "--dir", seeded.directory)
        assert said.startswith(
            f"the cluster is not empty: shard 0001 holds {KEYS} keys and 1 function library"
        )

        made = snapshot_json("create", "story", "--dir", seeded.directory, "--store", store)
        assert (made["shards"], made["made"]) == (1, True)
        assert "snapshot story is there already" in refusal(
            "create", "story", "--dir", seeded.directory, "--store", store
        )
        assert [each["name"] for each in snapshot_json("list", "--store", store)["snapshots"]] == ["story"]
        checked = snapshot_json("verify", "story", "--store", store)
        assert [shard["keys"] for shard in checked["shards"]] == [KEYS]
        assert checked["shards"][0]["digest"] == foreign.client.execute_command("DEBUG", "DIGEST").decode()

        said = refusal("restore", "story", "--store", store, "--dir", seeded.directory)
        assert said.startswith("the cluster is not empty")
        done = snapshot_json("restore", "story", "--store", store, "--dir", same.directory, "--replicas", "0",
                       "--port", port_of(1))  # fmt: skip
        assert (done["keys"], len(same.topology.shards)) == (KEYS, 1)
        check_holds(same, foreign.client)
        check_filled_again(same, foreign, store, tmp_path)
        down(same)
        done = snapshot_json("restore", "story", "--store", store, "--dir", more.directory, "--replicas", "0",
                       "--shards", "3", "--port", port_of(3))  # fmt: skip
        assert (done["keys"], len(more.topology.shards)) == (KEYS, 3)
        check_holds(more, foreign.client)
        down(seeded)
        assert "no node of shard 0001 answers" in refusal("import", rdb, "--dir", seeded.directory)
        assert snapshot_json("delete", "story", "--store", store)["unfinished"] is False
        assert snapshot_json("list", "--store", store)["snapshots"] == []
    finally:
        for launcher in launchers:
            if launcher.exists():
                down(launcher, wipe=True)


def test_a_seeded_cluster_keeps_its_data_through_a_lost_disk_and_a_restart(
    tmp_path: Path, foreign: Valkey
) -> None:
    """The seeded data is in no log. A later write must reach the replicas too."""
    launcher, port = Launcher(tmp_path / "new"), free_base_port(1, 1, DEFAULT_AZS)
    snapshot_json("import", foreign.directory / "dump.rdb", "--dir", launcher.directory, "--shards", "1",
            "--replicas", "1", "--port", str(port))  # fmt: skip
    try:
        with cluster_client(launcher) as client:
            assert client.incr("number") == foreign.client.incr("number")
        launcher.kill(launcher.node_ids())
        lost = launcher.node_ids()[0]
        shutil.rmtree(launcher.node_directory(lost))
        up(launcher, UpOptions())
        for words in (["status", "--wait"], ["failover", "0001", "--to", lost]):
            assert CliRunner().invoke(cli, [*words, "--dir", str(launcher.directory)]).exit_code == 0
            check_holds(launcher, foreign.client)
    finally:
        down(launcher, wipe=True)


def test_import_falls_back_to_writes_if_the_engine_cannot_be_seeded(
    tmp_path: Path, foreign: Valkey, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("azimuth.cluster.backups.commands.restore.new_cluster.ENGINES", "another")
    launcher = Launcher(tmp_path / "new")
    snapshot_json("import", foreign.directory / "dump.rdb", "--dir", launcher.directory, "--shards", "1",
            "--replicas", "0", "--port", port_of(1))  # fmt: skip
    try:
        check_holds(launcher, foreign.client)
    finally:
        down(launcher, wipe=True)


def test_import_into_a_cluster_with_users_needs_a_user_with_permissions(
    tmp_path: Path, foreign: Valkey, make_cluster: Callable[..., RunningCluster]
) -> None:
    rdb, directory = foreign.directory / "dump.rdb", make_cluster(replicas=0).launcher.directory
    right, wrong = tmp_path / "right", tmp_path / "wrong"
    right.write_text("the-right-password\n")
    wrong.write_text("the-wrong-password\n")
    for name, access in (("admin", "~* &* +@all"), ("reader", "~* +@read +@connection")):
        done = CliRunner().invoke(
            cli,
            [
                "user",
                "create",
                name,
                "--access",
                access,
                "--password-file",
                str(right),
                "--dir",
                str(directory),
            ],
        )
        assert done.exit_code == 0, done.output
    assert "this cluster has users: give --user" in refusal("import", rdb, "--dir", directory)
    as_admin = ("import", rdb, "--dir", directory, "--user", "admin", "--password-file")
    assert "user admin cannot log in" in refusal(*as_admin, wrong)
    as_reader = ("import", rdb, "--dir", directory, "--user", "reader", "--password-file", right)
    assert "has no permissions" in refusal(*as_reader)
    assert snapshot_json(*as_admin, right)["keys"] == KEYS
