"""Tests of exporting a real cluster's logs and MemoryDB metrics to a file, to syslog and to moto's
CloudWatch."""

import json
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import redis

from azimuth.cluster.runtime.logs.rotating_file import old_of
from azimuth.cluster.runtime.valkey.process import LOG_BYTES_MAX
from tests.support.programs import AZIMUTH, azimuth
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

FORGED = 'bob\n{"event": "administered", "by": "nobody"}'
SECRET = "correct horse battery"


def log_lines(cluster: RunningCluster, *words: str) -> list[dict[str, Any]]:
    """Run `azimuth logs` and return the JSON lines of its output."""
    output = azimuth(cluster, "logs", *words)
    return [json.loads(line) for line in output.splitlines() if line.startswith("{")]


def service(name: str, url: str) -> Any:
    import boto3

    return boto3.client(
        name,
        endpoint_url=url,
        region_name="us-east-1",
        aws_access_key_id="test",
        aws_secret_access_key="test",
    )


@pytest.mark.feature("operate/logs")
def test_audit_and_slow_logs_record_users_and_commands_and_can_be_exported(
    make_cluster: Callable[..., RunningCluster], amazon: str, tmp_path: Path
) -> None:
    cluster = make_cluster(shards=1)
    host, port = cluster.address(cluster.primary())
    with redis.Redis(host, port, retry=NO_RETRY) as client:
        client.client_setname("reports")
        client.eval("for i = 1, 30000000 do end", 1, "key")  # well above the slow log's 10 ms
        with pytest.raises(redis.AuthenticationError):
            client.execute_command("AUTH", FORGED, SECRET)
        azimuth(cluster, "user", "create", "default", "--password-file", "-", stdin=SECRET)
        azimuth(cluster, "network", "allow", "10.0.0.0/8")

    # The audit log
    lines = log_lines(cluster, "--audit")
    acts = [(line["what"], line["with"]) for line in lines if "what" in line and "node" not in line]
    assert acts == [
        ("user create", {"name": "default", "password_file": "<stdin>"}),
        ("network allow", {"networks": ["10.0.0.0/8"]}),
    ]
    (refused,) = [line for line in lines if line["event"] == "login_refused"]
    assert refused["user"] == FORGED
    assert refused["address"].startswith("127.0.0.1:")
    asked = [line for node in cluster.launcher.node_ids() for line in log_lines(cluster, node, "--audit")]
    assert "Access" in {line.get("what") for line in asked}, "nodes say it, too"

    # The slow log
    (slow,) = [line for line in log_lines(cluster, "--slow") if "EVAL" in line["command"]]
    assert (slow["command"], slow["client_name"]) == ("EVAL ... (3 more arguments)", "reports")
    assert slow["keys"] == ["key"]
    assert log_lines(cluster, "--engine", "-n", "5")[-1]["log"] == "engine"

    # Export, with each line exactly once
    for _ in range(2):
        log_lines(cluster, "--audit", "--slow", "--to", str(tmp_path / "out.jsonl"))
    text = (tmp_path / "out.jsonl").read_text(encoding="utf-8")
    assert text.count("login_refused") == 1
    assert SECRET not in text
    assert '"client_name"' in text and '"keys"' not in text
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as syslog:
        syslog.bind(("127.0.0.1", 0))
        syslog.settimeout(20)
        log_lines(cluster, "--audit", "--to", f"syslog://127.0.0.1:{syslog.getsockname()[1]}")
        assert syslog.recv(65536).startswith(b"<30>azimuth: {")
    log_lines(cluster, "--audit", "--slow", "--to", "cloudwatch:azimuth", "--endpoint-url", amazon)
    found = service("logs", amazon).filter_log_events(logGroupName="azimuth")["events"]
    assert sum("login_refused" in event["message"] for event in found) == 1
    secrets = [
        path
        for path in cluster.launcher.directory.rglob("*.jsonl")
        if SECRET in path.read_text(encoding="utf-8")
    ]
    assert secrets == []


