"""Tests of slot moves between real shards, during which a stock client sees nothing but redirections."""

import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import pytest
import redis
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.control.local.up import UpOptions, up
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node.clients.unblock_queue import BATCH_CLIENTS_MAX
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.slot_moves.operations import slot_sizes
from azimuth.cluster.slot_moves.operations.move_slots import read_owners
from azimuth.cluster.types import NodeId
from tests.e2e.raw import Connection, code
from tests.support.programs import AZIMUTH, azimuth_json, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

MakeCluster = Callable[..., RunningCluster]


def counts(cluster: RunningCluster) -> dict[str, int]:
    return {shard["id"]: shard["count"] for shard in azimuth_json(cluster, "slots", "list")["shards"]}


@contextmanager
def counting(cluster: RunningCluster) -> Iterator[dict[str, int]]:
    """Run a client that increments counters across the cluster, and yield their last values. Every INCR must
    succeed and return the previous value plus one."""
    counters: dict[str, int] = {}
    failed: list[str] = []
    over = threading.Event()
    client = cluster.client()

    def work() -> None:
        turn = 0
        while not over.is_set():
            key = f"counter:{turn % 400}"
            try:
                number = client.incr(key)
            except redis.RedisError as error:
                failed.append(f"{key}: {error!r}")
                return
            if number != counters.get(key, 0) + 1:
                failed.append(f"{key}: {number} after {counters.get(key, 0)}")
            counters[key] = number
            turn += 1
            time.sleep(0.002)  # leave CPU time for the nodes

    thread = threading.Thread(target=work)
    thread.start()
    try:
        wait_until(lambda: len(counters) == 400 or bool(failed), "the client has touched every counter")
        yield counters
    finally:
        over.set()
        thread.join()
        client.close()
    assert not failed, failed[0]


@pytest.mark.feature("operate/scaling")
def test_shards_are_emptied_and_filled_again_while_a_client_counts(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=2, replicas=1)
    with cluster.client() as client:
        client.set("{a}string", "value", ex=10_000)
        client.rpush("{a}list", "1", "2")
        client.xadd("{a}stream", {"field": "value"}, id="1-1")
    with counting(cluster) as counters:
        moved = azimuth_json(cluster, "slots", "move", "0-999", "--to", "0002")
        assert moved == {"moved": 1000, "to": "0002"}
        assert azimuth_json(cluster, "slots", "move", "0-999", "--to", "0002")["moved"] == 0
        assert counts(cluster) == {"0001": 7192, "0002": 9192}
        azimuth_json(cluster, "slots", "rebalance", "--without", "0001")
        assert counts(cluster) == {"0001": 0, "0002": 16384}
        azimuth_json(cluster, "slots", "rebalance")
        assert counts(cluster) == {"0001": 8192, "0002": 8192}

    cluster.launcher.kill(cluster.launcher.node_ids())  # slot ownership must be recovered from the logs
    up(cluster.launcher, UpOptions())
    assert counts(cluster) == {"0001": 8192, "0002": 8192}
    with cluster.client() as client:
        assert {key: int(client.get(key)) for key in counters} == counters
        assert client.get("{a}string") == "value"
        assert 9_000 < client.ttl("{a}string") <= 10_000
        assert client.lrange("{a}list", 0, -1) == ["1", "2"]
        assert client.xrange("{a}stream") == [("1-1", {"field": "value"})]
        wait_until(lambda: stored(cluster) == len(counters) + 3, "nothing is left behind")


def stored(cluster: RunningCluster) -> int:
    """Return the total number of keys on all primaries."""
    total = 0
    for shard in cluster.launcher.topology.shards:
        with cluster.node_client(cluster.primary(shard.id)) as client:
            total += client.info("keyspace").get("db0", {}).get("keys", 0)  # DBSIZE omits leftovers
    return total


def test_a_watch_a_blocked_client_and_a_subscription_follow_their_slot(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=2, replicas=0)
    slot = key_slot(b"{q}")
    source = read_owners(cluster.launcher, cluster.admin).owner(slot)
    to = "0002" if source == "0001" else "0001"
    with cluster.node_client(cluster.primary(source)) as old:
        popped: list[Any] = []
        patient = redis.RedisCluster(
            host="127.0.0.1", port=cluster.launcher.topology.nodes[0].port, socket_timeout=DEADLINE_S
        )
        waiting = threading.Thread(target=lambda: popped.append(patient.blpop(["{q}jobs"], timeout=0)))
        waiting.start()
        wait_until(lambda: old.info("clients")["blocked_clients"] == 1, "it blocks")
        channel = old.pubsub()
        channel.execute_command("SSUBSCRIBE", "{q}news")
        assert channel.parse_response(timeout=DEADLINE_S)[0] == "ssubscribe"
        watching = old.pipeline()
        watching.watch("{q}watched")

        azimuth_json(cluster, "slots", "move", str(slot), "--to", to)

        assert channel.parse_response(timeout=DEADLINE_S) == ["sunsubscribe", "{q}news", 0]
        watching.multi()
        with pytest.raises((redis.WatchError, redis.exceptions.MovedError, redis.ResponseError)):
            watching.set("{q}watched", "1").execute()
        with cluster.client() as other:
            other.rpush("{q}jobs", "job")
        waiting.join(DEADLINE_S)
        patient.close()
        assert popped == [(b"{q}jobs", b"job")]


