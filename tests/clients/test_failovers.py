"""Third-party clients survive two failovers in a row, and find the primary at new addresses.

Each client writes and reads continuously, in one process and with one client object. The primary's zone is
killed and restarted, and then so is the new primary's zone. The client is given the addresses of one zone
only, and that zone dies first, so it must rely on the nodes that it has discovered. If the system has several
loopback addresses (Linux), every zone has its own, so each failover moves the primary to another host.

A client passes if writes to every shard are acknowledged again after each failover, and if every acknowledged
value is finally at the list position that its reply gave. `writing.py` describes the writers.

Then all nodes of one shard, starting with the primary, are replaced by nodes at new addresses (`azimuth node
replace`).
"""

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

import pytest

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.ports import port_is_free
from azimuth.cluster.control.local.up import DEFAULT_AZS
from azimuth.cluster.live.fixture_cluster import AzimuthCluster
from tests.clients.watching import (
    Seen,
    Writer,
    check,
    complaints,
    ioredis_writer,
    key_in,
    print_summary,
    python_writer,
)
from tests.clients.writing import Log

HERE = Path(__file__).parent
SHARDS, REPLICAS = 3, 2


@pytest.fixture(scope="module")
def cluster() -> Iterator[AzimuthCluster]:
    hosts = {az: f"127.0.0.{n}" for n, az in enumerate(DEFAULT_AZS, start=1)}
    if not all(port_is_free(host, 0) for host in hosts.values()):
        hosts = {}
    with closing(AzimuthCluster.start(shards=SHARDS, hosts=hosts)) as running:
        yield running


def live_through_two_failovers(cluster: AzimuthCluster, command: Sequence[str], directory: Path) -> Seen:
    """Run a writer through two failovers and return its log. Raises AssertionError if it gets stuck or an
    acknowledged write is lost."""
    cluster.flush()
    cluster.wait_healthy()
    keys = [key_in(cluster, shard) for shard in cluster.shards]
    first = cluster.az_of(keys[0])
    writer = Writer(command, cluster.addresses_in(first), keys, directory / "log")
    try:
        writer.wait_for_more("before anything happens")
        with cluster.az_down(first):
            second = cluster.az_of(keys[0])
            assert second != first
            writer.wait_for_more("after the first failover")
        writer.wait_for_more(f"with {first} back")
        second = cluster.az_of(keys[0])
        with cluster.az_down(second):
            assert cluster.az_of(keys[0]) != second
            writer.wait_for_more("after the second failover")
        writer.wait_for_more(f"with {second} back")
        writer.stop()
        seen = writer.seen()
    finally:
        writer.close()
    check(cluster, seen)
    return seen


def live_through_new_addresses(cluster: AzimuthCluster, command: Sequence[str], directory: Path) -> Seen:
    """Run a writer while every node of one shard, primary first, is replaced by a node at a new address.
    Return the writer's log."""
    cluster.flush()
    cluster.wait_healthy()
    keys = [key_in(cluster, shard) for shard in cluster.shards]
    shard = cluster.shard_of(keys[0])
    before = set(cluster.addresses)
    writer = Writer(command, cluster.addresses, keys, directory / "log")
    try:
        writer.wait_for_more("before anything happens")
        left = [str(node) for node in Launcher(cluster.directory).node_ids() if node.startswith(shard)]
        for number in range(REPLICAS + 1):
            primary = cluster.primary(shard)  # may be one of the new nodes
            goes = primary if primary in left else left[0]
            left.remove(goes)
            cluster.replace_node(goes)
            writer.wait_for_more(f"after {number + 1} changed addresses")
        assert len(before - set(cluster.addresses)) == REPLICAS + 1
        writer.stop()
        seen = writer.seen()
    finally:
        writer.close()
    check(cluster, seen)
    return seen


