"""Tests of TLS on real nodes for clients, peers and the command line, and that a peer cannot use another
node's certificate."""

import json
import shutil
import socket
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest
import redis
from cryptography import x509
from redis.cluster import RedisCluster

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.control.certificates import ensure_certificates
from azimuth.cluster.control.local.up import UpOptions, down, up
from azimuth.cluster.types import NodeId
from tests.support.importing import import_file
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

MakeCluster = Callable[..., RunningCluster]


def events(cluster: RunningCluster, node: NodeId, name: str) -> list[dict[str, object]]:
    lines = cluster.launcher.log_path(node).read_text().split("\n")[:-1]  # without an unfinished line
    return [
        line
        for line in map(json.loads, filter(lambda text: text.startswith("{"), lines))
        if line["event"] == name
    ]


def shown_certificate(port: int, authority: Path) -> x509.Certificate:
    context = ssl.create_default_context(cafile=str(authority))
    with (
        socket.create_connection(("127.0.0.1", port), 10) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1") as encrypted,
    ):
        shown = encrypted.getpeercert(binary_form=True)
    assert shown is not None
    return x509.load_der_x509_certificate(shown)


@pytest.mark.story
def test_a_cluster_with_tls_serves_renews_and_refuses(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1, tls=True)
    launcher = cluster.launcher
    directory = launcher.directory / "tls"
    authority = directory / "ca.crt"
    ports = {node.id: node.port for node in launcher.topology.nodes}
    primary = cluster.primary()

    client = RedisCluster(host="127.0.0.1", port=ports[primary], ssl=True, ssl_ca_certs=str(authority))
    assert client.set("key", "value")
    assert client.get("key") == b"value"
    client.close()
    with pytest.raises(redis.ConnectionError):
        redis.Redis(
            host="127.0.0.1", port=ports[primary], socket_timeout=DEADLINE_S, retry=NO_RETRY
        ).ping()  # without TLS

    # New certificates are used without a restart.
    before = shown_certificate(ports[primary], authority).serial_number
    pid = launcher.running()[primary].pid
    ensure_certificates(directory, launcher.topology, renew=True)
    wait_until(
        lambda: shown_certificate(ports[primary], authority).serial_number != before, "the new one is shown"
    )
    with redis.Redis("127.0.0.1", ports[primary], ssl=True, ssl_ca_certs=str(authority)) as asker:
        told = asker.info("server", "tls")
    assert told["process_id"] == pid and told["listener0"]["name"] == "tls"
    assert (
        int(told["tls_server_cert_serial"], 16) == shown_certificate(ports[primary], authority).serial_number
    )
    assert told["tls_ca_cert_expires_in_seconds"] >= told["tls_server_cert_expires_in_seconds"] > 0

    # A replica restarts with another node's certificate, and no node accepts it.
    thief, victim = (node for node in launcher.node_ids() if node != primary)
    launcher.kill([thief])
    for suffix in (".crt", ".key"):
        shutil.copy(directory / f"{thief}{suffix}", directory / f"own{suffix}")
        shutil.copy(directory / f"{victim}{suffix}", directory / f"{thief}{suffix}")
    started = len(events(cluster, thief, "node_started"))
    launcher.start([thief])
    wait_until(lambda: len(events(cluster, thief, "node_started")) > started, "it runs")
    connected = len(events(cluster, thief, "peer_connected"))
    with RedisCluster(host="127.0.0.1", port=ports[primary], ssl=True, ssl_ca_certs=str(authority)) as again:
        for number in range(100):
            assert again.set(f"key:{number}", "value")
    assert thief < victim, "the peer with the lower name dials"

    def is_refused() -> bool:
        said = [str(event["reason"]) for event in events(cluster, victim, "peer_refused")]
        return any(f"not that of {thief}" in reason for reason in said)

    wait_until(is_refused, "the other node refuses it for its certificate")
    assert len(events(cluster, thief, "peer_connected")) == connected

    launcher.kill([thief])
    for suffix in (".crt", ".key"):
        shutil.copy(directory / f"own{suffix}", directory / f"{thief}{suffix}")
    launcher.start([thief])
    launcher.wait_serving([thief])


def test_certificates_of_another_authority_can_be_given(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """The authority's private key is not copied, only the certificates that it signed."""
    cluster = make_cluster(shards=1, tls=True)
    launcher = cluster.launcher
    directory, elsewhere = launcher.directory / "tls", tmp_path / "elsewhere"
    ensure_certificates(elsewhere, launcher.topology)
    down(launcher)
    before = tmp_path / "before.crt"
    shutil.copy(directory / "ca.crt", before)
    shutil.rmtree(directory)
    shutil.copytree(elsewhere, directory, ignore=shutil.ignore_patterns("ca.key"))
    up(launcher, UpOptions())
    port = launcher.node(cluster.primary()).port
    with redis.Redis(
        port=port, ssl=True, ssl_ca_certs=str(directory / "ca.crt"), socket_timeout=DEADLINE_S
    ) as client:
        wait_until(
            lambda: bool(client.set("key", "value")), "a client that trusts the new authority is served"
        )
    with pytest.raises(redis.exceptions.ConnectionError, match="certificate"):
        redis.Redis(port=port, ssl=True, ssl_ca_certs=str(before), retry=NO_RETRY).ping()
    assert not (directory / "ca.key").exists()


def test_a_running_cluster_with_tls_is_seeded_from_a_file(make_cluster: MakeCluster, tmp_path: Path) -> None:
    options = ("--dir", str(tmp_path))
    with stock_engine(valkey_binary(), *options) as stock, stock.connect() as connection:
        for number in range(100):
            connection.call(b"SET", b"key:%d" % number, b"v%d" % number)
        assert connection.call(b"SAVE") in (b"OK", "OK")
    cluster = make_cluster(shards=1, tls=True)
    done = import_file(tmp_path / "dump.rdb", cluster.launcher, None, no_report)
    assert done.keys == 100
    spec = cluster.launcher.node(cluster.primary())
    authority = str(cluster.launcher.directory / "tls" / "ca.crt")
    with redis.Redis(host=spec.host, port=spec.port, ssl=True, ssl_ca_certs=authority) as client:
        assert client.get("key:99") == b"v99"
