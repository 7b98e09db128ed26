"""Tests of a plain cluster's databases on real nodes: every key stays in the database that it was written
to."""

import operator
import random
import shlex
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import redis
from rq import Queue, SimpleWorker

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.types import NodeId
from tests.backups.real_clusters import port_of, refusal, snapshot_json
from tests.e2e.plain_clients import plain_client
from tests.e2e.raw import Connection
from tests.e2e.small_logs import KIB, NODES, VALUE_BYTES, SmallLogs
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


def test_cache_and_queue_in_separate_databases_survive_a_zone_loss(
    make_cluster: Callable[..., RunningCluster],
) -> None:
    cluster = make_cluster(plain=True)
    leader = cluster.primary()
    address = next(address for address in cluster.addresses if address != cluster.address(leader))
    nothing, cache, jobs = (
        plain_client(cluster, address, db=database, socket_timeout=DEADLINE_S) for database in range(3)
    )
    cache.set("rq:queues", "RQ has a set of that name")
    queue = Queue(connection=jobs)
    before = queue.enqueue(operator.add, 1, 2)
    cluster.kill_az(cluster.az_of(leader))
    after = []

    def goes_on() -> bool:
        with suppress(redis.ConnectionError):  # in doubt, so the job may be enqueued twice
            after.append(queue.enqueue(operator.add, 3, 4))
        return bool(after)

    wait_until(goes_on, "another node leads")
    SimpleWorker([queue], connection=jobs).work(burst=True)
    assert (before.return_value(), after[0].return_value()) == (3, 7)
    assert cache.get("rq:queues") == b"RQ has a set of that name"
    assert (nothing.dbsize(), cache.dbsize()) == (0, 1)


