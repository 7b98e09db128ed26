"""Real followers of real nodes: stock servers with REPLICAOF, and redis-cli."""

import random
import shutil
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

import hiredis
import pytest
import redis

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.restore import bulk_load
from azimuth.cluster.system.security.master_keys import FileProvider
from azimuth.cluster.types import NodeId
from tests.e2e.followers import follow, is_linked, stock_server
from tests.support.importing import import_file
from tests.support.programs import run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import Connection, redis8_binary, redis_binary
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

MakeCluster = Callable[..., RunningCluster]
PASSWORD = "a-password-of-this-test"
LIBRARY = "#!lua name=lib\nredis.register_function('peek', function(k, a) return redis.call('GET', a[1]) end)"
needs_redis_cli = pytest.mark.skipif(shutil.which("redis-cli") is None, reason="redis-cli is not installed")


def wait_equal(server: Connection, cluster: RunningCluster, shard: str = "0001") -> None:
    """Wait until the server has the same digest as the shard's primary."""

    def is_equal() -> bool:
        primary = cluster.primary(shard)
        theirs = cluster.admin.digests([primary]).get(primary)
        return theirs is not None and server.call(b"DEBUG", b"DIGEST") == theirs.digest.encode()

    wait_until(is_equal, f"the follower equals shard {shard}")


def total(cluster: RunningCluster, counter: str) -> int:
    answers = cluster.admin.statuses(cluster.launcher.node_ids())
    return sum(answer.counters[counter] for answer in answers.values())


def write_mixed(client: redis.Redis, prefix: str, count: int = 50) -> None:
    pipe = client.pipeline(transaction=False)
    for number in range(count):
        pipe.incr(f"{prefix}:counter:{number % 7}").rpush(f"{prefix}:list:{number % 3}", number)
        pipe.set(f"{prefix}:session:{number}", number, ex=3600).hset(f"{prefix}:hash", str(number), number)
    pipe.execute()


def replica_of(cluster: RunningCluster, shard: str = "0001") -> NodeId:
    primary = cluster.primary(shard)
    return next(node for node in cluster.launcher.node_ids() if node.startswith(shard) and node != primary)


def redis_cli(cluster: RunningCluster, node: NodeId, *words: str) -> list[str]:
    host, port = cluster.address(node)
    return ["redis-cli", "-h", host, "-p", str(port), *words]


@pytest.mark.feature("operate/followers")
def test_valkey_follows_a_plain_cluster_and_resumes_after_a_failover(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1, plain=True)
    primary, replica = cluster.primary(), replica_of(cluster)
    client = redis.Redis(*cluster.address(replica), db=3, socket_timeout=DEADLINE_S)
    with client, stock_server() as server:
        write_mixed(client, "before")
        follow(server, cluster, primary)
        wait_until(lambda: is_linked(server), "the link is up")
        write_mixed(client, "during")  # no SELECT precedes these in the stream
        wait_equal(server, cluster)
        assert server.call(b"ROLE")[4] >= client.info("replication")["repl_backlog_first_byte_offset"]

        cluster.launcher.kill([primary])
        cluster.primary(but=primary)
        cluster.try_until_acked(client, "SET", "after", "the failover")
        follow(server, cluster, replica)
        wait_equal(server, cluster)
        assert (total(cluster, "follower_full_syncs"), total(cluster, "follower_partial_syncs")) == (0, 1)

        def is_shown() -> bool:
            info = client.info("replication")
            lines = [line for line in info.values() if isinstance(line, dict) and line["type"] == "follower"]
            return [line["state"] for line in lines if line["offset"]] == ["online"]

        wait_until(is_shown, "INFO shows the follower")
        assert client.info()["master_replid"].encode() in server.call(b"INFO", b"replication")


def test_follower_gets_keepalives_and_resumes_after_a_restart_of_the_cluster(cluster: RunningCluster) -> None:
    node = replica_of(cluster)
    with stock_server() as server, cluster.client() as client:
        write_mixed(client, "{b}")
        follow(server, cluster, node)
        wait_until(lambda: is_linked(server), "the link is up")
        offset = server.call(b"ROLE")[4]
        wait_until(lambda: server.call(b"ROLE")[4] > offset, "a keep-alive arrives")
        with cluster.node_client(node) as direct:
            assert [one["flags"] for one in direct.client_list(_type="replica")] == ["S"]
            assert direct.client_kill_filter(_type="replica") == 1
        wait_until(lambda: total(cluster, "follower_partial_syncs") > 0, "it resumes")

        cluster.launcher.kill(cluster.launcher.node_ids())
        cluster.again()
        cluster.try_until_acked(client, "SET", "{b}after", "the restart")
        wait_equal(server, cluster)
        assert (total(cluster, "follower_full_syncs"), total(cluster, "follower_partial_syncs")) == (0, 1)


