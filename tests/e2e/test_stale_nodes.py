"""Subscribers and revoked users on real nodes, with TLS and three shards."""

import hashlib

import pytest
import redis

from azimuth.cluster.access.operations import change_access
from tests.support.programs import azimuth
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


def test_subscribers_outlast_a_failover_and_a_cut_off_replica_refuses_a_deleted_user(make_cluster):
    cluster = make_cluster(shards=3, tls=True)
    for name in "app", "former":
        user = {"name": name, "rules": "~* &* +@all", "passwords": [hashlib.sha256(b"secret").hexdigest()]}
        change_access(cluster.launcher, "user create", user)
    authority = str(cluster.launcher.directory / "tls" / "ca.crt")

    def connect(node, user="app", *commands):
        options = {"ssl_ca_certs": authority, "socket_timeout": DEADLINE_S, "protocol": 2}
        host, port = cluster.address(node)
        connection = redis.SSLConnection(host=host, port=port, username=user, password="secret", **options)
        connection.connect()
        for command in commands:
            ask(connection, *command.split())
        return connection

    def ask(connection, *words):
        connection.send_command(*words)
        return connection.read_response()

    members = [node.id for node in cluster.launcher.topology.shard("0002").nodes]
    subscribers = [connect(node, "app", "SUBSCRIBE news") for node in members]
    publisher = connect(cluster.primary("0003"))
    ask(publisher, "PUBLISH", "news", "before")
    old = cluster.primary("0002")
    assert cluster.admin.transfer(old).accepted
    for number in range(50):
        ask(publisher, "PUBLISH", "news", number)
    primary = cluster.primary("0002", but=old)
    expected = [b"before", *(b"%d" % number for number in range(50))]
    for subscriber in subscribers:
        assert [subscriber.read_response()[-1] for _ in expected] == expected

    replica = next(node for node in members if node not in (old, primary))
    former = connect(replica, "former", "READONLY", "DBSIZE")
    azimuth(cluster, "az", "isolate", cluster.az_of(replica))
    wait_until(lambda: cluster.az_of(cluster.primary()) != cluster.az_of(replica), "the first shard serves")
    changed = change_access(cluster.launcher, "user delete", {"name": "former"})
    assert replica in changed.behind and changed.are_behind_stale
    with pytest.raises(redis.RedisError, match="may be outdated"):
        ask(former, "DBSIZE")
    with pytest.raises(redis.BusyLoadingError):
        connect(replica, "former")
    with pytest.raises(redis.ConnectionError):
        subscribers[members.index(replica)].read_response()
