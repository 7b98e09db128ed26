"""The users and settings in a snapshot, and what a restore makes of them."""

import json
from dataclasses import replace

import pytest

from azimuth.cli.snapshot.profile import describe_kept
from azimuth.cluster.access.acl import Access, User, change
from azimuth.cluster.backups.commands.catalog import copy_set, decode_set, export_set, load_set, no_report
from azimuth.cluster.backups.commands.create import create_set
from azimuth.cluster.backups.commands.data_files import unseal
from azimuth.cluster.backups.commands.restore.protection import merged_users, options_with
from azimuth.cluster.backups.commands.snapshot_profile import open_profile
from azimuth.cluster.backups.profile import NO_PASSWORD, ClusterProfile
from azimuth.cluster.control.local.up import UpOptions, check_provider
from azimuth.cluster.errors import ConfigError, SnapshotInvalid
from tests.backups.fake_nodes import NOW, FakeNodes, make_launcher

HASH = "ab" * 32
APP, RETIRED, ADMIN = (User(name, "~* +@all", (HASH,)) for name in ("app", "retired", "admin"))
USERS = Access(7, {"app": APP, "retired": RETIRED}, {"live": ("app",)}, "live")
SETTINGS = {"network.allow": "10.0.0.0/8", "parameters.timeout": "5"}


def provider_in(directory, name="master.keys"):
    check_provider(provider := f"file:{directory / name}")
    return provider


def take(store, directory, encryption="", version=None):
    launcher = make_launcher(directory / "cluster", encryption=encryption)
    nodes = FakeNodes(launcher)
    nodes.users = USERS
    nodes.record = nodes.record.successors({**SETTINGS, "iam.KEY": "[]", "snapshots.store": "s3://other"}, 0)
    if version is not None:
        status = nodes._status
        nodes._status = lambda node: replace(status(node), version=version)
    create_set(store, "it", launcher, nodes, no_report, NOW)
    return load_set(store, "it")


@pytest.mark.parametrize(("version", "manifest_format"), [("0.7.0", 1), ("0.8.0", 3)])
def test_previous_release_can_read_a_snapshot_only_while_its_nodes_run(
    store, tmp_path, version, manifest_format
):
    found = take(store, tmp_path, version=version)
    assert json.loads(found.encode())["format"] == manifest_format
    assert decode_set("it", found.encode()) == found
    profile = open_profile(found)
    assert (profile.access, profile.settings) == (USERS, SETTINGS)


def test_password_hashes_are_encrypted_in_a_snapshot_and_its_copy_and_absent_from_an_export(store, tmp_path):
    first, second = provider_in(tmp_path), provider_in(tmp_path, "other.keys")
    found = take(store, tmp_path, first)
    with pytest.raises(SnapshotInvalid):
        unseal(found.profile.text, None)
    copied = copy_set(store, "it", store, "copy", no_report, encryption=second)
    assert open_profile(copied) == replace(open_profile(found), key_provider=second)
    with pytest.raises(SnapshotInvalid, match="altered"):
        open_profile(replace(found, profile=copied.profile))
    export_set(store, "it", tmp_path / "export", no_report)
    exported = sorted(path.read_bytes() for path in (tmp_path / "export").iterdir())
    assert exported == [b"data of shard 0001", b"data of shard 0002"]


def test_unencrypted_export_to_a_bucket_has_no_password_hashes_and_still_requires_a_login(store, tmp_path):
    take(store, tmp_path)
    assert open_profile(copy_set(store, "it", store, "copy", no_report)).access == USERS
    copy_set(store, "it", store, "export", no_report, is_export=True)
    profile = open_profile(load_set(store, "export"))
    assert HASH.encode() not in profile.access.encode()
    assert profile.access.admitted() == {"app": replace(APP, passwords=NO_PASSWORD)}
    assert "sets one for app" in describe_kept(profile, None, is_new=False)[-1]
    provider = provider_in(tmp_path)
    encrypted = copy_set(store, "it", store, "encrypted", no_report, encryption=provider, is_export=True)
    assert open_profile(encrypted).access == USERS


def test_snapshot_without_a_profile_is_restored_with_the_key_that_opens_it(store, tmp_path):
    found = replace(take(store, tmp_path, provider_in(tmp_path)), profile=None)
    moved = f"file:{(tmp_path / 'master.keys').rename(tmp_path / 'moved.keys')}"
    profile = open_profile(found, moved)
    assert options_with(UpOptions(), profile, 2).encrypt == moved
    assert options_with(UpOptions(), profile.without(["encryption"]), 2).encrypt is None


def test_options_override_the_profile():
    profile = ClusterProfile(USERS, SETTINGS, True, True, "shop", "kms:old")
    kept = options_with(UpOptions(), profile, 1)
    assert (kept.plain, kept.tls, kept.encrypt) == (True, True, "kms:old")
    assert kept.other_flags == {"sentinel_master_name": "shop"}
    changed = options_with(UpOptions(shards=3, tls=False, encrypt="kms:new"), profile, 1)
    assert (changed.plain, changed.tls, changed.encrypt, changed.other_flags) == (None, False, "kms:new", {})
    assert profile.without(["users", "network-rules"]) == replace(
        profile, access=Access(), settings={"parameters.timeout": "5"}
    )


def test_existing_cluster_admits_no_user_whom_the_backup_kept_out():
    assert merged_users(Access(), USERS) == USERS
    assert list(merged_users(Access(1, {"admin": ADMIN}), USERS).admitted()) == ["admin", "app"]
    own = replace(APP, passwords=("cd" * 32,))
    assert merged_users(Access(1, {"app": own}), USERS).users == {"app": own}


def test_users_are_replaced_only_in_the_version_that_was_read():
    fields = {"record": USERS.encode().hex()}
    assert change(Access(7), "access replace", fields) == replace(USERS, version=8)
    with pytest.raises(ConfigError, match="meanwhile"):
        change(Access(8), "access replace", fields)
