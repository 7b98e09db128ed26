"""Stock clients of other people live through two failovers in a row, and find the primary at new addresses.

Each client writes and reads without pause, in one process and with one client object, while the zone of the
primary is killed, comes back, and then the zone of the new primary is killed and comes back. It is told the
addresses of one zone only, and that one dies first: from then on it lives on what the cluster has told it.
Where the system has more than one loopback address (Linux), every zone has an address of its own, so each
failover moves the primary to another host.

The client carries on if, with no primary anywhere it knew at first, writes to every shard are acknowledged
again, after each failover. At the end everything that it saw acknowledged must stand where its reply said.
`writing.py` says what a writer does.

Then the nodes of a whole shard are replaced, the primary's first, by others at new addresses
(`azimuth node replace`).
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
    python_writer,
    tell,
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
    """Returns what the client saw. AssertionError if it got stuck or something acknowledged is gone."""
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
    """The primary's node is replaced by one at another address, and so is its successor, until no node of
    that shard is where the client has ever seen one."""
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
            primary = cluster.primary(shard)  # a new one, if it is the successor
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


@pytest.mark.e2e
def test_redis_py_carries_on(cluster: AzimuthCluster, tmp_path: Path) -> None:
    command = python_writer("redis_py_writer")
    tell("redis-py", live_through_two_failovers(cluster, command, tmp_path))
    tell("redis-py, moved", live_through_new_addresses(cluster, command, moved(tmp_path)))


@pytest.mark.e2e
@pytest.mark.skipif(
    find_spec("glide") is None, reason="needs valkey-glide: pip install 'valkey-glide>=2.5,<3'"
)
def test_valkey_glide_carries_on(cluster: AzimuthCluster, tmp_path: Path) -> None:
    command = python_writer("glide_writer")
    tell("valkey-glide", live_through_two_failovers(cluster, command, tmp_path))
    tell("valkey-glide, moved", live_through_new_addresses(cluster, command, moved(tmp_path)))


@pytest.mark.e2e
def test_ioredis_carries_on(cluster: AzimuthCluster, tmp_path: Path) -> None:
    command = ioredis_writer(tmp_path)
    tell("ioredis", live_through_two_failovers(cluster, command, tmp_path))
    tell("ioredis, moved", live_through_new_addresses(cluster, command, moved(tmp_path)))


def moved(directory: Path) -> Path:
    """For the log of the second story."""
    (directory / "moved").mkdir()
    return directory / "moved"


# -- the judge is judged -----------------------------------------------------------------------------------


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
def test_the_judge_finds_what_is_wrong(tmp_path: Path, values: list[str], complaint: str | None) -> None:
    found = complaints(seen_of(tmp_path, *GOOD), {"k": values})
    assert found == [] if complaint is None else any(complaint in words for words in found)


def test_a_client_that_does_not_read_what_it_wrote_is_found(tmp_path: Path) -> None:
    assert seen_of(tmp_path, *GOOD).misread == []
    assert seen_of(tmp_path, *GOOD, ["read", "k", 3, "b"]).misread == ["k: read 'b' at 3"]
    assert seen_of(tmp_path, *GOOD, ["read", "k", 3, None]).misread != []


def test_the_lock_file_names_no_registry() -> None:
    text = (HERE / "ioredis" / "package-lock.json").read_text()
    lock = json.loads(text)
    assert all("resolved" not in package for package in lock["packages"].values())
    assert all("integrity" in package for name, package in lock["packages"].items() if name)
    assert "registry" not in text and "file:" not in text


def test_python_writers_and_the_log_agree(tmp_path: Path) -> None:
    path = tmp_path / "log"
    with open(path, "w", encoding="utf-8") as file:
        log = Log(file)
        log.pushed("k", "a", 1)
        log.read("k", 1, "a")
        log.failed("k", "b", ValueError("no"))
    seen = Seen.of(path, ["k"])
    assert (seen.pushed, seen.failed) == ({"k": {"a": 1}}, {"k": {"b": "ValueError: no"}})
