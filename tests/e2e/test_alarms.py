"""Tests that every alarm in deploy/monitoring fires when a real cluster is broken, and none before.

Prometheus scrapes `azimuth metrics` and notifies Alertmanager. Every query of the dashboard must return data.
The alarms' delays (`for`) are removed, so that the test need not wait for them.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis

from azimuth.cluster.control import certificates
from azimuth.cluster.live.faults.tmpfs import SmallDisk, can_mount
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.types import NodeId
from tests.e2e.sabotage import crash_engine, write_on_replica_only
from tests.support.programs import AZIMUTH, azimuth, free_port
from tests.support.running_cluster import NO_RETRY, RunningCluster
from tests.support.source_servers import source_server
from tests.support.stock_engine import valkey_binary
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

MONITORING = Path(__file__).parents[2] / "deploy" / "monitoring"
PROGRAMS = ("prometheus", "promtool", "prometheus-alertmanager")
DISK_MB = 300
# These alarms are tested with given values of their metrics. test_gray_failures.py has the real faults.
GRAY_ALARMS = {
    "AzimuthSlowDisk": "azimuth_slow_disk",
    "AzimuthSlowEngine": "azimuth_slow_engine",
    "AzimuthSlowLinks": "azimuth_slow_links",
    "AzimuthClockSkew": "azimuth_clock_skew_seconds",
}

needs_prometheus = pytest.mark.skipif(
    not all(map(shutil.which, PROGRAMS)), reason="needs Debian's prometheus and prometheus-alertmanager"
)


def get(port: int, path: str, **query: str) -> Any:
    url = f"http://127.0.0.1:{port}{path}?{urllib.parse.urlencode(query)}"
    with urllib.request.urlopen(url, timeout=20) as answer:
        return json.load(answer)


class Monitoring:
    """`azimuth metrics`, Prometheus and Alertmanager for one cluster, on loopback."""

    def __init__(self, cluster: RunningCluster, directory: Path) -> None:
        self._directory = directory
        self._started: list[subprocess.Popen[bytes]] = []
        self._figures, self._prometheus, self._alerts = free_port(), free_port(), free_port()
        rules = (MONITORING / "alerts.yml").read_text()
        (directory / "alerts.yml").write_text(re.sub(r"^ +for: .*\n", "", rules, flags=re.M))
        (directory / "alertmanager.yml").write_text(
            "route: {receiver: nobody}\nreceivers: [{name: nobody}]\n"
        )
        (directory / "prometheus.yml").write_text(
            json.dumps(  # JSON is valid YAML
                {
                    "global": {"scrape_interval": "3s", "evaluation_interval": "1s"},
                    "rule_files": ["alerts.yml"],
                    "scrape_configs": [
                        {
                            "job_name": "azimuth",
                            "static_configs": [{"targets": [f"127.0.0.1:{self._figures}"]}],
                        }
                    ],
                    "alerting": {
                        "alertmanagers": [{"static_configs": [{"targets": [f"127.0.0.1:{self._alerts}"]}]}]
                    },
                }
            )
        )
        azimuth = [
            *AZIMUTH,
            "metrics",
            "--dir",
            str(cluster.launcher.directory),
        ]
        self.figures = self._start(*azimuth, "--port", str(self._figures))
        self._start(
            "prometheus-alertmanager",
            "--config.file=alertmanager.yml",
            "--storage.path=alerts",
            f"--web.listen-address=127.0.0.1:{self._alerts}",
            "--cluster.listen-address=",
        )
        self._start(
            "prometheus",
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            f"--web.listen-address=127.0.0.1:{self._prometheus}",
        )

    def _start(self, *command: str) -> subprocess.Popen[bytes]:
        with open(self._directory / f"{Path(command[0]).name}.log", "wb") as log:
            self._started.append(subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log))
        return self._started[-1]

    def close(self) -> None:
        for process in self._started:
            process.kill()
            process.wait()

    def has(self, query: str) -> bool:
        try:
            found = get(self._prometheus, "/api/v1/query", query=query)["data"]["result"]
        except urllib.error.HTTPError as error:
            if error.code == 503:  # Prometheus listens before it is ready
                return False
            raise AssertionError(f"{query}: {error.read().decode()}") from None
        except OSError:  # Prometheus is still starting
            return False
        return bool(found)

    def firing(self) -> set[str]:
        """Return the names of the alerts that are active in Alertmanager."""
        with suppress(OSError):
            return {alert["labels"]["alertname"] for alert in get(self._alerts, "/api/v2/alerts")}
        return set()


@pytest.fixture
def monitoring(tmp_path: Path) -> Iterator[Callable[[RunningCluster], Monitoring]]:
    started: list[Monitoring] = []

    def start(cluster: RunningCluster) -> Monitoring:
        started.append(Monitoring(cluster, tmp_path))
        return started[-1]

    yield start
    for each in started:
        each.close()


@needs_prometheus
def test_alert_rules_are_valid() -> None:
    subprocess.run(["promtool", "check", "rules", str(MONITORING / "alerts.yml")], check=True)


def dashboard_queries() -> list[str]:
    panels = json.loads((MONITORING / "grafana-dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    for name, value in {"$__rate_interval": "10s", "$instance": ".*", "$shard": ".*"}.items():
        queries = [query.replace(name, value) for query in queries]
    return queries


def client(cluster: RunningCluster, node: NodeId) -> redis.Redis:
    host, port = cluster.address(node)
    return redis.Redis(
        host=host, port=port, ssl=True, ssl_cert_reqs="none", socket_timeout=60, retry=NO_RETRY
    )


def use(cluster: RunningCluster) -> None:
    """Generate some of every kind of traffic that the dashboard shows."""
    with client(cluster, cluster.primary()) as connection:
        for number in range(20):
            connection.set(f"key{number}", "value")
            connection.get(f"key{number}")
            connection.get("missing")
        with suppress(redis.ResponseError):
            connection.lpush("key0", "not a list")


def refuse_logins(cluster: RunningCluster) -> None:
    with client(cluster, cluster.primary()) as connection:
        for _ in range(20):
            with suppress(redis.AuthenticationError):
                connection.execute_command("AUTH", "somebody", "wrong")


def fail_over(cluster: RunningCluster) -> None:
    old = cluster.primary()
    assert cluster.admin.transfer(old).accepted
    cluster.primary(but=old)


def fill_memory(cluster: RunningCluster) -> None:
    with client(cluster, cluster.primary()) as connection:
        used = int(connection.info("memory")["used_memory"])
    azimuth(cluster, "parameters", "set", "maxmemory", str(used * 10 // 9))


def end_certificates(cluster: RunningCluster) -> None:
    launcher = cluster.launcher
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "LEAF_DAYS", 7)
        patch.setattr(certificates, "CLOCKS_APART", timedelta(days=90))  # how long ago they became valid
        certificates.ensure_certificates(launcher.directory / "tls", launcher.topology, renew=True)


def a_replica(cluster: RunningCluster) -> NodeId:
    primary = cluster.primary()
    return next(node for node in cluster.launcher.node_ids() if node != primary)


@contextmanager
def replica_behind(cluster: RunningCluster) -> Iterator[None]:
    """Make a replica lag by stopping its engine and every replacement that the node starts."""
    victim, over, held = a_replica(cluster), threading.Event(), set[int]()

    def hold() -> None:
        while not over.wait(0.05):
            pid = admin.statuses([victim])[victim].engine_pid
            if pid and pid not in held:
                held.add(pid)
                os.kill(pid, signal.SIGSTOP)

    with cluster.launcher.admin() as admin:
        holding = threading.Thread(target=hold)
        holding.start()
        try:
            wait_until(lambda: bool(held), "its engine is held")
            with client(cluster, cluster.primary()) as writer:
                writer.set("key", "which the replica lacks")
            yield
        finally:
            over.set()
            holding.join()
            for pid in held:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)
    cluster.wait_caught_up()


@contextmanager
def small_disk(cluster: RunningCluster, node: NodeId) -> Iterator[None]:
    """Run `node` on a small disk that is so full that not even the log's reserve has room for a snapshot."""
    directory = cluster.launcher.node_directory(node)
    aside = directory.with_suffix(".aside")
    cluster.launcher.stop([node])
    directory.rename(aside)
    with SmallDisk(directory, DISK_MB) as disk:
        engines = shutil.ignore_patterns("admin", "*engine")  # sockets, and files that the node recreates
        shutil.copytree(aside, directory, dirs_exist_ok=True, ignore=engines)
        cluster.launcher.start([node])
        cluster.wait_caught_up()
        (directory / "filler").write_bytes(bytes(disk.free_bytes - (1 << 20)))
        yield
        cluster.launcher.stop([node])


