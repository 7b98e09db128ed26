"""Test the configuration, parsing and failover decisions of an asynchronous node, without processes."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.az.topology import Topology, redis_node_id
from azimuth.cluster.control.local.up import UpOptions, check_agrees, without_journals
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.async_failover import FAILED, Survey, may_come_up_empty, takes_over
from azimuth.cluster.runtime.async_node import run, serving_of
from azimuth.cluster.runtime.async_valkey import (
    NODES_NAME,
    View,
    direct_addresses,
    is_primary_in,
    load_links,
    nodes_conf,
    prepare,
    read_view,
)
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.system.config import ClusterConfig, bus_port, load, render, save, unsafe_placement
from azimuth.cluster.types import Az, NodeId, Offset, Term
from tests.support.topologies import make_topology


def planned(shards: int = 3, replicas: int = 2, azs: int = 3) -> Topology:
    names = [Az(f"az-{letter}") for letter in "abcdef"[:azs]]
    return without_journals(make_topology(cluster_id="c", shards=shards, replicas=replicas, azs=names))


def node(number: int, shard: int = 1) -> NodeId:
    return NodeId(f"{shard:04}-{number:03}")


# -- configuration -----------------------------------------------------------------------------------------


def test_durability_is_saved_only_if_it_is_not_the_default(tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    usual, asynchronous = ClusterConfig(planned()), ClusterConfig(planned(), durability="async")
    assert "durability" not in render(usual)
    save(asynchronous, path)
    assert load(path) == asynchronous
    path.write_text(render(asynchronous).replace('"async"', '"sync"'))
    with pytest.raises(ConfigError, match="durability: 'sync' is unknown; there are journal, async"):
        load(path)


def test_async_cluster_has_a_bus_port_and_no_journal_only_nodes() -> None:
    with_journals = make_topology(replicas=1, azs=("a", "b", "c"), host="h", base_port=1)
    with pytest.raises(ConfigError, match="node 0001-003: journal_only has no meaning"):
        ClusterConfig(with_journals, durability="async")
    config = ClusterConfig(without_journals(with_journals), durability="async")
    first = config.topology.nodes[0]
    assert config.ports(first) == [1, 5001, 10001]
    assert replace(config, durability="journal").ports(first) == [1, 10001]
    shard = config.topology.shards[0]
    crowded = replace(
        config.topology,
        shards=(replace(shard, nodes=(shard.nodes[0], replace(shard.nodes[1], port=bus_port(first)))),),
    )
    with pytest.raises(ConfigError, match="the bus of port 1 would need 5001, which node 0001-002 uses"):
        ClusterConfig(crowded, durability="async")


def test_two_zones_are_enough_for_an_asynchronous_shard() -> None:
    two, one = planned(1, 1, 2), planned(1, 1, 1)
    assert unsafe_placement(two, "async") == []
    assert unsafe_placement(two, "journal") != []
    assert unsafe_placement(one, "async") == ["shard 0001: all of its nodes are in az-a"]


def test_a_cluster_does_not_change_its_durability() -> None:
    config = ClusterConfig(planned(), durability="async")
    check_agrees(config, UpOptions(durability="async"))
    with pytest.raises(ConfigError, match="has --durability async, not journal"):
        check_agrees(config, UpOptions(durability="journal"))


def test_async_wrapper_refuses_a_durable_configuration(tmp_path: Path) -> None:
    path = tmp_path / "cluster.toml"
    save(ClusterConfig(planned()), path)
    with pytest.raises(ConfigError, match='durability is "journal"'):
        run(path, "0001-001", tmp_path / "data")


def test_up_refuses_raft_timeouts_with_async_durability(tmp_path: Path) -> None:
    arguments = [
        "up",
        "--dir",
        str(tmp_path / "c"),
        "--durability",
        "async",
        "--election-timeout-ms",
        "100,200",
    ]
    done = CliRunner().invoke(cli, arguments)
    assert isinstance(done.exception, ConfigError)
    assert str(done.exception).startswith("--election-timeout-ms cannot be used")
    assert not (tmp_path / "c").exists()


def test_node_run_starts_the_async_wrapper_for_an_async_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ran: list[Sequence[str]] = []

    def run_main(arguments: Sequence[str]) -> int:
        ran.append(arguments)
        return 7

    monkeypatch.setattr("azimuth.cluster.runtime.async_node.main", run_main)
    path = tmp_path / "cluster.toml"
    save(ClusterConfig(planned(), durability="async"), path)
    done = CliRunner().invoke(cli, ["node", "run", "--config", str(path), "--node", "0001-002"])
    assert (done.exit_code, ran) == (7, [["--config", str(path), "--node", "0001-002"]])


# -- nodes.conf --------------------------------------------------------------------------------------------


def test_nodes_conf_describes_the_whole_cluster() -> None:
    topology = planned()
    text = nodes_conf(topology, node(2), direct_addresses(topology))
    lines = text.splitlines()
    assert lines[-1] == "vars currentEpoch 3 lastVoteEpoch 0"
    words = {line.split()[0]: line.split() for line in lines[:-1]}
    primary = redis_node_id("c", node(1))
    assert words[primary][2:] == ["master", "-", "0", "0", "1", "connected", "0-5460"]
    assert words[primary][1].startswith("127.0.0.1:7001@12001,,tls-port=0,shard-id=")
    own = words[redis_node_id("c", node(2))]
    assert own[2:] == ["myself,slave", primary, "0", "0", "1", "connected"]
    assert own[1].split("shard-id=")[1] == words[primary][1].split("shard-id=")[1]
    assert words[redis_node_id("c", node(1, 3))][2:4] == ["master", "-"]
    assert len(words) == 9


def test_the_first_start_writes_nodes_conf_and_later_ones_leave_it(tmp_path: Path) -> None:
    topology = planned()
    conf = nodes_conf(topology, node(1), direct_addresses(topology))
    directory = tmp_path / "engine"
    assert not prepare(directory, conf), "a new primary has lost nothing"
    assert prepare(directory, conf), "one that comes back has"
    valkeys = conf.replace("myself,master -", "myself,slave f00")
    (directory / NODES_NAME).write_text(valkeys)
    (directory / "temp-1.2.rdb").write_text("what a replica was receiving")
    (directory / "dump.rdb").write_text("what a replica had received")
    assert not prepare(directory, conf)
    assert (directory / NODES_NAME).read_text() == valkeys
    assert [path.name for path in directory.iterdir()] == [NODES_NAME]
    (directory / NODES_NAME).write_text("")  # as a full disk leaves it
    assert not prepare(directory, conf)
    assert is_primary_in((directory / NODES_NAME).read_text())


LINKS = {
    "announce_host": "127.2.0.4", "announce_port": 9001, "announce_bus_port": 9002,
    "bind_source": "127.1.0.4", "announce_client_host": "127.0.0.1",
}  # fmt: skip


def test_proxy_addresses_from_the_links_file_appear_in_nodes_conf(tmp_path: Path) -> None:
    path = tmp_path / "links"
    topology = planned()
    path.write_text(json.dumps({"nodes": {node(1): LINKS}}))
    addresses = load_links(path, topology, node(2))
    assert "127.2.0.4:9001@9002" in nodes_conf(topology, node(2), addresses)
    assert addresses[node(1)].bind_source == "127.1.0.4"
    assert addresses[node(2)].host == "127.0.0.1"
    path.write_text(json.dumps(LINKS))
    assert load_links(path, topology, node(1))[node(1)] == addresses[node(1)]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('{"nodes": {"0001-001": {"host": "x"}}}', r"nodes.0001-001.host: unknown key"),
        ('{"nodes": {"0009-001": {}}}', "nodes.0009-001: no such node"),
        ('{"nodes": {"0001-001": {"announce_port": "x"}}}', "not a valid links file"),
        ("[]", "not a valid links file|unknown key"),
        ("{", "not a valid links file"),
    ],
)
def test_invalid_links_file_gives_a_one_line_error(tmp_path: Path, text: str, error: str) -> None:
    path = tmp_path / "links"
    path.write_text(text)
    with pytest.raises(ConfigError, match=error) as raised:
        load_links(path, planned(), node(1))
    assert "\n" not in str(raised.value)


# -- engine status -----------------------------------------------------------------------------------------

INFO_REPLICA = (
    b"valkey_version:9.1.2\r\nprocess_id:77\r\nloading:0\r\nrole:slave\r\nmaster_link_status:up\r\n"
    b"master_sync_in_progress:0\r\nslave_repl_offset:500\r\nmaster_repl_offset:480\r\n"
)
CLUSTER_INFO = b"cluster_state:ok\r\ncluster_my_epoch:4\r\n"
CLUSTER_NODES = (
    b"a1 127.0.0.1:1@2 master - 0 0 4 connected 0-5\n"
    b"a2 127.0.0.1:3@4 myself,slave a1 0 0 4 connected\n"
    b"b1 127.0.0.1:5@6 master,fail? - 0 0 5 connected 6-9\n"
    b"b2 127.0.0.1:7@8 slave,fail b1 0 0 5 disconnected\n"
    b"xx 127.0.0.1:9@9 handshake,fail - 0 0 0 disconnected\n"
)
NAMES = {"a1": node(1), "a2": node(2), "b1": node(1, 2), "b2": node(2, 2)}


def test_a_replica_names_its_primary_and_the_nodes_it_suspects() -> None:
    view = read_view(INFO_REPLICA, CLUSTER_INFO, CLUSTER_NODES, NAMES)
    assert view == View(
        version="Valkey 9.1.2", pid=77, is_primary=False, serves=True, link_up=True, syncing=False,
        offset=Offset(500), epoch=Term(4), primary=node(1), failed=frozenset({node(1, 2), node(2, 2)}),
    )  # fmt: skip
    assert serving_of(view) == "replica"
    assert serving_of(replace(view, link_up=False)) == "recovering"
    assert serving_of(replace(view, syncing=True, link_up=False)) == "rebuilding"
    assert serving_of(None) == "recovering"


def test_a_primary_serves_as_long_as_it_sees_a_majority() -> None:
    info = b"valkey_version:9.1.2\r\nprocess_id:77\r\nloading:0\r\nrole:master\r\nmaster_repl_offset:480\r\n"
    nodes = CLUSTER_NODES.replace(b"myself,", b"").replace(b"master -", b"myself,master -", 1)
    view = read_view(info, CLUSTER_INFO, nodes, NAMES)
    assert (view.is_primary, view.primary, view.offset) == (True, node(1), 480)
    assert serving_of(view) == "primary"
    alone = read_view(info, CLUSTER_INFO.replace(b"ok", b"fail"), nodes, NAMES)
    assert serving_of(alone) == "recovering"


# -- failover decisions ------------------------------------------------------------------------------------

FIRST = node(1)


def answer(
    offset: int, *, leads: bool = False, of: NodeId = FIRST, suspects: bool = False, engine: int = 1
) -> admin_pb2.StatusReply:
    counters: Mapping[str, int] = {FAILED + node(1): 1} if suspects else {}
    role = "leader" if leads else "follower"
    return admin_pb2.StatusReply(
        shard="0001", raft_role=role, leader=of, applied_offset=offset, engine_pid=engine, counters=counters
    )


def takers(answers: Mapping[NodeId, admin_pb2.StatusReply], *gone: NodeId) -> list[NodeId]:
    """Return the nodes of a three-node shard that would take over from its first node."""
    topology = planned(1)
    nodes = [spec.id for spec in topology.nodes]
    survey = Survey(answers, frozenset(gone))
    return [n for n in nodes if n in answers and takes_over(n, node(1), topology.shards[0], nodes, survey)]


def test_the_most_advanced_replica_takes_over() -> None:
    slow, fast = answer(10, suspects=True), answer(20, suspects=True)
    assert takers({node(2): slow, node(3): fast}, node(1)) == [node(3)]
    assert takers({node(2): fast, node(3): fast}, node(1)) == [node(2)], "one of equals"


def test_no_takeover_unless_a_majority_suspects_the_primary() -> None:
    suspicious, content = answer(20, suspects=True), answer(10)
    primary = answer(20, leads=True)
    assert takers({node(1): primary, node(2): suspicious, node(3): content}) == []
    assert takers({node(1): primary, node(2): suspicious}, node(3)) == [], "one of two is no majority"
    assert takers({node(1): primary, node(2): suspicious, node(3): answer(9, suspects=True)}) == [node(2)]


def test_partitioned_replica_does_not_take_over() -> None:
    assert takers({node(2): answer(20, suspects=True)}) == [], "the others are silent, perhaps alive"
    assert takers({node(2): answer(20, suspects=True)}, node(1), node(3)) == [node(2)], "they are dead"


def test_dead_engine_is_neither_a_voter_nor_a_candidate() -> None:
    dead, suspicious = answer(0, engine=0), answer(5, suspects=True)
    assert takers({node(1): dead, node(2): suspicious}, node(3)) == [node(2)]
    assert takers({node(1): dead, node(2): suspicious, node(3): answer(9, engine=0)}) == [node(2)]


def test_a_replica_of_another_primary_is_no_candidate() -> None:
    promoted, suspicious = answer(30, leads=True, of=node(3)), answer(20, suspects=True)
    assert takers({node(2): suspicious, node(3): promoted}, node(1)) == []
    both = {node(2): suspicious, node(3): answer(30, of=node(2), suspects=True)}
    assert takers(both, node(1)) == [node(2)]


def test_a_primary_does_not_come_up_empty_over_replicas_that_hold_data() -> None:
    shard = planned(1).shards[0]

    def may(answers: Mapping[NodeId, admin_pb2.StatusReply], *gone: NodeId) -> bool:
        return may_come_up_empty(node(1), shard, Survey(answers, frozenset(gone)))

    assert not may({node(2): answer(500), node(3): answer(0)})
    assert not may({node(2): answer(0)}), "the third is silent, it may hold something"
    assert not may({node(2): answer(500), node(3): answer(0, leads=True)}), "an empty one leads"
    assert may({node(2): answer(500), node(3): answer(500, leads=True)}), "one has been promoted"
    assert may({node(2): answer(0), node(3): answer(1)}), "none holds anything"
    assert may({node(2): answer(0)}, node(3))
    assert may({}, node(2), node(3))
