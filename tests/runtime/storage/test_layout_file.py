"""A node remembers added and removed shards over a restart, whatever its cluster.toml lists."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from azimuth.cluster.runtime.storage.layout_file import LAYOUT_NAME, LayoutFile
from azimuth.cluster.shard.routing.gossip import MembersRecord
from azimuth.cluster.shard.routing.member_directory import Roster
from azimuth.cluster.shard.routing.members import FIRST_VERSION, GONE_VERSION, Members, members_of
from azimuth.cluster.shard.routing.shard_map import ShardMap
from tests.support.topologies import make_topology

TWO, THREE = make_topology(shards=2), make_topology(shards=3)
ADDED = MembersRecord("0003", FIRST_VERSION, members_of(THREE.shard("0003").nodes).encode())
REMOVED = MembersRecord("0002", GONE_VERSION, Members((), 0).encode())


def start(data: Path, configured=TWO, node="0001-001") -> tuple[Roster, LayoutFile]:
    roster = Roster(configured, node, Mock())
    file = LayoutFile(data, configured, configured.node(node), Mock(), lambda write: write())
    roster.merge(file.load())
    roster.on_records_changed.add(file.save)
    return roster, file


def shards(roster: Roster) -> list[str]:
    return [shard.id for shard in roster.topology.shards]


def test_added_and_removed_shards_survive_a_restart(tmp_path: Path) -> None:
    start(tmp_path)[0].merge([ADDED, REMOVED])
    roster, _ = start(tmp_path)
    assert shards(roster) == ["0001", "0003"] and roster.records() == [REMOVED, ADDED]
    assert roster.orphans == set(range(8192, 16384)), "it must not serve the removed shard's slots"


def test_members_with_the_ports_of_another_shard_are_reported_until_they_are_gone(tmp_path: Path) -> None:
    roster, _ = start(tmp_path)
    first, *others = THREE.shard("0003").nodes
    roster.hear(replace(ADDED, data=members_of([replace(first, port=7001), *others]).encode()))
    assert "already used by node 0001-001" in roster.problems[0]
    roster.hear(replace(REMOVED, shard="0003"))
    assert not roster.problems


def test_node_of_a_removed_shard_stays_removed(tmp_path: Path) -> None:
    roster, _ = start(tmp_path, node="0002-001")
    before = roster.topology
    roster.hear(REMOVED)
    assert roster.was_removed and roster.topology is not before
    assert start(tmp_path, node="0002-001")[0].was_removed


def test_edited_address_of_an_added_shard_wins_over_the_stored_one(tmp_path: Path) -> None:
    start(tmp_path)[0].hear(ADDED)
    edited = THREE.with_nodes("0003", [replace(node, host="127.0.0.9") for node in THREE.shard("0003").nodes])
    assert start(tmp_path, edited)[0].topology == edited


@pytest.mark.parametrize(
    "text", ["", "[]", '{"cluster_id": "test", "shards": {"0003": {"version": 1}}}', "\xff"]
)
def test_damaged_file_is_ignored_and_rewritten(tmp_path: Path, text: str) -> None:
    (tmp_path / LAYOUT_NAME).write_text(text, encoding="latin-1")
    roster, _ = start(tmp_path)
    assert roster.topology == TWO
    roster.hear(ADDED)
    assert shards(start(tmp_path)[0]) == ["0001", "0002", "0003"]


def test_file_of_another_cluster_is_ignored(tmp_path: Path) -> None:
    start(tmp_path)[0].hear(ADDED)
    assert shards(start(tmp_path, make_topology(shards=2, cluster_id="other"))[0]) == ["0001", "0002"]


def test_failed_write_is_reported_and_retried(tmp_path: Path) -> None:
    roster, file = start(tmp_path / "missing")
    roster.hear(ADDED)
    assert not file.report(roster.records()).stored
    (tmp_path / "missing").mkdir()
    assert file.report(roster.records()).stored
    assert shards(start(tmp_path / "missing")[0])[-1] == "0003"


def test_announced_address_outlasts_member_records_and_reaches_redirects(tmp_path: Path) -> None:
    roster, _ = start(tmp_path)
    roster.set_announced("0003-001", "public.example", 6379)  # before the node is known
    roster.hear(ADDED)
    shard_map = ShardMap(roster.topology)
    shard_map.learn("0003", 1, "0003-001")
    assert shard_map.leader("0003").client_address == ("public.example", 6379)
    roster.set_announced("0003-001", "", 0)
    shard_map.topology = roster.topology
    assert shard_map.leader("0003").client_address == ("127.0.0.1", 7007)
