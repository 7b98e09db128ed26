"""A change of the master key is reported as complete only when the old key can be deleted.

The KMS is a local stand-in. The nodes are their real key files behind a fake Admin service."""

import json
import shutil
from contextlib import nullcontext
from copy import copy
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.archive.commands.keys import StoredKey
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.writer_records import conflict_record
from azimuth.cluster.backups.commands.catalog import copy_set, export_set, load_set, no_report
from azimuth.cluster.backups.commands.create import create_set
from azimuth.cluster.backups.commands.data_files import MasterKeyUnavailable
from azimuth.cluster.backups.commands.known_stores import forget_store, open_for_writing
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.runtime.pb.admin_pb2 import KeysReply
from azimuth.cluster.system.security.master_keys import KeyServiceError, KeyUnavailable, provider_of
from azimuth.cluster.system.security.node_keys import open_keys
from tests.backups.fake_nodes import NOW, FakeNodes, keep_settings_in_memory, make_launcher
from tests.support.key_commands import unauthenticated_command
from tests.support.seeds import first_quick
from tests.support.unreadable import make_unreadable

pytestmark = pytest.mark.nightly

DOWN = "0001-003"


class Cluster:
    def __init__(self, directory, provider, monkeypatch):
        self.directory = directory
        launcher = make_launcher(directory, encryption=provider)
        self.nodes = launcher.node_ids()[:3]
        self.running = {}
        self.configured = {}  # node -> provider in its host's cluster.toml, if that differs
        monkeypatch.setattr(Launcher, "node_ids", lambda _: self.nodes)
        monkeypatch.setattr(Launcher, "admin", lambda _: nullcontext(self.admin()))
        monkeypatch.setattr("azimuth.cli.supervised.current_layout", lambda *_, **__: nullcontext())
        self.settings = keep_settings_in_memory(monkeypatch)
        for node in self.nodes:
            launcher.node_directory(node).mkdir(parents=True)
            self.start(node)

    @property
    def launcher(self):
        return Launcher(self.directory)

    def start(self, node):
        provider = self.launcher.config.encryption
        self.running[node] = open_keys(self.launcher.node_directory(node), provider, needed=False)

    def answer(self, nodes, provider=""):
        answers = {}
        for node, keys in self.running.items():
            trouble = keys.rewrap(provider) if provider else keys.trouble()
            answers[node] = KeysReply(
                provider=keys.provider,
                trouble=trouble,
                master_key=keys.master_key(),
                configured=self.configured.get(node, self.launcher.config.encryption),
            )
        return answers

    def admin(self):
        return SimpleNamespace(keys=self.answer, slots=lambda nodes: {})

    def keys(self, *words):
        """Run `azimuth keys`, and return the reported problems by node or snapshot."""
        result = CliRunner().invoke(
            cli, ["keys", *words, "--dir", str(self.directory), "--json"], catch_exceptions=False
        )
        printed = json.loads(result.stdout)
        assert result.exit_code == (0 if printed["complete"] else 1)
        found = [*printed["nodes"], *(each for each in printed["snapshots"] if not each["other_cluster"])]
        troubles = {each.get("node", each.get("name")): each["trouble"] for each in found if each["trouble"]}
        assert printed["complete"] == (not troubles)
        return troubles

    def store(self, place=None):
        return open_repository(place or str(self.directory / "snapshots"))

    def snapshot(self, name, place=None, report=no_report):
        launcher = self.launcher
        create_set(self.store(place), name, launcher, FakeNodes(launcher), report, NOW)

    def record_conflict(self, place=None):
        """Store the record of a copy that has seen another one write the archive."""
        RepositoryStore(self.store(place)).write(conflict_record(self.launcher.topology.cluster_id, 1), b"")

    def archive_key(self, place=None):
        """Return the key of the log archive as a new primary has it."""
        config = self.launcher.config
        return StoredKey(RepositoryStore(self.store(place)), config.topology.cluster_id, config.encryption)

    def read(self, name, place=None):
        provider = self.launcher.config.encryption
        shutil.rmtree(self.directory / name, ignore_errors=True)
        return export_set(self.store(place), name, self.directory / name, no_report, provider)[0].read_bytes()


