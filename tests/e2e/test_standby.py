"""A standby cluster: one Azimuth follows another with `azimuth replication`."""

import hashlib
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import redis

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.restore import bulk_load
from azimuth.cluster.types import NodeId
from tests.e2e.copies import links, url_of
from tests.e2e.small_logs import SmallLogs
from tests.support.importing import import_file
from tests.support.programs import azimuth_json, free_port, run_azimuth
from tests.support.running_cluster import NO_RETRY, REDIS_ERRORS, RunningCluster
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

MakeCluster = Callable[..., RunningCluster]
PASSWORD = "a-password-of-this-test"
KEYS = 40
COPIED_KEYS = 40_000
# The second generation has other values in all keys, and shares only half of its keys with the first.
WRITE_GENERATION = b"""
local count, generation = tonumber(ARGV[1]), tonumber(ARGV[2])
local first = generation * count / 2
for number = 0, first - 1 do redis.call('DEL', number) end
for number = first, first + count - 1 do redis.call('SET', number, generation .. redis.sha1hex(number)) end
"""


def contents(client: Any) -> dict[str, object]:
    """Read the keys that `writing` writes."""
    found: dict[str, object] = {}
    for number in range(KEYS):
        found[f"counter {number}"] = client.get(f"{{{number}}}counter")
        found[f"list {number}"] = client.lrange(f"{{{number}}}list", 0, -1)
        found[f"expiry {number}"] = client.pexpiretime(f"{{{number}}}session")
    return found


@contextmanager
def writing(client: Any) -> Iterator[Callable[[], None]]:
    """Write counters, lists and expiring keys in a thread. Yield a function that waits for more writes."""
    script = (
        "redis.call('RPUSH', KEYS[2], redis.call('INCR', KEYS[1])) redis.call('SET', KEYS[3], 1, 'EX', 9999)"
    )
    stop, acknowledged = threading.Event(), Counter[int]()

    def write() -> None:
        while not stop.wait(0.002):
            number = acknowledged.total() % KEYS
            with suppress(*REDIS_ERRORS):
                client.eval(script, 3, *(f"{{{number}}}{name}" for name in ("counter", "list", "session")))
                acknowledged[number] += 1

    def wait_for_more() -> None:
        wanted = acknowledged.total() + 3 * KEYS
        wait_until(lambda: acknowledged.total() >= wanted, "more writes are acknowledged")

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield wait_for_more
    finally:
        stop.set()
        thread.join()


def test_standby_with_users_and_tls_survives_the_loss_of_a_zone_on_each_side(
    make_cluster: MakeCluster,
) -> None:
    source, standby = make_cluster(shards=2, tls=True), make_cluster(shards=3, replicas=1)
    authority = str(source.launcher.directory / "tls" / "ca.crt")
    rights = "%R~* +psync +replconf +info +cluster|nodes +client|pause +client|unpause +config|set"
    for name, access in (("app", "~* &* +@all"), ("standby", rights)):
        azimuth_json(
            source, "user", "create", name, "--access", access, "--password-file", "-", stdin=PASSWORD
        )
    login = {"username": "app", "password": PASSWORD, "ssl": True, "ssl_ca_certs": authority}
    with source.client(**login) as client:
        with writing(client) as wait_for_more:
            wait_for_more()
            options = ("--cacert", authority, "--password-file", "-")
            azimuth_json(
                standby, "replication", "start", url_of(source, "rediss://standby@"), *options, stdin=PASSWORD
            )
            wait_until(lambda: all(link["copied"] == 1 for link in links(standby)), "the copy is complete")
            for cluster in (source, standby):
                cluster.kill_az(cluster.az_of(cluster.primary()))
                wait_for_more()
        expected = contents(client)
        wait_until(
            lambda: azimuth_json(standby, "replication", "status")["state"] == "following", "it follows"
        )
        assert {link["copies"] for link in links(standby)} == {1}
        result = azimuth_json(standby, "replication", "promote", "--pause-source")
        assert result["verified"] and result["source_refuses_writes"]
    with standby.client() as client:
        assert contents(client) == expected
        assert client.set("written", "after the promotion")


