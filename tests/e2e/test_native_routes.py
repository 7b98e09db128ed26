"""Replica reads, commands at a plain follower and pub/sub stay on the native path of real nodes, with TLS and
ten users, before and after a failover."""

import hashlib
import socket
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import hiredis
import pytest
import redis

from azimuth.cluster import native
from azimuth.cluster.access.operations import change_access
from azimuth.cluster.front.forwarding.multiplexing import preface
from azimuth.cluster.shard.routing.slots import key_slot
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(native.core is None, reason="the native path is not built")]

PASSWORD = "password-of-a-test-cluster"
USERS = [f"app{number}" for number in range(10)]


def create_users(cluster: RunningCluster) -> None:
    """Create users who may use only the keys and channels that contain their names."""
    passwords = [hashlib.sha256(PASSWORD.encode()).hexdigest()]
    for name in USERS:
        fields = {"name": name, "rules": f"~*{name}* &*{name}* +@all", "passwords": passwords}
        change_access(cluster.launcher, "user create", fields)


def connect(cluster: RunningCluster, node: str, user: str | None = None, **options) -> redis.Redis:
    """Return a client with one connection and no retries. A user logs in over TLS."""
    if user is not None:
        authority = str(cluster.launcher.directory / "tls" / "ca.crt")
        options |= {"username": user, "password": PASSWORD, "ssl": True, "ssl_ca_certs": authority}
    host, port = cluster.address(node)
    return redis.Redis(host, port, socket_timeout=DEADLINE_S, retry=NO_RETRY, max_connections=1, **options)


def followers(cluster: RunningCluster, shard: str = "0001") -> list[str]:
    primary = cluster.primary(shard)
    return [node for node in cluster.launcher.node_ids() if node.startswith(shard) and node != primary]


def data_fallbacks(cluster: RunningCluster, nodes: list[str]) -> int:
    """Return the sum of the metric for commands that have left the native path, without control commands."""
    counters = [status.counters for status in cluster.admin.statuses(nodes).values()]
    assert len(counters) == len(set(nodes)) and all("fallbacks_command" in one for one in counters)
    names = [name for name in counters[0] if name.startswith("fallbacks_") and name != "fallbacks_control"]
    return sum(one[name] for one in counters for name in names)


def assert_stays_native(cluster: RunningCluster, nodes: list[str], work: Callable[[str], None]) -> None:
    """Run `work` for all users at once, until a round has no fallback at `nodes`. The first round opens
    connections and loads scripts, and a later one may meet an election."""

    def is_native() -> bool:
        before = data_fallbacks(cluster, nodes)
        with ThreadPoolExecutor(len(USERS)) as pool, suppress(redis.RedisError):
            list(pool.map(work, USERS))
            return data_fallbacks(cluster, nodes) == before
        return False

    wait_until(is_native, "a round of commands stays on the native path")


def next_message(subscriber) -> bytes:
    while (message := subscriber.get_message(timeout=DEADLINE_S)) and "message" not in message["type"]:
        pass
    assert message is not None
    return message["data"]


def test_commands_at_a_plain_follower_stay_native(make_cluster) -> None:
    cluster = make_cluster(plain=True, tls=True)
    create_users(cluster)
    follower, other = followers(cluster)
    clients = {
        user: connect(cluster, follower, user, db=number, protocol=2 + number % 2)
        for number, user in enumerate(USERS)
    }

    def work(user: str) -> None:
        client, counter, queue = clients[user], f"{user}:n", f"{user}:q"
        client.delete(counter, queue)
        for count in range(0, 30, 3):
            assert client.incr(counter) == count + 1
            assert client.eval("return redis.call('INCR', KEYS[1])", 1, counter) == count + 2
            with client.pipeline() as transaction:
                transaction.watch(counter)
                assert transaction.get(counter) == b"%d" % (count + 2)
                transaction.multi()
                assert transaction.incr(counter).rpush(queue, "job").execute() == [count + 3, 1]
            assert client.blpop([queue], 10)[1] == b"job"
            assert client.publish(user, "x") == 0
        assert client.dbsize() == 1, "each user has its own database"
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.get("not-mine")

    leader = cluster.primary()
    assert_stays_native(cluster, [follower, leader], work)
    listed = connect(cluster, other, USERS[0]).client_list()
    assert sorted((one["user"], one["db"]) for one in listed if one["cmd"] != "client|list") == [
        (user, str(number)) for number, user in enumerate(USERS)
    ]
    info = clients[USERS[0]].info("stats")
    assert info["native_commands"] > 900 and info["native_fallbacks_connecting"] >= 1
    cluster.launcher.kill([leader])
    assert_stays_native(cluster, [follower, cluster.primary(but=leader)], work)


def test_planned_failovers_cause_no_error_at_a_plain_follower(make_cluster) -> None:
    cluster = make_cluster(plain=True)
    follower, other = followers(cluster)
    first, stop = cluster.primary(), threading.Event()
    counts = [0] * 4

    def count(number: int) -> None:
        client = connect(cluster, follower)
        while not stop.is_set():
            counts[number] += 1
            assert client.incr(f"n{number}") == int(client.get(f"n{number}")) == counts[number]

    with ThreadPoolExecutor(5) as pool:
        blocked = pool.submit(connect(cluster, follower).blpop, ["queue"], 0)
        counters = [pool.submit(count, number) for number in range(4)]
        try:
            for successor in (other, first, follower, other):
                reached = min(counts)
                wait_until(
                    lambda: min(counts) > reached + 100 or any(one.done() for one in counters),  # noqa: B023
                    "the clients make progress",
                )
                cluster.wait_caught_up()
                if (leader := cluster.primary()) != successor:
                    cluster.admin.transfer(leader, successor)
                    cluster.primary(but=leader)
        finally:
            stop.set()
            connect(cluster, other).rpush("queue", "job")
        assert [one.result() for one in counters] == [None] * 4
        assert tuple(blocked.result()) == (b"queue", b"job")


