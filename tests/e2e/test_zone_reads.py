"""Tests of `azimuth router --read-from` on real nodes, whose engines decide on expiry and permissions."""

import hashlib
from collections.abc import Callable

import pytest
import redis

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.router import TemporaryRouter
from tests.e2e.plain_clients import plain_client
from tests.e2e.router_metrics import samples
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


def set_user(cluster: RunningCluster, action: str, name: str, rules: str) -> None:
    fields = {"name": name, "rules": rules, "passwords": [hashlib.sha256(b"secret").hexdigest()]}
    change_access(cluster.launcher, f"user {action}", fields)


@pytest.mark.feature("use/router")
@pytest.mark.parametrize(
    ("plain", "mode"), [(True, "zone-session"), (False, "zone")], ids=["plain-session", "sharded-tls"]
)
def test_replica_in_the_routers_zone_gives_the_primarys_replies(
    make_cluster: Callable[..., RunningCluster], plain: bool, mode: str
) -> None:
    cluster = make_cluster(plain=True) if plain else make_cluster(shards=2, tls=True)
    set_user(cluster, "create", "app", "~* &* +@all")
    set_user(cluster, "create", "reader", "~a +get")
    options: dict[str, object] = {"username": "app", "password": "secret", "socket_timeout": DEADLINE_S}
    if not plain:
        options |= {"ssl": True, "ssl_ca_certs": str(cluster.launcher.directory / "tls" / "ca.crt")}
    busy = {cluster.az_of(cluster.primary(shard.id)) for shard in cluster.launcher.topology.shards}
    zone = next(node.az for node in cluster.launcher.topology.nodes if node.az not in busy)
    arguments = ["--zone", zone.upper(), "--read-from", mode, "--metrics-port", "0"]
    arguments += ["--primary-wait-ms", f"{DEADLINE_S * 1000:.0f}"]
    with TemporaryRouter(cluster.launcher, *arguments) as router:

        def connect(**others: object) -> redis.Redis:
            return plain_client(cluster, router.address, **options | others)

        def check(read: Callable[[], object], expected: object, fallback: str = "") -> None:
            """Repeat `read` until the zone alone has answered it, or until it has had that `fallback`."""

            def has_happened() -> bool:
                reads, fallbacks = samples(router, "reads_total"), samples(router, "read_fallbacks_total")
                assert read() == expected
                if fallback:
                    return fallback in samples(router, "read_fallbacks_total") - fallbacks
                return set(samples(router, "reads_total") - reads) == {zone}

            wait_until(has_happened, f"the read has the fallback {fallback!r}")

        def error_of(read: Callable[[], object]) -> type[Exception]:
            with pytest.raises(redis.ResponseError) as caught:
                read()
            return caught.type

        writer, client, resp3 = connect(), connect(protocol=2), connect(protocol=3)
        assert writer.set("a", 0) and writer.set("b", "x" * 100_000)
        writer.hset("hash", "field", "value")
        writer.set("later", 1, ex=3600)
        check(lambda: client.mget("a", "b", "none", "later"), [b"0", b"x" * 100_000, None, b"1"])
        check(lambda: resp3.hmget("hash", "field", "none"), [b"value", None])
        check(lambda: client.get("a") == b"%d" % (writer.incr("a") - 1), True)
        check(lambda: error_of(lambda: client.get("hash")), redis.ResponseError, "error")
        if plain:
            other = connect(db=3)
            other.set("a", "in 3")
            check(lambda: other.get("a"), b"in 3")

        def increment_between_reads() -> list[int]:
            before, written, after = client.pipeline(transaction=False).get("a").incr("a").get("a").execute()
            return [int(before) - written, int(after) - written]

        check(increment_between_reads, [-1, 0], "pipeline")
        check(lambda: writer.set("soon", 1, px=900) and client.get("soon") in (b"1", None), True, "expiry")
        if "hexpire" in client.command():
            writer.execute_command("HEXPIRE", "hash", 3600, "FIELDS", 1, "field")
            check(lambda: client.hget("hash", "field"), b"value", "expiry")

        reader = connect(username="reader")
        writer.set("a", "last")
        check(lambda: reader.get("a"), b"last")
        check(lambda: error_of(lambda: reader.get("b")), redis.exceptions.NoPermissionError, "error")
        set_user(cluster, "update", "reader", "~b +get")
        assert error_of(lambda: reader.get("a")) is redis.exceptions.NoPermissionError
        assert samples(router, "received_bytes_total")[zone] > 100_000

        check(lambda: client.get("a"), b"last")
        cluster.kill_az(zone)
        check(lambda: client.get("a"), b"last", "no_replica")
        assert router.bugs() == []


@pytest.mark.parametrize("has_addresses", [False, True], ids=["directory", "addresses"])
def test_unknown_zone_is_an_error_that_lists_the_zones(cluster: RunningCluster, has_addresses: bool) -> None:
    seeds = ["{}:{}".format(*cluster.addresses[0])] if has_addresses else []
    with pytest.raises(AzimuthError, match=r"no zone 'mars'; its zones are\s+az-a,\s+az-b,\s+az-c"):
        TemporaryRouter(cluster.launcher, *seeds, "--zone", "mars")


def test_router_finds_nodes_by_the_real_zone_in_their_environment(
    make_cluster: Callable[..., RunningCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """In Kubernetes, the zones of cluster.toml only number the pods."""
    cluster = make_cluster(plain=True)
    primary = cluster.az_of(cluster.primary("0001"))
    node = next(node for node in cluster.launcher.topology.nodes if node.az != primary)
    cluster.launcher.kill([node.id])
    monkeypatch.setenv("AZIMUTH_NODE_ZONE", "eu-west-1b")
    cluster.launcher.start([node.id])
    monkeypatch.setenv("AZIMUTH_ZONE", "eu-west-1b")
    arguments = [f"{node.host}:{node.port}", "--read-from", "zone", "--metrics-port", "0"]
    with TemporaryRouter(cluster.launcher, *arguments) as router:
        client = plain_client(cluster, router.address)
        client.set("a", 1)
        wait_until(
            lambda: client.get("a") == b"1" and samples(router, "reads_total")["eu-west-1b"] > 0,
            "the node in the router's zone answers a read",
        )
