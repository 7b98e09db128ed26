"""`azimuth changes` on real nodes. A stock Valkey repeats the feed, and must end with the cluster's data."""

import base64
import json
import random
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.system.security.pem import redis_py_options
from tests.e2e.small_logs import LOG_BYTES, NODES, SmallLogs
from tests.support.programs import AZIMUTH, azimuth, refusal
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


def lines_of(text):
    return [json.loads(line) for line in text.split("\n")[:-1]]


def changes(cluster, *words):
    """Return the changes up to now, and the last token."""
    lines = lines_of(azimuth(cluster, "changes", "--until", "now", *words))
    return [line for line in lines if "token" not in line], lines[-1]["token"]


def words_of(change):
    words = (change["command"], *change["args"])
    return [it.encode() if isinstance(it, str) else base64.b64decode(it["base64"]) for it in words]


def time_after_writes():
    """Return a time that lies well between the earlier writes and the later ones."""
    begun = time.time()
    wait_until(lambda: time.time() > begun + 1.2, "the last write has a time point after it")
    return time_text(time.time_ns() // 1_000_000)


@contextmanager
def following(cluster, path):
    """Run the feed into the file `path`, and yield a function that returns its changes so far."""
    with path.open("w") as file:
        process = subprocess.Popen([*AZIMUTH, "changes", "--dir", cluster.launcher.directory], stdout=file)

    def read():
        assert process.poll() is None
        return lines_of(path.read_text())

    try:
        wait_until(lambda: bool(read()), "the feed has started")
        yield lambda: [line for line in read() if "token" not in line]
    finally:
        process.terminate()
        process.wait(DEADLINE_S)


def assert_replay_equals(found, client):
    with stock_engine(valkey_binary(), "--import-mode", "yes") as engine, engine.connect() as stock:
        stock.call(b"CLIENT", b"IMPORT-SOURCE", b"ON")  # so only the feed can delete an expired key
        for change in found:
            assert not isinstance(stock.call(*words_of(change)), Exception), change
        keys = sorted(stock.call(b"KEYS", b"*"))
        assert stock.call(b"DBSIZE") == len(keys)
        assert keys == sorted(client.keys(target_nodes="primaries"))
        for key in keys:
            assert stock.call(b"DUMP", key) == client.dump(key), key


@pytest.mark.feature("use/changes")
def test_feed_is_exact_through_a_failover_and_an_added_and_a_removed_shard(make_cluster, tmp_path):
    cluster, rng, number = make_cluster(shards=2), random.Random(1), 0
    operations = [
        ("failover", "0001"),
        ("shard", "add"),
        ("slots", "rebalance", "--without", "0002"),
        ("shard", "remove", "0002"),
    ]
    with (
        following(cluster, tmp_path / "feed") as read,
        cluster.client(decode_responses=False) as client,
        ThreadPoolExecutor() as pool,
    ):
        for words in operations:
            running = pool.submit(azimuth, cluster, *words)
            while not running.done():
                number += 1
                cluster.try_until_acked(client, "RPUSH", f"list:{rng.randrange(50)}", str(number))
                cluster.try_until_acked(client, "LPOP", f"list:{rng.randrange(50)}")
                cluster.try_until_acked(client, "SET", f"brief:{number}", "1", "PX", str(1 + number % 300))
            running.result()
        wait_until(lambda: not client.keys("brief:*", target_nodes="primaries"), "the brief keys expire")
        wait_until(lambda: client.dbsize(target_nodes="primaries") <= 50, "they are deleted")
        client.mset_nonatomic(last := {f"last:{at}": b"\xff" for at in range(30)})
        wait_until(lambda: sum(it["command"] == "MSET" for it in read()) == len(last), "the feed is complete")
        found = read()
        assert_replay_equals(found, client)
    assert {change["command"] for change in found} == {"RPUSH", "LPOP", "SET", "UNLINK", "MSET"}
    assert len({change["id"] for change in found}) == len(found)
    assert not [it for it in found if it["command"] == "UNLINK" and not it["keys"][0].startswith("brief:")]


def test_flush_of_one_shard_is_repeated_without_the_keys_of_the_other(cluster):
    _, token = changes(cluster)
    keys = [b"{a}1", b"{b}1", b"x{}{a}", b"{{b}}", b"\xff\x00}{", b"", *(b"%d" % at for at in range(40))]
    with (
        cluster.client(decode_responses=False) as client,
        cluster.node_client(cluster.primary("0001")) as first,
    ):
        for key in keys:
            client.set(key, 1)
        first.flushall()
        assert client.dbsize(target_nodes="primaries") == sum(key_slot(key) > 8191 for key in keys)
        assert_replay_equals(changes(cluster, "--from", token)[0], client)


@pytest.mark.feature("use/changes")
def test_history_and_summary_without_an_archive(cluster):
    with cluster.client(decode_responses=False) as client:
        client.set("cart:42", "before")
        start = time_after_writes()
        client.set("cart:42", "damaged")
        client.set("cart:43", "damaged")
        end = time_after_writes()
        client.delete("cart:42")
    history, _ = changes(cluster, "--key", "cart:42", "--from", start)
    assert [words_of(change) for change in history] == [
        [b"SET", b"cart:42", b"damaged"],
        [b"DEL", b"cart:42"],
    ]
    rows = lines_of(azimuth(cluster, "changes", "--summary", "--from", start, "--until", end))
    assert {row["command"] for row in rows} == {"SET"} and sum(row["count"] for row in rows) == 2


@pytest.mark.feature("use/changes")
def test_times_that_a_member_has_missed_come_from_the_others(make_cluster):
    cluster = make_cluster(shards=1)
    start, primary = time_after_writes(), cluster.primary()
    absent = min({node.id for node in cluster.launcher.topology.nodes} - {primary})  # it is asked first
    cluster.kill_az(cluster.az_of(absent))
    with cluster.client() as client:
        cluster.try_until_acked(client, "SET", "k", "early")
        end = time_after_writes()
        cluster.try_until_acked(client, "SET", "k", "late")
    time_after_writes()
    cluster.start_az(cluster.az_of(absent))
    cluster.wait_caught_up()
    (change,) = (
        line
        for line in lines_of(azimuth(cluster, "changes", "--from", start, "--until", end))
        if "id" in line
    )
    assert change["args"] == ["k", "early"] and change["time"] < end


@pytest.mark.parametrize("archive_days", [0, 1])
def test_compacted_log_is_read_from_the_archive_or_is_an_error(short_path, archive_days):
    key = f"file:{short_path / 'master.key'}" if archive_days else None
    with SmallLogs(short_path / "c", key, archive_days=archive_days) as cluster:
        _, token = changes(cluster)
        start = time_after_writes()
        with cluster.client(decode_responses=False) as client:
            client.set("first", 1)
            cluster.write_until_cut(NODES)
            for node in NODES:  # the earliest time must not move any more
                cluster.write_until_no_snapshot_is_due(node)
            client.set("first", 2)
            for position in (token, start):
                if archive_days:
                    assert_replay_equals(changes(cluster, "--from", position)[0], client)
                else:
                    error = refusal(cluster, "changes", "--from", position, "--until", "now")
                    earliest = error.partition("The earliest is `--from ")[2].partition("`")[0]
                    assert [
                        it["args"] for it in changes(cluster, "--from", earliest, "--key", "first")[0]
                    ] == [["first", "2"]]


def test_reader_with_only_a_hosts_files_finds_an_archive_that_its_configuration_lacks(short_path):
    store, host = str(short_path / "store"), short_path / "host"
    with SmallLogs(short_path / "c", options={"tls": True}, archive_days=1, store=store) as cluster:
        directory = cluster.launcher.directory
        (host / "tls").mkdir(parents=True)
        shutil.copy(directory / "tls" / "ca.crt", host / "tls")
        text = (directory / "cluster.toml").read_text()
        (host / "cluster.toml").write_text(text.replace("archive_days = 1", "").replace(store, ""))
        assert not Launcher(host).config.snapshots.archive_days
        _, token = changes(cluster)

        def is_compacted():
            client.set("filler", random.randbytes(LOG_BYTES))
            return not any((cluster.data(node) / "wal" / "00000001.wal").exists() for node in NODES)

        with cluster.client(**redis_py_options(host / "tls" / "ca.crt")) as client:
            client.set("first", 1)
            wait_until(is_compacted, "the nodes have compacted their logs")
        words = ("changes", "--key", "first", "--from", token, "--until", "now", "--dir", host)
        done = subprocess.run([*AZIMUTH, *words], capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == 0, done.stderr
        assert [line["args"] for line in lines_of(done.stdout) if "args" in line] == [["first", "1"]]
