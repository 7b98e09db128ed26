"""Live migration from real servers, through `azimuth replication`: under load, with faults on both sides."""

import json
import random
import signal
from contextlib import ExitStack, contextmanager

import pytest
import redis

from azimuth.cluster.migration.commands.start import plan_start
from azimuth.cluster.migration.commands.target import Target
from azimuth.cluster.migration.commands.url import parse_url
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.slots import key_slot
from tests.e2e.migration_fixtures import binary_of
from tests.support.migration import Migration
from tests.support.programs import free_port, run_azimuth
from tests.support.source_servers import (
    HOUR_MS,
    WriteLoad,
    assert_equal_data,
    cluster_server,
    fill,
    form_cluster,
    source_server,
    wait_for_replica,
)
from tests.support.stock_engine import valkey_binary
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e
SYNC_RIGHTS = ("+psync", "+replconf", "+info", "+cluster|nodes")  # as documented


@contextmanager
def valkey_cluster(primaries, replicas=0):
    with ExitStack() as stack:
        servers = [stack.enter_context(cluster_server(valkey_binary())) for _ in range(primaries + replicas)]
        form_cluster(servers[:primaries], servers[primaries:])
        yield servers, stack.enter_context(redis.RedisCluster("127.0.0.1", servers[0].port))


def lose_zones_in_copy_and_stream(migration, servers, client):
    """Migrate under load. Kill the first primary's zone during the copy, and again during the stream."""
    fill(client)
    for server in servers:
        server.client.config_set("rdb-key-save-delay", 100_000)
        server.client.config_set("rdbcompression", "no")
    with WriteLoad(client) as load:
        migration.succeed("start", servers[0].url)
        if servers[0].client.config_get("repl-diskless-sync")["repl-diskless-sync"] == "yes":
            wait_until(lambda: migration.primary_client().info("keyspace"), "some keys are copied")
        assert migration.report()["state"] == "copying"
        zone = migration.kill_primary_zone()
        for server in servers:
            restart_copies_at_full_speed(server)
        migration.succeed("status", "--wait")
        migration.cluster.start_az(zone)
        migration.cluster.launcher.wait_serving()
        copies = [server.full_copies() for server in servers]
        load.wait_for_more()
        migration.kill_primary_zone()
        load.wait_for_more()
        migration.succeed("status", "--wait")
        for server in servers:
            assert server.call("CLIENT", "KILL", "TYPE", "replica")
        load.wait_for_more()
    migration.promote_and_compare(*servers)
    assert [server.full_copies() for server in servers] == copies, "the stream was resumed, not copied again"


def restart_copies_at_full_speed(server):
    server.client.config_set("rdb-key-save-delay", 0)
    server.call("CLIENT", "KILL", "TYPE", "replica")


@pytest.mark.parametrize(("name", "diskless"), [("redis-7", "no"), ("redis-8", "yes"), ("valkey", "yes")])
def test_single_server_equals_the_shards_after_zone_losses_and_a_broken_link(sharded, name, diskless):
    with source_server(binary_of(name), "--repl-diskless-sync", diskless) as server:
        lose_zones_in_copy_and_stream(sharded, [server], server.client)


def test_cluster_equals_the_shards_after_zone_losses_and_a_broken_link(sharded):
    with valkey_cluster(3) as (servers, client):
        lose_zones_in_copy_and_stream(sharded, servers, client)


def test_cluster_equals_a_plain_cluster_after_zone_losses_and_a_broken_link(make_cluster):
    with valkey_cluster(3) as (servers, client):
        lose_zones_in_copy_and_stream(Migration(make_cluster(plain=True)), servers, client)


def test_plain_cluster_takes_databases_and_functions_and_resumes_after_a_restart(make_cluster):
    migration = Migration(make_cluster(plain=True))
    with source_server(binary_of("redis-7")) as server, server.connect(db=3) as third:
        fill(third, 20)
        server.client.function_load("#!lua name=a\nredis.register_function('one', function() return 1 end)")
        with WriteLoad(third) as load:
            migration.succeed("start", server.url, "--wait")
            assert migration.primary_client(db=3).get("string:1") == b"\1"
            with pytest.raises(redis.ReadOnlyError):
                migration.primary_client().set("mine", 1)
            migration.cluster.launcher.kill(migration.cluster.launcher.node_ids())
            server.client.mset({"a": 1, "b": 2})
            server.client.rename("a", "c")
            load.wait_for_more(100)
            migration.cluster.again()
            load.wait_for_more()
        migration.promote_and_compare(server)
        assert_equal_data([third], migration.primary_clients(db=3))
        assert server.full_copies() == 1
    assert migration.primary_client().fcall("one", 0) == 1
    assert migration.primary_client().set("mine", 1)
    assert migration.succeed("promote")["changed"] is False