@pytest.fixture
def kms(amazon, monkeypatch):
    import boto3

    monkeypatch.setenv("AWS_ENDPOINT_URL", amazon)
    return boto3.client("kms")


@pytest.fixture(params=first_quick(["file", "KeyId", "Arn", "moved alias"], 2))
def change(request, kms, tmp_path):
    """Return the old provider, the name of its key, and functions that start the change and delete the old
    key."""
    if request.param == "file":
        path = tmp_path / "master.keys"
        path.write_text("A" * 43 + "=\n")
        return SimpleNamespace(
            provider=f"file:{path}",
            old_name="66687aad",
            begin=tuple,
            delete_old=lambda: path.write_text(path.read_text().splitlines()[-1]),
        )
    old, new = (kms.create_key()["KeyMetadata"] for _ in range(2))
    alias = f"alias/{old['KeyId']}-alias"
    kms.create_alias(AliasName=alias, TargetKeyId=old["KeyId"])

    def begin():
        if request.param != "moved alias":
            return "--to", f"kms:{new[request.param]}"
        kms.update_alias(AliasName=alias, TargetKeyId=new["KeyId"])
        return ()

    return SimpleNamespace(
        provider=f"kms:{old.get(request.param, alias)}",
        old_name=old["KeyId"],
        begin=begin,
        delete_old=lambda: kms.disable_key(KeyId=old["KeyId"]),
    )


@pytest.fixture
def cluster(change, tmp_path, monkeypatch):
    return Cluster(tmp_path / "cluster", change.provider, monkeypatch)


@pytest.mark.parametrize("on_this_machine", [pytest.param(True, marks=pytest.mark.nightly), False])
def test_node_that_was_down_is_reported_until_it_has_the_new_key(
    on_this_machine, cluster, change, monkeypatch
):
    monkeypatch.setattr(Launcher, "is_supervised", lambda *_: not on_this_machine)
    assert cluster.keys("status") == {}
    del cluster.running[DOWN]
    assert list(cluster.keys("rotate", *change.begin())) == [DOWN]
    cluster.start(DOWN)
    troubles = cluster.keys("status")
    assert list(troubles) == [DOWN] and change.old_name in troubles[DOWN]
    assert cluster.keys("rotate") == {}
    change.delete_old()
    for node in cluster.nodes:
        cluster.start(node)
    assert cluster.keys("status") == {}


@pytest.mark.parametrize("change", ["KeyId"], indirect=True)
def test_host_with_the_old_configuration_is_reported(cluster, change):
    """A node that loses its disk on that host would use the old key."""
    cluster.configured[DOWN] = change.provider
    assert "cluster.toml on its host still names" in cluster.keys("rotate", *change.begin())[DOWN]


@pytest.mark.parametrize("change", ["file"], indirect=True)
def test_host_with_an_old_copy_of_the_key_file_is_reported(cluster, change, monkeypatch):
    monkeypatch.setattr(Launcher, "is_supervised", lambda *_: True)
    with monkeypatch.context() as patch:
        keys = cluster.running[DOWN]
        for method in ("rewrap", "trouble"):  # on its host the old key is still the newest
            patch.setattr(keys, method, lambda *_: "")
        assert change.old_name in cluster.keys("rotate")[DOWN]
    others = cluster.running[cluster.nodes[0]].master_key()
    assert cluster.keys("rotate", "--to", change.provider) == {}
    assert keys.master_key() == others