@pytest.fixture(params=[False, True], ids=["open", "encrypted"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[SmallLogs]:
    provider = f"file:{tmp_path / 'master.key'}" if request.param else None
    with SmallLogs(tmp_path / "cluster", provider, plain=True) as found:
        yield found


def test_node_that_starts_from_a_snapshot_writes_to_the_selected_database(cluster: SmallLogs) -> None:
    """The log has one SELECT followed by thousands of writes, and a snapshot is taken among them."""

    def in_database(database: int) -> redis.Redis:
        host, port = cluster.address(cluster.primary())
        return redis.Redis(host=host, port=port, db=database)

    in_database(0).set("k", "zero")
    seven, rng, count = in_database(7), random.Random(7), 0

    def write(size: int) -> None:
        nonlocal count
        pipe = seven.pipeline(transaction=False)
        for _ in range(size // VALUE_BYTES):
            count += 1
            pipe.set(f"key:{count}", rng.randbytes(VALUE_BYTES))
        pipe.execute()

    while any((cluster.data(node) / "wal" / "00000001.wal").exists() for node in NODES):
        write(100 * KIB)
    leader = cluster.primary()
    restarted, emptied = (node for node in NODES if node != leader)
    cluster.launcher.kill([restarted, emptied])
    shutil.rmtree(cluster.data(emptied))
    cluster.launcher.start([restarted])
    write(50 * KIB)
    cluster.launcher.start([emptied])
    write(50 * KIB)
    cluster.assert_replicas_agree()
    for node in (restarted, emptied, leader):
        lead(cluster, node)
        found = {database: in_database(database).dbsize() for database in range(16)}
        assert found == {database: {0: 1, 7: count}.get(database, 0) for database in range(16)}


def lead(cluster: SmallLogs, node: NodeId) -> None:
    def leads() -> bool:
        if cluster.primary() != node:
            cluster.admin.transfer(cluster.primary(), node)
        return cluster.primary() == node

    wait_until(leads, f"{node} leads")


# The commands of two clients, A and B, in order.
CONVERSATION = """
A SELECT 1|A MSET k 1 l 2|A DBSIZE|B DBSIZE|B GET k|B SELECT 16|B SELECT -1|B SELECT x|B SELECT 0|B SET k zero
A MOVE k 2|A GET k|A MOVE l 0|B GET l|A SELECT 2|A GET k|A MOVE k 0|A MOVE k 2|A MOVE k 99
A COPY k c DB 5|B COPY k c DB 5|B COPY k c DB 5 REPLACE|B SELECT 5|B GET c|B RANDOMKEY
B KEYS *|B SCAN 0|B EXISTS k c
A SWAPDB 0 5|B GET c|B GET k|A SWAPDB 0 99|A SELECT 0|A GET c|A SWAPDB 5 0
A EVAL "redis.call('select', 7) redis.call('set', KEYS[1], 'by a script') return redis.call('dbsize')" 1 s
A GET s|A SELECT 7|A GET s|A SELECT 0
A MULTI|A SET m 0|A SELECT 9|A SET m 9|A SELECT 99|A EXEC|A GET m|A SELECT 0|A GET m
A WATCH m|A SELECT 9|B SELECT 0|B SET m other|A MULTI|A GET m|A EXEC|A MULTI|A GET m|A EXEC
A SELECT 11|B SELECT 12|B RPUSH q wrong|A BLPOP q 0.01|B LPOP q|B SELECT 11|B RPUSH q right|A BLPOP q 5
A SET e 1|A PEXPIREAT e 1|A SET f 1|A SETEX g 1000 1|A OBJECT ENCODING f|A SORT q BY nosort
A CLIENT TRACKING on|A SELECT 13|A SET t 1|A GET t|A SELECT 12|A GET t|A CLIENT TRACKING off|A GET t
A FLUSHDB|A DBSIZE|B DBSIZE|A SELECT 0|A DBSIZE|B FLUSHALL|A DBSIZE|A RESET|A SET r 1|B SELECT 0|B GET r
"""


def test_databases_behave_like_those_of_a_stock_valkey(make_cluster: Callable[..., RunningCluster]) -> None:
    cluster = make_cluster(plain=True)
    leader = cluster.primary()
    other = next(node for node in cluster.launcher.node_ids() if node != leader)
    with stock_engine(valkey_binary()) as stock:
        for node in (leader, other):
            at_node = {name: Connection(cluster.address(node)) for name in "AB"}
            with stock.connect() as first, stock.connect() as second:
                at_stock = {"A": first, "B": second}
                for line in CONVERSATION.strip().replace("\n", "|").split("|"):
                    name, *words = shlex.split(line)
                    wanted = at_stock[name].call(*(word.encode() for word in words))
                    assert str(at_node[name].call(*words)) == str(wanted), (node, line)
                assert at_node["A"].call("CONFIG", "GET", "databases") == [b"databases", b"16"]
                about = at_node["A"].call("INFO", "keyspace")
                assert isinstance(about, bytes) and b"db0:keys=1" in about
                assert at_node["A"].call("CONFIG", "SET", "notify-keyspace-events", "KA") == b"OK"
                at_node["B"].call("PSUBSCRIBE", "__keyspace@3__:*")
                for words in (("SET", "k", 0), ("SELECT", 3), ("SET", "k", 3), ("FLUSHDB",)):
                    at_node["A"].call(*words)
                event = [b"pmessage", b"__keyspace@3__:*", b"__keyspace@3__:k", b"set"]
                assert at_node["B"].read() == event
                at_node["A"].call("SELECT", 0)
                at_node["A"].call("DEL", "k")
    cluster.assert_replicas_agree()


def test_a_snapshot_has_all_databases(make_cluster: Callable[..., RunningCluster], tmp_path: Path) -> None:
    cluster = make_cluster(plain=True, replicas=0)
    for database in (0, 3, 15):
        with plain_client(cluster, cluster.addresses[0], db=database) as client:
            client.mset({"k": database, f"only in {database}": "x" * 100})
    where, store = cluster.launcher.directory, tmp_path / "store"
    snapshot_json("create", "all", "--dir", where, "--store", store)
    assert snapshot_json("verify", "all", "--store", store)["shards"][0]["keys"] == 6
    options = ("--store", store, "--replicas", "0", "--port", port_of(1))
    again = RunningCluster(Launcher(tmp_path / "again"))
    said = refusal("restore", "all", "--dir", again.launcher.directory, *options, "--without", "plain")
    assert "has keys in db3, db15" in said and "--plain" in said
    assert not again.launcher.exists()
    try:
        done = snapshot_json("restore", "all", "--dir", again.launcher.directory, *options)
        assert done["keys"] == 6
        digests = [
            {each.digest for each in one.admin.digests(one.launcher.node_ids()).values()}
            for one in (cluster, again)
        ]
        assert len(digests[0]) == 1 and digests[0] == digests[1]
    finally:
        again.close()