@pytest.mark.parametrize("kind", ["redis-8", "valkey"])
def test_large_values_and_expiring_fields_arrive_in_the_copy_and_in_the_stream(sharded, kind):
    library = "#!lua name=restored\nredis.register_function('two', function() return 2 end)"
    with source_server(binary_of(kind)) as server:
        client = server.client
        client.set("large string", random.Random(1).randbytes(12 << 20))
        for first in range(0, 60_000, 10_000):
            client.rpush("large list", *(b"%100d" % number for number in range(first, first + 10_000)))
        client.hset("fields", mapping={"stays": 1, "expires": 2})
        server.call("HPEXPIRE", "fields", HOUR_MS, "FIELDS", 1, "expires")
        client.xadd("stream", {"a": 1})
        client.function_load(library)
        libraries = client.function_dump()
        client.function_flush()
        sharded.succeed("start", server.url, "--wait")
        for key in ("fields", "stream", "large list"):
            client.restore(f"restored {key}", HOUR_MS, client.dump(key))
        client.set("large string in the stream", client.get("large string"))
        client.function_restore(libraries)
        assert client.wait(2, round(1000 * DEADLINE_S)) == 2, "both shards acknowledge"
        sharded.promote_and_compare(server)
        with sharded.cluster.client() as target:
            for key in ("fields", "restored fields"):
                words = ("HPEXPIRETIME", key, "FIELDS", 2, "stays", "expires")
                assert target.execute_command(*words) == server.call(*words)
            assert [target.fcall("two", 1, key) for key in ("a", "b")] == [2, 2]


def test_lost_backlog_is_reported_and_copied_again_with_a_new_password(sharded):
    with source_server(valkey_binary(), "--repl-backlog-size", "16kb", password="admin") as server:
        server.call("ACL", "SETUSER", "sync", "on", ">old", *SYNC_RIGHTS)
        fill(server.client)
        login = (server.url, "--user", "sync", "--password-file", "-")
        started = sharded.succeed("start", *login, "--wait", stdin="old\n")
        assert any("repl-backlog-size" in warning for warning in started["warnings"])
        server.call("ACL", "SETUSER", "sync", "resetpass", ">new")
        server.call("CLIENT", "KILL", "USER", "sync")
        wait_until(lambda: "rejects the user name" in (sharded.report()["reason"] or ""), "the login fails")
        assert "is interrupted" in sharded.cluster.overview()["reason"]
        assert "rejects the user name" in sharded.fail("promote", "--timeout", "1")
        server.client.delete("string:1", "list:2")
        for number in range(100):
            server.client.set(f"filler:{number}", "x" * 10_000)
        report = sharded.succeed("start", *login, "--wait", stdin="new\n")
        assert report["id"] == started["id"]
        assert all("backlog no longer reaches" in source["copy_reason"] for source in sharded.sources())
        assert "backlog no longer reaches" in sharded.events()
        server.call("ACL", "SETUSER", "sync", "+config|get", "+config|set", "+config|rewrite")
        sharded.promote_and_compare(server)


def test_failover_of_a_source_cluster_is_followed_without_a_new_copy(sharded):
    with valkey_cluster(2, replicas=1) as ((first, second, replica), client):
        fill(client)
        with WriteLoad(client) as load:
            sharded.succeed("start", first.url, "--wait")
            wait_for_replica(replica)
            replica.call("CLUSTER", "FAILOVER")
            wait_until(lambda: first.client.info()["role"] == "slave", "the source has failed over")
            first.kill()
            sharded.kill_primary_zone()  # the next primary knows only the addresses from the start
            load.wait_for_more()
        sharded.promote_and_compare(replica, second)
        assert replica.full_copies() == 0