@pytest.mark.parametrize("change", ["file"], indirect=True)
def test_default_store_of_another_host_fails_the_rotation(cluster, change, monkeypatch):
    monkeypatch.setattr("azimuth.cluster.runtime.settings.stores.has_one_host", lambda config: False)
    monkeypatch.setattr("socket.gethostname", lambda: "first")
    open_for_writing(cluster.launcher, cluster.store().location, pytest.fail)
    cluster.snapshot("here")
    assert cluster.keys("rotate") == {}
    monkeypatch.setattr("socket.gethostname", lambda: "second")
    place = f"host://first{cluster.store().location}"
    assert f"--forget-store {place}" in cluster.keys("rotate")[""]
    forget_store(cluster.launcher, place)
    assert cluster.keys("rotate") == {}


@pytest.mark.parametrize("change", ["file"], indirect=True)
def test_store_that_was_forgotten_with_the_disks_is_still_covered(cluster, change, tmp_path):
    place = tmp_path / "elsewhere"
    open_for_writing(cluster.launcher, str(place), pytest.fail)
    cluster.snapshot("there", str(place))
    cluster.settings.clear()
    place.rename(tmp_path / "unmounted")
    assert "mount its volume" in cluster.keys("rotate")[""]
    (tmp_path / "unmounted").rename(place)
    assert cluster.keys("rotate") == {}
    change.delete_old()
    assert cluster.read("there", str(place)) == b"data of shard 0001"


def test_snapshots_open_without_the_old_key_after_a_rotation(cluster, change, bucket):
    elsewhere = f"s3://{bucket}/backups"
    cluster.snapshot("here")
    cluster.snapshot("there", elsewhere)
    assert cluster.keys("rotate", *change.begin()) == {}
    troubles = cluster.keys("status", "--store", elsewhere)
    assert list(troubles) == ["there"] and change.old_name in troubles["there"]
    assert cluster.keys("rotate", "--store", elsewhere) == {}
    change.delete_old()
    assert cluster.read("here") == cluster.read("there", elsewhere) == b"data of shard 0001"


@pytest.mark.parametrize("change", ["KeyId", "file"], indirect=True)
def test_snapshot_that_is_made_during_a_rotation_gets_the_new_key(cluster, change):
    rotations = []

    def rotate_once(*progress):
        if not rotations:
            rotations.append(cluster.keys("rotate", *change.begin()))

    cluster.snapshot("during", report=rotate_once)
    assert "is being written" in rotations[0]["during"]
    change.delete_old()
    assert cluster.read("during") == b"data of shard 0001"


@pytest.mark.parametrize("change", ["KeyId"], indirect=True)
def test_snapshot_of_an_earlier_cluster_is_reported_and_changed_only_on_request(cluster, change):
    cluster.snapshot("earlier")
    path = cluster.launcher.config_path
    path.write_text(path.read_text().replace(cluster.launcher.topology.cluster_id, "f" * 16))
    assert "--all-snapshots" in cluster.keys("rotate", *change.begin())["earlier"]
    assert "earlier" in cluster.keys("rotate", *change.begin())
    assert cluster.keys("rotate", "--all-snapshots") == {}
    change.delete_old()
    assert cluster.read("earlier") == b"data of shard 0001"


@pytest.mark.parametrize("change", ["KeyId"], indirect=True)
def test_rotation_is_incomplete_if_a_snapshot_or_store_cannot_be_read(cluster, change, tmp_path):
    cluster.snapshot("locked")
    change.delete_old()
    troubles = cluster.keys("rotate", *change.begin(), "--store", str(tmp_path / "misspelled"))
    assert troubles.keys() == {"locked", ""}
    assert change.old_name in troubles["locked"] and "cannot be checked" in troubles[""]


@pytest.fixture
def cluster_with_key_file(tmp_path, monkeypatch):
    (tmp_path / "master.keys").write_text("A" * 43 + "=\n")
    return Cluster(tmp_path / "cluster", f"file:{tmp_path / 'master.keys'}", monkeypatch)


