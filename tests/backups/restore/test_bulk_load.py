"""Tests of bulk loads into running clusters of real nodes. The size threshold is lowered so that small files
qualify."""

import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from azimuth.cluster.backups.commands.catalog import Report, no_report
from azimuth.cluster.backups.commands.restore import bulk_load
from azimuth.cluster.backups.commands.restore import run as restore
from azimuth.cluster.backups.commands.restore.key_writer import RestoreFailed
from azimuth.cluster.backups.commands.restore.run import restore_set
from azimuth.cluster.backups.commands.store import DirectoryRepository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.types import NodeId
from tests.backups.real_clusters import KEYS, check_holds, cluster_client, snapshot_json
from tests.backups.sample_snapshots import make_set
from tests.backups.stock_server import Valkey, connect
from tests.support.importing import import_file
from tests.support.programs import run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e
MakeCluster = Callable[..., RunningCluster]


@pytest.fixture(autouse=True)
def small_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_load, "LOAD_BYTES_MIN", 0)
    monkeypatch.setattr("azimuth.cluster.backups.commands.data_files.PIECE_BYTES", 4096)


def loads(launcher: Launcher) -> dict[str, int]:
    """Return how many files each shard has loaded, and assert that its members agree."""
    found: dict[str, int] = {}
    for node in launcher.topology.nodes:
        count = (launcher.node_directory(node.id) / "node.log").read_text().count('"loading_file"')
        assert found.setdefault(node.shard, count) == count
    return found


def fill(cluster: RunningCluster, foreign: Valkey, report: Report = no_report) -> restore.Restored:
    wait_until(lambda: bool(bulk_load.plan(cluster.launcher, 1)), "all shards serve")
    return import_file(foreign.directory / "dump.rdb", cluster.launcher, None, report)


def once_at(step: str, act: Callable[[], object]) -> Report:
    left = [act]

    def report(what: str, done: int, total: int) -> None:
        if what == step and left:
            left.pop()()

    return report


def interrupt() -> None:
    raise KeyboardInterrupt


def size_of(cluster: RunningCluster) -> int:
    with cluster_client(cluster.launcher) as client:
        return int(client.dbsize(target_nodes="primaries"))


def test_loaded_files_survive_a_kill_of_all_nodes(foreign: Valkey, make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=2, replicas=1)
    assert fill(cluster, foreign).keys == KEYS
    assert loads(cluster.launcher) == {"0001": 1, "0002": 1}
    check_holds(cluster.launcher, foreign.client)
    cluster.try_until_acked(cluster.client(), "SET", "key:1", "value 1")
    for az in cluster.launcher.topology.azs:
        cluster.kill_az(az)
    cluster.again()
    check_holds(cluster.launcher, foreign.client)
    snapshot_json("create", "after", "--dir", cluster.launcher.directory)
    snapshot_json("verify", "after", "--dir", cluster.launcher.directory)


