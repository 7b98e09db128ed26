"""Rewriting of the engine's INFO reply for clients."""

import pytest

from azimuth.cluster.front.commands import info
from azimuth.cluster.front.commands.info import ReplicaInfo, Replication, of_clients
from azimuth.cluster.front.protocol.resp import reply_end

ENGINE = (
    b"# Server\r\nserver_name:valkey\r\nserver_mode:standalone\r\nredis_mode:standalone\r\nos:x\r\n"
    b"\r\n# Cluster\r\ncluster_enabled:0\r\n\r\n# Keyspace\r\ndb0:keys=1\r\n"
)
CLUSTER = {"server_mode": "cluster", "redis_mode": "cluster", "cluster_enabled": 1}
NODE = ENGINE.replace(b"standalone", b"cluster").replace(b"enabled:0", b"enabled:1")


def as_node(reply: bytes, replication: Replication = Replication()) -> bytes:  # noqa: B008  # it is frozen
    return info.as_node(reply, replication, CLUSTER, {"MOVED": 2, "ERR": 1}, info.Answered())


def bulk(body: bytes, kind: bytes = b"$") -> bytes:
    return b"%b%d\r\n%b\r\n" % (kind, len(body), body)


@pytest.mark.parametrize(("kind", "head"), [(b"$", b""), (b"=", b"txt:")])
def test_info_reports_cluster_mode(kind: bytes, head: bytes) -> None:
    rewritten = as_node(bulk(head + ENGINE, kind))
    assert rewritten == bulk(head + NODE, kind)
    assert reply_end(rewritten, 0) == len(rewritten)


@pytest.mark.parametrize(
    "reply",
    [b"-ERR no\r\n", bulk(b""), b"$-1\r\n", bulk(b"db0:server_mode:standalone\r\ncluster_enabledx:0\r\n")],
)
def test_other_replies_are_unchanged(reply: bytes) -> None:
    assert as_node(reply) == reply


def test_replication_section_lists_the_shards_replicas_and_primary() -> None:
    head, tail = b"# Replication\r\nrole:master\r\n", b"master_failover_state:no-failover\r\n"
    node = b"connected_slaves:1\r\nslave0:ip=x,port=0,state=online,offset=9,lag=1,type=replica\r\n"
    two = Replication((ReplicaInfo("a", 1, "online", 9), ReplicaInfo("b", 2, "send_bulk", 0)))
    assert as_node(bulk(head + node + tail), two) == bulk(
        head + b"connected_slaves:2\r\nslave0:ip=a,port=1,state=online,offset=9,lag=0,type=replica\r\n"
        b"slave1:ip=b,port=2,state=send_bulk,offset=0,lag=0,type=replica\r\n" + tail
    )
    engine = b"role:slave\r\nmaster_host:x\r\nmaster_port:1\r\nmaster_link_status:up\r\nslave_priority:9\r\n"
    assert as_node(bulk(engine), Replication(primary=("p", 7))) == bulk(
        b"role:slave\r\nmaster_host:p\r\nmaster_port:7\r\nmaster_link_status:up\r\nslave_priority:9\r\n"
    )
    assert b"master_link_status:down" in as_node(bulk(engine))


def test_node_error_counts_are_added_to_the_engines() -> None:
    engine = (
        b"total_error_replies:5\r\n\r\n# Errorstats\r\nerrorstat_ERR:count=4\r\nerrorstat_OOM:count=1\r\n"
    )
    assert as_node(bulk(engine)) == bulk(
        b"total_error_replies:8\r\n\r\n# Errorstats\r\nerrorstat_ERR:count=5\r\nerrorstat_MOVED:count=2\r\n"
        b"errorstat_OOM:count=1\r\n"
    )


def test_commandstats_omit_the_nodes_own_commands() -> None:
    kept = b"cmdstat_get:calls=3\r\ncmdstat_xgroup|create:calls=1\r\nlatency_percentiles_usec_get:p50=5\r\n"
    own = b"cmdstat_role:calls=45\r\ncmdstat_config|set:calls=2\r\nlatency_percentiles_usec_role:p50=7\r\n"
    assert as_node(bulk(b"# Commandstats\r\n" + own + kept)) == bulk(b"# Commandstats\r\n" + kept)


def test_port_zone_and_listener_come_from_the_node() -> None:
    engine = b"tcp_port:0\r\navailability_zone:\r\nlistener1:name=unix,bind=/x/engine.sock\r\nhz:10\r\n"
    facts = {"tcp_port": 7001, "availability_zone": "az-a", "listener0": "name=tcp,bind=h,port=7001"}
    assert info.as_node(bulk(engine), Replication(), facts, {}, info.Answered()) == bulk(
        b"tcp_port:7001\r\navailability_zone:az-a\r\nlistener0:name=tcp,bind=h,port=7001\r\nhz:10\r\n"
    )


@pytest.mark.parametrize(("head", "count"), [("*", 2), ("%", 1)])
def test_histograms_omit_the_nodes_own_commands(head: str, count: int) -> None:
    histogram = "*2\r\n$5\r\ncalls\r\n:1\r\n"
    reply = f"{head}{2 * count}\r\n$4\r\nrole\r\n{histogram}$3\r\nset\r\n{histogram}"
    assert of_clients(reply.encode()) == f"{head}{count}\r\n$3\r\nset\r\n{histogram}".encode()
    assert of_clients(b"-ERR x\r\n") == b"-ERR x\r\n"


def test_cpu_time_is_the_sum_of_node_and_engine() -> None:
    info_reply = info.with_facts({"used_cpu_sys": info.Plus(1.5)}, bulk(b"used_cpu_sys:0.250000\r\n"))
    assert info_reply == bulk(b"used_cpu_sys:1.750000\r\n")