@needs_redis_cli
def test_redis_cli_downloads_data_and_functions_and_prints_the_stream(
    cluster: RunningCluster, tmp_path: Path
) -> None:
    def download(node: NodeId, option: str):
        subprocess.run(
            redis_cli(cluster, node, option, str(tmp_path / "dump.rdb")), check=True, timeout=DEADLINE_S
        )
        return stock_server("--dir", str(tmp_path))

    with cluster.client() as client:
        for node in (cluster.primary(), replica_of(cluster)):
            client.set("{b}key", node)
            with download(node, "--rdb") as server:
                assert server.call(b"GET", b"{b}key") == node.encode()
            with cluster.node_client(cluster.primary()) as direct:
                direct.function_load(f"{LIBRARY} -- {node}", replace=True)
            with download(node, "--functions-rdb") as server:
                assert node in str(server.call(b"FUNCTION", b"LIST", b"WITHCODE"))
                assert server.call(b"DBSIZE") == 0
                assert server.call(b"FCALL", b"peek", b"0", b"key of any slot") is None

        printed = tmp_path / "printed"
        with printed.open("w") as output:
            process = subprocess.Popen(redis_cli(cluster, node, "--replica"), stdout=output, stderr=output)
        try:
            wait_until(lambda: "SYNC done" in printed.read_text(), "the snapshot has arrived")
            client.set("{b}streamed", "value")
            wait_until(lambda: '"{b}streamed","value"' in printed.read_text(), "the write is printed")
        finally:
            process.kill()
            process.wait()


@pytest.mark.parametrize("binary", [redis_binary(), redis8_binary()], ids=["redis7", "redis8"])
def test_redis_can_follow_and_gets_payloads_in_a_version_that_it_reads(
    cluster: RunningCluster, binary: str | None
) -> None:
    if binary is None:
        pytest.skip("this Redis is not installed")
    with stock_server(binary=binary) as server, cluster.client() as client:
        write_mixed(client, "{b}")
        follow(server, cluster, cluster.primary())
        wait_until(lambda: is_linked(server), "the link is up")
        write_mixed(client, "{b}")
        client.restore("{b}copy", 0, client.dump("{b}:hash"))
        with cluster.node_client(cluster.primary("0002")) as direct:
            direct.function_load(LIBRARY)
        wait_equal(server, cluster, "0001")
        follow(server, cluster, cluster.primary("0002"))
        wait_until(lambda: is_linked(server), "the link is up")
        with cluster.node_client(cluster.primary("0002")) as direct:
            direct.function_delete("lib")  # reaches the second shard as FUNCTION RESTORE
        wait_until(lambda: server.call(b"FUNCTION", b"LIST") == [], "the library is deleted")


def test_redis_never_looks_in_sync_without_a_write_that_it_cannot_apply(cluster: RunningCluster) -> None:
    if (binary := redis8_binary()) is None:
        pytest.skip("Redis 8 is not installed")
    with stock_server(binary=binary) as server, cluster.node_client(cluster.primary()) as client:
        follow(server, cluster, cluster.primary())
        wait_until(lambda: is_linked(server), "the link is up")
        full_syncs = total(cluster, "follower_full_syncs")
        client.geoadd("{b}places", (1, 1, "place"))
        client.execute_command("GEOSEARCHSTORE", "{b}found", "{b}places", "BYPOLYGON", 3, 0, 0, 0, 9, 9, 0)
        wait_until(lambda: server.call(b"EXISTS", b"{b}found") == 1, "a new copy has brought the result")
        assert total(cluster, "follower_full_syncs") > full_syncs

        client.execute_command("HSETEX", "{b}hash", "EX", 3600, "FIELDS", 1, "field", 1)
        wait_until(lambda: server.call(b"EXISTS", b"{b}hash") == 1, "the follower applies HSETEX")
        client.restore("{b}copy", 0, client.dump("{b}hash"))
        goal = client.info()["master_repl_offset"]
        wait_until(lambda: not is_linked(server), "the link is down")
        offset = int(server.call(b"INFO").partition(b"master_repl_offset:")[2].split()[0])
        assert offset < goal
        # As Redis 8 does when it retries:
        client.execute_command("REPLCONF", "listening-port", 1, "capa", "rdb-channel-repl")
        with pytest.raises(redis.ResponseError, match="RESTORE of a hash with expiring fields"):
            client.execute_command("PSYNC", client.info()["master_replid"], offset + 1)