def fail_snapshot(cluster: RunningCluster, node: NodeId) -> None:
    """Ask `node`, whose disk is full, for a snapshot. A write comes first, because the node may have taken a
    snapshot while its disk was filling, and would return that one."""
    with client(cluster, cluster.primary()) as writer:
        writer.set("key", "which no snapshot has")
    cluster.wait_caught_up()
    with pytest.raises(Unreachable, match="room"):
        cluster.admin.snapshot(node, lambda reply: None)


@pytest.mark.e2e
@needs_prometheus
@pytest.mark.skipif(not can_mount(), reason="needs to mount a small disk")
def test_each_alarm_fires_on_its_fault(
    make_cluster: Callable[..., RunningCluster],
    monitoring: Callable[[RunningCluster], Monitoring],
    tmp_path: Path,
) -> None:
    cluster = make_cluster(shards=1, tls=True, encrypt=f"file:{tmp_path / 'master.key'}")
    azimuth(cluster, "user", "create", "default", "--no-password")
    watched = monitoring(cluster)
    expected = {
        f"Azimuth{name}"
        for name in re.findall(r"alert: Azimuth(\w+)", (MONITORING / "alerts.yml").read_text())
    } - {*GRAY_ALARMS}
    # test_several_clusters.py has these.
    expected -= {"AzimuthMemoryFragmented", "AzimuthChangesBehind", "AzimuthChangesStopped"}

    def fires(*names: str) -> None:
        alarms = {f"Azimuth{name}" for name in names}
        expected.difference_update(alarms)
        wait_until(lambda: alarms <= watched.firing(), f"{', '.join(names)} fire")

    with source_server(valkey_binary()) as source:
        azimuth(cluster, "replication", "start", source.url)
    fires("NotFollowing")
    azimuth(cluster, "replication", "cancel")

    use(cluster)
    for query in dashboard_queries():
        wait_until(partial(watched.has, query), f"there is {query}")
    wait_until(lambda: not watched.firing(), "no alarm fires while all is well")

    key = (tmp_path / "master.key").rename(tmp_path / "away.key")  # nodes check the key once a minute
    (tmp_path / "file").touch()  # a store that cannot be created; its alarm needs a minute too
    azimuth(
        cluster, "snapshot", "schedule", "--archive-days", "1", "--store", str(tmp_path / "file" / "store")
    )
    wait_until(partial(watched.has, "azimuth_archive_lag_seconds > 30"), "half of that minute has passed")
    fires("ArchiveBehind")
    azimuth(cluster, "snapshot", "schedule", "--archive-days", "0")
    refuse_logins(cluster)
    fires("LoginsRefused")
    fail_over(cluster)
    fires("Failover")
    with replica_behind(cluster):
        fires("ReplicaBehind")
    crash_engine(cluster, a_replica(cluster), times=4)
    fires("EngineCrashes")
    cluster.wait_caught_up()
    write_on_replica_only(cluster, a_replica(cluster), "SET", "key1", "another value")
    fires("MembersDiffer")
    fill_memory(cluster)
    fires("MemoryNearlyFull")
    end_certificates(cluster)
    fires("CertificateEnds")

    fires("MasterKeyLost")
    key.rename(tmp_path / "master.key")

    assert not watched.firing() & expected
    victim = a_replica(cluster)
    with small_disk(cluster, victim):
        fires("DiskNearlyFull")
        fail_snapshot(cluster, victim)
        fires("SnapshotFailed")
    fires("NodeDown", "NoMajorityAfterZoneLoss")
    cluster.launcher.kill([cluster.primary()])
    fires("NoPrimary")
    watched.figures.kill()
    fires("NoFigures")
    assert expected == set(), "alarms that nobody has tried"