def test_resharding_of_the_source_stops_the_migration(sharded):
    with valkey_cluster(2) as ((first, second), client):
        fill(client, 10)
        sharded.succeed("start", first.url, "--wait")
        first.call("CLUSTER", "SETSLOT", 5, "MIGRATING", second.call("CLUSTER", "MYID"))
        assert "have moved or are moving" in sharded.wait_for("stopped")["reason"]
        assert "resharded" in sharded.cluster.overview()["replication"]["incomplete_data"]
        assert "have moved or are moving" in sharded.fail("start", first.url)
        first.call("CLUSTER", "SETSLOT", 5, "STABLE")
        sharded.succeed("start", first.url, "--wait")
        sharded.promote_and_compare(first, second)


def test_resharding_of_the_source_deletes_no_copied_key(sharded):
    with valkey_cluster(2) as ((first, second), client):
        keys = ["{b}moved", "{b}too"]
        client.mset(dict.fromkeys([*keys, "{b}deleted"], 1))
        sharded.succeed("start", first.url, "--wait")
        client.delete("{b}deleted")
        sharded.succeed("status", "--wait")
        second.call("CLUSTER", "SETSLOT", key_slot(b"b"), "IMPORTING", first.call("CLUSTER", "MYID"))
        first.call("CLUSTER", "SETSLOT", key_slot(b"b"), "MIGRATING", second.call("CLUSTER", "MYID"))
        first.client.migrate("127.0.0.1", second.port, keys, 0, 20_000)
        wait_until(lambda: sharded.report()["shards"][0]["state"] == "stopped", "the keys' shard has stopped")
        assert any("resharded" in it for it in sharded.succeed("promote", "--force")["warnings"])
    assert sorted(sharded.primary_client().keys()) == [key.encode() for key in keys]


def test_commands_of_redis_8_that_the_engine_lacks_are_applied(sharded):
    with source_server(binary_of("redis-8")) as server:
        sharded.succeed("start", server.url, "--wait")
        for key in ("a", "b"):  # one in each shard
            for command in (
                *(f"XADD {key} {number} n 1" for number in range(1, 7)),
                f"XGROUP CREATE {key} g 0",
                f"XREADGROUP GROUP g c COUNT 5 STREAMS {key} >",
                f"XACKDEL {key} g ACKED IDS 1 2",
                f"XDELEX {key} DELREF IDS 1 3",
                f"XNACK {key} g FAIL IDS 1 5",
                f"XADD {key} DELREF MAXLEN 4 7 n 1",
                f"XCFGSET {key} IDMP-MAXSIZE 9",
                f"HSETEX {{{key}}}h FIELDS 1 f 1 EX 3600",
                f"MSETEX 2 {{{key}}}x abc {{{key}}}y d EX 3600 NX",
                f"BITOP DIFF {{{key}}}d {{{key}}}x {{{key}}}y",
            ):
                server.call(*command.split())
        sharded.promote_and_compare(server)
    with sharded.cluster.client() as client:
        assert [client.xpending(key, "g")["pending"] for key in ("a", "b")] == [2, 2]
    sharded.cluster.assert_replicas_agree()


def test_replica_as_source_is_promoted_against_its_primary(sharded):
    with source_server(valkey_binary()) as primary, source_server(valkey_binary()) as replica:
        fill(primary.client)
        replica.call("REPLICAOF", "127.0.0.1", primary.port)
        wait_for_replica(replica)
        with WriteLoad(primary.client):
            sharded.succeed("start", replica.url, "--wait")
        replica.process.send_signal(signal.SIGSTOP)  # the links must find the primary by themselves
        primary.client.set("last", 1)
        sharded.promote_and_compare(primary)
        assert primary.full_copies() == 1, "only its replica's"


def test_promote_refuses_a_source_in_use_and_can_pause_it(sharded):
    with source_server(valkey_binary()) as server, WriteLoad(server.connect()) as load:
        load.wait_for_more()
        sharded.succeed("start", server.url, "--wait")
        assert "clients still write" in sharded.fail("promote")
        assert sharded.report()["state"] == "following"
        result = sharded.succeed("promote", "--pause-source")
        try:
            assert result["verified"]
            assert result["source_paused_until"]
            assert server.client.info()["paused_actions"] == "write"
            assert_equal_data([server.client], sharded.primary_clients())
        finally:
            server.call("CLIENT", "UNPAUSE")


