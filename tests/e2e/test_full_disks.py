"""Tests of shards whose disks run out of space, on real nodes."""

import os
from contextlib import ExitStack, contextmanager

import pytest
import redis

from azimuth.cluster.live.faults.tmpfs import SmallDisk, can_mount
from azimuth.cluster.live.router import TemporaryRouter
from tests.e2e.small_logs import NODES, SmallLogs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(not can_mount(), reason="needs to mount small disks")]
VALUE_BYTES = 100_000
SET_SCRIPT, DELETE_SCRIPT = "return redis.call('set', KEYS[1], 1)", "return redis.call('del', KEYS[1])"


@contextmanager
def on_small_disks(directory, size_mb):
    with ExitStack() as stack:
        disks = {node: stack.enter_context(SmallDisk(directory / "nodes" / node, size_mb)) for node in NODES}
        yield stack.enter_context(SmallLogs(directory, plain=True, size_fraction=1.0)), disks


def is_refused(client, *command):
    try:
        client.execute_command(*command)
    except redis.OutOfMemoryError:
        return True
    return False


def assert_only_additions_are_refused(client, keys):
    """Check the replies to each kind of command, and delete three of the existing `keys`."""
    with pytest.raises(redis.OutOfMemoryError, match="disk"):
        client.set("new", 1)
    assert is_refused(client, "PUBLISH", "channel", "message")
    assert is_refused(client, "EVAL", SET_SCRIPT, 1, "new")
    with pytest.raises(redis.ResponseError):
        client.pipeline().delete(keys[0]).set("new", 1).execute()
    assert client.exists("new", *keys) == len(keys)
    assert client.delete(keys.pop()) == client.eval(DELETE_SCRIPT, 1, keys.pop()) == 1
    assert client.pipeline().delete(keys.pop()).execute() == [1]


@pytest.mark.parametrize("path", ["native", "python"])
def test_full_disks_of_the_followers_refuse_additions_until_there_is_room(tmp_path, monkeypatch, path):
    if path == "python":
        monkeypatch.setenv("AZIMUTH_NATIVE", "0")
    with on_small_disks(tmp_path / "c", 32) as (cluster, disks):
        primary, keys = cluster.primary(), [f"key{number}" for number in range(20)]
        client = cluster.node_client(primary)
        client.config_set("maxmemory-policy", "allkeys-lru")
        client.mset(dict.fromkeys(keys, 1))
        followers = [disks[node] for node in NODES if node != primary]
        for disk in followers:
            disk.fill()
        wait_until(lambda: is_refused(client, "EVAL", SET_SCRIPT, 1, "probe"), "writes are refused")
        for node in NODES:
            assert_only_additions_are_refused(cluster.node_client(node), keys)
        with TemporaryRouter(cluster.launcher) as router:
            assert_only_additions_are_refused(redis.Redis(*router.address), keys)
        assert "writes that add data get OOM" in cluster.overview()["reason"]
        # The engine lets a script add data after a deletion.
        script, value = "redis.call('del', KEYS[1]) return redis.call('set', KEYS[1], ARGV[1])", bytes(10_000)
        wait_until(lambda: is_refused(client, "EVAL", script, 1, "probe", value), "that script is refused")
        assert client.eval_ro("return redis.call('get', KEYS[1])", 1, "probe") == value
        assert client.delete("probe") == 1

        for disk in followers:
            disk.free()
        wait_until(lambda: not is_refused(client, "EVAL", SET_SCRIPT, 1, "new"), "writes are accepted")
        assert client.exists(*keys) == len(keys)
        wait_until(lambda: cluster.overview()["verdict"] == "ok", "the status is ok")


def test_shard_that_outgrows_its_disks_recovers_after_its_keys_are_deleted(tmp_path):
    with on_small_disks(tmp_path / "c", 24) as (cluster, _):
        client, keys = cluster.node_client(cluster.primary()), []
        pids = {node: process.pid for node, process in cluster.launcher.running().items()}

        def maybe_write():
            if is_refused(client, "SET", key := f"key{len(keys)}", os.urandom(VALUE_BYTES)):
                return False
            keys.append(key)
            return True

        # An earlier refusal ends by itself, with the next snapshot.
        wait_until(lambda: not maybe_write() and len(keys) * VALUE_BYTES > 6 << 20, "writes are refused")
        assert client.delete(*keys) == len(keys)
        for _ in range(300):  # more than a disk holds
            wait_until(
                lambda: not is_refused(client, "SET", "key", os.urandom(VALUE_BYTES)), "it is accepted"
            )
        assert {node: process.pid for node, process in cluster.launcher.running().items()} == pids
        wait_until(lambda: cluster.overview()["verdict"] == "ok", "the status is ok")


@pytest.mark.parametrize("path", ["native", "python"])
def test_follower_that_catches_up_on_a_nearly_full_disk_stays_up(tmp_path, monkeypatch, path):
    if path == "python":
        monkeypatch.setenv("AZIMUTH_NATIVE", "0")
    follower, options = NODES[2], {"election_timeout_ms": (1500, 3000)}
    with (
        SmallDisk(tmp_path / "c" / "nodes" / follower, 32) as disk,
        SmallLogs(tmp_path / "c", plain=True, options=options, log_bytes=4 << 20) as cluster,
    ):
        cluster.launcher.kill([follower])
        client = cluster.node_client(cluster.primary(but=follower))
        for number in range(60):  # more than a segment, and too little for the leader to compact its log
            cluster.try_until_acked(client, "SET", f"key{number}", os.urandom(VALUE_BYTES))
        other = cluster.data(follower) / "other"
        other.write_bytes(bytes(disk.free_bytes - (1 << 20)))
        cluster.launcher.start([follower])

        def is_behind():
            assert follower in cluster.launcher.running(), cluster.events(follower, "disk_failed")
            return "no room for the log" in cluster.overview()["reason"]

        wait_until(is_behind, "the status reports the follower")
        assert client.delete(*(f"key{number}" for number in range(1, 60))) == 59
        other.unlink()
        cluster.assert_replicas_agree()
        wait_until(lambda: cluster.overview()["verdict"] == "ok", "the status is ok")
