"""A snapshot that was reported as made is in its store, whatever other commands did meanwhile."""

import json
import os
from contextlib import suppress

import pytest

from azimuth.cluster.backups.commands import catalog, claims
from azimuth.cluster.backups.commands.catalog import delete_set, list_sets, no_report
from azimuth.cluster.backups.commands.create import create_set
from azimuth.cluster.backups.commands.store import DirectoryRepository, ObjectChanged
from azimuth.cluster.errors import AzimuthError, ConfigError
from tests.backups.fake_nodes import NOW, FakeNodes, make_launcher
from tests.support.waiting import wait_until

KEY = claims.claim_key("it", "0" * 16)


@pytest.fixture
def create(tmp_path):
    """Return a function that makes the snapshot `it`, and calls `meanwhile` after the first shard."""
    launcher = make_launcher(tmp_path / "cluster")

    def run(store, meanwhile=lambda: None):
        nodes = FakeNodes(launcher)

        def change(node, replies):
            if node.startswith("0002"):
                meanwhile()
            return replies

        nodes.change = change
        return create_set(store, "it", launcher, nodes, no_report, NOW)

    return run


@pytest.mark.process
def test_running_snapshot_is_not_deleted(place, create):
    def delete():
        with pytest.raises(ConfigError, match="is being written by process"):
            delete_set(place, "it")

    assert [create(place, delete)] == list_sets(place).sets
    assert delete_set(place, "it") and place.list("") == []


def test_snapshot_fails_if_its_claim_was_revoked_during_a_pause(store, create, monkeypatch):
    monkeypatch.setattr(claims, "ABANDONED_S", 0)
    with pytest.raises(ConfigError, match="was cancelled"):
        create(store, lambda: claims.revoke_abandoned(store, catalog.keys_of(store, "it")))
    assert store.list("") == []


def test_snapshot_fails_if_a_file_was_deleted_despite_the_claim(store, create):
    with pytest.raises(AzimuthError, match="shard 0001 is missing"):
        create(store, lambda: store.delete(catalog.keys_of(store, "it")[0]))
    assert store.list("") == []


def test_claim_of_a_dead_process_ends_at_once_here_and_after_a_while_elsewhere(store):
    with claims.holding_claim(store, KEY, ""):
        dead = claims.Claim(*json.loads(store.read(KEY)))._replace(born="earlier")
    store.write(KEY, json.dumps(dead).encode())
    assert not delete_set(store, "it")
    store.write(KEY, json.dumps(dead._replace(pid_scope="elsewhere")).encode())
    assert claims.revoke_abandoned(store, [KEY])
    os.utime(store.local(KEY), (0, 0))
    assert not delete_set(store, "it") and store.list("") == []


def test_claim_is_renewed(store, monkeypatch):
    monkeypatch.setattr(claims, "RENEW_S", 0.001)
    with claims.holding_claim(store, KEY, ""):
        os.utime(store.local(KEY), (0, 0))
        wait_until(lambda: store.age_s(KEY) < claims.ABANDONED_S, "the claim is renewed")


@pytest.mark.parametrize("paused", ["deletion", "cleanup"])
def test_paused_command_keeps_a_later_snapshot_of_the_same_name(store, create, monkeypatch, paused):
    monkeypatch.setattr(claims, "ABANDONED_S", 0)
    other, later, list_objects = DirectoryRepository(store._root), [], store.list
    if paused == "deletion":
        create(other)

    def list_after_a_pause(prefix):
        if not later and list_sets(other).sets:
            delete_set(other, "it")
            later.append(create(other))
        return list_objects(prefix)

    store.list = list_after_a_pause
    with suppress(ConfigError):
        delete_set(store, "it") if paused == "deletion" else create(store)
        pytest.fail("it reported a success")
    assert list_sets(other).sets == later


@pytest.mark.process
def test_object_is_replaced_only_if_it_is_unchanged(place):
    place.write("it/key", b"old")
    place.replace("it/key", b"old", b"new")
    for key in ("it/key", "it/deleted"):
        with pytest.raises(ObjectChanged):
            place.replace(key, b"old", b"late")
    assert place.list("") == [("it/key", 3)]


def test_replacement_that_pauses_after_its_comparison_does_not_undo_another(store, monkeypatch):
    store.write("it/key", b"old")

    def rename_after_a_pause(*paths):
        monkeypatch.undo()
        store.replace("it/key", b"old", b"new")
        os.replace(*paths)

    monkeypatch.setattr(os, "replace", rename_after_a_pause)
    with pytest.raises(ObjectChanged):
        store.replace("it/key", b"old", b"late")
    assert store.read("it/key") == b"new"