def test_promotion_makes_the_source_and_its_replica_refuse_writes(sharded):
    with (
        source_server(valkey_binary(), "--min-replicas-max-lag", "0") as primary,
        source_server(valkey_binary()) as replica,
    ):
        replica.call("REPLICAOF", "127.0.0.1", primary.port)
        wait_for_replica(replica)
        sharded.succeed("start", primary.url, "--wait")
        result = sharded.succeed("promote")
        assert result["verified"] and result["source_refuses_writes"]
        replica.call("REPLICAOF", "NO", "ONE")
        for server in (primary, replica):
            with pytest.raises(redis.ResponseError, match="Not enough good replicas"):
                server.client.set("forgotten", 1)


def test_start_and_promote_that_reached_one_shard_are_finished_by_running_them_again(sharded, tmp_path):
    target = Target(sharded.cluster.launcher, sharded.cluster.admin)
    # A keep-alive would move the offset past the first promoted shard, which makes the result unverified.
    with source_server(valkey_binary(), "--repl-ping-replica-period", "3600") as server:
        fill(server.client, 10)
        request = plan_start(target, parse_url(server.url)).request
        target.change("0001", request)
        assert "`azimuth replication start` again" in sharded.succeed("status")["reason"]
        assert "nothing to promote" in sharded.fail("promote")
        (tmp_path / "empty.rdb").write_bytes(b"REDIS0004\xff")
        refused = run_azimuth(
            sharded.directory, "snapshot", "import", str(tmp_path / "empty.rdb"), "--dry-run"
        )
        assert refused.returncode and "follows another server" in refused.stderr
        assert sharded.succeed("start", server.url, "--wait")["id"] == request.id
        with source_server(valkey_binary()) as other:
            assert "already follows another source" in sharded.fail("start", other.url)
        target.change("0001", admin_pb2.ReplicationRequest(action="promote", id=request.id))
        assert "nothing is discarded" in sharded.fail("cancel", "--discard")
        assert sharded.succeed("promote")["state"] == "promoted"
        assert_equal_data([server.client], sharded.primary_clients())


def test_lost_source_needs_force(sharded):
    with source_server(valkey_binary()) as server:
        server.client.set("{a}", 1)
        sharded.succeed("start", server.url, "--wait")
    assert "--force" in sharded.fail("promote", "--timeout", "1")
    assert sharded.succeed("status")["state"] == "interrupted"
    result = sharded.succeed("promote", "--force")
    assert (result["state"], result["verified"]) == ("promoted", False)
    with sharded.cluster.client() as client:
        assert client.incr("{a}") == 2


def test_source_that_restarts_without_data_and_takes_writes_does_not_erase_the_copy(sharded):
    keys = [f"key:{number}" for number in range(20)]
    with source_server(valkey_binary()) as old, source_server(valkey_binary()) as new:
        old.client.mset(dict.fromkeys(keys, "old"))
        new.client.mset(dict.fromkeys(keys, "new"))
        sharded.succeed("start", old.url, "--wait")
        old.process.kill()
        old.process.wait()
        new.client.config_set("port", old.port)  # its keys exist before the links can reconnect
        assert "restarted without data" in sharded.wait_for("stopped")["reason"]
        assert "cancel --discard" in sharded.fail("status", "--wait")
        sharded.succeed("promote", "--force")
    with sharded.cluster.client() as client:
        assert {client.get(key) for key in keys} == {"old"}


def test_command_across_shards_stops_the_migration_visibly(sharded):
    assert key_slot(b"b") < 8192 <= key_slot(b"a")
    with source_server(valkey_binary()) as server:
        server.client.mset({"a": 1, "other": 2})
        sharded.succeed("start", server.url, "--wait")
        assert "follows another server" in run_azimuth(sharded.directory, "shard", "add").stderr
        server.client.rename("a", "b")
        assert "RENAME" in sharded.wait_for("stopped")["reason"]
        assert "RENAME" in sharded.fail("status", "--wait")
        assert "RENAME" in sharded.fail("promote")
        assert "RENAME" in sharded.fail("start", server.url)
        overview = sharded.cluster.overview()
        assert (overview["verdict"], overview["replication"]["state"]) == ("degraded", "stopped")
        assert "RENAME" in sharded.events()
        metrics = run_azimuth(sharded.directory, "metrics").stdout.splitlines()
        assert any(
            line.startswith("azimuth_following_stopped{") and line.endswith(" 1.0") for line in metrics
        )
        assert sharded.succeed("cancel", "--discard")["state"] == "cancelled"
        assert [client.dbsize() for client in sharded.primary_clients()] == [0, 0]
        wait_until(lambda: "FLUSHALL by `azimuth replication`" in sharded.events(), "the flush is attributed")
        sharded.succeed("start", server.url)
        sharded.promote_and_compare(server)


