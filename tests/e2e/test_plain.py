"""Tests of `azimuth up --plain` on real nodes, with clients that do not support Redis Cluster."""

import socket
from collections.abc import Callable

import pytest
import redis

from tests.e2e.plain_clients import plain_client
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.mark.feature("use/plain")
@pytest.mark.parametrize("tls", [False, True], ids=["open", "tls"])
def test_every_port_serves_all_keys_and_survives_the_loss_of_the_leader(
    make_cluster: Callable[..., RunningCluster], tls: bool
) -> None:
    cluster = make_cluster(plain=True, tls=tls or None)
    authority = str(cluster.launcher.directory / "tls" / "ca.crt")
    options: dict[str, object] = {"ssl": True, "ssl_ca_certs": authority} if tls else {}
    leader = cluster.primary()
    others = [address for address in cluster.addresses if address != cluster.address(leader)]
    first, second = (plain_client(cluster, address, **options) for address in others)
    assert first.info()["cluster_enabled"] == 0 and first.info()["tcp_port"] == others[0][1]
    assert first.mset({"a": 1, "b": 2}) and second.mget("a", "b") == [b"1", b"2"]
    if not tls:  # like `echo … | nc -N`: the input ends before the leader is reached
        with socket.create_connection(others[0]) as piped:
            piped.sendall(b"INCR a\r\n")
            piped.shutdown(socket.SHUT_WR)
            assert piped.recv(100) == b":2\r\n"
    messages = second.pubsub()
    messages.subscribe("news")
    assert messages.get_message(timeout=60) is not None
    acknowledged = doubtful = 0

    def write() -> None:
        nonlocal acknowledged, doubtful
        try:
            first.incr("n")
            acknowledged += 1
        except redis.exceptions.BusyLoadingError:
            pass  # not executed
        except redis.ConnectionError:
            doubtful += 1
        except redis.ResponseError as error:
            assert str(error).startswith("INDOUBT")
            doubtful += 1

    for _ in range(50):
        write()
    cluster.launcher.kill([leader])
    wait_until(lambda: write() is None and acknowledged >= 100, "it goes on")
    assert acknowledged <= int(second.get("n") or 0) <= acknowledged + doubtful
    wait_until(lambda: first.publish("news", "x") == 1, "the subscriber is there again")
    assert (messages.get_message(timeout=60) or {}).get("data") == b"x"


def test_subscriber_gets_one_event_per_expired_key_and_is_disconnected_in_a_failover(
    make_cluster: Callable[..., RunningCluster],
) -> None:
    cluster = make_cluster(plain=True)
    leader = cluster.primary()
    client = plain_client(cluster, next(one for one in cluster.addresses if one != cluster.address(leader)))
    channel = "__keyevent@0__:expired"
    client.config_set("notify-keyspace-events", "Ex")
    client.mset({"before": 1, "after": 1, "last": 1})
    events = client.pubsub()
    events.subscribe(channel)
    assert events.get_message(timeout=60) is not None

    def expires(key: str) -> None:
        wait_until(lambda: cluster.try_until_acked(client, "PUBSUB NUMSUB", channel)[0][1] == 1, "it listens")
        cluster.try_until_acked(client, "PEXPIRE", key, "50")
        assert (events.get_message(timeout=60) or {}).get("data") == key.encode()
        assert not client.exists(key)

    expires("before")
    cluster.launcher.kill([leader])
    with pytest.raises(redis.ConnectionError):  # notifications are in no log, so some may have been missed
        events.connection.read_response(push_request=True)
    events = client.pubsub()
    events.subscribe(channel)
    assert (events.get_message(timeout=60) or {}).get("type") == "subscribe"
    expires("after")
    expires("last")