def test_plain_standby_keeps_a_consistent_prefix_when_its_source_is_lost(make_cluster: MakeCluster) -> None:
    source, standby = make_cluster(shards=1, plain=True), make_cluster(shards=1, replicas=1, plain=True)
    primary = source.primary()
    survivor = next(node for node in source.launcher.node_ids() if node != primary)
    client = redis.Redis(*source.address(survivor), db=5, retry=NO_RETRY, socket_timeout=DEADLINE_S)
    copy = redis.Redis(*standby.address(standby.primary()), db=5, socket_timeout=DEADLINE_S)
    with client, copy:
        with writing(client) as wait_for_more:
            wait_for_more()
            azimuth_json(standby, "replication", "start", url_of(source))
            wait_until(lambda: all(link["copied"] == 1 for link in links(standby)), "the copy is complete")
            source.launcher.kill([primary])  # the node in the URL
            wait_for_more()
            seen = client.llen("{0}list")
            wait_until(lambda: copy.llen("{0}list") >= seen, "the standby follows another node")
            with pytest.raises(redis.ReadOnlyError):
                copy.set("key", "value")
            source.launcher.kill(source.launcher.node_ids())
        assert not azimuth_json(standby, "replication", "promote", "--force")["verified"]
        for number in range(KEYS):
            count = int(copy.get(f"{{{number}}}counter"))
            assert copy.lrange(f"{{{number}}}list", 0, -1) == [b"%d" % (one + 1) for one in range(count)]
        assert copy.set("key", "value")


