"""A cluster is deleted only after a backup that no acknowledged write follows. The nodes run in memory."""

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from azimuth import __version__
from azimuth.cluster.control.local import ending, up
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node.admin import NodeAdmin, settings_reply
from azimuth.cluster.operations.admin import Admin
from azimuth.cluster.operations.find_unfinished import unfinished_operations
from azimuth.cluster.operations.stop_writes import stop_writes
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.config import ClusterConfig, save
from tests.node.sharded_world import FIRST, SECOND, SECOND_SHARD, key_of, stop, with_shards
from tests.support.node_world import text_code
from tests.support.sleep_clock import SleepClock


class WorldClock(SleepClock):
    def __init__(self, world):
        super().__init__()
        self.world = world

    def sleep(self, seconds):
        super().sleep(seconds)
        self.world.run(int(seconds * SECOND))


class WorldAdmin(Admin):
    """A client for the requests `Status` and `Settings` to the nodes of a world."""

    def __init__(self, world):
        super().__init__(world.topology.nodes, world.topology.cluster_id, WorldClock(world))
        self.world = world

    def call_each(self, requests, method, timeout_s):
        alive = [node for node in requests if self.world.members[node].alive and method != "Layout"]
        return {node: self.call(node, method, requests[node], timeout_s) for node in alive}

    def call(self, node, method, request, timeout_s):
        return asyncio.run(self._answer(self.world.members[node].node, method, request))

    async def _sleep(self, seconds):
        self.clock.sleep(seconds)

    async def _answer(self, node, method, request):
        admin = NodeAdmin(node, None, self._sleep)
        if method == "Status":
            reply = await admin.Status(request)
            reply.version = __version__
            return reply
        rows = json.loads(request.changes or "{}")
        versions, values = ({name: row[column] for name, row in rows.items()} for column in (0, 1))
        refusal = rows and await admin.change_settings(values, versions)
        return refusal or settings_reply(node, lambda name, value: value)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    world = with_shards()
    save(ClusterConfig(world.topology), tmp_path / "cluster.toml")
    launcher, admin = Launcher(tmp_path), WorldAdmin(world)
    launcher.admin, launcher.clock, launcher.paused = lambda **_: admin, admin.clock, set
    launcher.running = lambda: {name: None for name, member in world.members.items() if member.alive}
    monkeypatch.setattr(ending, "down", down := MagicMock())

    def call(shard, command):
        return world.client(world.primary(shard)).call(command, key_of(world, shard))

    def delete(final=None):
        ending.delete_cluster(launcher, lambda text: None, final)

    return SimpleNamespace(world=world, launcher=launcher, admin=admin, down=down, call=call, delete=delete)


def test_no_write_or_slot_move_follows_the_final_snapshot_even_after_a_restart(cluster):
    world = cluster.world
    assert cluster.call(SECOND_SHARD, "INCR") == 1

    def final(stopped_ms):
        stop(world, FIRST, SECOND_SHARD)
        for node in world.topology.shard(SECOND_SHARD).nodes:  # only their own log has the stop
            world.start(node.id)
        assert text_code(cluster.call(SECOND_SHARD, "INCR")) == "READONLY"
        assert cluster.call(SECOND_SHARD, "GET") == b"1"
        with pytest.raises(ValueError, match="being deleted"):
            world.primary(SECOND_SHARD).node.moves.start(
                {key_slot(key_of(world, SECOND_SHARD).encode())}, FIRST
            )
        cluster.down.assert_not_called()

    cluster.delete(final)
    cluster.down.assert_called_once()


@pytest.mark.nightly
def test_final_snapshot_waits_for_a_command_that_the_engine_has_not_answered(cluster, monkeypatch):
    world = cluster.world
    answered_us = world.now + 3 * SECOND
    host = world.primary(SECOND_SHARD).node.replica._host
    monkeypatch.setattr(host, "lanes_busy", lambda: world.now < answered_us)
    cluster.delete(lambda stopped_ms: world.now >= answered_us or pytest.fail("it did not wait"))


@pytest.mark.nightly
@pytest.mark.parametrize("step", ["complete_archive", "_verify_archive", "snapshot", "interrupt"])
def test_cluster_serves_again_if_the_last_backup_fails(cluster, monkeypatch, step):
    fail = MagicMock(side_effect=KeyboardInterrupt if step == "interrupt" else AzimuthError("no room"))
    if "archive" in step:
        cluster.world.primary().node.cluster_settings.set({"snapshots.archive_days": "1"})
        complete = fail if step == "complete_archive" else lambda *_: 1000
        monkeypatch.setattr("azimuth.cluster.archive.operations.complete_archive", complete)
        monkeypatch.setattr(ending, "_verify_archive", fail)
    with pytest.raises((AzimuthError, KeyboardInterrupt)):
        cluster.delete(None if "archive" in step else fail)
    fail.assert_called_once()
    cluster.down.assert_not_called()
    assert cluster.call(FIRST, "INCR") == cluster.call(SECOND_SHARD, "INCR") == 1


@pytest.mark.nightly
def test_killed_deletion_is_listed_and_keeps_its_time_until_up_cancels_it(cluster):
    launcher, admin, shards = cluster.launcher, cluster.admin, cluster.world.topology.shards
    assert stop_writes(launcher, admin, shards, 5) == stop_writes(launcher, admin, shards, 6) == 5
    (listed,) = unfinished_operations(launcher, admin.statuses(launcher.node_ids()))
    assert listed.undo == "azimuth up"
    up._cancel_deletion(launcher)
    assert cluster.call(SECOND_SHARD, "INCR") == 1
    assert stop_writes(launcher, admin, shards, 7) == 7


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("dead", "message"),
    [
        ((SECOND_SHARD,), "too few nodes"),
        ((FIRST, SECOND_SHARD), "a running cluster"),
    ],
)
def test_final_snapshot_is_refused_if_the_writes_cannot_be_stopped(cluster, dead, message):
    stop(cluster.world, *dead)
    with pytest.raises(AzimuthError, match=message):
        cluster.delete(lambda stopped_ms: None)
    cluster.down.assert_not_called()