@pytest.mark.parametrize("native", ["1", "0"], ids=["native", "python"])
def test_replica_redirects_the_blocked_readers_of_a_moved_slot_and_serves_the_others(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, native: str
) -> None:
    monkeypatch.setenv("AZIMUTH_NATIVE", native)
    cluster = make_cluster(shards=2, replicas=1)
    nodes = cluster.launcher.topology.shard("0001").nodes
    replica = next(node.id for node in nodes if not node.journal_only and node.id != cluster.primary())
    with ExitStack() as stack, cluster.node_client(replica) as observer, cluster.client() as client:

        def read_blocking(key: str, last_id: str) -> Connection:
            reader = stack.enter_context(closing(Connection(cluster.address(replica))))
            assert reader.call("READONLY") == b"OK"
            assert reader.call("XLEN", key) == 0
            reader.send("XREAD", "BLOCK", 0, "STREAMS", key, last_id)
            return reader

        moving = [read_blocking("b", "0") for _ in range(BATCH_CLIENTS_MAX + 1)]
        newest_only, staying = read_blocking("b", "$"), read_blocking("c", "$")
        wait_until(lambda: observer.info("clients")["blocked_clients"] == len(moving) + 2, "they block")

        azimuth_json(cluster, "slots", "move", str(key_slot(b"b")), "--to", "0002")

        client.xadd("c", {"field": "value"}, id="1-1")
        assert staying.read() == [[b"c", [[b"1-1", [b"field", b"value"]]]]]
        assert {code(reader.read()) for reader in moving} == {"MOVED"}
        assert code(newest_only.read()) == "UNBLOCKED"


def test_slots_of_nodes_that_a_supervisor_started_move(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=2, replicas=1)
    # This file lists the nodes that the launcher started
    (cluster.launcher.directory / "state.json").unlink()
    assert azimuth_json(cluster, "slots", "move", "0-9", "--to", "0002")["moved"] == 10


def test_no_client_waits_for_a_shard_that_cannot_take_slots(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slot_sizes, "PRIMARY_TIMEOUT_S", 1e6)  # any wait for the shard would never end
    cluster = make_cluster(shards=2, replicas=1)
    cluster.launcher.kill([NodeId("0002-001"), NodeId("0002-002")])
    argv = ["slots", "move", "0-9", "--to", "0002", "--dir", str(cluster.launcher.directory)]
    done = CliRunner().invoke(cli, argv)
    assert isinstance(done.exception, AzimuthError), done.output
    assert "shard 0002 has no serving primary" in str(done.exception)


def test_large_shard_is_sampled_unless_the_sample_misses_its_memory(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1, replicas=0)
    with cluster.client() as client:
        for tag in range(110):
            client.mset({f"{{{tag}}}{number}": "x" * (200 if tag == 7 else 20) for number in range(1000)})
        (shard,) = azimuth_json(cluster, "slots", "list")["shards"]
        assert (shard["keys"], shard["sampled"]) == (110_000, True)
        assert shard["largest_slots"][0]["slot"] == key_slot(b"7")
        client.setrange("{9}large", 8_000_000, "x")
    (shard,) = azimuth_json(cluster, "slots", "list")["shards"]
    assert (shard["keys"], shard["sampled"]) == (110_001, False)
    assert shard["largest_slots"][0]["slot"] == key_slot(b"9")


def test_operator_measures_limits_cancels_and_balances_by_size(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=2, replicas=0)
    with cluster.client() as client:
        for number in range(1200):
            client.set(f"{{{'bc'[number % 2]}}}{number}", "x" * 10_000)
    first, second = azimuth_json(cluster, "slots", "list")["shards"]
    assert (first["keys"], second["keys"]) == (1200, 0) and 12e6 < first["bytes"] < 16e6
    assert {it["slot"] for it in first["largest_slots"]} == {key_slot(b"b"), key_slot(b"c")}

    slow = [
        "slots",
        "rebalance",
        "--by",
        "size",
        "--max-rate",
        "10kb",
        "--dir",
        str(cluster.launcher.directory),
    ]
    for exit_code, message in (130, "the move has stopped"), (1, "the move was cancelled"):
        with subprocess.Popen([*AZIMUTH, *slow], stderr=subprocess.PIPE, text=True) as command:
            try:
                wait_until(lambda: any(it["copied_bytes"] for it in cluster.overview()["moves"]), "it copies")
                if exit_code == 130:
                    assert "moving slots from shard 0001 to 0002: " in run_azimuth(cluster, "status").stdout
                    command.send_signal(signal.SIGINT)
                else:
                    assert azimuth_json(cluster, "slots", "cancel")["moves"][0]["cancelled"]
                assert (
                    message in command.communicate(timeout=DEADLINE_S)[1] and command.returncode == exit_code
                )
            finally:
                command.kill()
        assert not cluster.overview()["moves"]
    assert not cluster.overview()["unfinished"] and counts(cluster) == {"0001": 8192, "0002": 8192}

    azimuth_json(cluster, "slots", "rebalance", "--by", "size")
    azimuth_json(cluster, "parameters", "set", "maxmemory", "12mb")
    assert (
        "do not fit into shard 0001" in run_azimuth(cluster, "slots", "rebalance", "--without", "0002").stderr
    )
    assert [it["keys"] for it in azimuth_json(cluster, "slots", "list")["shards"]] == [600, 600]