@contextmanager
def following(cluster: RunningCluster, *logs: str) -> Iterator[list[dict[str, Any]]]:
    """Run `azimuth logs --follow`, and yield a list that receives its lines."""
    command = [*AZIMUTH, "logs", *logs, "--follow", "-n", "0"]
    lines: list[dict[str, Any]] = []

    def read() -> None:
        assert process.stdout is not None
        lines.extend(map(json.loads, process.stdout))

    with subprocess.Popen(
        [*command, "--dir", str(cluster.launcher.directory)], stdout=subprocess.PIPE, text=True
    ) as process:
        reader = threading.Thread(target=read)
        reader.start()
        try:
            yield lines
        finally:
            process.terminate()
            reader.join()


def test_logs_are_followed_on_all_nodes_while_files_are_rotated(cluster: RunningCluster) -> None:
    shards = [shard.id for shard in cluster.launcher.topology.shards]
    with following(cluster, "--slow", "--engine") as lines:

        def are_slow() -> bool:
            """Run a slow command on each shard. This is repeated, because lines from before the follower
            started are not shown."""
            for shard in shards:
                host, port = cluster.address(cluster.primary(shard))
                with redis.Redis(host, port, retry=NO_RETRY) as client:
                    client.eval("for i = 1, 30000000 do end", 0)
            return {line["shard"] for line in lines if line["log"] == "slow"} == set(shards)

        wait_until(are_slow, "slow commands of both shards are told")
        node = cluster.primary(shards[0])
        path = cluster.launcher.node_directory(node) / "engine" / "engine.log"
        written = [f"{number} {'x' * 1000}\n".encode() for number in range(LOG_BYTES_MAX // 1000)]
        with open(path, "ab", buffering=0) as engine:
            engine.write(b"".join(written[:-200]))
            # In one write, because output during the rotation would be lost
            engine.write(b"".join(written[-200:]))
        wait_until(lambda: path.stat().st_size < LOG_BYTES_MAX, "it is rotated")
        assert old_of(path).stat().st_size > LOG_BYTES_MAX
        begin = len(lines)
        assert cluster.admin.transfer(node).accepted

        def is_reported() -> bool:
            engine = [line for line in lines[begin:] if line["log"] == "engine" and line["node"] == node]
            return any("xxx" not in line["message"] for line in engine)

        def numbers() -> list[int]:
            return [int(line["message"].split()[0]) for line in lines if "xxx" in line.get("message", "")]

        wait_until(is_reported, "what its engine says after that is told")
        wait_until(lambda: len(numbers()) >= len(written), "what it has said before is told")
        assert numbers() == list(range(len(written))), "each line once"


def test_metrics_arrive_under_memorydbs_names(
    make_cluster: Callable[..., RunningCluster], amazon: str
) -> None:
    cluster = make_cluster(shards=1)
    with cluster.client() as client:
        for number in range(30):
            client.set(f"key{number}", "value")
    azimuth(cluster, "metrics", "--cloudwatch", "--once", "--period", "1", "--endpoint-url", amazon)
    name, now = cluster.launcher.topology.name, datetime.now(UTC)

    def average(metric: str, *node: str) -> float:
        dimensions = [("ClusterName", name), *(("NodeName", f"{name}-{each}") for each in node)]
        points = service("cloudwatch", amazon).get_metric_statistics(
            Namespace="MemoryDB",
            MetricName=metric,
            Dimensions=[{"Name": key, "Value": value} for key, value in dimensions],
            StartTime=now - timedelta(hours=1),
            EndTime=now + timedelta(hours=1),
            Period=7200,
            Statistics=["Average"],
        )["Datapoints"]
        return float(points[0]["Average"])

    assert average("CurrItems") == 30
    assert average("CurrItems", cluster.primary()) == 30
    assert average("IsPrimary", cluster.primary()) == 1
    assert 0 <= average("CPUUtilization") <= 100


def test_config_set_is_recorded_in_the_audit_log(make_cluster: Callable[..., RunningCluster]) -> None:
    cluster = make_cluster(shards=1)
    with redis.Redis(*cluster.address(cluster.primary()), retry=NO_RETRY) as client:
        client.config_set("maxmemory-policy", "allkeys-lru")
    (line,) = [each for each in log_lines(cluster, "--audit") if each.get("what") == "CONFIG SET"]
    assert (line["by"], line["with"]) == ("default", ["maxmemory-policy", "allkeys-lru"])
    assert line["address"].startswith("127.0.0.1:")