def test_follower_that_stops_reading_costs_bounded_memory_and_misses_nothing(cluster: RunningCluster) -> None:
    node, value = cluster.primary(), random.Random(1).randbytes(1 << 20)
    with cluster.node_client(node) as client, socket.create_connection(cluster.address(node)) as stalled:
        info = client.info("replication")
        stalled.sendall(
            hiredis.pack_command(("PSYNC", info["master_replid"], info["master_repl_offset"] + 1))
        )
        stalled.settimeout(DEADLINE_S)
        stream = stalled.makefile("rb")
        assert stream.readline() == b"+CONTINUE\r\n"
        for number in range(40):
            client.set("{b}large", b"%d" % number + value)
        wait_until(lambda: total(cluster, "follower_lag_bytes") > 20 << 20, "the follower lags")
        assert client.info("clients")["client_recent_max_output_buffer"] < 4 << 20

        reader, numbers = hiredis.Reader(), []
        while len(numbers) < 40:
            reader.feed(stream.read1(1 << 16) or pytest.fail("the node closed the connection"))
            while command := reader.gets():
                numbers += [int(command[2].removesuffix(value))] if command[0].upper() == b"SET" else []
        assert numbers == list(range(40))


def test_followers_of_each_shard_stay_right_while_slots_move(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=2, replicas=1)
    with stock_server() as first, stock_server() as second, cluster.client() as client:
        write_mixed(client, "key", 300)
        follow(first, cluster, cluster.primary("0001"))
        follow(second, cluster, replica_of(cluster, "0002"))
        wait_until(lambda: is_linked(first) and is_linked(second), "the links are up")
        keys, before = first.call(b"DBSIZE") + second.call(b"DBSIZE"), first.call(b"DBSIZE")

        moved = run_azimuth(cluster.launcher.directory, "slots", "move", "0-4000", "--to", "0002")
        assert moved.returncode == 0, moved.stderr
        wait_until(
            lambda: first.call(b"DBSIZE") + second.call(b"DBSIZE") == keys, "the old copies are deleted"
        )
        wait_equal(first, cluster, "0001")
        wait_equal(second, cluster, "0002")
        assert first.call(b"DBSIZE") < before
        assert total(cluster, "follower_full_syncs") == 2


def test_follower_copies_again_after_a_restore(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(shards=1, replicas=1)
    with stock_server("--dir", str(tmp_path)) as source:
        source.call(b"DEBUG", b"POPULATE", b"1000")
        source.call(b"SAVE")
    with stock_server() as server, socket.socket() as not_listening:
        follow(server, cluster, cluster.primary())
        wait_until(lambda: is_linked(server), "the link is up")
        not_listening.bind(("127.0.0.1", 0))
        server.call(b"REPLICAOF", b"127.0.0.1", b"%d" % not_listening.getsockname()[1])  # keeps its position
        wait_until(lambda: total(cluster, "followers") == 0, "no keep-alives are written")
        monkeypatch.setattr(bulk_load, "LOAD_BYTES_MIN", 0)
        import_file(tmp_path / "dump.rdb", cluster.launcher, None, no_report)
        follow(server, cluster, cluster.primary())
        wait_until(lambda: server.call(b"DBSIZE") == 1000, "the restored keys arrive")
        wait_equal(server, cluster)
        assert total(cluster, "follower_full_syncs") == 2


@pytest.mark.parametrize("native", ["1", "0"], ids=["native", "python"])
def test_user_follows_an_encrypted_cluster_over_tls_until_the_right_is_revoked(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, native: str
) -> None:
    monkeypatch.setenv("AZIMUTH_NATIVE", native)
    FileProvider(tmp_path / "keys").create()
    cluster = make_cluster(shards=1, replicas=1, tls=True, encrypt=f"file:{tmp_path / 'keys'}")
    directory, node = cluster.launcher.directory, replica_of(cluster)
    authority = str(directory / "tls" / "ca.crt")
    for name, access in (("admin", "~* &* +@all"), ("copier", "%R~* +psync +replconf +ping")):
        words = ("user", "create", name, "--access", access, "--password-file", "-")
        assert run_azimuth(directory, *words, stdin=PASSWORD).returncode == 0
    admin = redis.Redis(
        *cluster.address(cluster.primary()),
        username="admin",
        password=PASSWORD,
        ssl=True,
        ssl_ca_certs=authority,
    )
    certificate = directory / "tls" / node
    options = (
        "--tls-replication", "yes", "--tls-ca-cert-file", authority, "--masteruser", "copier",
        "--masterauth", PASSWORD,
        "--tls-cert-file", f"{certificate}.crt", "--tls-key-file", f"{certificate}.key",
    )  # fmt: skip
    with admin, stock_server(*options, binary=redis8_binary() or pytest.skip("Redis 8 is needed")) as server:
        for number in range(8):
            admin.set(f"large:{number}", random.Random(number).randbytes(1 << 20))
        follow(server, cluster, node)
        wait_until(lambda: is_linked(server), "the link is up")
        admin.publish("secret", "news")
        write_mixed(admin, "key")
        wait_equal(server, cluster)

        assert run_azimuth(directory, "user", "update", "copier", "--access", "~app:* +@all").returncode == 0
        wait_until(lambda: not is_linked(server), "the follower is disconnected")
        assert total(cluster, "followers") == 0
