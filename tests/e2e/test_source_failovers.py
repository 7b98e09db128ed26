"""Failovers and restarts of a source without cluster mode: the migration keeps the newest data, and does not
disturb the source."""

import json

import pytest
import redis

from tests.support.migration import Migration
from tests.support.programs import run_azimuth
from tests.support.source_servers import fill, sentinel_of, source_server, wait_for_replica
from tests.support.stock_engine import valkey_binary
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def migration(make_cluster):
    return Migration(make_cluster(plain=True))


@pytest.fixture
def pair():
    with source_server(valkey_binary()) as primary, source_server(valkey_binary()) as replica:
        fill(primary.client, 10)
        replica.call("REPLICAOF", "127.0.0.1", primary.port)
        wait_for_replica(replica)
        yield primary, replica


@pytest.mark.feature("operate/migrate")
def test_migration_stays_with_the_new_primary_when_the_old_one_returns(migration, pair):
    old, new = pair
    migration.succeed("start", old.url, "--wait")
    old.client.save()
    old.client.set("before the failover", 1)
    wait_until(lambda: new.client.exists("before the failover"), "the replica has the last write")
    old.kill()
    new.call("REPLICAOF", "NO", "ONE")
    new.client.set("after the failover", 1)
    wait_until(lambda: migration.primary_client().exists("after the failover"), "the migration has moved")
    old.start()
    migration.kill_primary_zone()  # the next primary knows only the committed position
    new.client.set("last", 1)
    wait_until(lambda: migration.primary_client().exists("last"), "the next primary follows")
    assert "are primaries" in migration.fail("promote", "--pause-source")
    assert "has taken over" in migration.fail("start", old.url)
    old.call("REPLICAOF", "127.0.0.1", new.port)
    migration.promote_and_compare(new)


def test_restart_from_an_older_file_does_not_replace_newer_data(migration):
    with source_server(valkey_binary()) as server:
        fill(server.client, 10)
        migration.succeed("start", server.url, "--wait")
        server.client.save()
        server.client.set("string:1", "newer")
        migration.succeed("status", "--wait")
        server.kill()
        server.start()
        assert "older data" in migration.wait_for("stopped")["reason"]
        assert migration.primary_client().get("string:1") == b"newer"


def test_restart_does_not_erase_the_functions_of_a_source_without_keys(migration):
    with source_server(valkey_binary()) as server:
        server.client.function_load("#!lua name=a\nredis.register_function('one', function() return 1 end)")
        migration.succeed("start", server.url, "--wait")
        server.kill()
        server.start()
        migration.wait_for("stopped")
    migration.succeed("promote", "--force")
    assert migration.primary_client().fcall("one", 0) == 1


@pytest.mark.parametrize("persistence", [("--appendonly", "yes"), ("--save", "3600 1")], ids=["aof", "rdb"])
def test_orderly_restart_is_followed(migration, persistence):
    with source_server(valkey_binary(), *persistence, "--shutdown-timeout", "3600") as server:
        fill(server.client, 10)
        migration.succeed("start", server.url, "--wait")
        server.client.set("last", 1)
        server.process.terminate()
        wait_until(lambda: server.process.poll() is not None, "the source has seen the link catch up")
        server.start()
        server.client.set("after the restart", 1)
        migration.promote_and_compare(server)


@pytest.mark.parametrize("loses_write", [False, True])
def test_crash_with_an_append_only_file_is_followed_only_if_no_write_was_lost(
    migration, tmp_path, loses_write
):
    with source_server(valkey_binary(), "--appendonly", "yes", "--dir", str(tmp_path)) as server:
        server.client.set("balance", "old")
        migration.succeed("start", server.url, "--wait")
        (file,) = tmp_path.glob("appendonlydir/*.incr.aof")
        synced = file.read_bytes()
        server.client.set("balance", "new")
        migration.succeed("status", "--wait")
        server.kill()
        if loses_write:
            file.write_bytes(synced)
        server.start()
        done = migration.run("status", "--wait")
        assert (done.returncode, "nothing shows" in done.stderr) == (loses_write, loses_write), done.stderr
        assert migration.primary_client().get("balance") == b"new"


def test_replica_that_was_added_after_the_start_is_known_after_a_lost_zone(migration):
    with source_server(valkey_binary()) as old, source_server(valkey_binary()) as new:
        fill(old.client, 10)
        migration.succeed("start", old.url, "--wait")
        new.call("REPLICAOF", "127.0.0.1", old.port)
        wait_for_replica(new)
        for turn in range(2):  # the link learns the address, and this commit follows that of the address
            old.client.set("turn", turn)
            migration.succeed("status", "--wait")
        new.call("REPLICAOF", "NO", "ONE")
        new.client.set("after the failover", 1)
        migration.kill_primary_zone()
        assert "are primaries" in migration.fail("promote")
        new.call("ACL", "SETUSER", "default", "resetpass", ">other")
        assert "may be a primary" in migration.fail("promote")
        new.call("ACL", "SETUSER", "default", "nopass")
        old.kill()
        migration.promote_and_compare(new)


def test_half_copied_data_stay_marked_after_a_cancel_until_they_are_accepted(migration):
    def snapshot_mark(name):
        done = run_azimuth(migration.directory, "snapshot", "create", name, "--json")
        return json.loads(done.stdout)["incomplete_data"]

    with source_server(valkey_binary(), "--rdb-key-save-delay", "20000", "--rdbcompression", "no") as server:
        server.client.mset({f"key:{number}": bytes(20_000) for number in range(1000)})
        migration.succeed("start", server.url)
        wait_until(lambda: migration.primary_client().info("keyspace"), "the copy has begun")
        assert "--accept-incomplete" in migration.run("cancel").stderr
    assert "is incomplete" in migration.cluster.overview()["replication"]["incomplete_data"]
    assert "is incomplete" in snapshot_mark("marked")
    assert migration.succeed("cancel", "--accept-incomplete")["changed"]
    assert "replication" not in migration.cluster.overview() and snapshot_mark("accepted") is None


def test_failover_command_hands_over_to_the_real_replica(migration, pair):
    primary, replica = pair
    migration.succeed("start", primary.url, "--wait")
    for _ in range(4):
        primary.client.incr("turns")
        migration.succeed("status", "--wait")
        primary.call("FAILOVER")
        wait_until(lambda it=replica: it.client.info()["role"] == "master", "the replica has taken over")
        primary, replica = replica, primary
        wait_for_replica(replica)
    migration.promote_and_compare(primary)


def test_source_that_sentinel_monitors_is_not_paused(migration, pair):
    primary, _ = pair
    with sentinel_of(primary) as sentinel:
        migration.succeed("start", primary.url, "--wait")
        assert "SENTINEL REMOVE" in migration.fail("promote", "--pause-source")
        assert primary.client.set("still writable", 1)
        sentinel.call("SENTINEL", "REMOVE", "app")
        assert migration.succeed("promote", "--pause-source")["verified"]


def test_failover_by_sentinel_is_followed_once_the_old_primary_is_demoted(migration, pair):
    old, new = pair
    with sentinel_of(old) as sentinel:
        migration.succeed("start", old.url, "--wait")
        sentinel.call("SENTINEL", "FAILOVER", "app")
        wait_until(lambda: new.client.info()["role"] == "master", "Sentinel has promoted the replica")
        new.client.set("after the failover", 1)

        def is_demoted():
            try:
                return old.client.info()["role"] == "slave"
            except redis.ConnectionError:  # Sentinel disconnects the clients of a server that it demotes
                return False

        wait_until(is_demoted, "Sentinel has demoted the old primary")
        migration.promote_and_compare(new)