def test_start_names_the_cause_and_changes_nothing(sharded):
    before = sharded.report()
    host, port = sharded.cluster.addresses[1]
    assert "cannot follow itself" in sharded.fail("start", f"redis://{host}:{port}")
    assert "connection refused" in sharded.fail("start", f"redis://127.0.0.1:{free_port()}")
    with source_server(valkey_binary(), "--rename-command", "PSYNC", "") as server:
        assert "snapshot import" in sharded.fail("start", server.url)
    with source_server(binary_of("redis-7"), password="admin") as server:
        address = f"127.0.0.1:{server.port}"
        server.call("ACL", "SETUSER", "app", "on", ">pw", "+@all", "-psync")
        assert "requires a password" in sharded.fail("start", server.url)
        assert "+psync" in sharded.fail("start", f"redis://app:pw@{address}")
        url = f"redis://:admin@{address}"
        assert sharded.succeed("start", url, "--dry-run")["done"] is False
        with server.connect(password="admin", db=2) as second:
            second.set("a", 1)
            assert "--plain" in sharded.fail("start", url)
            second.flushall()
        with sharded.cluster.client() as client:
            client.set("mine", 1)
        assert "must be empty" in sharded.fail("start", url)
        with sharded.cluster.client() as client:
            client.delete("mine")
        sharded.primary_client().function_load("#!lua name=a\nredis.register_function('f', function() end)")
        assert "function libraries" in sharded.fail("start", url)
        assert server.full_copies() == 0
    assert sharded.report() == before
    assert not sharded.succeed("cancel")["changed"]


def test_tls_with_a_client_certificate_into_a_secured_cluster_shows_no_password(make_cluster, short_path):
    migration = Migration(make_cluster(tls=True, encrypt=f"file:{short_path / 'master.keys'}"))
    launcher = migration.cluster.launcher
    login = {"username": "app", "password": "a-password-of-this-cluster"}
    words = ("user", "create", "app", "--password-file", "-")
    run_azimuth(launcher.directory, *words, stdin=login["password"]).check_returncode()
    files = launcher.config.tls_in(launcher.directory)
    ca, cert, key = (str(files / name) for name in ("ca.crt", "0001-001.crt", "0001-001.key"))
    port, secret = free_port(), "s3cr3t-word"
    tls = ("--tls-port", str(port), "--tls-ca-cert-file", ca, "--tls-cert-file", cert, "--tls-key-file", key)
    with source_server(binary_of("redis-7"), *tls) as server:
        server.call("ACL", "SETUSER", "sync", "on", f">@/{secret}", *SYNC_RIGHTS)
        fill(server.client, 20)
        url = f"rediss://sync:%40%2F{secret}@127.0.0.1:{port}"
        trusted = (url, "--cacert", ca, "--cert", cert, "--key", key)
        outputs = [
            migration.fail("start", url),
            migration.fail("start", url, "--cacert", ca),
            migration.fail("start", *trusted, "--server-name", "other.example"),
            migration.fail("start", url.replace("rediss", "redis")),
        ]
        for output, remedy in zip(outputs, ("--cacert", "--cert", "--server-name", "rediss://"), strict=True):
            assert remedy in output
        with WriteLoad(server.client) as load:
            outputs.append(json.dumps(migration.succeed("start", *trusted, "--wait")))
            migration.kill_primary_zone()
            load.wait_for_more()
        outputs += [json.dumps(migration.succeed("status")), migration.events()]
        outputs.append(migration.fail("promote"))
        assert "+config|set" in outputs[-1] and "--allow-writable-source" in outputs[-1]
        result = migration.succeed("promote", "--allow-writable-source")
        assert result["verified"] and not result["source_refuses_writes"]
        assert any("+config|set" in warning for warning in result["warnings"])
        assert_equal_data([server.client], migration.primary_clients(ssl=True, ssl_ca_certs=ca, **login))
    assert secret not in "".join(outputs)
    files = [path for path in launcher.directory.rglob("*") if path.is_file()]
    assert [path for path in files if secret.encode() in path.read_bytes()] == []