def test_clients_that_block_or_do_not_read_delay_no_other_client_of_the_follower(make_cluster) -> None:
    cluster = make_cluster(plain=True)
    follower = followers(cluster)[0]
    client, value = connect(cluster, follower), bytes(range(256)) * (12 << 10)
    client.set("large", value)

    def send(*commands: tuple) -> socket.socket:
        connection = socket.create_connection(cluster.address(follower), DEADLINE_S)
        connection.sendall(hiredis.pack_command(("EXISTS", "large")))
        assert connection.recv(100) == b":1\r\n"
        connection.sendall(b"".join(map(hiredis.pack_command, commands)))
        return connection

    with send(*[("GET", "large")] * 10) as slow, send(("BLPOP", "queue", 0)):
        wait_until(lambda: client.info("clients")["blocked_clients"] == 1, "the client is blocked")
        assert [client.incr("n") for _ in range(100)][-1] == 100
        expected = b"$%d\r\n%b\r\n" % (len(value), value) * 10
        assert slow.makefile("rb").read(len(expected)) == expected
    assert client.rpush("queue", "job") == client.llen("queue") == 1, "nothing is popped for a closed client"


def test_unknown_token_opens_no_multiplexed_connection(make_cluster) -> None:
    cluster = make_cluster(plain=True)
    with socket.create_connection(cluster.address(cluster.primary()), DEADLINE_S) as connection:
        connection.sendall(preface(b"0" * 64))
        assert connection.recv(1000).startswith(b"-ERR unknown command")


def test_follower_forwards_to_a_leader_that_accepts_no_multiplexed_connection(
    make_cluster, monkeypatch
) -> None:
    """A node without the native path answers the preface as version 0.2 does."""
    monkeypatch.setenv("AZIMUTH_NATIVE", "0")
    cluster = make_cluster(plain=True)
    follower = followers(cluster)[0]
    cluster.launcher.kill([follower])
    monkeypatch.setenv("AZIMUTH_NATIVE", "1")
    cluster.launcher.start([follower])
    cluster.wait_caught_up()
    subscriber = connect(cluster, follower).pubsub()
    subscriber.subscribe("news")
    assert subscriber.get_message(timeout=DEADLINE_S)["type"] == "subscribe"
    clients = {user: connect(cluster, follower) for user in USERS}

    def work(user: str) -> None:
        assert clients[user].set(user, user) and clients[user].get(user) == user.encode()

    assert_stays_native(cluster, [follower], work)
    assert clients[USERS[0]].publish("news", "x") == 1 and next_message(subscriber) == b"x"


def test_replica_reads_and_pubsub_stay_native_on_several_shards(make_cluster) -> None:
    cluster = make_cluster(shards=2, tls=True)
    create_users(cluster)
    topology = cluster.launcher.topology
    tag = next(f"{{{n}}}" for n in range(100) if topology.shard_of_slot(key_slot(b"%d" % n)).id == "0001")

    def check(primary: str, replica: str) -> None:
        writers = {user: connect(cluster, primary, user) for user in USERS}
        readers = {user: connect(cluster, replica, user) for user in USERS}
        near = {user: connect(cluster, replica, user).pubsub() for user in USERS}
        for user in USERS:
            readers[user].readonly()
            near[user].ssubscribe(tag + user)
            assert near[user].get_message(timeout=DEADLINE_S)

        def work(user: str) -> None:
            key = tag + user
            count = writers[user].incr(key)
            wait_until(lambda: readers[user].get(key) == b"%d" % count, "the replica has the write")
            with pytest.raises(redis.exceptions.NoPermissionError):
                readers[user].get(tag + "not-mine")
            with pytest.raises(redis.exceptions.NoPermissionError):
                writers[user].spublish(tag + "not-mine", "x")
            texts = [b"%d" % number for number in range(20)]
            for text in texts:
                assert writers[user].spublish(key, text) == 0
            assert [next_message(near[user]) for _ in texts] == texts

        assert_stays_native(cluster, [primary, replica], work)
        with pytest.raises(redis.exceptions.ResponseError, match=str(cluster.address(primary)[1])):
            readers[USERS[0]].incr(tag + USERS[0])

    primary, others = cluster.primary(), followers(cluster)
    check(primary, others[0])
    cluster.launcher.kill([primary])
    successor = cluster.primary(but=primary)
    check(successor, next(node for node in others if node != successor))


def test_burst_of_messages_reaches_another_shard_whole_and_in_order(cluster: RunningCluster) -> None:
    texts = [b"%d" % number for number in range(30_000)]
    subscriber = connect(cluster, cluster.primary("0002")).pubsub()
    subscriber.subscribe("news")
    assert subscriber.get_message(timeout=DEADLINE_S)
    with connect(cluster, cluster.primary("0001")).pipeline(transaction=False) as burst:
        for text in texts:
            burst.publish("news", text)
        burst.execute()
    assert [next_message(subscriber) for _ in texts] == texts
    subscriber.close()