def test_rotation_is_incomplete_if_one_snapshot_folder_is_unreadable(cluster_with_key_file, monkeypatch):
    cluster = cluster_with_key_file
    cluster.snapshot("readable")
    cluster.snapshot("unreadable")
    with monkeypatch.context() as patch:
        make_unreadable(cluster.directory / "snapshots" / "unreadable", patch)
        for command in ("rotate", "status"):
            troubles = cluster.keys(command)
            assert list(troubles) == ["unreadable"] and "permission denied" in troubles["unreadable"]
    assert cluster.keys("rotate") == {}


def test_rotation_covers_damaged_snapshots_or_reports_them(cluster_with_key_file, tmp_path):
    """A damaged snapshot can be repaired from a copy, after the old key has been deleted."""
    cluster, key_file = cluster_with_key_file, tmp_path / "master.keys"
    cluster.snapshot("incomplete")
    cluster.snapshot("truncated")
    (data,) = (cluster.directory / "snapshots" / "incomplete").glob("*/0001.rdb")
    data.rename(tmp_path / "data")
    (cluster.directory / "snapshots" / "truncated" / "manifest.json").write_text("{")
    assert list(cluster.keys("rotate")) == ["truncated"]
    key_file.write_text(key_file.read_text().splitlines()[-1])
    (tmp_path / "data").rename(data)
    assert cluster.read("incomplete") == b"data of shard 0001"


def test_snapshots_follow_a_change_from_one_key_command_to_another(tmp_path, monkeypatch):
    old, new = unauthenticated_command(1), unauthenticated_command(2)
    cluster = Cluster(tmp_path / "cluster", old, monkeypatch)
    cluster.snapshot("it")
    assert cluster.keys("rotate", "--to", new) == {}
    assert cluster.read("it") == b"data of shard 0001"


def test_rotation_leaves_a_snapshot_of_an_unknown_key_command_unchanged(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path / "cluster", unauthenticated_command(1), monkeypatch)
    launcher, earlier = cluster.launcher, unauthenticated_command(2)
    made = create_set(cluster.store(), "it", launcher, FakeNodes(launcher), no_report, NOW, earlier)
    assert list(cluster.keys("rotate")) == ["it"]
    assert load_set(cluster.store(), "it") == made


def test_rotation_leaves_a_snapshot_unchanged_whose_key_the_command_no_longer_has(tmp_path, monkeypatch):
    program = tmp_path / "key.sh"
    program.write_text(unauthenticated_command(1).removeprefix("command:"))
    cluster = Cluster(tmp_path / "cluster", f"command:sh {program}", monkeypatch)
    cluster.snapshot("it")
    before = load_set(cluster.store(), "it")
    program.write_text(unauthenticated_command(2).removeprefix("command:"))
    for command in ("rotate", "status"):
        assert "has returned another key" in cluster.keys(command)["it"]
    assert load_set(cluster.store(), "it") == before


def test_rotation_covers_every_store_that_the_cluster_has_used(cluster_with_key_file, tmp_path):
    cluster, path = cluster_with_key_file, tmp_path / "elsewhere"
    cluster.snapshot("it", open_for_writing(cluster.launcher, str(path), pytest.fail).location)
    path.rename(tmp_path / "volume")
    (path / "unrelated").mkdir(parents=True)
    new = f"file:{tmp_path}/new.keys"
    assert "mount its volume" in cluster.keys("rotate", "--to", new)[""] and cluster.keys("status")
    (path / "unrelated").rmdir()
    (tmp_path / "volume").rename(path)
    assert cluster.keys("rotate", "--to", new) == {}
    (tmp_path / "master.keys").unlink()
    assert cluster.read("it", str(path)) == b"data of shard 0001"


def test_copy_that_is_made_during_a_rotation_gets_the_new_key(cluster_with_key_file, tmp_path):
    cluster, place = cluster_with_key_file, str(tmp_path / "unknown")
    cluster.snapshot("it")
    words = "rotate", "--to", f"file:{tmp_path}/new.keys"
    copy_set(cluster.store(), "it", cluster.store(place), "copy", lambda *_: cluster.keys(*words))
    (tmp_path / "master.keys").unlink()
    assert cluster.read("copy", place) == b"data of shard 0001"