@pytest.mark.nightly
def test_cluster_that_archives_its_log_loads_the_file(
    foreign: Valkey, make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(shards=1, archive_days=1, store=str(tmp_path / "store"))
    wait_for_a_time_mark = once_at("verifying", partial(time.sleep, 1.5))
    assert fill(cluster, foreign, wait_for_a_time_mark).keys == KEYS
    assert loads(cluster.launcher) == {"0001": 1}
    check_holds(cluster.launcher, foreign.client)


def slow_engine(directory: Path) -> tuple[Path, Path]:
    """Return an engine wrapper, and a flag file that delays its start beyond the usual command timeout."""
    engine, flag = directory / "valkey-server", directory / "slow"
    engine.write_text(
        f'#!/bin/sh\n[ -e "{flag}" ] && sleep {1.5 * slowness()}\nexec "{find_engine(None)}" "$@"\n'
    )
    engine.chmod(0o755)
    return engine, flag


@pytest.mark.nightly
@pytest.mark.parametrize("plain", [False, True], ids=["cluster", "plain"])
def test_clients_wait_while_the_shards_load_and_get_no_error(
    plain: bool, foreign: Valkey, make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """No client retries. The blocked client gets its job from the restored data at once."""
    foreign.client.rpush("jobs", "restored")
    foreign.client.save()
    engine, flag = slow_engine(tmp_path)
    cluster = make_cluster(engine=str(engine), **({"plain": True} if plain else {"shards": 2}))
    addresses = [cluster.address(node.id) for node in cluster.launcher.topology.nodes]
    kind = redis.Redis if plain else redis.RedisCluster
    clients = [kind(*address, retry=Retry(NoBackoff(), 0), socket_timeout=None) for address in addresses[:3]]
    listeners = [connect(*address).pubsub() for address in addresses]
    for listener in listeners:
        listener.subscribe("news")
        assert listener.get_message(timeout=30)["type"] == "subscribe"

    def read(client: Any) -> bytes:
        while (value := client.get("key:1")) is None:
            time.sleep(0.005)
        return bytes(value)

    with ThreadPoolExecutor(4) as threads:
        job = threads.submit(clients[1].blpop, ["jobs"])
        reads = [threads.submit(read, client) for client in clients]
        try:
            assert fill(cluster, foreign, once_at("sending the data", flag.touch)).keys == KEYS + 1
            assert set(loads(cluster.launcher).values()) == {1}
            assert job.result(60) == (b"jobs", b"restored")
            assert {one.result(60) for one in reads} == {foreign.client.get("key:1")}
            for listener in listeners:
                heard = partial(listener.get_message, timeout=0.2)
                wait_until(lambda: clients[0].publish("news", "back") >= 0 and heard(), "a message")  # noqa: B023
        finally:
            cluster.close()  # this also ends the threads


@pytest.mark.nightly
def test_file_beyond_maxmemory_is_not_loaded_and_fails_the_dry_run(foreign, make_cluster):
    cluster, file = make_cluster(), foreign.directory / "dump.rdb"
    foreign.client.mset({f"large:{number}": bytes(1 << 20) for number in range(100)})
    foreign.client.save()
    directory = cluster.launcher.directory
    assert run_azimuth(directory, "parameters", "set", "maxmemory", "50mb").returncode == 0
    assert "`maxmemory`" in run_azimuth(directory, "snapshot", "import", str(file), "--dry-run").stderr
    with pytest.raises(RestoreFailed, match="maxmemory"):
        fill(cluster, foreign)
    assert loads(cluster.launcher) == {"0001": 0}


@pytest.mark.nightly
def test_no_pause_option_writes_keys_instead_of_loading_files(
    foreign: Valkey, make_cluster: MakeCluster
) -> None:
    cluster, rng = make_cluster(), random.Random(1)
    foreign.client.mset({f"large:{number}": rng.randbytes(1 << 20) for number in range(17)})
    foreign.client.save()
    for words, count in ((["--no-pause"], 0), ([], 1)):
        cluster.client().flushall()
        snapshot_json("import", foreign.directory / "dump.rdb", "--dir", cluster.launcher.directory, *words)
        assert loads(cluster.launcher) == {"0001": count}
        assert cluster.client().dbsize() == KEYS + 17
        cluster.client().function_flush()


@pytest.mark.nightly
@pytest.mark.parametrize("step", ["verifying", "sending the data"])
def test_concurrent_client_write_is_not_lost(step: str, foreign: Valkey, make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    with pytest.raises(RestoreFailed, match="another client may have written"):
        fill(cluster, foreign, once_at(step, lambda: cluster.client().set("mine", 1)))
    assert cluster.client().get("mine") == "1"


@pytest.mark.nightly
def test_shard_whose_primary_dies_falls_back_to_writes(foreign: Valkey, make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    kill = once_at("sending the data", lambda: cluster.kill_az(cluster.az_of(cluster.primary())))
    assert fill(cluster, foreign, kill).keys == KEYS
    assert cluster.client().dbsize() == KEYS


@pytest.mark.nightly
@pytest.mark.parametrize("is_done", [True, False], ids=["answer lost", "call lost"])
def test_restore_succeeds_if_the_final_call_or_its_reply_is_lost(
    is_done: bool, foreign: Valkey, make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, step = make_cluster(shards=2), bulk_load.Loading._step

    def unsure(self: Any, admin: Any, shard: Any, **what: Any) -> bool:
        is_lost = shard == "0002" and "finish" in what
        return ((is_done or not is_lost) and step(self, admin, shard, **what)) and not is_lost

    monkeypatch.setattr(bulk_load.Loading, "_step", unsure)
    assert fill(cluster, foreign).keys == KEYS
    assert loads(cluster.launcher) == {"0001": 1, "0002": int(is_done)}
    check_holds(cluster.launcher, foreign.client)


@pytest.mark.nightly
@pytest.mark.parametrize("step", ["sending the data", "the nodes load the data"])
def test_interrupted_load_leaves_the_cluster_empty(
    step: str, foreign: Valkey, make_cluster: MakeCluster
) -> None:
    cluster = make_cluster(shards=2)
    with pytest.raises(KeyboardInterrupt):
        fill(cluster, foreign, once_at(step, interrupt))
    assert size_of(cluster) == 0
    assert "replication" not in cluster.overview(), "an empty cluster is not marked as incomplete"
    assert fill(cluster, foreign).keys == KEYS
    check_holds(cluster.launcher, foreign.client)
    assert "replication" not in cluster.overview()


@pytest.mark.nightly
def test_interruption_undoes_both_loaded_files_and_written_keys(
    foreign: Valkey, make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, step = make_cluster(shards=2), bulk_load.Loading._step

    def only_the_first(self: Any, admin: Any, shard: Any, **what: Any) -> bool:
        return (shard == "0001" or "finish" not in what) and step(self, admin, shard, **what)

    monkeypatch.setattr(bulk_load.Loading, "_step", only_the_first)
    with pytest.raises(KeyboardInterrupt):
        fill(cluster, foreign, once_at("writing the data for shard 0002", interrupt))
    assert loads(cluster.launcher) == {"0001": 1, "0002": 0}
    assert size_of(cluster) == 0


@pytest.mark.nightly
def test_resharded_snapshot_falls_back_to_writes_if_a_client_publishes(
    store: DirectoryRepository, valkey: Callable[..., Valkey], make_cluster: MakeCluster, tmp_path: Path
) -> None:
    make_set(store, "it", valkey(), tmp_path, fill=lambda client: client.mset(dict.fromkeys("abcd", 1)))
    cluster = make_cluster()
    wait_until(lambda: bool(bulk_load.plan(cluster.launcher, 1)), "the shard serves")
    publish = once_at("verifying", lambda: cluster.client().publish("news", "early"))
    restore_set(store, "it", cluster.launcher, None, publish)
    assert loads(cluster.launcher) == {"0001": 0}
    assert sorted(cluster.client().keys()) == list("abcd")


def after_the_load(monkeypatch: pytest.MonkeyPatch, act: Callable[[], None]) -> None:
    run = bulk_load.Loading.run

    def run_and_act(*arguments: Any) -> None:
        run(*arguments)
        act()

    monkeypatch.setattr(bulk_load.Loading, "run", run_and_act)


@pytest.mark.nightly
@pytest.mark.parametrize("is_undone", [False, True], ids=["finished", "undone"])
def test_client_writes_to_a_loaded_shard_are_kept(
    is_undone: bool, valkey: Callable[..., Valkey], make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def library(name: str, version: int) -> str:
        return f"#!lua name={name}\nredis.register_function('{name}', function() return {version} end)"

    monkeypatch.setattr("azimuth.cluster.backups.commands.data_files.PIECE_BYTES", 1 << 20)
    server, cluster, large = valkey(), make_cluster(shards=2), random.Random(1).randbytes(9 << 20)
    server.client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    server.client.mset({"text": "old", "other": "old", "large": large, "other large": large})
    server.client.hset("hash", mapping={"stays": 1, "goes": 2})
    server.client.hpexpire("hash", 20, "goes")
    server.client.sadd("set", *(f"member {number}" for number in range(1000)))
    for name in ("replaced", "untouched"):
        server.client.function_load(library(name, 1))
    server.client.save()
    client = cluster.client()

    def work() -> None:
        client.set("text", "new")
        client.set("other", "old")
        client.sadd("set", "member 1")
        client.delete("large")
        client.rpush("large", "new")
        for name in ("replaced", "own"):
            cluster.try_until_acked(client, "FUNCTION LOAD", "REPLACE", library(name, 2))
        if is_undone:
            interrupt()

    after_the_load(monkeypatch, work)
    with pytest.raises(KeyboardInterrupt) if is_undone else nullcontext():
        fill(cluster, server)
    # Both shards keep all their keys: the client has written to each.
    restored = {"other", "other large", "hash", "set"}
    assert set(client.keys(target_nodes="primaries")) == {"text", "large", *restored}
    assert (client.get("text"), client.lrange("large", 0, -1)) == ("new", ["new"])
    assert [client.fcall(name, 1, "text") for name in ("replaced", "own")] == [2, 2]
    assert "untouched" in str(client.function_list())


@pytest.mark.nightly
def test_write_as_long_as_the_file_is_not_mistaken_for_the_load(
    valkey: Callable[..., Valkey], make_cluster: MakeCluster
) -> None:
    server, cluster = valkey(), make_cluster()
    for key in "ab":
        server.client.set(key, 1, ex=10_000)
    server.client.save()
    write = once_at("sending the data", lambda: cluster.client().set("a", "x" * 1000))
    with pytest.raises(RestoreFailed, match="'a' is there already"):
        fill(cluster, server, write)
    assert cluster.client().get("a") == "x" * 1000


@pytest.mark.nightly
def test_hash_may_expire_with_its_last_field(
    valkey: Callable[..., Valkey], make_cluster: MakeCluster
) -> None:
    server, cluster = valkey(), make_cluster()
    server.client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    server.client.set("stays", 1)
    server.client.hset("goes", "field", 1)
    server.client.hpexpire("goes", 20, "field")
    server.client.save()
    fill(cluster, server)
    assert loads(cluster.launcher) == {"0001": 1}
    wait_until(lambda: cluster.client().keys() == ["stays"], "the hash is gone")


@pytest.mark.nightly
def test_an_encrypted_plain_cluster_with_tls_takes_several_databases(
    foreign: Valkey, make_cluster: MakeCluster, tmp_path: Path
) -> None:
    connect(unix_socket_path=str(foreign.door), db=3).set("secret key", "secret value")
    foreign.client.save()
    cluster = make_cluster(plain=True, tls=True, encrypt=f"file:{tmp_path / 'master.keys'}")
    launcher = cluster.launcher
    assert fill(cluster, foreign).keys == KEYS + 1
    assert loads(launcher) == {"0001": 1}
    host, port = cluster.address(NodeId("0001-002"))
    authority = launcher.config.tls_in(launcher.directory) / "ca.crt"
    client = connect(host, port, db=3, ssl=True, ssl_ca_certs=str(authority))
    assert client.getset("secret key", "secret again") == b"secret value"
    cluster.assert_replicas_agree()
    files = [path for path in launcher.directory.glob("nodes/**/*") if path.is_file()]
    assert not any(b"secret" in path.read_bytes() for path in files)