@needs_prometheus
def test_certificate_alarm_allows_for_short_lifetimes(tmp_path: Path) -> None:
    days = {"renewed in time": (1, 3), "overdue": (0.5, 3), "long": (13, 398), "fresh": (15, 398)}
    series = [
        {"series": f'azimuth_certificate_{name}_seconds{{node="{node}"}}', "values": f"{value * 86400}x8"}
        for node, values in days.items()
        for name, value in zip(("left", "lifetime"), values, strict=True)
    ]
    check = {
        "expr": 'count by (node) (ALERTS{alertname="AzimuthCertificateEnds", alertstate="firing"})',
        "eval_time": "2m",
        "exp_samples": [{"labels": f'{{node="{node}"}}', "value": 1} for node in ("overdue", "long")],
    }
    tests = [{"interval": "15s", "input_series": series, "promql_expr_test": [check]}]
    rules = {"rule_files": [str(MONITORING / "alerts.yml")], "tests": tests}
    (tmp_path / "test.yml").write_text(json.dumps(rules))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


@needs_prometheus
def test_gray_failure_alarms_fire_only_for_the_affected_node(tmp_path: Path) -> None:
    tests = [
        {
            "interval": "15s",
            "input_series": [
                {"series": f'{metric}{{node="sick"}}', "values": "1x8"},
                {"series": f'{metric}{{node="well"}}', "values": "0x8"},
            ],
            "promql_expr_test": [
                {
                    "expr": f'count by (node) (ALERTS{{alertname="{alarm}", alertstate="firing"}})',
                    "eval_time": "2m",
                    "exp_samples": [{"labels": '{node="sick"}', "value": 1}],
                }
            ],
        }
        for alarm, metric in GRAY_ALARMS.items()
    ]
    rules = {"rule_files": [str(MONITORING / "alerts.yml")], "tests": tests}
    (tmp_path / "test.yml").write_text(json.dumps(rules))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)