def test_rotation_follows_a_link_to_the_key_file(cluster_with_key_file, tmp_path):
    link = tmp_path / "master.keys"
    link.symlink_to(link.rename(tmp_path / "vault.keys"))
    assert cluster_with_key_file.keys("rotate") == {} and link.is_symlink()


@pytest.mark.parametrize("is_link", [True, False])
def test_unmounted_key_file_is_not_made_again(cluster_with_key_file, tmp_path, is_link):
    (path := tmp_path / "master.keys").unlink()
    if is_link:
        path.symlink_to(tmp_path / "volume" / "vault.keys")
    for words in (["rotate"], ["rotate", "--to", f"file:{path}"]):
        with pytest.raises(KeyUnavailable):
            cluster_with_key_file.keys(*words)
    assert not path.exists() and not (tmp_path / "volume").exists()


@pytest.mark.parametrize("kind", ["file", "command"])
def test_each_copy_of_a_cluster_opens_its_backups_with_its_newest_key_after_rotations(
    kind, tmp_path, monkeypatch
):
    path, place = tmp_path / "master.keys", str(tmp_path / "shared")
    path.write_text("A" * 43 + "=\n")
    provider = f"file:{path}" if kind == "file" else unauthenticated_command(1)
    original = Cluster(tmp_path / "original", provider, monkeypatch)
    original.snapshot("before", open_for_writing(original.launcher, place, pytest.fail).location)
    primary = original.archive_key(place)
    archive_id = primary.open()[1]
    original.record_conflict(place)
    clone = copy(original)
    clone.directory, clone.running = shutil.copytree(original.directory, tmp_path / "clone"), {}
    for node in clone.nodes:
        clone.start(node)
    newest = dict.fromkeys([original, clone], path.read_text())

    def switch_to(cluster):
        """Act on the host of `cluster`, whose key file has only its own newest key."""
        path.write_text(newest[cluster])
        monkeypatch.setattr(Launcher, "admin", lambda _: nullcontext(cluster.admin()))

    for rotating in [clone, clone, original] if kind == "file" else [clone]:
        switch_to(rotating)
        options = () if kind == "file" else ("--to", unauthenticated_command(2))
        assert rotating.keys("rotate", *options) == {}
        newest[rotating] = path.read_text().splitlines()[-1]
        switch_to(original)
        primary.maybe_repair(rewrite=False)
        original.store(place).delete(f"archive.{original.launcher.topology.cluster_id}/key")
        assert primary.maybe_repair(rewrite=False)
        for cluster in newest:
            switch_to(cluster)
            assert cluster.read("before", place) == b"data of shard 0001"
            assert cluster.archive_key(place).open()[1] == archive_id
            assert cluster.keys("status") == {}


@pytest.mark.parametrize("has_copy", [False, True])
def test_old_keys_open_no_backup_unless_a_copy_needs_them(cluster_with_key_file, tmp_path, has_copy):
    cluster, path = cluster_with_key_file, tmp_path / "master.keys"
    cluster.snapshot("it")
    cluster.archive_key().open()
    if has_copy:
        cluster.record_conflict()
    output = CliRunner().invoke(cli, ["keys", "rotate", "--dir", str(cluster.directory)]).stdout
    assert ("other master keys still open 2 backups" in output) == has_copy
    old_keys = path.read_text()
    assert cluster.keys("rotate", *["--revoke"] * has_copy) == {}
    path.write_text(old_keys)
    with pytest.raises(MasterKeyUnavailable):
        cluster.read("it")
    with pytest.raises(MasterKeyUnavailable):
        cluster.archive_key().open()


def test_kms_key_that_is_not_visible_yet_is_no_final_error(kms):
    with pytest.raises(KeyServiceError, match="NotFoundException"):
        provider_of("kms:alias/just-made").wrap(bytes(32))
