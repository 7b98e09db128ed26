"""Tests of starting, stopping and losing real nodes: acknowledged writes survive, and nothing is left
behind."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from glob import glob
from pathlib import Path

import psutil
import pytest
import redis

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import is_alive
from azimuth.cluster.control.local.up import UpOptions, down, up
from tests.support.programs import AZIMUTH
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

MakeCluster = Callable[..., RunningCluster]
KEYS = 60


def write_keys(cluster: RunningCluster, value: str) -> None:
    client = cluster.client()
    for n in range(KEYS):
        cluster.try_until_acked(client, "SET", f"key:{n}", f"{value}-{n}")
    client.close()


def check_keys(cluster: RunningCluster, value: str) -> None:
    client = cluster.client()
    found = [cluster.try_until_acked(client, "GET", f"key:{n}") for n in range(KEYS)]
    client.close()
    assert found == [f"{value}-{n}" for n in range(KEYS)]


@pytest.mark.story
def test_data_survive_down_and_up_and_no_process_survives_down(cluster: RunningCluster) -> None:
    shards = cluster.overview()["shards"]
    assert [shard["id"] for shard in shards] == ["0001", "0002"]
    assert all(shard["primary"] and len(shard["nodes"]) == 3 for shard in shards)
    write_keys(cluster, "before")
    members = cluster.members()
    assert len(members) == 12, "six nodes, each with an engine of its own"
    down(cluster.launcher)
    assert [member for member in members if is_alive(member)] == []
    again = up(Launcher(cluster.launcher.directory), UpOptions())
    assert (again.created, len(again.started)) == (False, 6)
    check_keys(cluster, "before")


def test_without_a_majority_nothing_is_acknowledged(cluster: RunningCluster) -> None:
    write_keys(cluster, "before")
    primary = cluster.primary()
    others = [node for node in cluster.launcher.node_ids() if node.startswith("0001") and node != primary]
    cluster.launcher.kill(others)
    with cluster.node_client(primary) as client, pytest.raises(redis.RedisError):
        client.set("key:0", "from the minority")
    cluster.launcher.start(others)
    cluster.launcher.wait_serving(others)
    client = cluster.client()
    # The write was refused or is in doubt, so the key has either the new value or the old one.
    assert cluster.try_until_acked(client, "GET", "key:0") in ("before-0", "from the minority")
    client.close()


def test_an_isolated_zone_serves_nothing_and_comes_back(cluster: RunningCluster) -> None:
    write_keys(cluster, "before")
    old = cluster.primary()
    az = cluster.az_of(old)
    assert cluster.launcher.isolate(az, cut=True)
    wait_until(
        lambda: any(
            node["role"] == "primary" and node["id"] != old
            for node in cluster.overview()["shards"][0]["nodes"]
        ),
        "another node is primary",
    )
    with cluster.node_client(old) as client, pytest.raises(redis.RedisError):
        client.set("key:0", "from the island")
    assert cluster.launcher.isolate(az, cut=False)
    cluster.wait_caught_up()
    write_keys(cluster, "after")
    check_keys(cluster, "after")


def test_corrupt_log_is_set_aside_and_its_node_recovers(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(shards=1)
    write_keys(cluster, "before")
    down(cluster.launcher)
    rotten = cluster.launcher.node_directory(cluster.launcher.node_ids()[1])
    (log,) = list(rotten.glob("wal/*1.wal"))
    data = bytearray(log.read_bytes())
    place = data.index(b"before-1")  # a write that other records follow
    data[place] ^= 1
    log.write_bytes(data)
    argv = [*AZIMUTH, "up", "--dir", str(cluster.launcher.directory)]
    result = subprocess.run(argv, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    lines = (rotten / "node.log").read_text().splitlines()
    (event,) = [event for event in map(json.loads, lines) if event["event"] == "log_set_aside"]
    assert "a bad record before a valid one" in event["reason"]
    assert (rotten / "wal.bad" / log.name).read_bytes() == data
    cluster.wait_caught_up()
    wait_until(lambda: not (rotten / "recovering").exists(), "it remembers enough to vote")
    check_keys(cluster, "before")


def leftovers(mark: str) -> list[str]:
    """Return the command lines of the processes that contain `mark`."""
    found = []
    for process in psutil.process_iter():
        try:
            line = " ".join(process.cmdline())
        except psutil.Error:
            continue
        if mark in line:
            found.append(line)
    return found


def start_demo(short_path: Path, *arguments: str) -> subprocess.Popen[str]:
    argv = [*AZIMUTH, "demo", *arguments]
    environment = {**os.environ, "TMPDIR": str(short_path)}
    return subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment)


def end(process: subprocess.Popen[str]) -> None:
    """Terminate the process so that it can clean up, and kill it if it does not exit."""
    if process.poll() is None:
        process.terminate()
        try:
            process.communicate(timeout=DEADLINE_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()


@pytest.mark.feature("tutorial")
def test_the_demo_loses_nothing_and_leaves_nothing(short_path: Path) -> None:
    process = start_demo(short_path, "--json")
    try:
        output, complaints = process.communicate()
    finally:
        end(process)
    assert process.returncode == 0, complaints
    result = json.loads(output.splitlines()[-1])
    assert (result["lost"], result["duplicated"], result["ghosts"]) == (0, 0, 0)
    assert result["digests_equal"] is True
    assert result["acked"] > 100
    assert len(set(result["azs_killed"])) == 2
    assert set(result["write_gap_ms"]) == {"0001", "0002", "0003"}
    assert list(short_path.iterdir()) == []
    assert leftovers(str(short_path)) == []


@pytest.mark.parametrize(
    "numbers",
    [(signal.SIGTERM,), (signal.SIGINT, signal.SIGHUP, signal.SIGTERM, signal.SIGINT)],
    ids=["once", "impatiently"],
)
def test_an_interrupted_demo_leaves_nothing(short_path: Path, numbers: Sequence[signal.Signals]) -> None:
    process = start_demo(short_path, "--json")
    try:
        # Wait until all writers have started their histories.
        wait_until(
            lambda: len(glob(f"{short_path}/*/history-?")) == 3 or process.poll() is not None, "it writes"
        )
        begin = time.monotonic()
        for number in numbers:
            process.send_signal(number)
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.03)  # space the signals, so that each hits another step of the cleanup
        output, complaints = process.communicate(timeout=DEADLINE_S)
    finally:
        end(process)
    assert process.returncode == 128 + numbers[0], complaints
    assert output == ""
    assert "Traceback" not in complaints
    assert list(short_path.iterdir()) == [], f"after {time.monotonic() - begin:.1f} s"
    wait_until(lambda: leftovers(str(short_path)) == [], "all its processes are gone")