@pytest.mark.feature("use/connect")
@pytest.mark.e2e
def test_redis_py_survives_failovers_and_new_addresses(cluster: AzimuthCluster, tmp_path: Path) -> None:
    command = python_writer("redis_py_writer")
    print_summary("redis-py", live_through_two_failovers(cluster, command, tmp_path))
    print_summary("redis-py, moved", live_through_new_addresses(cluster, command, moved(tmp_path)))


@pytest.mark.e2e
@pytest.mark.skipif(
    find_spec("glide") is None, reason="needs valkey-glide: pip install 'valkey-glide>=2.5,<3'"
)
def test_valkey_glide_survives_failovers_and_new_addresses(cluster: AzimuthCluster, tmp_path: Path) -> None:
    command = python_writer("glide_writer")
    print_summary("valkey-glide", live_through_two_failovers(cluster, command, tmp_path))
    print_summary("valkey-glide, moved", live_through_new_addresses(cluster, command, moved(tmp_path)))


@pytest.mark.e2e
def test_ioredis_survives_failovers_and_new_addresses(cluster: AzimuthCluster, tmp_path: Path) -> None:
    command = ioredis_writer(tmp_path)
    print_summary("ioredis", live_through_two_failovers(cluster, command, tmp_path))
    print_summary("ioredis, moved", live_through_new_addresses(cluster, command, moved(tmp_path)))


def moved(directory: Path) -> Path:
    """Create and return the directory for the log of the node replacement phase."""
    (directory / "moved").mkdir()
    return directory / "moved"


# -- tests of the checker ----------------------------------------------------------------------------------


def seen_of(tmp_path: Path, *lines: list[object]) -> Seen:
    log = tmp_path / "log"
    log.write_text("".join(json.dumps([*line, time.time()]) + "\n" for line in lines))
    return Seen.of(log, ["k"])


GOOD: tuple[list[object], ...] = (
    ["pushed", "k", "a", 1],
    ["read", "k", 1, "a"],
    ["failed", "k", "b", "INDOUBT"],
    ["pushed", "k", "c", 3],
)


@pytest.mark.parametrize(
    ("values", "complaint"),
    [
        (["a", "b", "c"], None),
        (["a", "b"], "c was acknowledged"),
        (["b", "a", "c"], "a was acknowledged"),
        (["a", "b", "c", "b"], "b stands in k more than once"),
        (["a", "b", "c", "d"], "no client pushed it"),
        ([], "a was acknowledged"),
    ],
)
def test_checker_finds_lost_duplicated_and_unknown_values(
    tmp_path: Path, values: list[str], complaint: str | None
) -> None:
    found = complaints(seen_of(tmp_path, *GOOD), {"k": values})
    assert found == [] if complaint is None else any(complaint in words for words in found)


def test_checker_finds_a_read_that_contradicts_the_clients_write(tmp_path: Path) -> None:
    assert seen_of(tmp_path, *GOOD).misread == []
    assert seen_of(tmp_path, *GOOD, ["read", "k", 3, "b"]).misread == ["k: read 'b' at 3"]
    assert seen_of(tmp_path, *GOOD, ["read", "k", 3, None]).misread != []


def test_the_lock_file_names_no_registry() -> None:
    text = (HERE / "ioredis" / "package-lock.json").read_text()
    lock = json.loads(text)
    assert all("resolved" not in package for package in lock["packages"].values())
    assert all("integrity" in package for name, package in lock["packages"].items() if name)
    assert "registry" not in text and "file:" not in text


def test_log_written_by_python_writers_can_be_parsed(tmp_path: Path) -> None:
    path = tmp_path / "log"
    with open(path, "w", encoding="utf-8") as file:
        log = Log(file)
        log.pushed("k", "a", 1)
        log.read("k", 1, "a")
        log.failed("k", "b", ValueError("no"))
    seen = Seen.of(path, ["k"])
    assert (seen.pushed, seen.failed) == ({"k": {"a": 1}}, {"k": {"b": "ValueError: no"}})
