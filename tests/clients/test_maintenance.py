"""Stock clients keep working, without a restart, through all planned operations: adding and removing
replicas, failovers, draining and undraining zones, and an upgrade of every node.

The clients run concurrently. Each has one client object and several keys per shard, so several commands share
a connection. Without faults, no client may get an error. In the second test a zone is killed during each kind
of operation, and the command is repeated until it succeeds; writes may then be in doubt. In both tests, every
acknowledged value must be at the list position that its reply gave.
"""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from importlib.util import find_spec
from pathlib import Path

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import kill_families
from azimuth.cluster.live.fixture_cluster import AzimuthCluster
from tests.clients.watching import Writer, check, ioredis_writer, key_in, print_summary, python_writer
from tests.support.programs import AZIMUTH, azimuth_json, run_azimuth
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

KEYS = 2  # per client and shard
PAUSE_MS = 30  # leaves CPU time for the operator's commands
Words = tuple[str, ...]
REPLICAS = ("add", "add", "remove", "remove", "remove", "add")
ZONES = tuple((what, az) for az in ("az-a", "az-b", "az-c") for what in ("drain", "undrain"))
PLANNED: tuple[Words, ...] = (
    *(("replica", what, "0001") for what in REPLICAS),
    ("failover", "0001"),
    ("failover", "0002"),
    *(("az", *words) for words in ZONES),
    ("upgrade", "--all"),
)
ONE_OF_EACH: tuple[Words, ...] = (
    ("replica", "add", "0001"),
    ("replica", "remove", "0001"),
    ("failover", "0001"),
    ("az", "drain", "az-a"),
    ("az", "undrain", "az-a"),
    ("upgrade", "--all"),
)


@pytest.fixture
def cluster() -> Iterator[AzimuthCluster]:
    with closing(AzimuthCluster.start(shards=2)) as running:
        yield running


@pytest.fixture
def writers(cluster: AzimuthCluster, tmp_path: Path) -> Iterator[dict[str, Writer]]:
    """A running writer for each client library that is available on this machine."""
    commands = {"redis-py": python_writer("redis_py_writer"), "ioredis": ioredis_writer(tmp_path)}
    if find_spec("glide") is not None:
        commands["valkey-glide"] = python_writer("glide_writer")
    cluster.flush()
    with ExitStack() as undo:
        working = {}
        for name, command in commands.items():
            keys = [key_in(cluster, shard, f"{name}-{n}") for shard in cluster.shards for n in range(KEYS)]
            working[name] = Writer(command, addresses(cluster), keys, tmp_path / f"{name}.log", PAUSE_MS)
            undo.callback(working[name].close)
        go_on(working, "before anything happens")
        yield working


def addresses(cluster: AzimuthCluster) -> list[tuple[str, int]]:
    nodes = Launcher(cluster.directory).topology.nodes
    return [(node.host, node.port) for node in nodes if not node.journal_only]


def go_on(writers: dict[str, Writer], when: str) -> None:
    for writer in writers.values():
        writer.wait_for_more(when)


def judge(cluster: AzimuthCluster, writers: dict[str, Writer]) -> dict[str, dict[str, str]]:
    """Stop the writers, check that no acknowledged write is lost, and return each client's failed
    operations."""
    failed = {}
    for name, writer in writers.items():
        writer.stop()
        seen = writer.seen()
        print_summary(name, seen)
        check(cluster, seen)
        failed[name] = {value: error for errors in seen.failed.values() for value, error in errors.items()}
    return failed


def test_planned_operations_cause_no_client_errors(
    cluster: AzimuthCluster, writers: dict[str, Writer]
) -> None:
    for words in PLANNED:
        azimuth_json(cluster, *words)
        go_on(writers, f"after `{' '.join(words)}`")
    assert judge(cluster, writers) == {name: {} for name in writers}


def test_zone_loss_during_planned_operations_loses_no_acknowledged_write(
    cluster: AzimuthCluster, writers: dict[str, Writer]
) -> None:
    for words in ONE_OF_EACH:
        lose_a_zone_during(cluster, words)
        go_on(writers, f"after `{' '.join(words)}` and the loss of a zone")
    judge(cluster, writers)


def lose_a_zone_during(cluster: AzimuthCluster, words: Words) -> None:
    """Start the command `words`, kill a primary's zone while it runs, restart the zone, and repeat the
    command until it succeeds."""
    primary = azimuth_json(cluster, "status")["shards"][0]["primary"]
    before = happened(cluster)
    argv = [*AZIMUTH, *words, "--dir", str(cluster.directory)]
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as begun:
        wait_until(lambda: happened(cluster) > before or begun.poll() is not None, "it has begun")
        launcher = Launcher(cluster.directory)
        zone = launcher.nodes_of_az(launcher.node(primary).az)
        kill_families([ref for node, ref in launcher.running().items() if node in zone])
    wait_until(lambda: run_azimuth(cluster, "up", "--json").returncode == 0, "the zone is back")
    if begun.returncode:
        wait_until(
            lambda: run_azimuth(cluster, *words, "--json").returncode == 0, f"`{' '.join(words)}` is done"
        )


def happened(cluster: AzimuthCluster) -> int:
    """Return the number of lines in all node logs, not counting `tick_late` warnings."""
    logs = [path.read_text() for path in cluster.directory.glob("nodes/*/node.log")]
    return sum("tick_late" not in line for log in logs for line in log.splitlines())