def test_standby_copies_a_restore_and_stops_with_all_keys_when_slots_move(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, standby = make_cluster(shards=2, replicas=1), make_cluster(shards=1, replicas=1)
    with stock_engine(valkey_binary(), "--dir", str(tmp_path)) as engine, engine.connect() as valkey:
        valkey.call(b"MSET", *(b"%d" % (number // 2) for number in range(2_000)))
        valkey.call(b"SAVE")
    azimuth_json(standby, "replication", "start", url_of(source), "--wait")
    monkeypatch.setattr(bulk_load, "LOAD_BYTES_MIN", 0)
    import_file(tmp_path / "dump.rdb", source.launcher, None, no_report)
    with standby.node_client(standby.primary()) as copy:
        wait_until(lambda: copy.dbsize() == 1_000, "the restored keys arrive")
        azimuth_json(standby, "replication", "status", "--wait")

        azimuth_json(source, "slots", "move", "0-2000", "--to", "0002")
        wait_until(lambda: azimuth_json(standby, "replication", "status")["state"] == "stopped", "it stops")
        assert "slot" in run_azimuth(standby.launcher.directory, "replication", "status").stdout
        azimuth_json(standby, "replication", "promote", "--force")
        assert copy.dbsize() == 1_000


def test_standby_keeps_its_data_when_the_source_gives_up_a_shard(make_cluster: MakeCluster) -> None:
    source, standby = make_cluster(shards=1, replicas=1), make_cluster(shards=1, replicas=1)

    def replication_ids() -> set[str]:
        nodes = [node.id for node in source.launcher.topology.nodes if not node.journal_only]
        with source.node_client(nodes[0]) as first, source.node_client(nodes[1]) as second:
            return {client.info("replication")["master_replid"] for client in (first, second)}

    with source.client() as client:
        client.set("key", "the only copy")
    azimuth_json(standby, "replication", "start", url_of(source), "--wait")
    (old_id,) = replication_ids()
    source.launcher.kill(source.launcher.node_ids())
    for node in source.launcher.node_ids():
        shutil.rmtree(source.launcher.node_directory(node))
    assert "lost all its disks" in run_azimuth(source.launcher.directory, "up").stderr
    azimuth_json(source, "shard", "accept-loss", "0001")

    wait_until(lambda: azimuth_json(standby, "replication", "status")["state"] == "stopped", "it stops")
    (new_id,) = replication_ids()
    assert new_id != old_id
    with standby.client() as client:
        assert client.get("key") == "the only copy"


def test_standby_resumes_after_a_power_cut_and_keeps_what_older_disks_lack(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    source, standby = make_cluster(shards=1, replicas=1, plain=True), make_cluster(shards=1, replicas=1)
    nodes = source.launcher.directory / "nodes"

    def write(value: str) -> None:
        with source.node_client(source.primary()) as client:
            client.set("key", value)

    write("old")
    azimuth_json(standby, "replication", "start", url_of(source), "--wait")
    source.launcher.kill(source.launcher.node_ids())
    shutil.copytree(nodes, tmp_path / "disks", ignore=shutil.ignore_patterns("admin", "engine"))
    source.again()
    write("the only copy")
    azimuth_json(standby, "replication", "status", "--wait")
    assert [link["copies"] for link in links(standby)] == [1]

    for cluster in (standby, source):
        cluster.launcher.kill(cluster.launcher.node_ids())
    shutil.rmtree(nodes)
    shutil.copytree(tmp_path / "disks", nodes)
    source.again()
    write("past the offset of the standby" * 1_000)
    standby.again()
    wait_until(lambda: azimuth_json(standby, "replication", "status")["state"] == "stopped", "it stops")
    assert azimuth_json(standby, "replication", "promote", "--force")["source_refuses_writes"]
    with standby.client() as client:
        assert client.get("key") == "the only copy"
    with pytest.raises(redis.ReadOnlyError, match="another cluster has taken over"):
        write("forgotten")
    azimuth_json(source, "parameters", "set", "min-replicas-to-write", "0")
    write("accepted")


@pytest.mark.feature("operate/regions")
def test_next_primary_finishes_the_switch_to_a_new_copy_without_the_source(tmp_path: Path) -> None:
    port = free_port()
    options = f"--bind 127.0.0.1 --port {port} --repl-backlog-size 16kb --repl-diskless-sync-delay 0"
    write = b"EVAL", WRITE_GENERATION, b"0", b"%d" % COPIED_KEYS

    def is_loading(node: NodeId) -> bool:
        with redis.Redis(*standby.address(node), retry=NO_RETRY, socket_timeout=DEADLINE_S) as client:
            try:
                client.get("0")
            except redis.BusyLoadingError:
                return True
        return False

    settings = {"election_timeout_ms": (1500, 3000)}
    with SmallLogs(tmp_path / "standby", plain=True, options=settings) as standby:
        with stock_engine(valkey_binary(), *options.split()) as engine, engine.connect() as source:
            source.call(*write, b"0")
            azimuth_json(standby, "replication", "start", f"redis://127.0.0.1:{port}", "--wait")
            old = standby.primary()
            for command in ([b"MULTI"], [b"CLIENT", b"KILL", b"TYPE", b"replica"], [*write, b"1"], [b"EXEC"]):
                source.call(*command)
            wait_until(lambda: is_loading(old), "the new copy replaces the keys")
            standby.kill_az(standby.az_of(old))
        new = standby.primary(but=old)
        azimuth_json(standby, "replication", "promote", "--force")

        assert azimuth_json(standby, "replication", "status")["incomplete_data"] is None
        assert standby.events(new, "following_copied") and standby.events(new, "log_compacted")
        keys = [b"%d" % number for number in range(COPIED_KEYS // 2, COPIED_KEYS * 3 // 2)]
        with standby.node_client(new) as client:
            assert client.dbsize() == COPIED_KEYS
            assert client.mget(keys) == [b"1" + hashlib.sha1(key).hexdigest().encode() for key in keys]
