"""Tests that standard tools recognise a node as a member of a Redis Cluster and can monitor it."""

import shutil
import signal
import subprocess
import urllib.request
from typing import Any

import pytest
import redis
from prometheus_client.parser import text_string_to_metric_families

from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from tests.support.programs import AZIMUTH
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


def redis_cli() -> str:
    found = shutil.which("valkey-cli") or shutil.which("redis-cli")
    if found is None:
        pytest.skip("no redis-cli on PATH")
    return found


@pytest.mark.parametrize("protocol", [2, 3])
def test_info_reports_cluster_mode_in_pipelines_and_transactions(
    cluster: RunningCluster, protocol: int
) -> None:
    spec = cluster.launcher.node(cluster.primary())
    client: Any = redis.Redis(host=spec.host, port=spec.port, protocol=protocol, decode_responses=True)
    with client:
        hello = client.execute_command("HELLO", protocol)
        fields = hello if isinstance(hello, dict) else dict(zip(hello[::2], hello[1::2], strict=True))
        assert (fields["server"], fields["mode"]) == ("valkey", "cluster")
        assert fields["version"].split(".")[0].isdecimal()
        for transaction in (False, True):
            pipeline = client.pipeline(transaction=transaction)
            pipeline.set("k", "server_mode:standalone\r\n")
            for section in ("server", "cluster", "everything"):
                pipeline.info(section)
                pipeline.get("k")
            done, server, value, enabled, value2, everything, value3 = pipeline.execute()
            assert done is True
            assert value == value2 == value3 == "server_mode:standalone\r\n"
            assert server["server_mode"] == everything["server_mode"] == "cluster"
            assert enabled["cluster_enabled"] == everything["cluster_enabled"] == 1


def test_info_reports_the_shards_primary_and_replicas(cluster: RunningCluster) -> None:
    """INFO must not show the engine's own view, in which it replicates only with its node."""
    cluster.wait_caught_up()
    primary = cluster.launcher.node(cluster.primary())
    nodes = cluster.launcher.topology.shard(primary.shard).nodes
    others = {node.port for node in nodes if node.id != primary.id}
    for node in nodes:
        with redis.Redis(host=node.host, port=node.port, decode_responses=True) as client:
            told = client.info("replication")
        if node.id == primary.id:
            assert (told["role"], told["connected_slaves"]) == ("master", 2)
            assert {told[f"slave{number}"]["port"] for number in range(2)} == others
        else:
            assert (told["role"], told["master_link_status"]) == ("slave", "up")
            assert (told["master_host"], told["master_port"]) == (primary.host, primary.port)


def test_redis_cli_recognises_a_cluster(cluster: RunningCluster) -> None:
    program = redis_cli()
    cluster.wait_caught_up()
    spec = cluster.launcher.node(cluster.primary())

    def run(*words: str) -> str:
        argv = [program, "--no-auth-warning", "--cluster", words[0], f"{spec.host}:{spec.port}", *words[1:]]
        done = subprocess.run(
            argv, capture_output=True, text=True, timeout=DEADLINE_S, stdin=subprocess.DEVNULL
        )
        assert done.returncode in (0, 1), done.stdout + done.stderr
        return done.stdout

    # The other shards' leaders spread by gossip, so right after the start not every node knows them.
    wait_until(lambda: "All nodes agree about slots configuration" in run("check"), "all nodes agree")
    assert "All 16384 slots covered" in run("check")
    assert "0 keys in 2 masters" in run("info")
    assert run("call", "ping").count("PONG") == 6


def test_latency_reports_a_slow_script(cluster: RunningCluster) -> None:
    """A stock engine records no latency events by default, so the node must enable that."""
    with cluster.node_client(cluster.primary()) as client:

        def is_reported() -> bool:
            client.eval("for i = 1, 5e7 do end", 0)
            return "command" in [event for event, *_ in client.latency_latest()]

        wait_until(is_reported, "a slow script is among the events")
        assert client.latency_history("command")


@pytest.mark.feature("operate/metrics")
def test_prometheus_endpoint_reports_the_metrics_of_all_nodes(cluster: RunningCluster) -> None:
    """`azimuth metrics` serves on its own port until it is stopped."""
    primary = cluster.primary()
    with cluster.node_client(primary) as client:
        for number in range(20):
            client.append(f"{{k}}{number}", "v")  # no other test on this cluster uses APPEND
    cluster.wait_caught_up()
    dead = next(node for node in cluster.launcher.node_ids() if node != primary)
    cluster.launcher.kill([dead])
    port = free_base_port(1, 2, DEFAULT_AZS)
    argv = [*AZIMUTH, "metrics", "--port", str(port)]
    server = subprocess.Popen([*argv, "--dir", str(cluster.launcher.directory)], stderr=subprocess.PIPE)
    try:
        assert server.stderr is not None
        address = server.stderr.readline().decode().strip()
        text = urllib.request.urlopen(address, timeout=DEADLINE_S).read().decode()
    finally:
        server.send_signal(signal.SIGTERM)
        assert server.wait(DEADLINE_S) == 128 + signal.SIGTERM
    values = {
        (sample.name, sample.labels.get("node"), sample.labels.get("command")): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert values["azimuth_node_up", dead, None] == 0
    for node in set(cluster.launcher.node_ids()) - {dead}:
        assert values["azimuth_node_up", node, None] == 1
        assert values["azimuth_primary", node, None] == (node in (primary, cluster.primary("0002")))
        assert values["azimuth_engine_keys", node, None] == (20 if node.startswith("0001") else 0)
    assert values["azimuth_engine_calls_total", primary, "append"] == 20
    assert values["azimuth_commit_wait_seconds_count", primary, None] >= 20
    assert values["azimuth_log_write_seconds_sum", primary, None] > 0
